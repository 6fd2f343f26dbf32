package escrow

import (
	"errors"
	"fmt"

	"github.com/tkcoord/tkcoord/internal/bug"
)

var (
	// ErrOverspent: used + returned would exceed what the holder was granted in
	// this window. Nothing changed.
	ErrOverspent = errors.New("used and returned exceed what was granted")
	// ErrBackwards: a newer message of a holder has a lower total than an older
	// one. Nothing changed.
	ErrBackwards = errors.New("a total for the window runs backwards")
	// ErrHolders: the ledger has as many holders as it may have.
	ErrHolders = errors.New("too many holders of this budget in this window")
)

// An Allotment is what one holder has of one budget in one window. All three
// are totals that only grow. Used is what the holder reported.
type Allotment struct {
	Granted, Returned, Used Credits
}

// Unspent returns what the holder may still spend, as far as its owner knows.
// It is negative if the holder spent more than it had.
func (a Allotment) Unspent() Credits { return a.Granted - a.Returned - a.Used }

// A Ledger counts one budget in one window. Every counter is a total for the
// window and only grows, so a repeated or late message changes nothing.
//
// Some credits have no holder: those that the owner spends itself (taken), and
// those that it gives to somebody who will not report (given). They are counted
// only in out and used.
//
// Invariants: 0 <= Used <= Granted−Returned for each holder, except after
// Overspent. used is taken and the sum of Used. out is taken, given and the sum
// of Granted−Returned, and out <= peak. No call raises out above the capacity
// in force. outlook.expect is the sum of what holders expect.
//
// A ledger with one holder allocates no memory for it. Not safe for concurrent
// use.
type Ledger struct {
	others   *allotments // holders beyond the first, nil while there are none; in front for the garbage collector
	window   Window
	capacity Credits // in force now
	peak     Credits // highest capacity that was in force in this window
	out      Credits
	used     Credits
	given    Credits
	outlook  outlook
	first    HolderID
	one      account // of first
}

// Open returns an empty ledger. The capacity must lie in [0, MaxCredits].
func Open(w Window, capacity Credits) Ledger {
	return Ledger{window: w, capacity: capacity, peak: capacity}
}

// Window returns the window that the ledger counts.
func (l *Ledger) Window() Window { return l.window }

// Capacity returns the capacity in force.
func (l *Ledger) Capacity() Credits { return l.capacity }

// Peak returns the highest capacity that was in force in this window. No more
// than that is admitted in it.
func (l *Ledger) Peak() Credits { return l.peak }

// Out returns the credits that were given out, spent or not, less those that
// were returned. Credits without a holder are included.
func (l *Ledger) Out() Credits { return l.out }

// Used returns the credits that are known to be spent.
func (l *Ledger) Used() Credits { return l.used }

// Left returns what may still be granted. It is 0 when a lowered capacity is
// below what is out.
func (l *Ledger) Left() Credits { return max(0, l.capacity-l.out) }

// Holders returns how many holders were granted something or asked for it.
func (l *Ledger) Holders() int {
	n := 0
	if l.first != 0 {
		n = 1
	}
	if l.others != nil {
		n += len(l.others.list)
	}
	return n
}

// Of returns what h has, and whether the ledger knows it.
func (l *Ledger) Of(h HolderID) (Allotment, bool) {
	if a := l.find(h); a != nil {
		return a.Allotment, true
	}
	return Allotment{}, false
}

// Knows reports whether h was granted something or asked for it.
func (l *Ledger) Knows(h HolderID) bool { return l.find(h) != nil }

// SetCapacity changes the capacity for the rest of the window. If more than
// that is out, nothing is taken back, and nothing is granted until enough was
// returned.
func (l *Ledger) SetCapacity(c Credits) {
	l.capacity = c
	l.peak = max(l.peak, c)
}

// Shorten moves the end of the window closer, to end, but not before the window has
// lasted a millisecond. Nothing that was granted may be spent from end on. A later
// end is ignored.
func (l *Ledger) Shorten(end Millis) {
	l.window.End = min(l.window.End, max(end, l.window.Start+1))
}

// Stretch moves the end of the window to end. An earlier end is ignored.
func (l *Ledger) Stretch(end Millis) { l.window.End = max(l.window.End, end) }

// Grant raises the holder's total towards want, as far as capacity allows, and
// returns that total. A partial grant is normal; a total that did not move is a
// refusal. Asking again with the same want returns the same total while nobody
// else asks or returns. want is taken as MaxCredits if larger.
func (l *Ledger) Grant(h HolderID, want Credits) Credits {
	if bug.Planted(bug.ForgetUsed) && l.Left() == 0 {
		*l = Open(l.window, l.capacity)
	}
	a := l.enter(h)
	more := min(min(want, MaxCredits)-a.Granted, l.Left())
	if more > 0 {
		a.Granted += more
		l.out += more
	}
	return a.Granted
}

// Report records the holder's totals of returned and used credits. A total that
// is lower than the known one comes from an older message and changes nothing.
// It reports ErrOverspent, and changes nothing, if the totals together exceed
// what the holder was granted. The totals must not be negative.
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
	l.out -= r - a.Returned
	l.used += u - a.Used
	a.Returned, a.Used = r, u
	return nil
}

// mostUsed bounds what Overspent adds: it never raises the sum of used credits above this. Credits
// that were really granted or taken still add to the sum, at most MaxCredits of
// them, so it stays far below an overflow.
const mostUsed Credits = 1 << 62

// Overspent records that a holder says it used more than it had. Nobody gets
// fewer credits for that, but it shows in Used: if that is above Peak, the
// limit was exceeded. Later reports of this holder in this window are refused.
// A holder that the ledger does not know is ignored.
func (l *Ledger) Overspent(h HolderID, used Credits) {
	a := l.find(h)
	if a == nil || used <= a.Used {
		return
	}
	more := min(used-a.Used, max(0, mostUsed-l.used))
	a.Used += more
	l.used += more
}

// Take spends n > 0 credits at once, all or none.
func (l *Ledger) Take(n Credits) bool {
	if n > l.Left() {
		return false
	}
	l.out += n
	l.used += n
	return true
}

// Give gives away up to n > 0 credits for the rest of the window, as many as
// are left, and returns how many. Nobody will report whether they were spent.
func (l *Ledger) Give(n Credits) Credits {
	n = min(n, l.Left())
	l.out += n
	l.given += n
	return n
}

// Given returns what was given away in all, in constant time.
func (l *Ledger) Given() Credits { return l.given }

// Unheld returns what was taken and given in all. It visits every holder.
func (l *Ledger) Unheld() (taken, given Credits) {
	taken, given = l.used, l.out-l.used
	l.Each(func(_ HolderID, a Allotment) {
		taken -= a.Used
		given -= a.Unspent()
	})
	return taken, given
}

// Lent reports whether somebody beside the owner has credits of the window,
// spent or not. It may visit every holder.
func (l *Ledger) Lent() bool {
	if l.first == 0 || l.out == 0 {
		return l.out > l.used // given
	}
	taken, _ := l.Unheld()
	return l.out > taken
}

// Spendable reports whether somebody beside the owner has credits of the window
// that are not spent, as far as the owner knows. It may visit every holder.
//
// A holder that has spent all it had counts for Lent and not for Spendable. If
// it is granted more, it may spend that until the deadline it was told before.
func (l *Ledger) Spendable() bool {
	if l.out > l.used {
		return true
	}
	_, given := l.Unheld()
	some := given > 0
	l.Each(func(_ HolderID, a Allotment) { some = some || a.Unspent() > 0 })
	return some
}

// find returns h's account or nil.
func (l *Ledger) find(h HolderID) *account {
	if h == l.first && h != 0 {
		return &l.one
	}
	if l.others != nil {
		return l.others.find(h)
	}
	return nil
}

// enter returns h's account, empty if h is new.
func (l *Ledger) enter(h HolderID) *account {
	if a := l.find(h); a != nil {
		return a
	}
	if l.first == 0 {
		l.first = h
		return &l.one
	}
	if l.others == nil {
		l.others = &allotments{}
	}
	return l.others.add(h)
}

// Each calls f for every holder, in the order of their first appearance.
func (l *Ledger) Each(f func(HolderID, Allotment)) {
	if l.first == 0 {
		return
	}
	f(l.first, l.one.Allotment)
	if l.others != nil {
		for i := range l.others.list {
			f(l.others.list[i].holder, l.others.list[i].Allotment)
		}
	}
}

// Clone returns a ledger that shares nothing with l.
func (l *Ledger) Clone() Ledger {
	c := *l
	if l.others != nil {
		c.others = l.others.clone()
	}
	return c
}

// Check reports a broken invariant, for tests and digests. It visits every
// holder.
func (l *Ledger) Check() error {
	var out, used, expect Credits
	var err error
	l.Each(func(h HolderID, a Allotment) {
		if a.Used < 0 || a.Returned < 0 || a.Returned > a.Granted {
			err = errors.Join(err, fmt.Errorf("holder %d: want 0 <= used and 0 <= returned <= granted, have %+v", h, a))
		}
		out += a.Granted - a.Returned
		used += a.Used
		expect += l.Expected(h)
	})
	if expect != l.outlook.expect {
		err = errors.Join(err, fmt.Errorf("holders expect %d, and %d in sum", expect, l.outlook.expect))
	}
	if taken, given := l.Unheld(); taken < 0 || given < 0 || given != l.given {
		err = errors.Join(err, fmt.Errorf("sums over holders are out %d, used %d; the ledger has %d, %d, so %d were taken and %d given", out, used, l.out, l.used, taken, given))
	}
	if l.out > l.peak || l.capacity > l.peak {
		err = errors.Join(err, fmt.Errorf("out %d and capacity %d must not exceed peak %d", l.out, l.capacity, l.peak))
	}
	return err
}

// Load puts back the allotment of a holder as it was read from a snapshot. It
// fails if the holder is known already or the ledger's invariant would break.
func (l *Ledger) Load(h HolderID, a Allotment) error {
	if h == 0 || l.find(h) != nil {
		return fmt.Errorf("holder %d is there twice or has no number", h)
	}
	if a.Used < 0 || a.Returned < 0 || a.Returned > a.Granted || a.Granted-a.Returned > l.peak-l.out ||
		a.Used > mostUsed+MaxCredits-l.used {
		return fmt.Errorf("holder %d with %+v does not fit into %d of %d", h, a, l.peak-l.out, l.peak)
	}
	l.enter(h).Allotment = a
	l.out += a.Granted - a.Returned
	l.used += a.Used
	return nil
}

// LoadUnheld puts back what has no holder, as Unheld returned it. It fails if the
// ledger's invariant would break.
func (l *Ledger) LoadUnheld(taken, given Credits) error {
	if taken < 0 || given < 0 || taken > l.peak-l.out || given > l.peak-l.out-taken {
		return fmt.Errorf("%d taken and %d given do not fit into %d of %d", taken, given, l.peak-l.out, l.peak)
	}
	l.out += taken + given
	l.given += given
	l.used += taken
	return nil
}
