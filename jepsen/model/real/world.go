package real

import (
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// A World configures a small cluster and its clients: their numbers, and which faults may happen
// how often. Raising any bound increases the number of states.
//
// A count of zero disables the corresponding feature.
type World struct {
	Traffic []string // names of Traffics; each is explored by itself
	Clients int      // processes that ask
	Leaders int      // nodes that can lead

	// Windows is how many windows a fast clock passes before real time ends.
	Windows     int
	Length      clock.Millis // of a window
	MaxLeaseTTL clock.Millis // lease
	Limit       int          // credits or tokens of a window, or slots, at first
	Wants       []int        // how many unspent credits an edge may ask for
	Debits      []int        // how many tokens a debit may be for, or credits a check in the engine recalls

	Time
	Clocks Clocks

	// What may be under way: requests and responses of each client, and entries that
	// are stamped and not committed; 0 commits an entry as it is stamped.
	Requests, Responses, Pipeline int

	Faults
	// Recovers: what a fault took away comes back by itself. Somebody leads when
	// nobody does, and a policy that was deleted is made again.
	Recovers bool

	Jumps   []int        // how far a step may go, in ms
	Limits  []int        // that a change may set
	Lengths []int        // of windows, that a change may set
	Delete  bool         // a change may delete the policy and bring it back
	Returns int          // how often edges give a credit back
	Leaves  bool         // edges of the engine recalls may close, and leave the ledger
	Idle    clock.Millis // a session ends when it was silent for longer; 0 for never

	// KeyChanges is how many changes the operator of the engines keys, buckets and blocks makes in one
	// execution. Each is one of KeyActions, such as "limit=3" or "reset".
	KeyChanges int
	KeyActions []string
	// Strategy is that of the engines buckets and pending.
	Strategy strategy.Name
	// Exchanges and Reservations are how many lease requests and reservations one execution of the engine
	// pending may have.
	Exchanges, Reservations int

	Rule Rule // that is broken; Intact for none

	raw bool // tests only: leave states as they come
	// replayOnly makes the engine pending check only that the limit holds. Only tests set it.
	replayOnly bool
}

// Faults bounds the number of faults in one execution.
type Faults struct {
	Duplicates int // a message is delivered again after it was delivered
	Elections  int // a node is elected
	Crashes    int // a node crashes
	Restarts   int // all nodes crash
	Steps      int // the clock steps by one of World.Jumps
	Changes    int // the policy changes
	Deaths     int // a client crashes
	Forgeries  int // an adversary responds to an edge in place of its cluster
	Restores   int // the state is restored from a snapshot. If it may be, all invariants of the machine are checked as well

	Any int // all of these together
}

func (f *Faults) kinds() [9]*int {
	return [...]*int{&f.Duplicates, &f.Elections, &f.Crashes, &f.Restarts, &f.Steps, &f.Changes, &f.Deaths, &f.Restores, &f.Forgeries}
}

// spend takes one from a kind of fault.
func (f *Faults) spend(kind *int) {
	*kind--
	f.Any--
}

// normalise: a number counts as far as it can be used.
func (f *Faults) normalise() {
	sum := 0
	for _, kind := range f.kinds() {
		*kind = min(*kind, f.Any)
		sum += *kind
	}
	f.Any = min(f.Any, sum)
}

// Clocks selects which clocks run at the fast end of the drift bound, and which at the slow end.
type Clocks string

const (
	// AllClocks starts from every assignment of fast and slow to processes.
	AllClocks Clocks = "all"
	// WorstClocks has slow clients and fast nodes: the holder thinks that less time
	// has passed than the owner does.
	WorstClocks Clocks = "worst"
)

// Limits of a world. An action's argument has room for so many.
const (
	maxProcesses  = 6
	maxInTransit  = 7
	maxOptions    = 7
	maxKeyActions = 15
)

// Validate reports everything that makes no sense.
func (w *World) Validate() error {
	var errs []error
	within := func(name string, least, most int, values ...int) {
		for _, v := range values {
			if v < least || v > most {
				errs = append(errs, fmt.Errorf("%s %d: want %d to %d", name, v, least, most))
			}
		}
	}
	within("clients", 1, maxProcesses, w.Clients)
	within("leaders", 1, maxProcesses, w.Leaders)
	within("windows", 0, 10, w.Windows)
	within("length", 2, 100_000, int(w.Length))
	within("max-lease-ttl", 1, 100_000, int(w.MaxLeaseTTL))
	within("limit", 1, 200, append(w.Limits, w.Limit)...)
	within("want", 0, 100, w.Wants...)
	within("debit", 1, 200, w.Debits...)
	within("beat", 1, 100_000, int(w.Beat))
	within("drift", 0, int(clock.MaxRate), int(w.Drift))
	within("slew", 0, int(clock.MaxRate), int(w.Slew))
	within("requests and answers", 1, maxInTransit, w.Requests, w.Responses)
	within("pipeline", 0, maxPipeline, w.Pipeline)
	within("wants, debits and jumps to choose from", 0, maxOptions, len(w.Wants), len(w.Debits), len(w.Jumps))
	within("idle", 0, 1000, int(w.Idle))
	within("changes to choose from", 0, maxOptions, len(w.changes()))
	for _, n := range w.Faults.kinds() {
		within("faults of one kind", 0, 15, *n)
	}
	within("faults", 0, 100, w.Any)
	within("key changes", 0, 15, w.KeyChanges)
	within("key actions to choose from", min(1, w.KeyChanges), maxKeyActions, len(w.KeyActions))
	for _, text := range w.KeyActions {
		_, err := parseKeyAction(text)
		errs = append(errs, err)
	}
	if w.KeyChanges > 0 && (w.Delete || len(w.Lengths) > 0) {
		errs = append(errs, errors.New("key changes are not modelled together with deletions or other lengths"))
	}
	if slices.Contains(w.Traffic, bucketChanging.name) && !slices.Contains(bucketStrategies, w.Strategy) {
		errs = append(errs, fmt.Errorf("strategy %q: want one of %v", w.Strategy, bucketStrategies))
	}
	if slices.Contains(w.Traffic, pendingUnits.name) {
		within("exchanges and reservations", 0, 15, w.Exchanges, w.Reservations)
		if !slices.Contains(bucketStrategies, w.Strategy) && (w.Strategy != strategy.FixedWindow || w.Exchanges > 0) {
			errs = append(errs, fmt.Errorf("strategy %q: want one of %v, or fixedWindow without exchanges", w.Strategy, bucketStrategies))
		}
		if w.KeyChanges > 0 && slices.ContainsFunc(w.KeyActions, func(a string) bool { return !strings.HasPrefix(a, "reset") }) {
			errs = append(errs, fmt.Errorf("key actions %v: the traffic pending has only resets", w.KeyActions))
		}
	}
	if w.Steps > 0 && len(w.Jumps) == 0 {
		errs = append(errs, errors.New("steps without a jump"))
	}
	if w.Changes > 0 && len(w.changes()) == 0 {
		errs = append(errs, errors.New("changes without a limit, a length or delete to change to"))
	}
	if w.Clocks != AllClocks && w.Clocks != WorstClocks {
		errs = append(errs, fmt.Errorf("clocks %q: want %s or %s", w.Clocks, AllClocks, WorstClocks))
	}
	for i, name := range w.Traffic {
		t := traffic(name)
		if t < 0 || slices.Contains(w.Traffic[:i], name) {
			errs = append(errs, fmt.Errorf("traffic %q: want each of %v at most once", name, Traffics()))
		} else if w.Pipeline > 0 && !engines[t].pipeline {
			errs = append(errs, fmt.Errorf("%s: calls of a pipeline are not modelled", name))
		}
	}
	if len(w.Traffic) == 0 {
		errs = append(errs, fmt.Errorf("no traffic: want some of %v", Traffics()))
	}
	if w.Rule != Intact && !slices.Contains(Rules(), w.Rule) {
		errs = append(errs, fmt.Errorf("rule %q: want one of %v", w.Rule, Rules()))
	}
	return errors.Join(errs...)
}

// last returns how often real time advances: until a fast clock has passed all
// windows, and once more.
func (w *World) last() int { return w.ticks(clock.Millis(w.Windows) * w.Length) }

// base is the cluster clock at the beginning, when a window starts.
func (w *World) base() clock.Millis {
	return 100 * w.Length
}

// A change is one of the policy.
type change struct {
	limit  int // set it, unless 0
	length int
	delete bool // delete it, or bring it back
}

func (w *World) changes() []change {
	var all []change
	for _, l := range w.Limits {
		all = append(all, change{limit: l})
	}
	for _, l := range w.Lengths {
		all = append(all, change{length: l})
	}
	if w.Delete {
		all = append(all, change{delete: true})
	}
	return all
}

func (c change) String() string {
	switch {
	case c.delete:
		return "delete the policy or bring it back"
	case c.limit != 0:
		return fmt.Sprintf("limit %d", c.limit)
	}
	return fmt.Sprintf("windows of %d", c.length)
}
