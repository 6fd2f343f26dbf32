package main

import (
	"errors"
	"fmt"
	"os"
	"strings"

	"github.com/spf13/cobra"

	"github.com/tkcoord/tkcoord/jepsen/host"
	"github.com/tkcoord/tkcoord/jepsen/perf/overload"
)

func newOverloadCommand() *cobra.Command {
	o := overload.DefaultOptions()
	c := &cobra.Command{
		Use:   "overload",
		Short: "Flood a cluster with strict checks, and check that other callers are not harmed",
		Long: `Overload holds three nodes to a part of a core each, measures their capacity, and
lets one caller flood them with strict checks. Other callers must keep their lock,
share and lease, and their own strict checks must be decided. The leader must stay,
"policy apply" must work, memory must be bounded, and service must be normal again
within seconds. The rate of decisions during each flood is reported but not judged.

The nodes are throttled with control groups (version 1 or 2), which usually needs
root, and otherwise with SIGSTOP and SIGCONT.`,
		Args:    cobra.NoArgs,
		PreRunE: func(*cobra.Command, []string) error { return o.Validate() },
		RunE: func(cmd *cobra.Command, _ []string) (err error) {
			if _, err := host.Reap(); err != nil {
				return fmt.Errorf("clean up after earlier runs: %w", err)
			}
			o.Out = cmd.OutOrStdout()
			o.Dir, err = os.MkdirTemp("", "tkbench-overload-")
			if err != nil {
				return err
			}
			err = runOverload(cmd, o)
			if err != nil && cmd.Context().Err() == nil {
				fmt.Fprintf(o.Out, "\nThe logs and data of the nodes are in %s\n", o.Dir)
				return err
			}
			return errors.Join(err, os.RemoveAll(o.Dir))
		},
	}
	f := c.Flags()
	f.Float64Var(&o.Share, "share", o.Share, "`part` of one core that each node may use")
	f.DurationVar(&o.Duration, "time", o.Duration, "how long each flood lasts")
	f.StringSliceVar(&o.Only, "only", nil, "`floods` to run: "+strings.Join(overload.Floods(), ", ")+" (default: all)")
	f.BoolVar(&o.Signals, "signals", false, "throttle the nodes with signals even if control groups are available")
	registerProgramFlag(c, &o.Binary)
	c.AddCommand(&cobra.Command{
		Use:    "bystanders",
		Short:  "Be the other callers during one flood",
		Hidden: true,
		Args:   cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			return overload.RunBystanders(cmd.Context(), cmd.InOrStdin(), cmd.OutOrStdout())
		},
	})
	return c
}

func runOverload(cmd *cobra.Command, o overload.Options) error {
	self, err := os.Executable()
	if err != nil {
		return err
	}
	o.Bystanders = []string{self, "overload", "bystanders"}
	o.Binary, err = prepareProgram(cmd.Context(), o.Binary, o.Dir, false)
	if err != nil {
		return err
	}
	summary, err := overload.Run(cmd.Context(), o)
	if err == nil && !summary.Passed {
		return errors.New("the cluster has not withstood the floods")
	}
	return err
}
