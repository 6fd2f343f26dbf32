package fsm

import (
	"encoding/binary"
	"math"
	"math/bits"

	"github.com/tkcoord/tkcoord/escrow"
)

// Counters are sums over the keys of one policy, in credits. A sum above
// math.MaxInt64 is shown as that.
type Counters struct {
	// Sums over the keys that have a record now. Policies that do not count on a
	// ledger have only LiveKeys. Those of a token budget are about what is lent of it.
	LiveKeys                                int64
	LiveCapacity, LiveOutstanding, LiveUsed escrow.Credits
	GrantedTotal, ReturnedTotal, Used       escrow.Credits // since the policy was made
	Refused                                 int64          // asks that were granted less than their need, and denials
	RefusedForOthers                        int64          // those of them that had to wait for other tenants
	// WorstOvershoot is the largest used − capacity of any window, with the
	// highest capacity that the window had. It is at most 0 unless a limit was
	// exceeded. used is what holders reported, even if it is more than they were
	// granted.
	WorstOvershoot escrow.Credits
}

// counters are the Counters as replicas keep them.
//
// Invariant: the first four are the sums over the ledgers of the policy, and
// states counts its cells and meters.
type counters struct {
	keys                         int64
	capacity, outstanding, used  sum128
	granted, returned, usedTotal escrow.Credits // stay at the largest number once there
	refused, refusedForOthers    int64
	overshoot                    escrow.Credits
	states                       int64
}

// add counts a ledger.
func (c *counters) add(l *escrow.Ledger) {
	c.keys++
	c.capacity.add(l.Capacity())
	c.outstanding.add(l.Outstanding())
	c.used.add(l.Used())
}

// remove subtracts what add counted. The ledger must not change between the
// two.
func (c *counters) remove(l *escrow.Ledger) {
	c.keys--
	c.capacity.sub(l.Capacity())
	c.outstanding.sub(l.Outstanding())
	c.used.sub(l.Used())
}

// addAllotmentChange adds the changes by one ask to the totals.
func (c *counters) addAllotmentChange(before, after escrow.Allotment) {
	c.granted = saturatingAdd(c.granted, after.Granted-before.Granted)
	c.returned = saturatingAdd(c.returned, after.Returned-before.Returned)
	c.usedTotal = saturatingAdd(c.usedTotal, after.Used-before.Used)
}

// addWithoutHolder adds credits that were taken or given away without a holder.
func (c *counters) addWithoutHolder(taken, given escrow.Credits) {
	c.granted = saturatingAdd(c.granted, taken+given)
	c.usedTotal = saturatingAdd(c.usedTotal, taken)
}

// saturatingAdd is a + b for numbers that are not negative, at most the largest.
func saturatingAdd(a, b escrow.Credits) escrow.Credits { return a + min(b, math.MaxInt64-a) }

func (c *counters) export() Counters {
	return Counters{
		LiveKeys: c.keys + c.states, LiveCapacity: c.capacity.credits(), LiveOutstanding: c.outstanding.credits(), LiveUsed: c.used.credits(),
		GrantedTotal: c.granted, ReturnedTotal: c.returned, Used: c.usedTotal,
		Refused: c.refused, RefusedForOthers: c.refusedForOthers, WorstOvershoot: c.overshoot,
	}
}

func appendCounters(b []byte, c *counters) []byte {
	b = binary.AppendUvarint(b, uint64(c.keys))
	b = binary.AppendUvarint(b, uint64(c.states))
	for _, s := range [...]sum128{c.capacity, c.outstanding, c.used} {
		b = binary.AppendUvarint(b, s.hi)
		b = binary.AppendUvarint(b, s.lo)
	}
	for _, n := range [...]escrow.Credits{c.granted, c.returned, c.usedTotal, escrow.Credits(c.refused), escrow.Credits(c.refusedForOthers)} {
		b = binary.AppendUvarint(b, uint64(n))
	}
	return binary.AppendVarint(b, int64(c.overshoot))
}

func (r *reader) counters() counters {
	total := func() escrow.Credits { return escrow.Credits(r.count(math.MaxInt64)) }
	return counters{
		keys: int64(r.count(math.MaxInt64)), states: int64(r.count(math.MaxInt64)),
		capacity: sum128{r.uvarint(), r.uvarint()}, outstanding: sum128{r.uvarint(), r.uvarint()}, used: sum128{r.uvarint(), r.uvarint()},
		granted: total(), returned: total(), usedTotal: total(), refused: int64(total()), refusedForOthers: int64(total()),
		overshoot: escrow.Credits(r.varint()),
	}
}

// A sum128 adds up credits in 128 bits: a thousand keys with the largest limit are
// more than 64 hold.
type sum128 struct{ hi, lo uint64 }

func (s *sum128) add(n escrow.Credits) {
	var carry uint64
	s.lo, carry = bits.Add64(s.lo, uint64(n), 0)
	s.hi += carry
}

func (s *sum128) sub(n escrow.Credits) {
	var borrow uint64
	s.lo, borrow = bits.Sub64(s.lo, uint64(n), 0)
	s.hi -= borrow
}

// addSigned adds n, which may be negative.
func (s *sum128) addSigned(n escrow.Credits) {
	s.add(n)
	s.hi += uint64(n >> 63)
}

// credits returns the sum, at most math.MaxInt64.
func (s sum128) credits() escrow.Credits {
	if s.hi > 0 || s.lo > math.MaxInt64 {
		return math.MaxInt64
	}
	return escrow.Credits(s.lo)
}
