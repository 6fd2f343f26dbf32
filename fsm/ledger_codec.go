package fsm

import (
	"encoding/binary"
	"math"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
)

// This file encodes and decodes the records of budgets.

func appendBudget(b []byte, x *budget) []byte {
	b = binary.AppendVarint(b, int64(x.Window().Start))
	b = binary.AppendVarint(b, int64(x.Window().End))
	b = binary.AppendUvarint(b, uint64(x.Capacity()))
	b = binary.AppendUvarint(b, uint64(x.Peak()))
	b = binary.AppendUvarint(b, uint64(x.maxLeaseTTL))
	taken, given := x.WithoutHolder()
	b = binary.AppendUvarint(b, uint64(taken))
	b = binary.AppendUvarint(b, uint64(given))
	past := x.History()
	b = binary.AppendUvarint(b, uint64(past.Demand))
	b = binary.AppendUvarint(b, uint64(past.Holders))
	b = binary.AppendUvarint(b, uint64(x.LeaseCost()))
	recall := x.LatestRecall()
	b = binary.AppendUvarint(b, uint64(recall.Kind))
	if recall.Kind != escrow.NoRecall {
		b = appendNumbers(appendNumbers(b, recall.End, recall.SilentSince), recall.Needed)
	}
	b = binary.AppendUvarint(b, uint64(x.Holders()))
	x.Each(func(h escrow.HolderID, a escrow.Allotment) {
		b = binary.AppendUvarint(b, uint64(h))
		b = binary.AppendUvarint(b, uint64(a.Granted))
		b = binary.AppendUvarint(b, uint64(a.Returned))
		b = binary.AppendUvarint(b, uint64(a.Used))
		b = binary.AppendUvarint(b, uint64(x.Expected(h)))
		b = binary.AppendUvarint(b, uint64(x.StatusOf(h)))
		b = appendEndOfFields(appendNumberField(b, tagHolderLeaseEnd, x.LeaseEnd(h)))
	})
	return b
}

// tagHolderLeaseEnd is the optional field of a holder's account that has escrow.Ledger.LeaseEnd.
const tagHolderLeaseEnd fieldTag = 1

// These are the optional fields of a budget's record. Most budgets have none of them.
const (
	tagBudgetDebt fieldTag = iota + 1
	tagBudgetToppedUp
	tagBudgetForgiven
	tagBudgetRebases
	tagBudgetDebtHasFleetLeases
	tagBudgetHasKeyRecord
	tagBudgetDraws   fieldTag = 20
	tagBudgetAssumed fieldTag = 30
)

func appendBudgetRecord(b []byte, key string, x *budget) []byte {
	b = appendNumbers(appendBudget(appendString(b, key), x), x.version)
	b = appendNumberField(b, tagBudgetDebt, x.debt())
	b = appendNumberField(b, tagBudgetToppedUp, x.adjustments().ToppedUp)
	b = appendNumberField(b, tagBudgetForgiven, x.adjustments().Forgiven)
	b = appendNumberField(b, tagBudgetRebases, x.adjustments().Rebases)
	b = appendFlagField(b, tagBudgetDebtHasFleetLeases, x.debtHasFleetLeases)
	b = appendFlagField(b, tagBudgetHasKeyRecord, x.hasKeyRecord)
	b = appendDraws(b, tagBudgetDraws, x.draws())
	if a := x.assumed(); a != nil {
		b = appendAssumption(appendFlagField(b, tagBudgetAssumed, true), a)
	}
	return b
}

// budget decodes a budget's record in a snapshot, and returns its table key and its value.
func (l *loader) budget(r *reader) ([]byte, *budget) {
	key, id := l.idKey(r)
	b := &l.scratch.budget
	*b = r.budget(id)
	if r.err != nil {
		return nil, nil
	}
	b.version = r.versionStamp()
	credits := func(tag fieldTag) escrow.Credits {
		return escrow.Credits(r.numberField(tag, uint64(escrow.MaxCredits)))
	}
	debt := credits(tagBudgetDebt)
	b.setCorrections(corrections{debt, escrow.Adjustments{
		ToppedUp: credits(tagBudgetToppedUp), Forgiven: credits(tagBudgetForgiven),
		Rebases: uint32(r.numberField(tagBudgetRebases, math.MaxUint32)),
	}})
	b.debtHasFleetLeases = r.hasField(tagBudgetDebtHasFleetLeases)
	b.hasKeyRecord = r.hasField(tagBudgetHasKeyRecord)
	b.setDraws(r.draws(tagBudgetDraws))
	if r.hasField(tagBudgetAssumed) {
		b.storeAssumption(r.assumption())
	}
	return key, b
}

// budget decodes what appendBudget encodes. id is the ID of the budget's policy.
func (r *reader) budget(id uint32) budget {
	w := escrow.Window{Start: clock.Millis(r.varint()), End: clock.Millis(r.varint())}
	capacity, peak := r.credits(), r.credits()
	maxTTL := uint32(r.count(math.MaxUint32))
	taken, given := r.credits(), r.credits()
	past := escrow.Outlook{Demand: escrow.Credits(r.count(math.MaxInt64)), Holders: int64(r.int())}
	leaseCost, recall := r.credits(), escrow.Recall{Kind: escrow.RecallKind(r.count(math.MaxUint8))}
	if recall.Kind != escrow.NoRecall {
		recall.End, recall.SilentSince, recall.Needed = clock.Millis(r.count(math.MaxInt64)), r.millis(), r.credits()
	}
	if r.err != nil {
		return budget{}
	}
	b := budget{Ledger: escrow.Open(w, peak), policy: id, maxLeaseTTL: maxTTL}
	r.failOn(b.LoadHistory(past))
	r.failOn(b.LoadRecall(recall, leaseCost))
	for n := r.count(1 << 32); n > 0 && r.err == nil; n-- {
		h := escrow.HolderID(r.uvarint())
		a, expect := escrow.Allotment{Granted: r.credits(), Returned: r.credits(), Used: r.credits()}, r.credits()
		status := escrow.HolderStatus(r.count(math.MaxUint8))
		leaseEnd := clock.Millis(r.numberField(tagHolderLeaseEnd, uint64(clock.MaxInstant)))
		r.endOfFields()
		if r.err == nil {
			r.failOn(b.Load(h, a))
			r.failOn(b.LoadStatus(h, status))
			b.LoadLeaseEnd(h, leaseEnd)
			b.SetExpected(h, expect)
		}
	}
	b.SetCapacity(capacity)
	if r.err == nil {
		r.failOn(b.LoadWithoutHolder(taken, given))
	}
	return b
}
