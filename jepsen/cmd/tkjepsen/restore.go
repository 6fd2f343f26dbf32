package main

import (
	"fmt"
	"os"
	"path/filepath"

	"github.com/spf13/cobra"

	"github.com/tkcoord/tkcoord/jepsen/host"
	"github.com/tkcoord/tkcoord/jepsen/restore"
)

func newRestoreCommand() *cobra.Command {
	var o restore.Options
	c := &cobra.Command{
		Use:   "restore",
		Short: "Destroy all data directories under load, restore them, and compare each customer",
		Long: `Restore runs a standalone node, and then three nodes, with --backup-dir. Customers buy,
spend and change their plans, and keep their own books. Each round destroys all data
directories, and restores the backups. Every balance, count, plan and period must then
be as the customer had it a moment before the loss. As root, the test also cuts the
power of the backup disk, while the nodes run and together with the loss.`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if o.Rounds < 1 {
				return fmt.Errorf("--rounds: got %d, want at least 1", o.Rounds)
			}
			o.Out = cmd.OutOrStdout()
			p, err := findProgram(cmd.Context(), o.Binary)
			if err != nil {
				return err
			}
			dir, err := os.MkdirTemp("", "tkjepsen-restore-")
			if err != nil {
				return err
			}
			p, err = p.prepare(cmd.Context(), o.Out, dir, false)
			if err != nil {
				return err
			}
			why := p.missing(cmd.Context(), host.CanCutPower)
			if why != "" {
				fmt.Fprintf(o.Out, "leaving out the power cuts: %s\n", why)
			}
			o.Dir, o.Binary, o.CutsPower = filepath.Join(dir, "hosts"), p.path, why == ""
			if err := restore.Run(cmd.Context(), o); err != nil {
				fmt.Fprintf(o.Out, "FAILED: %v\nwhat the nodes said is in %s\n", err, dir)
				return errFound
			}
			return os.RemoveAll(dir)
		},
	}
	registerProgramFlag(c.Flags(), &o.Binary)
	c.Flags().IntVar(&o.Rounds, "rounds", 2, "how often each cluster is lost")
	c.Flags().Uint64Var(&o.Seed, "seed", 1, "`seed` of the customers' operations")
	return c
}
