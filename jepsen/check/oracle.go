package check

import (
	"maps"
	"strings"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/jepsen/history"
	"github.com/tkcoord/tkcoord/policy"
)

// An oracle is a second set of ledgers, computed only from requests and responses. It implements
// the rules of the contract in the simplest way, independently of the state machine. It accepts
// every response that the contract allows, and reports all others.
type oracle struct {
	sharers     sharerOracle
	recalls     recallOracle
	keys        keyOracle
	homes       homeOracle
	tickets     ticketOracle
	limits      map[string]escrow.Credits // of the policies in force
	policy      map[string]policy.Policy  // all that there were
	changed     map[string]bool           // policies that were changed or deleted after their creation
	slots       *slotOracle
	tenantUsage map[string]tenantUsage // by fair share
	hasGap      bool                   // part of the log is missing: slots are not known
	maxLeaseTTL clock.Millis           // max_lease_ttl
	open        map[history.Budget]*Window
	latest      map[history.Budget]*Window // the newest window of each budget, even if it has ended
	soonest     clock.Millis               // no open window ends before it
	closed      []*Window
	// After a recovery a policy gives nothing out for a while. Nothing is known of the
	// windows in which somebody asked meanwhile.
	reopens    map[string]clock.Millis
	onHold     map[WindowID]bool
	recoveries int                        // recoveries so far
	lost       []lostWindow               // of the cluster before, with credits that may still be spent
	before     map[history.Budget]*Window // its windows that had not ended
	// terms has all terms of leases of pending units, and openTerms those that have not expired; see
	// oracle_pending.go. gapUntil is the cluster clock at the end of the latest gap in the log.
	terms, openTerms map[WindowID]*Window
	gapUntil         clock.Millis
	// refillsAt is when the lost cluster's leases of pending units have expired, or 0 without a recovery.
	refillsAt clock.Millis

	conserve, repeat, clock, debited, held, refused problems // by the checker that reports them
}

func newOracle() *oracle {
	return &oracle{
		limits: make(map[string]escrow.Credits), policy: make(map[string]policy.Policy), open: make(map[history.Budget]*Window),
		latest: make(map[history.Budget]*Window),
		slots:  newSlotOracle(), tenantUsage: make(map[string]tenantUsage), onHold: make(map[WindowID]bool),
		recalls: recallOracle{sessions: make(map[string]sessionRecord)}, changed: make(map[string]bool),
		keys: keyOracle{records: make(map[history.Budget]keyRecord)},
		homes: homeOracle{
			active: make(map[history.Budget]uint64), hiddenUntil: make(map[history.Budget]clock.Millis),
			stays: make(map[history.Budget][]homeStay),
		},
		terms: make(map[WindowID]*Window), openTerms: make(map[WindowID]*Window),
		tickets: ticketOracle{live: make(map[string]*liveTicket), usedKeys: make(map[string]bool)},
	}
}

// recordHolds notes from when each policy gives something out.
func (b *oracle) recordHolds(m *fsm.Machine) {
	b.reopens = nil
	if m.Generation() > 1 {
		b.reopens = make(map[string]clock.Millis)
		for _, r := range m.Reopens() {
			b.reopens[r.Policy] = r.At
		}
	}
}

// An effect is the result of an exchange that was applied from the log.
type effect struct {
	index  uint64
	at     history.Time
	now    clock.Millis
	cmd    *fsm.Exchange
	result fsm.Result
	// overtaken: the log has a newer exchange of the same holder before it, so this
	// one grants nothing.
	overtaken bool
}

// applyExchange checks and records the response to one lease request. repeated is true if the same
// request has taken effect before.
func (b *oracle) applyExchange(e *effect, a *fsm.LeaseRequest, ans *fsm.LeaseResponse, repeated bool) {
	if ans.Err != nil {
		return
	}
	budget := history.Budget{Policy: a.Policy, Key: a.Key}
	at := Problem{At: e.at, Index: e.index, Client: e.cmd.EdgeID, Budget: budget.String()}
	p := b.policy[a.Policy]
	if refills(p) {
		b.applyPendingLease(e, a, ans, at)
		return
	}
	b.checkDeadline(ans, e, at)
	start := ans.Window.Start
	if w := b.open[budget]; w != nil && start > w.Start && (w.draining || b.leftBehind(w, e.now)) {
		b.endIfDrained(w, e, a)
	}
	if b.isOnHold(budget, e.now) {
		b.onHold[WindowID{budget, start, b.recoveries}] = true
		if ans.Granted > 0 {
			b.conserve.add(at, "%d were granted before the policy serves again after a recovery, at %d", ans.Granted, b.reopens[a.Policy])
		}
		return
	}
	used, returned, need, want := a.Used, a.Returned, a.Need, a.Want
	blocked := b.isBlocked(budget, e.now)
	if blocked && (ans.TTL > 0 || ans.Left > 0) {
		b.keys.wrong.add(at, "a blocked key's lease is extended by %d ms, and %d credits are said to be left", ans.TTL, ans.Left)
	}
	if e.overtaken || blocked {
		need, want = 0, 0
	}
	if a.Window > start {
		b.conserve.add(at, "the answer is about window %d, the totals were about the later one of %d", start, a.Window)
		return
	}
	if a.Window < start { // news of an earlier window: only the wish for more counts
		gone := used + returned
		used, returned, need, want = 0, 0, max(0, need-gone), max(0, want-gone)
	}
	w := b.open[budget]
	if w != nil && w.guessed && w.End == ans.Window.End {
		w.Start, w.guessed = start, false
	}
	if current := w != nil && w.Start == start; current && w.left[e.result.Session] ||
		a.Leave && ans.Granted == 0 && (!current || w.Holders[e.result.Session].Granted == 0) {
		return // The holder is closing and has no account, so it ignores the response.
	}
	if (w == nil || w.Start != start) && want == 0 && ans.Granted == 0 {
		return // a request that opens nothing: the window may yet become another one
	}
	if w == nil || w.Start != start {
		w = b.openWindow(budget, w, ans, e, at)
	} else if ans.Window.End != w.End {
		b.clock.add(at, "window %d ends at %d, and at %d by an earlier answer", start, ans.Window.End, w.End)
	}
	h := e.result.Session
	before := w.Holders[h]
	after := escrow.Allotment{Granted: ans.Granted, Returned: max(before.Returned, returned), Used: max(before.Used, used)}
	b.applyAnswer(w, e, escrow.Allotment{Granted: before.Granted, Returned: after.Returned, Used: after.Used}, after.Granted, at)
	w.noteUnrecoverable(e, after, a.Unrecoverable)
	out, shared := w.Outstanding(), b.isShared(w, e.now)
	if shared {
		out = b.sharedOutstanding(&p, e.now)
	}
	free := max(0, ans.Limit+w.adjustments()-out+after.Returned-before.Returned)
	if w.draining || b.leftBehind(w, e.now) {
		free = 0
	}

	if after.Used+after.Returned > before.Granted {
		b.conserve.add(at, "holder %d reported used %d + returned %d of %d granted, and was not refused",
			h, after.Used, after.Returned, before.Granted)
	}
	switch more := after.Granted - before.Granted; {
	case more < 0:
		b.conserve.add(at, "the grant of holder %d fell from %d to %d within window %d", h, before.Granted, after.Granted, w.Start)
	case more > max(0, want-before.Granted):
		where := &b.conserve
		if repeated {
			where = &b.repeat
		}
		where.add(at, "holder %d wants a total of %d, had %d and was raised to %d%s",
			h, want, before.Granted, after.Granted, repeatNote(repeated))
	case more > free:
		b.conserve.add(at, "holder %d was given %d more while %d of %d were free", h, more, free, ans.Limit)
	case shared, ans.TTL == 0: // Tenants leave some to others, and nothing is granted during a recall.
	case after.Granted < min(need, before.Granted+free-b.withheld(budget, e.now)):
		b.conserve.add(at, "holder %d needs a total of %d, had %d and got %d although %d were free",
			h, need, before.Granted, after.Granted, free)
	}
	if after != (escrow.Allotment{}) || want > 0 {
		w.Holders[h] = after
		if !strings.HasPrefix(e.cmd.EdgeID, regionEdge) { // Any later response renews the lease of a region.
			w.extendLease(h, e.now+ans.TTL+clock.Resolution)
		}
	}
	if a.Leave && !e.overtaken && after.Unspent() == 0 {
		w.recordLeave(h)
	}
	out = w.Outstanding()
	if shared {
		out = b.sharedOutstanding(&p, e.now)
	}
	b.checkResponse(w, ans, out, need, blocked, at)
}

func repeatNote(repeated bool) string {
	if repeated {
		return " by a request that had taken effect before"
	}
	return ""
}

// checkDeadline checks the window of a response and how long its holder may spend.
func (b *oracle) checkDeadline(ans *fsm.LeaseResponse, e *effect, at Problem) {
	if !ans.Window.Contains(e.now) {
		b.clock.add(at, "the answer at %d is about window %v", e.now, ans.Window)
	}
	most := max(0, min(ans.Window.End-e.now-clock.Resolution, b.maxLeaseTTL))
	if ans.TTL < 0 || ans.TTL > most {
		b.clock.add(at, "a ttl of %d ms at %d in window %v: want at most %d", ans.TTL, e.now, ans.Window, most)
	}
}

// openWindow opens the window that a response is about, after the one before.
func (b *oracle) openWindow(budget history.Budget, before *Window, ans *fsm.LeaseResponse, e *effect, at Problem) *Window {
	if before != nil { // otherwise end would have closed it
		b.clock.add(at, "window %v at %d begins before the one of [%d, %d) has ended", ans.Window, e.now, before.Start, before.End)
		b.closed = append(b.closed, before)
	}
	w := &Window{
		WindowID: WindowID{budget, ans.Window.Start, b.recoveries}, End: ans.Window.End, Peak: ans.Limit, OpenedAt: e.index, Opened: e.at,
		Ended: history.Never, Holders: make(map[escrow.HolderID]escrow.Allotment),
	}
	b.addWindow(w)
	return w
}

func (b *oracle) addWindow(w *Window) {
	if p, known := b.policy[w.Policy]; known && !w.draining && w.maxLeaseTTL == 0 {
		w.maxLeaseTTL = p.Cadence.MaxLeaseTTL(b.maxLeaseTTL)
	}
	b.linkLostWindow(w)
	b.open[w.Budget], b.latest[w.Budget] = w, w
	b.soonest = min(b.soonest, w.End)
}

// checkResponse checks a response against the window as it is after it. out is what is gone of the budget.
func (b *oracle) checkResponse(w *Window, ans *fsm.LeaseResponse, out, need escrow.Credits, blocked bool, at Problem) {
	if _, known := b.limits[w.Policy]; known && b.limitOf(w.Budget) != ans.Limit {
		b.conserve.add(at, "the answer says that the limit is %d, it is %d", ans.Limit, b.limitOf(w.Budget))
	}
	capacity := ans.Limit + w.adjustments()
	w.Peak = max(w.Peak, capacity)
	if out := w.Outstanding() - w.Debt; out > w.Peak {
		b.conserve.add(at, "%d credits are out in window %d, its limit was never above %d", out, w.Start, w.Peak)
	}
	waits := ans.Left == 0 && b.policy[w.Policy].Kind == policy.FairShare // a tenant may have to, for others
	if left := max(0, capacity-out); (ans.Left > left || ans.Left < left-b.withheld(w.Budget, w.Start)) && !waits && !blocked {
		b.conserve.add(at, "the answer says that %d are left; %d of %d are out", ans.Left, out, capacity)
	}
	if out > capacity && w.Outstanding() > 0 && ans.TTL > 0 {
		b.clock.add(at, "a lease is extended by %d ms while %d are out of %d", ans.TTL, out, capacity)
	}
	// A holder that only wants credits of a delegated key is also told to ask again.
	if refused := ans.Granted < need; refused != (ans.RetryAfter > 0) && (refused || b.homes.active[w.Budget] == 0) {
		b.conserve.add(at, "a grant of %d for a need of %d is answered with retry after %d ms", ans.Granted, need, ans.RetryAfter)
	}
}

// applyPolicyChange enters a change that took effect.
func (b *oracle) applyPolicyChange(c *fsm.Policies, now clock.Millis) {
	for i := range c.Put {
		if old, known := b.policy[c.Put[i].Name]; known && (old.Cadence != c.Put[i].Cadence || countName(&old) != countName(&c.Put[i])) {
			b.revokeWindows(c.Put[i].Name, now)
		}
		_, b.changed[c.Put[i].Name] = b.policy[c.Put[i].Name]
		b.limits[c.Put[i].Name] = c.Put[i].Limit
		b.policy[c.Put[i].Name] = c.Put[i]
	}
	for _, name := range c.Delete {
		b.revokeWindows(name, now)
		delete(b.limits, name)
		maps.DeleteFunc(b.keys.records, func(budget history.Budget, _ keyRecord) bool { return budget.Policy == name })
		b.changed[name] = true
	}
	for budget, w := range b.open {
		if _, known := b.limits[budget.Policy]; known {
			w.Peak = max(w.Peak, b.adjustedLimitOf(budget))
		}
	}
}
