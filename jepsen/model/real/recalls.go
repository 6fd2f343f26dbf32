package real

import (
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/jepsen/model"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// Recalling: edges hold leases as in the engine leases, and strict checks that the unleased credits do
// not cover recall them. The engine checks G8 in addition to everything that leases checks.
//
// A check that waits is not part of the state. It has charged nothing, so proposing it again is the
// same as a new check, and a check is possible at any time.
var recalling = engine{
	name:     "recalls",
	kinds:    recallKinds,
	newState: func(s *state) engineState { return newRecalls(s) },
	rules:    recallRules,
}

var recallKinds = []kind{
	{"return unasked", "% returns 1"},
	{"lie about a recall", "the adversary answers % with lie #"},
	{"check beside leases", "check by choice #"},
	{"receive a notice", "% receives the notice and reports"},
	{"leave", "% closes"},
}

func newRecalls(s *state) *recalls {
	l := leases{plain: plain{s}, edges: make([]edge, s.w.Clients), hasNotices: true}
	return &recalls{leases: l, debts: make([]recallDebt, s.w.Clients)}
}

const (
	checkBesideLeases = lie + 1 + iota
	receiveNotice
	leave
)

type recalls struct {
	leases
	debts []recallDebt // by edge
}

// A recallDebt is the world's own account of the answer that an edge owes. It is computed from the
// notices and the lease requests, and not from the owner's record of the recall.
type recallDebt struct {
	owed escrow.RecallKind
	// due is when the answer is overdue, on the cluster clock.
	due clock.Millis
	// notice is the notice in flight to the edge. A newer notice replaces it, and it may never arrive.
	notice escrow.RecallKind
}

func (r *recalls) begin() {
	r.leases.begin()
	clear(r.debts)
}

func (r *recalls) serializeClient(f *codec, i int) {
	r.leases.serializeClient(f, i)
	d := &r.debts[i]
	nums(f, &d.owed, &d.notice)
	f.instant(&d.due)
}

func (r *recalls) actions(dst []model.Action) []model.Action {
	dst = r.leases.actions(dst)
	for i := range r.edges {
		e := &r.edges[i]
		if e.closed {
			continue
		}
		if r.debts[i].notice != escrow.NoRecall {
			dst = choice{process: i}.sending(dst, receiveNotice, len(e.requests), r.w.Requests, false)
		}
		if r.w.Leaves && e.lease.Granted > 0 {
			dst = choice{process: i}.sending(dst, leave, len(e.requests), r.w.Requests, false)
		}
	}
	if r.canFinishBatch() {
		for k := range r.w.Debits {
			dst = append(dst, choice{place: k}.of(checkBesideLeases))
		}
	}
	return dst
}

func (r *recalls) do(kind uint8, c choice) error {
	switch i := c.process; kind {
	case checkBesideLeases:
		return r.decide(escrow.Credits(r.w.Debits[c.place]))
	case receiveNotice:
		if r.debts[i].notice == escrow.RecallReturns {
			r.returnAll(i)
		}
		r.debts[i].notice = escrow.NoRecall
		r.sendRequest(i, 0, c)
	case leave:
		r.returnAll(i)
		e := &r.edges[i]
		e.closed, e.responses = true, e.responses[:0]
		r.sendRequest(i, 0, c)
	default:
		return r.leases.do(kind, c)
	}
	return nil
}

// returnAll gives up the unspent credits that an edge knows of.
func (r *recalls) returnAll(i int) {
	if l := r.wake(i); l != nil {
		l.Return(l.Left())
		r.store(i, l)
	}
}

// isOverdue reports whether an edge has let the deadline of a recall pass.
func (r *recalls) isOverdue(i int) bool {
	return r.debts[i].owed != escrow.NoRecall && r.now >= r.debts[i].due
}

// isAwaited reports whether an edge owes an answer that it still has time for.
func (r *recalls) isAwaited(i int) bool { return r.debts[i].owed != escrow.NoRecall && !r.isOverdue(i) }

// commit applies a lease request, and checks what it does to a recall.
func (r *recalls) commit(e *entry, c choice) error {
	q := r.requests[0]
	x, debt := &r.edges[q.edge], r.debts[q.edge]
	before, holder, window, taken := x.allotment, x.record.holder, r.window.Start, r.taken
	isNewest := q.Incarnation == x.record.incarnation && q.Seq >= x.record.seq
	if err := r.leases.commit(e, c); err != nil {
		return err
	}
	if r.w.Rule == LeaveForgets {
		r.taken = min(r.taken, taken)
	}
	if !r.open || r.window.Start != window || r.now >= r.window.End || r.outcome.Results[0].Err != nil {
		return nil
	}
	if x.record.holder != holder { // The edge has a new session, which owes nothing.
		before, debt, r.debts[q.edge].owed = escrow.Allotment{}, recallDebt{}, escrow.NoRecall
	}
	a, inTime := &r.outcome.Results[0].Leases[0], debt.owed != escrow.NoRecall && r.now < debt.due
	for i, d := range r.debts {
		if i == q.edge {
			d = debt
		}
		if d.owed == escrow.RecallReturns && r.now < d.due && x.allotment.Granted > before.Granted {
			return fmt.Errorf("G8: edge %c is granted credits while those of edge %c are recalled", 'a'+q.edge, 'a'+i)
		}
	}
	switch {
	case a.Err != nil || debt.owed == escrow.NoRecall:
	case isNewest && (before.Granted == x.allotment.Used+x.allotment.Returned || !x.known || inTime && debt.owed == escrow.RecallReports):
		r.debts[q.edge].owed = escrow.NoRecall
		if inTime && len(r.outcome.Wakeups) == 0 {
			return fmt.Errorf("G8: edge %c has answered the recall, and no waiting request is woken", 'a'+q.edge)
		}
	case debt.owed == escrow.RecallReturns && x.allotment.Unspent() > 0 && (a.TTL > 0 || r.w.Rule == RecallOnce):
		return fmt.Errorf("G8: a response does not repeat the recall to edge %c, which has %s", 'a'+q.edge, describe(x.allotment))
	}
	r.recordNotices()
	return nil
}

// recordNotices puts the notices of the newest entry under way.
func (r *recalls) recordNotices() {
	if r.w.Rule == NoNotice {
		return
	}
	for _, n := range r.outcome.Recalls {
		d := &r.debts[slices.Index(edgeIDs[:], n.EdgeID)]
		d.notice = escrow.RecallReports
		if n.Return {
			d.notice = escrow.RecallReturns
		}
		d.owed, d.due = d.notice, r.now+escrow.RecallTimeout
	}
}

// decide proposes a strict check and judges its result.
func (r *recalls) decide(cost escrow.Credits) error {
	res, err := r.propose(fsm.NewCheck(policyName, int64(cost), budgetKey))
	err = errors.Join(err, res.Err)
	if err != nil {
		return fmt.Errorf("Check: %w", err)
	}
	r.recordNotices()
	d := res.Decisions[0]
	switch blocked := r.operator.asked.blocked; {
	case blocked != (d.Reason == strategy.ReasonBlocked), blocked && res.Wait != nil:
		return fmt.Errorf("Keys: a check is decided %+v, and the key is blocked: %t", d, blocked)
	case blocked:
		return nil
	case d.Allowed:
		if _, most := r.allowance(r.state); r.admitted+cost > most {
			return fmt.Errorf("G1: %d admitted in %s with limit %d", r.admitted+cost, r.span(r.window), most)
		}
		r.recordRequest(r.state)
		for range cost {
			if err := r.admit(r.state, r.window.Start); err != nil {
				return err
			}
		}
		return nil
	}
	if res.Wait != nil && r.w.Rule == LeasedIsUsed {
		res.Wait, d.Reason = nil, strategy.ReasonLimit
	}
	if res.Wait != nil {
		return r.checkWait(res.Wait)
	}
	return r.checkDenial(cost, d.Reason)
}

// checkDenial checks that the world's account justifies the reason of a final denial.
func (r *recalls) checkDenial(cost escrow.Credits, reason strategy.Reason) error {
	// A cost above the key's limit fits into no later window, but a top-up can make room for it in
	// this one.
	exhausted := strategy.ReasonLimit
	if cost > r.keyLimit() {
		exhausted = strategy.ReasonTooLarge
	}
	limit, _ := r.allowance(r.state)
	// ended counts the credits of holders whose sessions have ended, and silent those of holders that have
	// not answered in time.
	var admitted, ended, silent escrow.Credits
	if r.isLive(r.state) {
		admitted = r.admitted + r.writtenOff
		for _, a := range r.lost {
			ended += a.Unspent()
		}
		for i := range r.edges {
			if r.isOverdue(i) {
				silent += r.edges[i].allotment.Unspent()
			}
		}
	}
	switch {
	case reason == exhausted && admitted+cost > limit:
	case cost > r.keyLimit()+r.toppedUp:
		return fmt.Errorf("G8: a cost of %d under the limit %d is denied with the reason %v", cost, r.keyLimit(), reason)
	case reason == strategy.ReasonLeasedElsewhere && ended+silent > 0 && admitted+ended+silent+cost > limit:
	default:
		return fmt.Errorf("G8: %v for a cost of %d, with %d of %d admitted, %d with ended sessions and %d with silent holders",
			reason, cost, admitted, limit, ended, silent)
	}
	return nil
}

// checkWait checks that a check waits for a bounded time, and for holders that were sent a notice.
func (r *recalls) checkWait(w *fsm.Wait) error {
	if w.Deadline <= r.now || w.Deadline > r.now+escrow.RecallTimeout {
		return fmt.Errorf("G8: a check at %d waits until %d", r.rel(r.now), r.rel(w.Deadline))
	}
	if r.recall.Kind != escrow.NoRecall && w.Deadline == r.recall.End+escrow.ReportInterval {
		return nil // The check waits for the minimum interval between two recalls.
	}
	awaited, untold := 0, 0
	for i := range r.edges {
		switch {
		case r.isAwaited(i):
			awaited++
		case !r.isOverdue(i) && r.edges[i].allotment.Unspent() > 0:
			untold++
		}
	}
	if awaited == 0 || untold > 0 && r.recall.Kind == escrow.RecallReturns {
		return fmt.Errorf("G8: a check waits for %d holders that were sent a notice and for %d that were not", awaited, untold)
	}
	return nil
}

// applied forgets the debts of a window or a session that has ended.
func (r *recalls) applied(e *entry) error {
	for i := range r.debts {
		if !r.open || r.window.Start != r.previous.window.Start || r.now >= r.window.End || !r.edges[i].record.exists {
			r.debts[i].owed = escrow.NoRecall
		}
	}
	if e.what == aChange {
		r.recordNotices()
	}
	return r.leases.applied(e)
}

func (r *recalls) show(img *fsm.Image) {
	r.leases.show(img)
	if r.w.Rule != RecallLocal {
		return
	}
	b := &img.Budgets[0]
	b.Recall = escrow.Recall{}
	for i := range b.Holders {
		b.Holders[i].Status = escrow.Responsive
	}
}

// check adds that the owner never counts more credits as used than were admitted or written off. G8 rests on that.
func (r *recalls) check() error {
	if !r.open || r.now >= r.window.End {
		return r.leases.check()
	}
	if used := r.used(); used > r.admitted+r.writtenOff {
		return fmt.Errorf("G8: the owner counts %d used, and %d were admitted", used, r.admitted)
	}
	return r.leases.check()
}

// normalise: all deadlines that have passed are alike, and an edge that has closed receives no notice.
func (r *recalls) normalise() {
	r.leases.normalise()
	for i := range r.debts {
		d := &r.debts[i]
		if !r.isAwaited(i) {
			d.due = 0
		}
		if r.edges[i].closed {
			d.notice = escrow.NoRecall
		}
	}
}

var recallNames = [...]string{escrow.RecallReports: "report", escrow.RecallReturns: "return"}

func (r *recalls) describeClient(b *strings.Builder, i int) {
	r.leases.describeClient(b, i)
	switch d := r.debts[i]; {
	case r.isOverdue(i):
		b.WriteString(" overdue")
	case r.isAwaited(i):
		fmt.Fprintf(b, " owes a %s before %d", recallNames[d.owed], r.rel(d.due))
	}
	if n := r.debts[i].notice; n != escrow.NoRecall {
		fmt.Fprintf(b, " !(notice to %s)", recallNames[n])
	}
}

// Rules of recalls.
const (
	// LeasedIsUsed makes the owner deny a request with the reason LIMIT when all credits are leased.
	LeasedIsUsed Rule = "leased-is-used"
	// NoNotice lets a request wait without a notice to the holders.
	NoNotice Rule = "no-notice"
	// RecallLocal keeps a recall out of the replicated state, so that the next entry does not see it.
	RecallLocal Rule = "recall-local"
	// RecallOnce announces a recall only in the notice, and does not repeat it in responses.
	RecallOnce Rule = "recall-once"
	// LeaveForgets makes the owner forget the usage of a holder that leaves, together with its account.
	LeaveForgets Rule = "leave-forgets"
)

func recallRules() []Refutation {
	oneEdge := func(w *World) { w.Clients, w.Windows = 1, 0 }
	return []Refutation{
		refuted("recalls", LeasedIsUsed, 3, "G8: LIMIT for a cost of 1, with 0 of 1 admitted", oneEdge),
		refuted("recalls", NoNotice, 3, "G8: a check waits for 0 holders that were sent a notice", oneEdge),
		refuted("recalls", RecallLocal, 5, "G8: a response does not repeat the recall", oneEdge),
		refuted("recalls", RecallOnce, 5, "G8: a response does not repeat the recall", oneEdge),
		refuted("recalls", LeaveForgets, 7, "G1: 2 admitted", func(w *World) { w.Clients, w.Windows, w.Leaves = 1, 0, true }),
	}
}
