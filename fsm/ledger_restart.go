package fsm

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
)

// A restart replaces the key's ledger by one that starts now. It must not extend the old ledger instead: a region forgets its
// totals when the end that it knows has passed, and would then take the root's total for new credits.

// recallForRestart recalls the leases of a key, and returns what a restart must wait for. It fails if the key is on hold, or if
// noWait is true and the restart is not possible yet.
func (e *ledgerEngine) recallForRestart(p *policyState, key []byte, noWait bool) (*Wait, error) {
	b := e.liveBudget(p, key)
	// Holders and reservations tell windows apart by their start.
	hasJustBegun := b != nil && b.Window().Start == e.m.now
	switch {
	case e.m.now < p.notBefore:
		return nil, p.holdError()
	case hasJustBegun && noWait:
		return nil, fmt.Errorf("key: its period began in this millisecond, so try again: %w", ErrExhausted)
	case hasJustBegun:
		return p.newWait(key, 1, e.m.after(1), false), nil
	case noWait:
		return nil, nil
	}
	return e.recallForAdjustment(p, key), nil
}

// A carryOver is what a restarted window passes on to the new one.
type carryOver struct {
	// toppedUp is the unspent part of the top-ups, which were added to ledgers that started at origin or later.
	toppedUp escrow.Credits
	origin   clock.Millis
	// unreturned is the number of credits that holders may still spend, until end at the latest. They count as used in the new window.
	unreturned escrow.Credits
	end        clock.Millis
}

// restart ends the window of a key, and opens one that lasts until its next billing day. recallForRestart must have
// returned nil. k has the limit of the key's new record, which the caller stores afterwards. That record guarantees room for
// the count.
func (e *ledgerEngine) restart(p *policyState, k *resolvedKey) {
	now, b := e.m.now, e.editBudget(p, k.key)
	previous, carried := e.latestPeriod(p, k.key, b, now), carryOver{}
	w := escrow.Window{Start: now, End: p.handover.At(p.Cadence, k.limit.billingDay, now).End}
	if b != nil && now < b.Window().End {
		oldEnd := b.Window().End
		previous, carried = e.endEarly(p, k, b)
		w.End = distinctEnd(max(w.End, carried.end), oldEnd)
	}

	at := e.locate(p, k.key)
	b = e.openWindow(p, at, e.m.tableKey(p.id, k.key), b, &supply{Window: w})
	cow.NoteExpiry(e.budgets, at, w.End)
	b.setCorrections(corrections{carried.unreturned, escrow.Adjustments{ToppedUp: carried.toppedUp}})
	if carried.toppedUp > 0 {
		b.setTopUpUse(topUpUse{quota: k.limit.credits(p), carried: carried.toppedUp, origin: carried.origin})
	}
	e.updateCapacity(p, k, b)

	if now >= previous.keptUntil {
		previous = storedPeriod{}
	}
	previous.nextStart, previous.keptUntil = now, min(w.End, clock.MaxInstant)
	e.m.periods.store(p, k.key, previous)
}

// maxPostponement is by how many ms distinctEnd may extend a window.
const maxPostponement clock.Millis = 1000

// distinctEnd returns the end of a restarted window, which is end unless the key's old window had that end too. A refund names the
// window of its charge by the end, so each restart on the key's billing day postpones the end by one more ms.
func distinctEnd(end, oldEnd clock.Millis) clock.Millis {
	if oldEnd >= end && oldEnd < end+maxPostponement {
		return oldEnd + 1
	}
	return end
}

// endEarly ends the current window of a key's budget b now. It returns the key's previous period, without what is carried over.
func (e *ledgerEngine) endEarly(p *policyState, k *resolvedKey, b *budget) (storedPeriod, carryOver) {
	now, end, a := e.m.now, b.Window().End, b.adjustments()
	carried := carryOver{toppedUp: a.Revoke(b.unspentTopUps()), origin: b.id().start}
	if u := b.topUpUse(); u != nil && u.carried > 0 {
		carried.origin = min(carried.origin, u.origin)
	}
	b.setCorrections(corrections{b.debt(), a})
	b.Shorten(now)

	maySpend := func(h escrow.HolderID) bool { return b.LeaseEnd(h) == 0 || b.LeaseEnd(h) > now }
	b.Each(func(h escrow.HolderID, totals escrow.Allotment) {
		if totals.Unspent() > 0 && maySpend(h) {
			carried.unreturned += totals.Unspent()
			carried.end = max(carried.end, min(end, cmp.Or(b.LeaseEnd(h), end)))
		}
	})
	previous := e.latestPeriod(p, k.key, b, now)
	if carried.unreturned > 0 {
		previous.Unreported = max(0, previous.Unreported-carried.unreturned)
		previous.awaited = slices.DeleteFunc(slices.Clone(previous.awaited), func(h awaitedHolder) bool { return maySpend(h.id) })
	}
	return previous, carried
}
