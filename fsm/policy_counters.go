package fsm

import (
	"encoding/binary"
	"math"
	"math/bits"

	"github.com/tkcoord/tkcoord/escrow"
)

// Counters are statistics of one policy, summed over its keys. A sum that exceeds math.MaxInt64 is
// reported as math.MaxInt64.
type Counters struct {
	// LiveKeys is the number of keys that currently have a record, such as a ledger or a rate
	// state. Slots, tickets and concurrency shares are not included. LiveCapacity,
	// LiveOutstanding and LiveUsed are sums over the ledgers of those keys, which the
	// policies of a pool share. Machine.Policies makes two exceptions: for a fair share they
	// describe the common budget, and for a policy that a region inherits they describe the
	// region's escrows.
	LiveKeys                                int64
	LiveCapacity, LiveOutstanding, LiveUsed escrow.Credits
	// LiveAssumed is the sum of the assumed units of those ledgers, which LiveUsed does not include.
	LiveAssumed escrow.Credits
	// GrantedTotal, ReturnedTotal and Used are cumulative over all windows. A cost that is charged
	// directly, without a lease, is added to both GrantedTotal and Used.
	GrantedTotal, ReturnedTotal, Used escrow.Credits
	// Refused is the cumulative number of denied requests, and of lease requests that were granted
	// less than they needed. A region leaves out the requests that its parent may still cover.
	Refused int64
	// RefusedForOthers is the number of refusals, under a fair share, that happened although
	// the budget was not exhausted, because the remaining credits were held back for other tenants.
	RefusedForOthers int64
	// OverflowAllowed and OverflowDenied are the cumulative numbers of requests that were allowed and
	// denied for keys without a record, because the policy had no room for one.
	OverflowAllowed, OverflowDenied int64
	// WorstOvershoot is the largest value of used − capacity in any window, or 0 if that was never
	// positive. capacity is the highest that the window ever had or, in a region, the credits that
	// the region holds. used includes the usage that holders reported, even if that is more than
	// they were granted.
	WorstOvershoot escrow.Credits
	// Excess is the sum of the amounts by which settled costs have exceeded their estimates.
	Excess escrow.Credits
	// ExpiredReservations counts the reservations that nobody has settled in time. Under a concurrency limit, it counts only Envoy's.
	ExpiredReservations int64
}

// counters holds a policy's statistics as they are kept in the replicated state. The method export
// converts them to Counters.
//
// Invariant: keys is the number of the policy's ledgers; capacity, outstanding and used are sums
// over those ledgers; and states is the number of its per-key state records (see
// policyState.statesID).
type counters struct {
	keys                        int64
	capacity, outstanding, used sum128
	assumed                     assumedSums
	// granted, returned and usedTotal are cumulative, and saturate at math.MaxInt64.
	granted, returned, usedTotal    escrow.Credits
	refused, refusedForOthers       int64
	overflowAllowed, overflowDenied int64
	overshoot                       escrow.Credits
	states                          int64
	// excess and expiredReservations are Counters.Excess and Counters.ExpiredReservations.
	excess              escrow.Credits
	expiredReservations int64
}

// assumedSums are sums over the assumptions of a policy's budgets. keys counts those that have units.
type assumedSums struct {
	units, inLedgers sum128
	keys             int64
}

// add adds a ledger to the sums.
func (c *counters) add(l *escrow.Ledger) {
	c.keys++
	c.capacity.add(l.Capacity())
	c.outstanding.add(l.Outstanding())
	c.used.add(l.Used())
}

// remove subtracts a ledger from the sums. To change a ledger, call remove, make the change, and
// call add.
func (c *counters) remove(l *escrow.Ledger) {
	c.keys--
	c.capacity.sub(l.Capacity())
	c.outstanding.sub(l.Outstanding())
	c.used.sub(l.Used())
}

// setSums copies the number of ledgers, and the sums over them, from other.
func (c *counters) setSums(other *counters) {
	c.keys, c.capacity, c.outstanding, c.used = other.keys, other.capacity, other.outstanding, other.used
	c.assumed = other.assumed
}

// addAllotmentChange adds the change in one holder's totals to the cumulative counters.
func (c *counters) addAllotmentChange(before, after escrow.Allotment) {
	c.granted = saturatingAdd(c.granted, after.Granted-before.Granted)
	c.returned = saturatingAdd(c.returned, after.Returned-before.Returned)
	c.usedTotal = saturatingAdd(c.usedTotal, after.Used-before.Used)
}

// addWithoutHolder adds credits that have no holder to the cumulative counters. spent is the
// credits that were charged directly, by a Charge. untracked is the
// credits that were granted as a Fleet lease.
func (c *counters) addWithoutHolder(spent, untracked escrow.Credits) {
	c.granted = saturatingAdd(c.granted, spent+untracked)
	c.usedTotal = saturatingAdd(c.usedTotal, spent)
}

// countReservation corrects the counters after an estimate was charged like a cost. The estimate counts as
// granted, but as used only when it is settled.
func (c *counters) countReservation(estimate escrow.Credits) {
	c.usedTotal = max(0, c.usedTotal-estimate)
}

// countSettlement counts the end of one hold of a reservation. The engine that charges an excess adds it to
// the granted and used credits. If the settlement is late, the expiry has counted the estimate as used, and totals never fall.
func (c *counters) countSettlement(estimate, cost escrow.Credits, isLate bool) {
	if !isLate {
		c.usedTotal = saturatingAdd(c.usedTotal, min(estimate, cost))
		c.returned = saturatingAdd(c.returned, max(0, estimate-cost))
	}
	c.excess = saturatingAdd(c.excess, max(0, cost-estimate))
}

// countOverflow counts one decision for a key that overflows.
func (c *counters) countOverflow(allowed bool) {
	if allowed {
		c.overflowAllowed++
	} else {
		c.overflowDenied++
	}
}

// saturatingAdd returns a + b, or math.MaxInt64 if the sum overflows. a and b must not be negative.
func saturatingAdd(a, b escrow.Credits) escrow.Credits { return a + min(b, math.MaxInt64-a) }

func (c *counters) export() Counters {
	return Counters{
		LiveKeys: c.keys + c.states, LiveCapacity: c.capacity.credits(), LiveOutstanding: c.outstanding.credits(),
		LiveUsed: max(0, c.used.credits()-c.assumed.inLedgers.credits()), LiveAssumed: c.assumed.units.credits(),
		GrantedTotal: c.granted, ReturnedTotal: c.returned, Used: c.usedTotal,
		Refused: c.refused, RefusedForOthers: c.refusedForOthers, WorstOvershoot: c.overshoot,
		OverflowAllowed: c.overflowAllowed, OverflowDenied: c.overflowDenied,
		Excess: c.excess, ExpiredReservations: c.expiredReservations,
	}
}

func appendCounters(b []byte, c *counters) []byte {
	b = binary.AppendUvarint(b, uint64(c.keys))
	b = binary.AppendUvarint(b, uint64(c.states))
	for _, s := range [...]sum128{c.capacity, c.outstanding, c.used} {
		b = binary.AppendUvarint(b, s.hi)
		b = binary.AppendUvarint(b, s.lo)
	}
	for _, n := range [...]escrow.Credits{
		c.granted, c.returned, c.usedTotal, escrow.Credits(c.refused), escrow.Credits(c.refusedForOthers),
		escrow.Credits(c.overflowAllowed), escrow.Credits(c.overflowDenied), c.excess, escrow.Credits(c.expiredReservations),
	} {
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
		overflowAllowed: int64(total()), overflowDenied: int64(total()), excess: total(), expiredReservations: int64(total()),
		overshoot: escrow.Credits(r.varint()),
	}
}

// appendAssumedSums appends s as an optional field.
func appendAssumedSums(b []byte, tag fieldTag, s *assumedSums) []byte {
	if *s == (assumedSums{}) {
		return b
	}
	return appendNumbers(appendFlagField(b, tag, true), s.units.hi, s.units.lo, s.inLedgers.hi, s.inLedgers.lo, uint64(s.keys))
}

func (r *reader) assumedSums(tag fieldTag) assumedSums {
	if !r.hasField(tag) {
		return assumedSums{}
	}
	return assumedSums{sum128{r.uvarint(), r.uvarint()}, sum128{r.uvarint(), r.uvarint()}, int64(r.count(math.MaxInt64))}
}

// A sum128 is a 128-bit sum of credits. An int64 is not enough, because the limits of about a
// thousand keys with the largest limit would overflow it.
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

// credits returns the sum, or math.MaxInt64 if the sum is larger.
func (s sum128) credits() escrow.Credits {
	if s.hi > 0 || s.lo > math.MaxInt64 {
		return math.MaxInt64
	}
	return escrow.Credits(s.lo)
}

// unspent returns outstanding − used, or math.MaxInt64 if that is larger.
func (c *counters) unspent() escrow.Credits {
	lo, borrow := bits.Sub64(c.outstanding.lo, c.used.lo, 0)
	hi, isNegative := bits.Sub64(c.outstanding.hi, c.used.hi, borrow)
	if isNegative != 0 {
		return 0
	}
	return sum128{hi, lo}.credits()
}
