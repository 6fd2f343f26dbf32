package main

import (
	"errors"
	"fmt"
	"os"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/tkcoord/tkcoord/jepsen/host"
	"github.com/tkcoord/tkcoord/jepsen/perf/regions"
)

func newRegionsCommand() *cobra.Command {
	var o regions.Options
	var rootLoad time.Duration
	c := &cobra.Command{
		Use:   "regions",
		Short: "Measure a root and three regions, with round trips between them",
		Long: `Regions starts a root and three regions of three nodes each, delays what travels
between them, and measures the tables of "Regions" in docs/evaluation.md. As root
it uses network namespaces, and otherwise proxies on loopback. It takes about
7 minutes, on a machine that does nothing else. The tables are:

  ` + strings.Join(regions.Names(), ", ") + `

With --root-load, it instead measures the root's processor time for each request of
ordinary users, with 1, 2 and 4 regions, with and without homes. That takes nine
times the given duration, and one more minute.

The command fails if a target is missed or a limit is exceeded.`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) (err error) {
			if err := o.Validate(); err != nil {
				return err
			}
			o.Dir, err = os.MkdirTemp("", "tkbench-regions-")
			if err != nil {
				return err
			}
			o.Binary, err = prepareProgram(cmd.Context(), o.Binary, o.Dir, true)
			if err != nil {
				return err
			}
			o.Out = cmd.OutOrStdout()
			o.Loopback = o.Loopback || host.MissingCapability(cmd.Context(), host.CanNetns) != ""
			var missed bool
			if rootLoad > 0 {
				err = regions.RootLoad(cmd.Context(), o, rootLoad)
			} else {
				missed, err = regions.Run(cmd.Context(), o)
			}
			if err != nil && cmd.Context().Err() == nil {
				return fmt.Errorf("%w; what the nodes said is in %s", err, o.Dir)
			}
			if err == nil && missed {
				err = errors.New("a target was missed, or a limit was exceeded")
			}
			return errors.Join(err, os.RemoveAll(o.Dir))
		},
	}
	c.Flags().StringSliceVar(&o.Only, "only", nil, "`names` of the tables to measure (default: all)")
	c.Flags().StringVar(&o.Docs, "out", "", "`directory` whose evaluation.md gets tables and plots")
	c.Flags().BoolVar(&o.Loopback, "loopback", false, "use proxies on loopback, also as root")
	c.Flags().DurationVar(&rootLoad, "root-load", 0, "measure the root's processor time, for this `duration` in each row")
	c.MarkFlagsMutuallyExclusive("root-load", "only")
	c.MarkFlagsMutuallyExclusive("root-load", "out")
	registerProgramFlag(c, &o.Binary)
	return c
}
