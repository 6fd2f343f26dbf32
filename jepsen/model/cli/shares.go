package cli

import (
	"fmt"

	"github.com/spf13/cobra"
	"github.com/tkcoord/tkcoord/jepsen/model"
	"github.com/tkcoord/tkcoord/jepsen/model/shares"
)

func sharesSystem() system {
	return system{
		name:  "shares",
		short: "Edges that count their own requests against a share of one concurrency limit",
		long: `Edges hold shares of one concurrency limit, and clients take slots of it.
Messages are lost, late, repeated and overtaken, and holders that stay silent are
forgotten. The flags from --lags on say what else may happen, and how often. --rule breaks
one rule, which must be refuted.`,
		example: "--rule any-order --overtakes --ticks 0",
		define: func(c *cobra.Command) func() (model.Runner, error) {
			w, f := shares.Small(), c.Flags()
			f.IntVar(&w.Edges, "edges", w.Edges, "number of edges")
			f.Int8Var(&w.Ticks, "ticks", w.Ticks, "how long time goes on")
			f.Int8Var(&w.Limit, "limit", w.Limit, "requests in flight")
			f.Int8Var(&w.TTL, "ttl", w.TTL, "ticks for which an edge may go on that receives nothing")
			f.Int8Var(&w.Abort, "abort", w.Abort, "ticks for which a request goes on after it was cancelled")
			f.BoolVar(&w.Overtakes, "overtakes", w.Overtakes, "messages overtake each other")
			f.BoolVar(&w.Slots, "slots", w.Slots, "clients ask for slots")
			f.BoolVar(&w.Leave, "leave", w.Leave, "edges leave and come back")
			f.BoolVar(&w.Steps, "steps", w.Steps, "a request starts in several steps, between which others happen")
			f.Int8Var(&w.Lags, "lags", w.Lags, "ticks by which the owner's clock falls behind")
			f.Int8Var(&w.Jumps, "jumps", w.Jumps, "steps of the owner's clock")
			f.Int8Var(&w.Sessions, "sessions", w.Sessions, "edges that become another holder")
			f.Int8Var(&w.Restores, "restores", w.Restores, "times that the owner is restored from an older state")
			f.Int8Var(&w.Remakes, "remakes", w.Remakes, "times that the policy is deleted and made again")
			f.Int8Var(&w.Shortens, "shortens", w.Shortens, "ticks by which the ttl gets shorter")
			f.Int8Var(&w.Lowers, "lowers", w.Lowers, "requests by which the limit comes down")
			rule := f.String("rule", "", fmt.Sprint("rule to break, one of ", shares.Rules()))
			return func() (model.Runner, error) {
				w.Rule = shares.Rule(*rule)
				return model.Bind(&w), w.Validate()
			}
		},
		flags: []string{
			"edges", "ticks", "limit", "ttl", "abort", "overtakes", "slots", "leave", "steps",
			"lags", "jumps", "sessions", "restores", "remakes", "shortens", "lowers", "rule",
		},
	}
}

func regionsSystem() system {
	return system{
		name:  "regions",
		short: "A region that divides its share of a concurrency limit among others",
		long: `A region holds a share of the root's concurrency limit, and gives it to an edge and to slots of its
own. The root has slots, too. --rule breaks one rule, which must be refuted.`,
		example: "--rule reports-uses --ticks 0",
		define: func(c *cobra.Command) func() (model.Runner, error) {
			w, f := shares.Regions{Ticks: 1, Limit: 1, TTL: 1, Below: 1, Edge: true}, c.Flags()
			f.Int8Var(&w.Ticks, "ticks", w.Ticks, "how long time goes on")
			f.Int8Var(&w.Limit, "limit", w.Limit, "requests in flight")
			f.Int8Var(&w.TTL, "ttl", w.TTL, "ticks for which the region may go on that receives nothing")
			f.Int8Var(&w.Below, "below", w.Below, "the same for its edge and its slots")
			f.Int8Var(&w.Lags, "lags", w.Lags, "ticks by which the clock of the region falls behind")
			f.BoolVar(&w.Edge, "edge", w.Edge, "there is an edge")
			f.BoolVar(&w.Slots, "slots", w.Slots, "clients ask the region for slots")
			f.BoolVar(&w.NoDecrease, "calm", w.NoDecrease, "nobody reports that it wants less")
			rule := f.String("rule", "", fmt.Sprint("rule to break, one of ", shares.RegionRules()))
			return func() (model.Runner, error) {
				w.Rule = shares.Rule(*rule)
				return model.Bind(&w), w.Validate()
			}
		},
		flags: []string{"ticks", "limit", "ttl", "below", "lags", "edge", "slots", "calm", "rule"},
	}
}
