package cli

import (
	"fmt"

	"github.com/spf13/cobra"
	"github.com/tkcoord/tkcoord/jepsen/model"
	"github.com/tkcoord/tkcoord/jepsen/model/recovery"
)

func recoverySystem() system {
	return system{
		name:  "recovery",
		short: "A cluster that is lost and restored from an older state",
		long: `Edges live on while their cluster is lost, and recovered from a state that it had
before. What is left of the lost one answers them, too. --rule breaks one rule, which
must be refuted.`,
		example: "--rule no-hold",
		define: func(c *cobra.Command) func() (model.Runner, error) {
			w, f := recovery.Small(), c.Flags()
			f.IntVar(&w.Ticks, "ticks", w.Ticks, "how long time goes on, in steps of 10 ms")
			f.IntVar(&w.Limit, "limit", w.Limit, "credits of a window")
			f.IntSliceVar(&w.Jumps, "jump", w.Jumps, "ms by which the clock may be ahead after the recovery, or behind")
			reopen := f.Bool("reopen", false, "windows are long, and the recovery chooses service over safety")
			rule := f.String("rule", "", fmt.Sprint("rule to break, one of ", recovery.Rules()))
			return func() (model.Runner, error) {
				if *reopen {
					long := recovery.Reopening()
					w.Reopen, w.Length, w.MaxLeaseTTL, w.Beat = true, long.Length, long.MaxLeaseTTL, long.Beat
				}
				w.Rule = recovery.Rule(*rule)
				return model.Bind(&w), w.Validate()
			}
		},
		flags: []string{"ticks", "limit", "jump", "reopen", "rule"},
	}
}
