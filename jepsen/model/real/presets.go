package real

import (
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// Small returns a world of edges with leases: two of each and everything that may
// go wrong switched off.
func Small() World {
	return World{
		Traffic: []string{"leases"}, Clients: 2, Leaders: 2,
		Windows: 1, Length: 10, MaxLeaseTTL: 1000, Limit: 1, Wants: []int{1}, Debits: []int{1},
		Time: Time{Beat: 4, Drift: 250_000}, Clocks: WorstClocks,
		Requests: 1, Responses: 1,
		Faults: Faults{Any: 100},
	}
}

// CI returns the world of leases that is explored to its end with every change: two
// edges, two nodes, one window and the beginning of the next, one fault of any kind
// in each run, and one credit given back.
func CI() World {
	w := Small()
	w.anything(1)
	w.Restores, w.Returns = 0, 1
	w.Jumps, w.Limits = []int{5, 15}, []int{1, 2}
	return w
}

// Long returns the world of CI with two faults, in which edges also report without
// asking for more. It has more than ten million states; nobody has seen its end.
func Long() World {
	w := CI()
	w.Any, w.Wants = 2, []int{0, 1}
	return w
}

// Adversary returns the world of leases in which a proxy lies twice, or once when a
// message is repeated or an edge crashes as well. It lasts for one window.
func Adversary() World {
	w := Small()
	w.Leaders, w.Windows, w.Forgeries, w.Duplicates, w.Deaths, w.Any = 1, 0, 2, 1, 1, 2
	return w
}

// SmallCalls returns a world of the public calls, with everything that may go wrong
// switched off. A slot is kept for fsm.SlotTTL, which is what time is scaled to.
func SmallCalls() World {
	w := Small()
	w.Traffic = []string{"slots", "units", "tokens"}
	w.Length, w.MaxLeaseTTL, w.Beat, w.Recovers = 2000, 100_000, 800, true
	return w
}

// CICalls returns the world of public calls that is explored to its end with every
// change.
func CICalls() World {
	w := SmallCalls()
	w.anything(1)
	w.Jumps, w.Limits, w.Debits = []int{1000, 3000}, []int{1, 2}, []int{1, 2}
	return w
}

// LongCalls returns a larger world: three clients and any two faults.
func LongCalls() World {
	w := CICalls()
	w.Clients, w.Limit, w.Any = 3, 2, 2
	return w
}

// Pools returns the world in which policies share a budget: three of them, any two faults,
// and a window of the other length.
func Pools() World {
	w := CICalls()
	w.Traffic, w.Any, w.Limit, w.Delete, w.Lengths = []string{"pools"}, 2, 2, true, []int{1000}
	return w
}

// Blocks returns the world in which edges lease tokens beside debits: two of them, any fault, and
// one window. With one edge, more windows can be explored to their end.
func Blocks() World {
	w := CICalls()
	w.Traffic, w.Limit, w.Returns, w.Windows = []string{"blocks"}, 2, 1, 0
	w.Debits, w.Limits, w.Jumps = []int{2}, []int{1}, []int{1000}
	return w
}

// Recalls returns the world in which strict checks recall the lease of one edge, with any one fault. It
// lasts until the deadline of a recall has passed. With two edges, it can be explored without faults.
func Recalls() World {
	w := CICalls()
	w.Traffic, w.Clients, w.Limit, w.Windows, w.Leaves = []string{"recalls"}, 1, 2, 0, true
	w.Debits, w.Limits, w.Jumps = []int{1, 2}, []int{1}, []int{1000}
	return w
}

// Floor returns a world of recalls whose limit is above the owner's floor, so that leases are subject
// to the owner's caps. One cost takes the unleased credits below the floor, which starts a recall early.
// The other cost is so large that the owner first recalls only reports.
func Floor() World {
	const limit = escrow.FloorRequests + 4
	w := Recalls()
	w.Limit, w.Wants, w.Debits, w.Limits = limit, []int{2}, []int{limit / 2, limit - 1}, []int{escrow.FloorRequests}
	return w
}

// Keys returns a world of recalls in which an operator makes any two changes to the key. It has no
// faults unless Any is raised. Leases last for one tick, so that a run can outlast the leases from
// before a change.
func Keys() World {
	w := Recalls()
	w.Traffic, w.Leaders, w.MaxLeaseTTL, w.Leaves, w.Debits, w.Any = []string{"keys"}, 1, 900, false, []int{1}, 0
	w.KeyChanges = 2
	w.KeyActions = []string{"limit=1", "limit=3", "unset", "block", "unblock", "topup=1", "reset", "reset-now", "refund=1"}
	return w
}

// Buckets returns a world in which an operator makes any three changes to a key of a gcra policy.
func Buckets() World {
	w := Keys()
	w.Traffic, w.Strategy, w.KeyChanges, w.Faults = []string{"buckets"}, strategy.GCRA, 3, Faults{Restores: 1, Any: 1}
	w.Debits = []int{1, 2}
	return w
}

// Pending returns a world in which two edges lease the one unit of a gcra policy beside strict
// checks, with any one fault. A lease lasts for two ticks, and so does the refill.
func Pending() World {
	w := CICalls()
	w.Traffic, w.Strategy, w.Leaders, w.MaxLeaseTTL = []string{"pending"}, strategy.GCRA, 1, 1900
	w.Exchanges, w.Returns, w.Debits, w.Jumps = 3, 1, []int{1}, []int{1000}
	return w
}

// Reservations returns a world in which two reservations are made under a fixed window, beside
// strict checks and one reset. A reservation lasts for two ticks, so it can outlast its window.
func Reservations() World {
	w := Pending()
	w.Strategy, w.Clients, w.Exchanges, w.Returns, w.Any = strategy.FixedWindow, 1, 0, 0, 0
	w.Limit, w.Debits, w.Reservations = 2, []int{1, 2}, 2
	w.KeyChanges, w.KeyActions = 1, []string{"reset"}
	return w
}

// anything lets each kind of fault happen, and so many of all.
func (w *World) anything(faults int) {
	w.Any = faults
	for _, n := range w.Faults.kinds() {
		*n = 9
	}
	w.Forgeries = 0
}
