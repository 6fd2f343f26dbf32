package cli

import (
	"fmt"

	"github.com/spf13/cobra"
	"github.com/tkcoord/tkcoord/jepsen/model"
	"github.com/tkcoord/tkcoord/jepsen/model/tree"
)

func treeSystem() system {
	return system{
		name:  "tree",
		short: "One budget over a root and its regions, with the real state machines",
		long: `A root grants credits to regions, and each cluster leases them to an edge. The flags
from --ticks on say what may happen, and how often. --rule takes one shortcut, which must
be refuted. With --homes, the root may delegate the key to a region, and a central limiter
judges every decision. --limit must then be 16 or 32.`,
		example: "--rule sample-kept --elections 1",
		define: func(c *cobra.Command) func() (model.Runner, error) {
			w, f := &tree.World{}, c.Flags()
			f.IntVar(&w.Regions, "regions", 2, "number of regions, 1 or 2")
			f.BoolVar(&w.Deep, "deep", false, "the second region is a region of the first")
			f.BoolVar(&w.Slow, "slow", false, "messages between clusters are late, lost, repeated and overtaken")
			f.Int8Var(&w.Limit, "limit", 1, "credits of a window")
			f.Int8Var(&w.Window, "window", 1, "ticks of a window")
			f.Int8Var(&w.MaxLeaseTTL, "max-lease-ttl", 2, "maximum lease TTL in ticks")
			f.Int8Var(&w.Plan, "plan", 0, "limit of the plan that the key has at first, 0 for none")
			f.Int8Var(&w.Ticks, "ticks", 1, "how long time goes on")
			f.Int8Var(&w.Requests, "requests", 2, "requests that regions send to their parents")
			f.Int8Var(&w.Returns, "returns", 0, "returns of edges and regions")
			f.Int8Var(&w.Elections, "elections", 0, "elections in regions, after which the clock lags")
			f.Int8Var(&w.RootElections, "root-elections", 0, "the same at the root")
			f.Int8Var(&w.Steps, "steps", 0, "steps of a region's clock")
			f.Int8Var(&w.RootSteps, "root-steps", 0, "steps of the root's clock")
			f.Int8Var(&w.Corrections, "corrections", 0, "changes of the period")
			f.Int8Var(&w.Outages, "outages", 0, "times that a region considers its parent unreachable")
			f.Int8Var(&w.Restores, "restores", 0, "regions that are restored from an older state")
			f.Int8Var(&w.RootRestores, "root-restores", 0, "the same for the root")
			f.Int8Var(&w.KeyChanges, "key-changes", 0, "times that the key is raised, lowered, blocked, topped up or reset")
			defineHomeFlags(c, w)
			rule := f.String("rule", "", fmt.Sprint("shortcut to take, one of ", tree.Rules()))
			return func() (model.Runner, error) {
				w.Rule = tree.Rule(*rule)
				return model.Bind(w), w.Validate()
			}
		},
		flags: []string{
			"regions", "deep", "slow", "limit", "window", "max-lease-ttl", "ticks", "requests", "returns", "elections",
			"root-elections",
			"steps", "root-steps", "corrections", "outages", "restores", "root-restores", "plan", "key-changes", "rule",
			"homes", "at-home", "long", "checks", "debits", "attempts", "leases",
			"limit-changes", "redefinitions", "adjustments", "destructions",
		},
	}
}

// defineHomeFlags defines the flags for a world in which the root delegates the key.
func defineHomeFlags(c *cobra.Command, w *tree.World) {
	f := c.Flags()
	f.StringVar((*string)(&w.Homes.Strategy), "homes", "", "strategy of a key that regions may be the home of, such as fixedWindow or gcra")
	f.BoolVar(&w.Homes.StartsAtHome, "at-home", false, "with --homes: the first region is the key's home from the start")
	f.BoolVar(&w.Homes.IsLong, "long", false, "with --homes: a tick lasts 35 minutes instead of one, so that homes report and keys idle")
	f.Int8Var(&w.Checks, "checks", 0, "with --homes: checks that are admitted")
	f.Int8Var(&w.Debits, "debits", 0, "with --homes: debits that are admitted")
	f.Int8Var(&w.Attempts, "attempts", 0, "with --homes: attempts of one request with an idempotency key")
	f.Int8Var(&w.Leases, "leases", 0, "with --homes: requests of edges for credits")
	f.Int8Var(&w.LimitChanges, "limit-changes", 0, "with --homes: changes of the policy's limit")
	f.Int8Var(&w.Redefinitions, "redefinitions", 0, "with --homes: changes of the policy that forget its usage")
	f.Int8Var(&w.Adjustments, "adjustments", 0, "with --homes: top-ups and resets")
	f.Int8Var(&w.Destructions, "destructions", 0, "with --homes: regions that are destroyed")
}
