package fsm

import (
	"maps"
	"slices"
)

// This file has the reserve for plans and payments. A policy draws on it for key records and top-ups once the common part has no
// more room for that policy. Nothing else may use the reserve, so no flood of keys keeps a customer from getting a plan.
//
// The sizes of the records do not tell which policy has drawn on the reserve: a large policy may have taken its bytes from the common
// part before the other policies grew. Each policy therefore remembers from which level on its bytes are in the reserve; see
// policyState.paidLevel. Those bytes do not count against the common part, and so do not take the room of other policies.

// paidReserve has the use of the reserve for plans and payments. It is derived from the policies and their footprints.
type paidReserve struct {
	// levels has policyState.paidLevel for each policy that draws on the reserve.
	levels map[string]int
	// used is the sum of the amounts by which these policies were above their levels at the latest boundEngine.measure.
	used int
}

func (r *paidReserve) equal(other *paidReserve) bool {
	return r.used == other.used && maps.Equal(r.levels, other.levels)
}

// isPaid reports whether the current command may use the reserve for a purpose. A top-up may need the first record of its key.
func (e *boundEngine) isPaid(use purpose) bool {
	return use == forOperator || (use == forNewKey && e.isTopUp)
}

// beginTopUp lets the rest of the current command use the reserve for the first record of a key.
func (e *boundEngine) beginTopUp() { e.isTopUp = true }

// paidBytesOf returns how much of the reserve the named policy has drawn.
func (f *policyFootprints) paidBytesOf(policy string) int {
	level, isDrawing := f.paid.levels[policy]
	if !isDrawing {
		return 0
	}
	return max(0, f.excessOf(f.byPolicy[policy])-level)
}

// sumPaidBytes recomputes f.paid.used.
func (f *policyFootprints) sumPaidBytes() {
	f.paid.used = 0
	for policy := range f.paid.levels { // any order: the result is a sum
		f.paid.used += f.paidBytesOf(policy)
	}
}

// roomInPaidReserve returns how many more bytes the named policy may take of the reserve.
func (e *boundEngine) roomInPaidReserve(policy string) int {
	return policyFactor.Room(e.footprints.paidBytesOf(policy), e.percent(paidPercent)-e.footprints.paid.used)
}

// beginDrawingOnPaidReserve makes the further growth of the named policy count against the reserve.
func (e *boundEngine) beginDrawingOnPaidReserve(policy string) {
	f := &e.footprints
	if _, isDrawing := f.paid.levels[policy]; !isDrawing {
		f.paid.levels[policy] = max(1, f.excessOf(f.byPolicy[policy]))
	}
}

// repayPaidReserve moves as many bytes from the reserve to the common part as have room there, and stores the new levels.
func (e *boundEngine) repayPaidReserve() {
	f := &e.footprints
	if len(f.paid.levels) == 0 {
		return
	}
	f.sumPaidBytes()
	for _, policy := range slices.Sorted(maps.Keys(f.paid.levels)) {
		level, drawn := f.paid.levels[policy], f.paidBytesOf(policy)
		repaid := min(drawn, e.roomInCommonPart(level, forOperator))
		f.paid.used -= repaid
		f.paid.levels[policy] = level + repaid
		if repaid == drawn {
			delete(f.paid.levels, policy)
		}
		if e.m.lookUpPolicy([]byte(policy)).paidLevel != f.paid.levels[policy] {
			e.m.editPolicy([]byte(policy)).paidLevel = f.paid.levels[policy]
		}
	}
}
