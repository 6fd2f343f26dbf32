package cli

import (
	"fmt"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
	"github.com/tkcoord/tkcoord/jepsen/model"
	"github.com/tkcoord/tkcoord/jepsen/model/real"
)

func realSystem() system {
	return system{
		name:  "real",
		short: "The real state machine, clock and edges in a small world",
		long: `A cluster and its edges run the real code: entries go through the state machine,
stamps come from the real clock, edges spend real leases. Messages are lost,
repeated, late and overtaken; nodes and edges crash; leaders change while their
clocks differ. --rule breaks one rule, which must be refuted. --ci and --long are
worlds that the other flags start from. docs/verification.md explains them.`,
		example:  "--windows 2 --elections 1 --rule wall-clock",
		symmetry: true,
		define: presets{
			{"ci", "start from the world that is explored with every change", real.CI},
			{"long", "start from a larger world, for hours", real.Long},
			{"adversary", "start from a world in which a proxy lies", real.Adversary},
			{"", "", real.Small},
		}.define,
		flags: worldFlagNames(),
	}
}

func servicesSystem() system {
	return system{
		name:  "services",
		short: "The same world under the public calls",
		long: `Clients without identity take slots and Fleet leases, check and debit, beside the lease of an
edge, in the world of "run real", with the same flags. Replicas are restored from
snapshots as well. Each --traffic is explored by itself. With --pools three policies
share a budget, and are changed, deleted and made again.`,
		example:  "--traffic slots --rule slot-no-margin",
		symmetry: true,
		define: presets{
			{"ci", "start from the world that is explored with every change", real.CICalls},
			{"long", "start from a larger world, for hours", real.LongCalls},
			{"pools", "start from a world in which policies share a budget", real.Pools},
			{"blocks", "start from a world in which edges lease tokens beside debits", real.Blocks},
			{"recalls", "start from a world in which strict checks recall leases", real.Recalls},
			{"floor", "start from a world of recalls with a limit above the floor", real.Floor},
			{"keys", "start from a world of recalls in which an operator changes the key", real.Keys},
			{"buckets", "start from a world in which an operator changes a key of a strategy without windows", real.Buckets},
			{"pending", "start from a world in which edges lease a strategy without windows", real.Pending},
			{"reserved", "start from a world of reservations", real.Reservations},
			{"", "", real.SmallCalls},
		}.define,
		flags: worldFlagNames(),
	}
}

// A worldFlag is a flag for one field of a world.
type worldFlag struct {
	name, usage string
	at          func(*real.World) any // pointer to the field
}

var worldFlags = []worldFlag{
	{"traffic", fmt.Sprint("what clients ask for, of ", real.Traffics()), func(w *real.World) any { return &w.Traffic }},
	{"clients", "processes that ask", func(w *real.World) any { return &w.Clients }},
	{"edges", "the same", func(w *real.World) any { return &w.Clients }},
	{"leaders", "nodes that can lead", func(w *real.World) any { return &w.Leaders }},
	{"windows", "windows that a fast clock passes", func(w *real.World) any { return &w.Windows }},
	{"length", "ms of a window", func(w *real.World) any { return (*int64)(&w.Length) }},
	{"max-lease-ttl", "maximum lease TTL in ms", func(w *real.World) any { return (*int64)(&w.MaxLeaseTTL) }},
	{"limit", "credits or tokens of a window, or slots", func(w *real.World) any { return &w.Limit }},
	{"wants", "how many unspent credits an edge may ask for", func(w *real.World) any { return &w.Wants }},
	{"debits", "tokens that a debit may be for, or costs of checks that recall", func(w *real.World) any { return &w.Debits }},
	{"beat", "real ms between two ticks", func(w *real.World) any { return (*int64)(&w.Beat) }},
	{"drift", "ppm by which clocks run fast or slow", func(w *real.World) any { return (*int64)(&w.Drift) }},
	{"slew", "ppm by which a leader may be slewed", func(w *real.World) any { return (*int64)(&w.Slew) }},
	{"clocks", "worst (slow clients, fast nodes) or all assignments", func(w *real.World) any { return (*string)(&w.Clocks) }},
	{"requests", "requests of a client under way", func(w *real.World) any { return &w.Requests }},
	{"answers", "answers to a client under way", func(w *real.World) any { return &w.Responses }},
	{"pipeline", "entries stamped and not committed; 0 commits at once", func(w *real.World) any { return &w.Pipeline }},
	{"faults", "how many of the following in one run", func(w *real.World) any { return &w.Any }},
	{"duplicates", "messages delivered again", func(w *real.World) any { return &w.Duplicates }},
	{"elections", "elections", func(w *real.World) any { return &w.Elections }},
	{"crashes", "crashes of nodes", func(w *real.World) any { return &w.Crashes }},
	{"restarts", "crashes of all nodes", func(w *real.World) any { return &w.Restarts }},
	{"steps", "steps of the clock", func(w *real.World) any { return &w.Steps }},
	{"changes", "changes of the policy", func(w *real.World) any { return &w.Changes }},
	{"deaths", "crashes of clients", func(w *real.World) any { return &w.Deaths }},
	{"forgeries", "answers of an adversary between edges and cluster", func(w *real.World) any { return &w.Forgeries }},
	{"restores", "restores from a snapshot", func(w *real.World) any { return &w.Restores }},
	{"recovers", "what a fault took away comes back: leaders and policies", func(w *real.World) any { return &w.Recovers }},
	{"jump", "ms of a step, one of these", func(w *real.World) any { return &w.Jumps }},
	{"limits", "limits that a change may set", func(w *real.World) any { return &w.Limits }},
	{"lengths", "lengths of windows that a change may set", func(w *real.World) any { return &w.Lengths }},
	{"delete", "a change may delete the policy and bring it back", func(w *real.World) any { return &w.Delete }},
	{"returns", "credits given back in one run", func(w *real.World) any { return &w.Returns }},
	{"leaves", "edges may close and leave the ledger, if the traffic is recalls", func(w *real.World) any { return &w.Leaves }},
	{"idle", "ms of silence that end a session, 0 for never", func(w *real.World) any { return (*int64)(&w.Idle) }},
	{"key-changes", "changes of the key in one run", func(w *real.World) any { return &w.KeyChanges }},
	{"key-actions", "what such a change may be: " + real.KeyActionSyntax, func(w *real.World) any { return &w.KeyActions }},
	{"exchanges", "lease requests in one run of the traffic pending", func(w *real.World) any { return &w.Exchanges }},
	{"reservations", "reservations in one run of the traffic pending", func(w *real.World) any { return &w.Reservations }},
	{"strategy", "strategy of the traffics buckets and pending", func(w *real.World) any { return (*string)(&w.Strategy) }},
	{"rule", fmt.Sprint("rule to break, one of ", real.Rules()), func(w *real.World) any { return (*string)(&w.Rule) }},
}

// worldFlagNames lists the flags of a world, its presets first.
func worldFlagNames() []string {
	names := []string{"ci", "long", "adversary", "pools", "blocks", "recalls", "floor", "keys", "buckets", "pending", "reserved"}
	for _, f := range worldFlags {
		names = append(names, f.name)
	}
	return names
}

// define adds the flag with the field's value as its default.
func (f worldFlag) define(set *pflag.FlagSet, w *real.World) {
	switch p := f.at(w).(type) {
	case *int:
		set.IntVar(p, f.name, *p, f.usage)
	case *int64:
		set.Int64Var(p, f.name, *p, f.usage)
	case *string:
		set.StringVar(p, f.name, *p, f.usage)
	case *bool:
		set.BoolVar(p, f.name, *p, f.usage)
	case *[]int:
		set.IntSliceVar(p, f.name, *p, f.usage)
	case *[]string:
		set.StringSliceVar(p, f.name, *p, f.usage)
	}
}

// presets are the worlds that flags start from: each has a flag, but the last one,
// which is the start without any.
type presets []struct {
	name, usage string
	world       func() real.World
}

// define adds the flags to a command. What it returns makes the world once they
// are parsed.
func (p presets) define(c *cobra.Command) func() (model.Runner, error) {
	last := len(p) - 1
	shown := p[last].world()
	var names []string
	for _, start := range p[:last] {
		c.Flags().Bool(start.name, false, start.usage)
		names = append(names, start.name)
	}
	c.MarkFlagsMutuallyExclusive(names...)
	for _, f := range worldFlags {
		f.define(c.Flags(), &shown)
	}
	return func() (model.Runner, error) {
		w := p[last].world()
		for _, start := range p[:last] {
			if c.Flags().Changed(start.name) {
				w = start.world()
			}
		}
		given := pflag.NewFlagSet("", pflag.ContinueOnError) // the same once more, for that world
		for _, f := range worldFlags {
			f.define(given, &w)
			if c.Flags().Changed(f.name) {
				text := valueOf(c.Flags().Lookup(f.name))
				if err := given.Set(f.name, text); err != nil {
					return nil, err
				}
			}
		}
		return model.Bind(&w), w.Validate()
	}
}
