package check

import (
	"slices"
	"strings"
	"time"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/jepsen/history"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// This file has the oracle's account of recalls. It is computed from the notices that entries produce
// and from the holders' lease requests, and not from the state machine's record of a recall.

const recallTimeout = time.Duration(escrow.RecallTimeout) * time.Millisecond

// A notice records that one holder was asked to answer a recall.
type notice struct {
	window  *Window
	edge    string
	returns bool // The holder was asked to return its credits, and not only to report.
	// due is when the answer is overdue, on the cluster clock.
	due clock.Millis
	// sent and answered are the dates of two entries. answered is history.Never if there is no answer.
	sent, answered history.Time
}

// A sessionRecord is the oracle's record of the session that an edge has now.
type sessionRecord struct {
	holder escrow.HolderID
	seenAt clock.Millis
}

// A recallOracle is the part of the oracle that serves G8.
type recallOracle struct {
	sessions    map[string]sessionRecord // by edge
	sessionIdle clock.Millis
	notices     []*notice
	// waiting lists the windows for which a command of the current entry waits.
	waiting []*Window
}

// shortEdgeID returns the ID under which the oracle knows the holder of a session.
func shortEdgeID(id string) string {
	if name, isRegion := strings.CutPrefix(id, "\x00"); isRegion {
		return regionEdge + name
	}
	// The cluster puts the name in the edge's certificate before its ID. The harness gives each edge a
	// certificate of its own.
	return id[strings.LastIndexByte(id, '/')+1:]
}

// hasSession reports whether h can certainly still answer a recall at now.
func (r *recallOracle) hasSession(h escrow.HolderID, now clock.Millis) bool {
	for _, s := range r.sessions {
		if s.holder == h {
			return now-s.seenAt <= r.sessionIdle
		}
	}
	return false
}

// isRegion reports whether h is the current holder of a region. The session of a region never expires.
func (r *recallOracle) isRegion(h escrow.HolderID) bool {
	for edge, s := range r.sessions {
		if s.holder == h {
			return strings.HasPrefix(edge, regionEdge)
		}
	}
	return false
}

// extendLease notes that the lease of h lasts at least until end.
func (w *Window) extendLease(h escrow.HolderID, end clock.Millis) {
	if w.leaseEnds == nil {
		w.leaseEnds = make(map[escrow.HolderID]clock.Millis)
	}
	w.leaseEnds[h] = max(w.leaseEnds[h], end)
}

// stepLeases postpones the ends of sessions, and of the leases that have not ended, when the clock steps from before to after.
func (b *oracle) stepLeases(before, after clock.Millis) {
	for edge, s := range b.recalls.sessions {
		b.recalls.sessions[edge] = sessionRecord{s.holder, s.seenAt + after - before}
	}
	for _, w := range b.open {
		for h, end := range w.leaseEnds {
			if end > before {
				w.leaseEnds[h] = end + after - before
			}
		}
	}
}

// dueWriteOffs returns the holders with unspent credits whose sessions and leases may have ended at now. It must be called after
// every entry, because the lease of a region lasts for escrow.MaxLease from the end of its session.
func (b *oracle) dueWriteOffs(now clock.Millis) map[history.Budget][]escrow.HolderID {
	due := make(map[history.Budget][]escrow.HolderID)
	for budget, w := range b.open {
		for h, a := range w.Holders {
			switch {
			case a.Unspent() <= 0 || w.left[h] || b.recalls.hasSession(h, now) || b.recalls.isRegion(h):
			case w.leaseEnds[h] == 0:
				w.extendLease(h, now+escrow.MaxLease+clock.Resolution)
			case w.leaseEnds[h] <= now:
				due[budget] = append(due[budget], h)
			}
		}
	}
	return due
}

// followWriteOffs enters the write-offs of an entry's sweep. Only the machine knows when the sweep reaches a key, but the oracle
// follows it only for holders whose sessions and leases may have ended. Any other write-off makes later responses wrong.
func (b *oracle) followWriteOffs(m *fsm.Machine) {
	due := b.dueWriteOffs(m.Now())
	if len(due) == 0 {
		return
	}
	view := m.Freeze()
	defer view.Release()
	for s := range view.Budgets {
		budget := history.Budget{Policy: s.Policy, Key: s.Key}
		for _, h := range due[budget] {
			if !slices.ContainsFunc(s.Holders, func(x fsm.HolderState) bool { return x.Holder == h }) {
				b.open[budget].recordLeave(h)
			}
		}
	}
}

// followLateReports enters the credits that a written-off holder has returned in x, an exchange that was refused. The machine may have
// forgotten the holder, so the oracle follows it only for the keys that it has reported as changed, and only as far as x returns credits.
func (b *oracle) followLateReports(x *fsm.Exchange, changed []fsm.ChangedKey) {
	for _, q := range x.Leases {
		w := b.open[history.Budget{Policy: q.Policy, Key: q.Key}]
		isForOpenWindow := w != nil && w.Start == q.Window
		isChanged := slices.Contains(changed, fsm.ChangedKey{Policy: q.Policy, Key: q.Key})
		if !isForOpenWindow || !w.left[x.Session] || !isChanged {
			continue
		}
		a := w.Holders[x.Session]
		a.Used, a.Returned = max(a.Used, q.Used), max(a.Returned, q.Returned)
		if a.Unspent() >= 0 {
			w.Holders[x.Session] = a
		}
	}
}

// recordNotices enters the notices of an entry whose commands have been applied, and checks that no
// command of the entry waits for holders that were never told.
func (b *oracle) recordNotices(recalls []fsm.Recall, now clock.Millis, at Problem) {
	for _, r := range recalls {
		w, edge := b.open[history.Budget{Policy: r.Policy, Key: r.Key}], shortEdgeID(r.EdgeID)
		if w == nil || r.Delegation != 0 {
			continue
		}
		if w.owed == nil {
			w.owed = make(map[escrow.HolderID]*notice)
		}
		// A later command of the same entry may have answered already.
		if h := b.recalls.sessions[edge].holder; w.Holders[h].Unspent() > 0 {
			if earlier := w.owed[h]; earlier != nil {
				earlier.answered = at.At // The new notice replaces it.
			}
			w.owed[h] = &notice{
				window: w, edge: edge, returns: r.Return, due: now + escrow.RecallTimeout, sent: at.At, answered: history.Never,
			}
			b.recalls.notices = append(b.recalls.notices, w.owed[h])
		}
	}
	for _, w := range b.recalls.waiting {
		if w.owed == nil && !w.Loaded && b.open[w.Budget] == w {
			at.Budget = w.Budget.String()
			b.refused.add(at, "a request waits for a recall in window %d, and no holder was sent a notice", w.Start)
		}
	}
	b.recalls.waiting = b.recalls.waiting[:0]
}

// applyAnswer enters what a lease request does to the recall of a window. reported is the holder's
// account with the totals of the request, and granted is its total grant after the request.
func (b *oracle) applyAnswer(w *Window, e *effect, reported escrow.Allotment, granted escrow.Credits, at Problem) {
	h := e.result.Session
	for holder, n := range w.owed {
		// A recall does not wait for a holder that was written off.
		if n.returns && !w.left[holder] && e.now < n.due && granted > reported.Granted {
			b.refused.add(at, "holder %d is granted %d more while the credits of %s are recalled", h, granted-reported.Granted, n.edge)
			break
		}
	}
	if n := w.owed[h]; n != nil && !e.overtaken && (reported.Unspent() <= 0 || !n.returns && e.now < n.due) {
		n.answered = e.at
		delete(w.owed, h)
	}
}

// noteUnrecoverable ends the wait for a region whose unspent credits, by its totals, are all kept by its own holders.
func (w *Window) noteUnrecoverable(e *effect, totals escrow.Allotment, unrecoverable escrow.Credits) {
	if n := w.owed[e.result.Session]; n != nil && !e.overtaken && totals.Unspent() <= unrecoverable {
		n.due = min(n.due, e.now)
	}
}

// unspent divides the credits of a window that may be unspent. stuck counts those that no recall can
// bring back in time: of Fleet clients, of ended sessions, and of holders that let a deadline pass.
func (b *oracle) unspent(w *Window, now clock.Millis) (all, stuck escrow.Credits) {
	all, stuck = w.Given, w.Given
	for h, a := range w.Holders {
		if a.Unspent() <= 0 || w.left[h] {
			continue
		}
		all += a.Unspent()
		// The recalls of a window that began in a gap of the log are not known.
		if n := w.owed[h]; n != nil && now >= n.due || w.Loaded || !b.recalls.hasSession(h, now) {
			stuck += a.Unspent()
		}
	}
	return all, stuck
}

// A shortfall describes the budget from which a request was denied.
type shortfall struct {
	// missing is how many more credits would have had to be unleased.
	missing escrow.Credits
	// unspent and stuck are the results of oracle.unspent. withheld is that of oracle.withheld.
	unspent, stuck, withheld escrow.Credits
}

// checkReason checks that a shortfall justifies the reason of a denial (G8).
func (b *oracle) checkReason(s shortfall, reason strategy.Reason, waits bool, at Problem) {
	var justified bool
	switch {
	case reason == strategy.ReasonLimit:
		justified = !waits && s.missing > s.unspent
	case reason != strategy.ReasonLeasedElsewhere, s.missing > s.unspent: // The limit itself is used up.
	case waits:
		justified = true
	default:
		justified = s.missing+s.withheld > s.unspent-s.stuck
	}
	if !justified {
		b.refused.add(at, "a request that lacks %d credits is denied with the reason %v (waiting: %t), while %d may be unspent, "+
			"of which %d cannot be recalled", s.missing, reason, waits, s.unspent, s.stuck)
	}
}

// checkAnswers checks that the holders answered each recall in time while no fault had been injected.
func (x *Case) checkAnswers(p *problems) {
	healthyUntil := x.Phases.Quiet
	if len(x.Faults) > 0 {
		healthyUntil = min(healthyUntil, x.Faults[0].From)
	}
	overdue := 0
	for _, n := range x.Replayed.oracle.recalls.notices {
		due := n.sent.Add(recallTimeout)
		if !n.returns || min(n.answered, n.window.Ended) <= due {
			continue
		}
		overdue++
		if x.Need.PromptAnswers && due < healthyUntil {
			p.add(Problem{At: n.sent, Client: n.edge, Budget: n.window.Budget.String()},
				"%s did not answer a recall within %v, although no fault had been injected", n.edge, recallTimeout)
		}
	}
	p.stat("recall notices", "%d, %d answered in time, %d overdue", len(x.Replayed.oracle.recalls.notices), x.answeredRecalls(), overdue)
}

// answeredRecalls counts the notices that holders answered in time.
func (x *Case) answeredRecalls() (answered int) {
	for _, n := range x.Replayed.oracle.recalls.notices {
		if n.answered <= n.sent.Add(recallTimeout) {
			answered++
		}
	}
	return answered
}
