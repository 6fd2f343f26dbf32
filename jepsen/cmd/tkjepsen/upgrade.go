package main

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"time"

	"github.com/spf13/cobra"
	"github.com/tkcoord/tkcoord/jepsen/host"
	"github.com/tkcoord/tkcoord/jepsen/mutant"
	"github.com/tkcoord/tkcoord/jepsen/upgrade"
)

func newUpgradeCommand() *cobra.Command {
	var withMutant bool
	var this, next string
	c := &cobra.Command{
		Use:   "upgrade",
		Short: "Replace the program of a running cluster by one with a next log format, and back",
		Long: `Upgrade builds tkcoord twice, as it is and with an artificial next log format. It then
replaces the nodes of a cluster one by one, back, and forward again, and raises the
cluster version, while edges admit requests. Replicas must stay equal, no limit may be
exceeded and nothing forgotten. Then it upgrades a root, and after it a region.`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if this == "" || next == "" {
				if why := host.MissingCapability(cmd.Context(), host.CanBuild); why != "" {
					return fmt.Errorf("the upgrade is skipped, because it needs the source, or --this and --next: %s", why)
				}
			}
			dir, err := os.MkdirTemp("", "tkjepsen-upgrade-")
			if err != nil {
				return err
			}
			if err := runUpgrade(cmd, dir, this, next, withMutant); err != nil {
				fmt.Fprintf(cmd.OutOrStdout(), "FAILED: %v\nwhat the nodes said is in %s\n", err, dir)
				return errFound
			}
			return os.RemoveAll(dir)
		},
	}
	c.Flags().BoolVar(&withMutant, "mutant", false,
		"build the next version as a mutant that the test must catch: it applies a changed rule to older entries too")
	c.Flags().StringVar(&this, "this", "", "`program` to begin with, instead of one that is built")
	c.Flags().StringVar(&next, "next", "", "`program` to upgrade to, likewise; its newest log format must be one above")
	c.MarkFlagsMutuallyExclusive("mutant", "next")
	return c
}

// upgradeTime bounds the run, builds not included.
const upgradeTime = 3 * time.Minute

func runUpgrade(cmd *cobra.Command, dir, this, next string, withMutant bool) error {
	o := upgrade.Options{
		Dir: filepath.Join(dir, "hosts"), This: filepath.Join(dir, "this"), Next: filepath.Join(dir, "next"),
		Out: cmd.OutOrStdout(), StepTimeout: 30 * time.Second,
	}
	patches := []mutant.Patch{mutant.NextFormat()}
	if withMutant {
		bug, _ := mutant.Find(upgrade.Mutant)
		patches, o.Env = append(patches, bug), []string{mutant.Setting(bug.Name)}
	}
	if this != "" {
		o.This = this
	} else if err := host.Build(cmd.Context(), host.BuildOptions{Package: host.Program, Out: o.This}); err != nil {
		return err
	}
	if next != "" {
		o.Next = next
	} else if err := buildPatched(cmd.Context(), o.Next, patches); err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(cmd.Context(), upgradeTime)
	defer cancel()
	return upgrade.Run(ctx, o)
}

// buildPatched builds tkcoord with patches, and writes it to the file out.
func buildPatched(ctx context.Context, out string, patches []mutant.Patch) error {
	overlay, err := mutant.WriteOverlay(ctx, out+"-overlay", patches...)
	if err != nil {
		return err
	}
	return host.Build(ctx, host.BuildOptions{Package: host.Program, Overlay: overlay, Out: out})
}
