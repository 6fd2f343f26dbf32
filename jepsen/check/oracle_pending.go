package check

import (
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/jepsen/history"
	"github.com/tkcoord/tkcoord/policy"
)

// Under a strategy without fixed windows, each holder's totals count in a term of its own. The
// oracle keeps a term as a Window without a limit, so that the checkers of I1 compare each edge's
// admissions with its grant and with the expiry of its lease. Holders whose terms begin at the same
// instant share that Window, which ends with the last of them. The limit itself is checked in
// central_limiter.go.

// refills reports whether the policy has a strategy without fixed windows.
func refills(p policy.Policy) bool { return p.Rate.Name != "" }

// pendingLeaseTTL returns the longest TTL of a lease of pending units.
func (b *oracle) pendingLeaseTTL() clock.Millis { return min(escrow.MaxPendingLease, b.maxLeaseTTL) }

// applyPendingLease is applyExchange for a strategy without fixed windows.
func (b *oracle) applyPendingLease(e *effect, a *fsm.LeaseRequest, ans *fsm.LeaseResponse, at Problem) {
	if !ans.Window.Contains(e.now) || ans.TTL < 0 || ans.TTL > b.pendingLeaseTTL() {
		b.clock.add(at, "the answer at %d has the term %v and a ttl of %d ms", e.now, ans.Window, ans.TTL)
	}
	if ans.Granted > 0 && e.now < b.refillsAt {
		b.conserve.add(at, "%d were granted before the leases of the lost cluster have expired, at %d", ans.Granted, b.refillsAt)
	}
	if ans.Granted == 0 {
		return
	}
	id, h := WindowID{history.Budget{Policy: a.Policy, Key: a.Key}, ans.Window.Start, b.recoveries}, e.result.Session
	w := b.terms[id]
	if w == nil {
		w = &Window{
			WindowID: id, Peak: escrow.MaxCredits, OpenedAt: e.index, Opened: e.at, Ended: history.Never,
			Holders: make(map[escrow.HolderID]escrow.Allotment), Loaded: id.Start <= b.gapUntil,
		}
		b.terms[id], b.closed = w, append(b.closed, w)
	}
	// A term may have begun with an empty grant, and so outlast the Window of other holders.
	w.End, w.EndedAt, w.Ended = e.now+b.pendingLeaseTTL()+clock.Resolution, 0, history.Never
	b.openTerms[id], b.soonest = w, min(b.soonest, w.End)

	used, returned, want := a.Used, a.Returned, a.Want
	if a.Window != id.Start { // The totals are those of an expired term.
		used, returned, want = 0, 0, max(0, want-used-returned)
	}
	if e.overtaken {
		want = 0
	}
	before := w.Holders[h]
	after := escrow.Allotment{Granted: ans.Granted, Returned: max(before.Returned, returned), Used: max(before.Used, used)}
	w.Holders[h] = after
	switch {
	case w.Loaded:
	case after.Used+after.Returned > before.Granted:
		b.conserve.add(at, "holder %d reported used %d + returned %d of %d granted, and was not refused",
			h, after.Used, after.Returned, before.Granted)
	case after.Granted < before.Granted || after.Granted > max(before.Granted, want):
		b.conserve.add(at, "holder %d wants a total of %d in term %d, had %d and now has %d",
			h, want, id.Start, before.Granted, after.Granted)
	}
}

// expireTerms ends the terms whose leases have expired at now.
func (b *oracle) expireTerms(now clock.Millis, index uint64, at history.Time) {
	for id, w := range b.openTerms {
		if w.End > now {
			b.soonest = min(b.soonest, w.End)
			continue
		}
		w.EndedAt, w.Ended = index, at
		delete(b.openTerms, id)
	}
}

// stepTerms moves the expiries of leases, including those of a lost cluster, by a clock step.
func (b *oracle) stepTerms(before, to clock.Millis) {
	for _, w := range b.openTerms {
		w.End += to - before
	}
	if before < b.refillsAt {
		b.refillsAt += to - before
	}
}

// loseTerms notes that the log has a gap until now, in which the open terms may have changed.
func (b *oracle) loseTerms(now clock.Millis) {
	for _, w := range b.openTerms {
		w.Loaded, w.Partial = true, true
	}
	clear(b.openTerms)
	b.gapUntil = now
}

// checkRefillHold checks that a strict check is not allowed while a lost cluster's leases may be spent.
func (b *oracle) checkRefillHold(p *policy.Policy, e *publicEffect, at Problem) {
	for _, d := range e.result.Decisions {
		if d.Allowed && p.Serves(policy.Lease) && e.now < b.refillsAt {
			b.conserve.add(at, "a check of %s is allowed before the leases of the lost cluster have expired, at %d", p.Name, b.refillsAt)
		}
	}
}
