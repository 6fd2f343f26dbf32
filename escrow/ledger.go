package escrow

import (
	"errors"
	"fmt"
)

var (
	// ErrOverspent means that a holder's used and returned credits together would exceed what it
	// was granted in this window. The ledger is unchanged.
	ErrOverspent = errors.New("used and returned exceed what was granted")
	// ErrBackwards means that a holder's newer message has a lower total than an older one. The
	// state machine, which knows the order of the messages, returns this error; Ledger.Report does
	// not.
	ErrBackwards = errors.New("a total for the window runs backwards")
	// ErrTooManyHolders means that the ledger has reached its maximum number of holders. The state
	// machine enforces that maximum; a Ledger has none of its own.
	ErrTooManyHolders = errors.New("too many holders of this budget in this window")
)

// An Allotment is one holder's totals for one budget in one window. All three only grow. In a
// ledger, Used and Returned are the totals that the holder has reported.
type Allotment struct {
	Granted, Returned, Used Credits
}

// Unspent returns how many credits the holder can still spend, as far as the owner knows. It is
// negative if the holder overspent.
func (a Allotment) Unspent() Credits { return a.Granted - a.Returned - a.Used }

// A Ledger is the owner's record of one budget in one window. A holder's counters are totals for
// the window and only grow, so a duplicate or delayed message changes nothing.
//
// Two kinds of credits have no holder. Taken credits were spent by the owner itself, for strict
// checks, or by a holder that has left. Untracked credits are granted to a client that never reports its usage, as in a Fleet
// lease.
//
// Invariants:
//
//   - 0 <= Used <= Granted−Returned for each holder, except after RecordOverspend.
//   - used = taken + Σ Used.
//   - outstanding = taken + untracked + Σ (Granted−Returned), and outstanding <= peak.
//   - No call raises outstanding above the current capacity.
//   - outlook.expected is the sum of the holders' expected demand.
//
// A ledger without holders does not allocate. Copies of a Ledger share their holders; see Clone. A Ledger is not safe for
// concurrent use.
type Ledger struct {
	// leases is nil if it would point to the zero value, as for most keys. The pointer comes first, so that
	// the garbage collector need not scan the rest of the struct.
	leases   *leaseState
	window   Window
	capacity Credits // the current capacity
	peak     Credits // the highest capacity so far in this window
	// outstanding, used and untracked are the sums that the invariants above define.
	outstanding Credits
	used        Credits
	untracked   Credits
}

// leaseState has the fields of a Ledger that only leases need.
type leaseState struct {
	// others holds the accounts of all holders but the first, or is nil if there are none. recall is
	// nil until the first recall in the window.
	others  *allotments
	recall  *recallState
	outlook outlook
	// lastHolders is the number of holders in the previous window. It is next to leaseCost to avoid padding.
	lastHolders int32
	// leaseCost is the typical cost of a request at the latest lease that Target kept above a floor.
	// It is 0 if there has been no such lease since the last recall of returns.
	leaseCost uint32
	// first is the holder that appeared first, or 0 if there is none. firstAccount is its account.
	first        HolderID
	firstAccount account
}

// noLeases is the lease state of all ledgers that have none of their own. It is never modified.
var noLeases leaseState

// readLeases returns the ledger's lease state for reading.
func (l *Ledger) readLeases() *leaseState {
	if l.leases == nil {
		return &noLeases
	}
	return l.leases
}

// editLeases returns the ledger's lease state for writing. The caller must leave it nonzero, or call dropEmptyLeases.
func (l *Ledger) editLeases() *leaseState {
	if l.leases == nil {
		l.leases = new(leaseState)
	}
	return l.leases
}

// dropEmptyLeases frees the lease state if it is zero.
func (l *Ledger) dropEmptyLeases() {
	if *l.readLeases() == noLeases {
		l.leases = nil
	}
}

// HasLeaseState reports whether the ledger takes memory for holders, for a recall, or for the demand of the previous window.
func (l *Ledger) HasLeaseState() bool { return l.leases != nil }

// Open returns an empty ledger. The capacity must lie in [0, MaxCredits].
func Open(w Window, capacity Credits) Ledger {
	return Ledger{window: w, capacity: capacity, peak: capacity}
}

// Window returns the window that the ledger counts.
func (l *Ledger) Window() Window { return l.window }

// Capacity returns the current capacity.
func (l *Ledger) Capacity() Credits { return l.capacity }

// Peak returns the highest capacity that the window has had. No more credits than that are admitted
// in the window.
func (l *Ledger) Peak() Credits { return l.peak }

// Outstanding returns the number of credits that were granted and not returned, whether spent or
// not. It includes credits without a holder.
func (l *Ledger) Outstanding() Credits { return l.outstanding }

// Used returns the credits that are known to be spent.
func (l *Ledger) Used() Credits { return l.used }

// Left returns how many credits can still be granted. It is 0 if the capacity was lowered below
// Outstanding.
func (l *Ledger) Left() Credits { return max(0, l.capacity-l.outstanding) }

// Holders returns how many holders have requested or been granted credits.
func (l *Ledger) Holders() int {
	switch s := l.readLeases(); {
	case s.first == 0:
		return 0
	case s.others == nil:
		return 1
	default:
		return 1 + len(s.others.list)
	}
}

// AllotmentOf returns the totals of h, and whether the ledger has an account for h.
func (l *Ledger) AllotmentOf(h HolderID) (Allotment, bool) {
	if a := l.find(h); a != nil {
		return a.Allotment, true
	}
	return Allotment{}, false
}

// HasHolder reports whether h has requested or been granted credits.
func (l *Ledger) HasHolder(h HolderID) bool { return l.find(h) != nil }

// SetCapacity changes the capacity for the rest of the window. If more than c credits are
// outstanding, the ledger takes none back, and grants no more until enough have been returned.
func (l *Ledger) SetCapacity(c Credits) {
	l.capacity = c
	l.peak = max(l.peak, c)
}

// Shorten moves the end of the window earlier, to end, but leaves the window at least one
// millisecond long. The caller must ensure that no granted credits can be spent at or after end. An
// end later than the current one is ignored.
func (l *Ledger) Shorten(end Millis) {
	l.window.End = min(l.window.End, max(end, l.window.Start+1))
}

// ExtendWindow moves the end of the window to end. An earlier end is ignored.
func (l *Ledger) ExtendWindow(end Millis) { l.window.End = max(l.window.End, end) }

// Grant raises the total granted to h towards want, as far as the capacity allows, and returns the
// new total. A partial grant is normal, and an unchanged total is a refusal. Repeating the call
// returns the same total unless, in between, credits were returned, the capacity was raised, or h
// was granted more. want is capped at MaxCredits.
func (l *Ledger) Grant(h HolderID, want Credits) Credits {
	a := l.findOrAdd(h)
	more := min(min(want, MaxCredits)-a.Granted, l.Left())
	if more > 0 {
		a.Granted += more
		l.outstanding += more
	}
	return a.Granted
}

// Report records a holder's totals of returned and used credits, which must not be negative. A
// total below the known one comes from an older message and is ignored. If the two totals together
// exceed the holder's grant, Report changes nothing and returns ErrOverspent.
func (l *Ledger) Report(h HolderID, returned, used Credits) error {
	a := l.find(h)
	if a == nil {
		if returned > 0 || used > 0 {
			return fmt.Errorf("used %d + returned %d > granted 0: %w", used, returned, ErrOverspent)
		}
		return nil
	}
	r, u := max(a.Returned, returned), max(a.Used, used)
	if r > a.Granted || u > a.Granted-r {
		return fmt.Errorf("used %d + returned %d > granted %d: %w", used, returned, a.Granted, ErrOverspent)
	}
	l.outstanding -= r - a.Returned
	l.used += u - a.Used
	a.Returned, a.Used = r, u
	return nil
}

// maxUsed is the value above which RecordOverspend never raises Ledger.used. Credits that were
// really granted or taken can add at most MaxCredits more, so the sum stays far from overflowing.
const maxUsed Credits = 1 << 62

// RecordOverspend records that a holder reported using more credits than it had. This does not
// reduce what other holders can be granted, but it shows in Used: if Used exceeds Peak, the limit
// was exceeded. Report rejects this holder's later reports for as long as its used and returned
// credits exceed its grant. An unknown holder is ignored.
func (l *Ledger) RecordOverspend(h HolderID, used Credits) {
	a := l.find(h)
	if a == nil || used <= a.Used {
		return
	}
	more := min(used-a.Used, max(0, maxUsed-l.used))
	a.Used += more
	l.used += more
}

// Take spends n > 0 credits on behalf of the owner, all or none, and reports whether it did.
func (l *Ledger) Take(n Credits) bool {
	if n > l.Left() {
		return false
	}
	l.outstanding += n
	l.used += n
	return true
}

// Untake gives back n credits that Take has spent, and that turned out not to be needed. The caller must
// not give back more than it took.
func (l *Ledger) Untake(n Credits) {
	l.outstanding -= n
	l.used -= n
}

// GrantUntracked grants up to n > 0 credits for the rest of the window to a client that will never
// report whether it spent them. It returns how many it granted, which is the smaller of n and Left.
func (l *Ledger) GrantUntracked(n Credits) Credits {
	n = min(n, l.Left())
	l.outstanding += n
	l.untracked += n
	return n
}

// Untracked returns the total granted by GrantUntracked, in constant time.
func (l *Ledger) Untracked() Credits { return l.untracked }

// WithoutHolder returns the totals of the credits spent by Take and granted by GrantUntracked. It
// takes time linear in the number of holders.
func (l *Ledger) WithoutHolder() (taken, untracked Credits) {
	taken, untracked = l.used, l.outstanding-l.used
	l.Each(func(_ HolderID, a Allotment) {
		taken -= a.Used
		untracked -= a.Unspent()
	})
	return taken, untracked
}

// HasLeased reports whether any credits, spent or not, are outstanding with a holder or an
// untracked client. It may take time linear in the number of holders.
func (l *Ledger) HasLeased() bool {
	if l.Holders() == 0 || l.outstanding == 0 {
		return l.outstanding > l.used // true if there are untracked credits
	}
	taken, _ := l.WithoutHolder()
	return l.outstanding > taken
}

// HasUnspent reports whether a holder or an untracked client may still have unspent credits, as far
// as the owner knows. It may take time linear in the number of holders.
//
// A holder that has spent its whole grant counts for HasLeased but not for HasUnspent. If such a
// holder is granted more, it may spend the new credits until the deadline of its earlier lease.
func (l *Ledger) HasUnspent() bool {
	if l.outstanding > l.used {
		return true
	}
	_, untracked := l.WithoutHolder()
	some := untracked > 0
	l.Each(func(_ HolderID, a Allotment) { some = some || a.Unspent() > 0 })
	return some
}

// find returns h's account or nil.
func (l *Ledger) find(h HolderID) *account {
	s := l.readLeases()
	if h == s.first && h != 0 {
		return &s.firstAccount
	}
	if s.others != nil {
		return s.others.find(h)
	}
	return nil
}

// findOrAdd returns h's account, and adds an empty one if h is new.
func (l *Ledger) findOrAdd(h HolderID) *account {
	if a := l.find(h); a != nil {
		return a
	}
	s := l.editLeases()
	if s.first == 0 {
		s.first = h
		return &s.firstAccount
	}
	if s.others == nil {
		s.others = &allotments{}
	}
	return s.others.add(h)
}

// Remove drops the account of h if h has no unspent credits. Its used credits then count as taken.
// The holder must never be granted credits again, because it would mistake the new total for the old.
func (l *Ledger) Remove(h HolderID) {
	a := l.find(h)
	if a == nil || a.Unspent() != 0 {
		return
	}
	l.setStatus(a, Responsive)
	s := l.leases
	s.outlook.expected -= a.expected
	switch {
	case h != s.first:
		s.others.remove(h)
	case s.others == nil:
		s.first, s.firstAccount = 0, account{}
	default:
		last := s.others.list[len(s.others.list)-1]
		s.first, s.firstAccount = last.holder, last.account
		s.others.remove(last.holder)
	}
	if s.others != nil && len(s.others.list) == 0 {
		s.others = nil
	}
	l.dropEmptyLeases()
}

// Each calls f for every holder, in an order that depends only on the calls that the ledger has had.
func (l *Ledger) Each(f func(HolderID, Allotment)) {
	l.eachAccount(func(h HolderID, a *account) { f(h, a.Allotment) })
}

func (l *Ledger) eachAccount(f func(HolderID, *account)) {
	s := l.readLeases()
	if s.first == 0 {
		return
	}
	f(s.first, &s.firstAccount)
	if s.others != nil {
		for i := range s.others.list {
			f(s.others.list[i].holder, &s.others.list[i].account)
		}
	}
}

// Clone returns a deep copy of l.
func (l *Ledger) Clone() Ledger {
	c := *l
	if l.leases == nil {
		return c
	}
	c.leases = new(*l.leases)
	if others := l.leases.others; others != nil {
		c.leases.others = others.clone()
	}
	if recall := l.leases.recall; recall != nil {
		c.leases.recall = new(*recall)
	}
	return c
}

// Check returns an error if an invariant is violated. It is meant for tests and consistency checks,
// and takes time linear in the number of holders.
func (l *Ledger) Check() error {
	var out, used, expect Credits
	var err error
	l.Each(func(h HolderID, a Allotment) {
		if !a.isValid() {
			err = errors.Join(err, fmt.Errorf("holder %d: want 0 <= used and 0 <= returned <= granted, have %+v", h, a))
		}
		out += a.Granted - a.Returned
		used += a.Used
		expect += l.Expected(h)
	})
	if expect != l.TotalExpected() {
		err = errors.Join(err, fmt.Errorf("holders expect %d, and %d in sum", expect, l.TotalExpected()))
	}
	if l.leases != nil && *l.leases == noLeases {
		err = errors.Join(err, errors.New("the ledger keeps an empty lease state"))
	}
	if taken, untracked := l.WithoutHolder(); taken < 0 || untracked < 0 || untracked != l.untracked {
		err = errors.Join(err, fmt.Errorf("sums over holders are outstanding %d, used %d; the ledger has %d, %d, "+
			"which implies %d taken and %d untracked", out, used, l.outstanding, l.used, taken, untracked))
	}
	if l.outstanding > l.peak || l.capacity > l.peak {
		err = errors.Join(err, fmt.Errorf("outstanding %d and capacity %d must not exceed peak %d", l.outstanding, l.capacity, l.peak))
	}
	return err
}

// isValid reports whether a ledger may hold these totals.
func (a Allotment) isValid() bool { return a.Used >= 0 && a.Returned >= 0 && a.Returned <= a.Granted }

// Load restores a holder's allotment from a snapshot. It returns an error if the holder is already
// present or an invariant would be violated.
func (l *Ledger) Load(h HolderID, a Allotment) error {
	if h == 0 || l.find(h) != nil {
		return fmt.Errorf("holder ID %d is duplicated or zero", h)
	}
	fits := a.Granted-a.Returned <= l.peak-l.outstanding && a.Used <= maxUsed+MaxCredits-l.used
	if !a.isValid() || !fits {
		return fmt.Errorf("holder %d with %+v does not fit into %d of %d", h, a, l.peak-l.outstanding, l.peak)
	}
	l.findOrAdd(h).Allotment = a
	l.outstanding += a.Granted - a.Returned
	l.used += a.Used
	return nil
}

// LoadWithoutHolder restores the totals that WithoutHolder returned. It returns an error if an
// invariant would be violated.
func (l *Ledger) LoadWithoutHolder(taken, untracked Credits) error {
	if taken < 0 || untracked < 0 || taken > l.peak-l.outstanding || untracked > l.peak-l.outstanding-taken {
		return fmt.Errorf("%d taken and %d untracked credits do not fit into %d of %d", taken, untracked, l.peak-l.outstanding, l.peak)
	}
	l.outstanding += taken + untracked
	l.untracked += untracked
	l.used += taken
	return nil
}
