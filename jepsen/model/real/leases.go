package real

import (
	"fmt"
	"slices"
	"strings"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/jepsen/model"
	"github.com/tkcoord/tkcoord/policy"
)

// Leasing: edges with leases on one budget.
var leasing = engine{
	name:     "leases",
	kinds:    []kind{{"return", "% returns 1"}, {"lie", "the adversary answers % with lie #"}},
	newState: func(s *state) engineState { return &leases{plain: plain{s}, edges: make([]edge, s.w.Clients)} },
	rules:    leasingRules,
	pipeline: true,
}

const (
	giveBack = firstOwn + iota
	lie
)

const maxPipeline = 3

type leases struct {
	plain
	ledger
	lost      []lostHolder
	taken     escrow.Credits // by strict checks, and by holders that have left
	recall    escrow.Recall
	leaseCost escrow.Credits // see escrow.Ledger.LeaseCost
	returns   int            // how often credits may still be given back
	edges     []edge
	requests  [maxPipeline]pendingRequest // asks in pending entries, by the place of the entry

	previous ledger // before the newest entry. No part of the state
	// hasNotices is true in an engine whose edges return credits on a recall notice.
	hasNotices bool
}

// A lostHolder is the account of a holder whose session has ended.
type lostHolder struct {
	escrow.Allotment
	status   escrow.HolderStatus
	leaseEnd clock.Millis // kept only if sessions can end
}

func (h *lostHolder) serialize(f *codec) {
	allotment(&h.Allotment, f)
	num(f, &h.status)
	f.leaseEnd(&h.leaseEnd)
}

// leaseEnd writes or reads the end of a lease at the owner, which matters only if sessions can end.
func (f *codec) leaseEnd(t *clock.Millis) {
	if f.w.Idle > 0 {
		f.instant(t)
	} else if f.reading {
		*t = 0
	}
}

// A pendingRequest ask is in an entry that is not committed.
type pendingRequest struct {
	edge int
	request
}

// A record is the session that the state machine has for an edge.
type record struct {
	exists      bool
	incarnation uint64
	replaced    [4]uint64
	holder      escrow.HolderID // 1, or 0 without a session
	seq         uint64
	seen        clock.Millis // kept only if sessions can end
}

func (r *leases) begin() {
	r.ledger, r.returns = r.w.unopened(), r.w.Returns
	for i := range r.edges {
		r.edges[i] = edge{Holder: escrow.Holder{Incarnation: 1}}
	}
}

func (*leases) policy(limit int, length clock.Millis) policy.Policy { return window(limit, length) }

func (r *leases) changes(c change) bool {
	p := &r.state.policy
	return c.delete || p.exists && !p.deleted && (c.limit != 0 && p.limit != c.limit || c.length != 0 && int(p.length) != c.length)
}

func (r *leases) serialize(f *codec) {
	r.ledger.serialize(f)
	num(f, &r.returns)
	if r.open {
		list(f, &r.lost, (*lostHolder).serialize)
		nums(f, &r.taken, &r.leaseCost, &r.recall.Needed)
		num(f, &r.recall.Kind)
		f.instant(&r.recall.End)
		if f.w.Idle > 0 {
			num(f, &r.writtenOff)
		}
	} else if f.reading {
		r.writtenOff = 0
		r.lost, r.taken, r.leaseCost, r.recall = r.lost[:0], 0, 0, escrow.Recall{}
	}
}

func allotment(a *escrow.Allotment, f *codec) { nums(f, &a.Granted, &a.Returned, &a.Used) }

func (r *leases) serializeStored(f *codec, i int) {
	e := &r.edges[i]
	x := &e.record
	replaced := x.replaced != [4]uint64{}
	f.bits(&x.exists, &e.known, &replaced)
	if f.reading {
		*x, e.allotment, e.status, e.leaseEnd = record{exists: x.exists}, escrow.Allotment{}, escrow.Responsive, 0
	}
	if x.exists {
		nums(f, &x.incarnation, &x.seq)
		num(f, &x.holder)
		if f.w.Idle > 0 {
			f.instant(&x.seen)
		}
		if replaced {
			nums(f, &x.replaced[0], &x.replaced[1], &x.replaced[2], &x.replaced[3])
		}
	}
	if e.known {
		allotment(&e.allotment, f)
		num(f, &e.status)
		f.leaseEnd(&e.leaseEnd)
	}
}

// serializeClient writes or reads an edge with its part of the pending entries.
func (r *leases) serializeClient(f *codec, i int) {
	r.serializeStored(f, i)
	e := &r.edges[i]
	l := &e.lease
	identity(f, &e.Holder)
	num(f, &e.promised)
	if f.w.Leaves {
		f.bits(&e.closed)
	}
	f.instant(&l.Window.Start)
	if l.Window.Start != 0 {
		num(f, &l.until)
		allotment(&l.Allotment, f)
	} else if f.reading {
		*l = lease{}
	}
	list(f, &e.requests, (*request).serialize)
	list(f, &e.responses, (*responseMessage).serialize)
	for k := range r.pending {
		mine := r.pending[k].what == aCall && r.requests[k].edge == i
		f.bits(&mine)
		if mine {
			r.requests[k].edge = i
			r.requests[k].serialize(f)
		}
	}
}

func identity(f *codec, h *escrow.Holder) {
	num(f, &h.Incarnation)
	num(f, &h.Session)
}

func (q *request) serialize(f *codec) {
	identity(f, &q.Holder)
	num(f, &q.Seq)
	num(f, &q.sent)
	f.instant(&q.Window)
	nums(f, &q.Used, &q.Returned, &q.Want, &q.Need)
	if f.w.Leaves {
		f.bits(&q.leave)
	}
	if f.w.Rule == Increments {
		num(f, &q.more)
	}
}

func (a *responseMessage) serialize(f *codec) {
	f.bits(&a.refused, &a.back)
	num(f, &a.session)
	num(f, &a.until)
	f.instant(&a.window)
	num(f, &a.granted)
	num(f, &a.ttl)
}

func (r *leases) actions(dst []model.Action) []model.Action {
	for i := range r.edges {
		e := &r.edges[i]
		for k, n := range r.w.Wants {
			if !e.closed && (n > 0 || e.lease.Returned+e.promised > 0) {
				dst = choice{process: i, place: k}.sending(dst, call, len(e.requests), r.w.Requests, false)
			}
		}
		dst = e.arrivals(dst, r.state, i, func(int) bool { return r.w.Pipeline == 0 }) // else the response comes with the commit
		if e.closed {
			continue
		}
		if r.canSpend(i) {
			dst = append(dst, by(spend, i))
		}
		if r.returns > 0 && e.lease.Unspent() > e.promised {
			dst = append(dst, by(giveBack, i))
		}
		if r.left.Deaths > 0 {
			dst = append(dst, by(die, i))
		}
		dst = r.forgedResponses(dst, i)
	}
	if len(r.pending) > 0 && r.pending[0].what == aCall {
		dst = choice{}.sending(dst, commit, len(r.edges[r.requests[0].edge].responses), r.w.Responses, true)
	}
	return dst
}

func (r *leases) do(kind uint8, c choice) error {
	i := c.process
	e := &r.edges[i]
	switch kind {
	case call:
		r.sendRequest(i, escrow.Credits(r.w.Wants[c.place]), c)
	case receive:
		return r.receive(i, c)
	case spend:
		return r.spend(i)
	case giveBack:
		r.returns--
		r.returnCredits(i)
	case die:
		r.startOver(e)
	case lie:
		r.left.spend(&r.left.Forgeries)
		return r.receiveForged(i, c.place)
	case serve:
		r.requests[len(r.pending)] = pendingRequest{i, e.arrive(c)}
		return r.finishBatch(entry{what: aCall}, c)
	}
	return nil
}

// asks calls f with each request of an edge that is under way or stamped.
func (r *leases) asks(i int, f func(*request)) {
	for k := range r.edges[i].requests {
		f(&r.edges[i].requests[k])
	}
	for k := range r.pending {
		if r.pending[k].what == aCall && r.requests[k].edge == i {
			f(&r.requests[k].request)
		}
	}
}

func (r *leases) counts() counts {
	n := counts{admitted: int(r.admitted), holders: len(r.lost)}
	if r.open {
		n.out = int(r.outstanding())
	}
	for i := range r.edges {
		e := &r.edges[i]
		n.messages += len(e.requests) + len(e.responses)
		n.holders += order(e.known)
	}
	return n
}

func (r *leases) describe(b *strings.Builder) {
	r.ledger.describe(r.state, b)
	for _, a := range r.lost {
		b.WriteString(" lost:" + describe(a.Allotment))
	}
	if r.taken > 0 {
		fmt.Fprintf(b, " taken=%d", r.taken)
	}
	if r.now < r.recall.End {
		fmt.Fprintf(b, " recalls a %s before %d", recallNames[r.recall.Kind], r.rel(r.recall.End))
	}
}

func (r *leases) describeClient(b *strings.Builder, i int) {
	e := &r.edges[i]
	if e.Incarnation > 1 {
		fmt.Fprintf(b, "#%d", e.Incarnation)
	}
	if e.closed {
		b.WriteString(" closed")
	}
	if e.known {
		fmt.Fprintf(b, " has %s,", describe(e.allotment))
	}
	if l := &e.lease; l.Window.Start != 0 {
		fmt.Fprintf(b, " counts %s of %d%s", describe(l.Allotment), r.rel(l.Window.Start), r.before(l.until))
	}
	r.asks(i, func(q *request) {
		fmt.Fprintf(b, " ?(t=%d want %d", q.sent, q.Want)
		if q.Window != 0 {
			fmt.Fprintf(b, ", used %d returned %d of %d", q.Used, q.Returned, r.rel(q.Window))
		}
		b.WriteByte(')')
	})
	for _, a := range e.responses {
		switch {
		case a.refused:
			b.WriteString(" !(no session)")
		case a.back:
			fmt.Fprintf(b, " !(%d of %d back)", a.granted, r.rel(a.window))
		default:
			fmt.Fprintf(b, " !(%d of %d%s)", a.granted, r.rel(a.window), r.before(a.until))
		}
	}
}

// sweepable: a window that is over, a deleted policy without one, sessions that
// were silent for too long, and credits of ended sessions, whether or not their leases have ended.
func (r *leases) sweepable() bool {
	p := &r.state.policy
	if r.open && r.now >= r.window.End || p.exists && p.deleted && !r.open {
		return true
	}
	for i := range r.edges {
		if x := &r.edges[i].record; r.w.Idle > 0 && x.exists && r.now-x.seen > r.w.Idle {
			return true
		}
	}
	return r.w.Idle > 0 && slices.ContainsFunc(r.lost, func(a lostHolder) bool { return a.Unspent() > 0 })
}

// shownEnd returns the end of a lease as the state machine gets to see it.
func (r *leases) shownEnd(end clock.Millis) clock.Millis {
	if r.w.Rule == EarlyWriteOff {
		return 1
	}
	return end
}

// unreported returns the credits of the newest window that holders have reported neither as used nor as returned.
func (r *leases) unreported() (n escrow.Credits) {
	for _, a := range r.lost {
		n += a.Unspent()
	}
	for i := range r.edges {
		n += r.edges[i].allotment.Unspent()
	}
	return n
}

// used returns the credits of the newest window that the owner counts as used.
func (r *leases) used() escrow.Credits {
	n := r.taken
	for _, a := range r.lost {
		n += a.Used
	}
	for i := range r.edges {
		n += r.edges[i].allotment.Used
	}
	return n
}

// maxSpentUnreported returns how many of the unreported credits their holders may have spent. It is exact for the edges
// that still have their sessions.
func (r *leases) maxSpentUnreported() escrow.Credits {
	n := r.unreported()
	for i := range r.edges {
		if e := &r.edges[i]; e.known && e.Session == e.record.holder && e.lease.Window.Start == r.window.Start {
			n -= e.allotment.Granted - e.allotment.Returned - e.lease.Used
		}
	}
	return n
}

// sweepWith calls sweep, and records what it writes off. It reports a write-off from a current session, and one of credits that
// an edge can still spend.
func (r *leases) sweepWith(sweep func() error) error {
	var before [maxProcesses]escrow.Allotment
	for i := range r.edges {
		before[i] = r.edges[i].allotment
	}
	unreported, used := r.unreported(), r.used()
	if err := sweep(); err != nil || !r.open {
		return err
	}
	writtenOff := unreported - r.unreported()
	if writtenOff == 0 {
		return nil
	}
	// Credits that a holder has spent without reporting them are written off too, but r.admitted already has those.
	r.writtenOff = min(r.writtenOff+writtenOff, used+writtenOff+r.maxSpentUnreported()-r.admitted)

	var spenders []int // These edges have lost their sessions, and can still spend.
	for i := range r.edges {
		e := &r.edges[i]
		if e.record.exists && e.allotment.Unspent() < before[i].Unspent() {
			return fmt.Errorf("G8: credits of edge %c are written off, although it has a session", 'a'+i)
		}
		if e.Session == e.record.holder || e.lease.Window.Start != r.window.Start || !r.canSpend(i) {
			continue
		}
		spenders = append(spenders, i)
		if !r.haveAccounts(spenders, r.lost) {
			return fmt.Errorf("G1: credits are written off that edge %c can still spend", 'a'+i)
		}
	}
	return nil
}

// haveAccounts reports whether each of the edges has an account of its own among accounts that covers its lease.
func (r *leases) haveAccounts(edges []int, accounts []lostHolder) bool {
	if len(edges) == 0 {
		return true
	}
	l := &r.edges[edges[0]].lease
	for k, a := range accounts {
		covers := a.Granted >= l.Granted && a.Used <= l.Used && a.Returned <= l.Returned
		if covers && r.haveAccounts(edges[1:], slices.Concat(accounts[:k], accounts[k+1:])) {
			return true
		}
	}
	return false
}

// show shows the sessions of edges, and the ledger with their allotments.
func (r *leases) show(img *fsm.Image) {
	r.previous = r.ledger
	b := r.ledger.show(r.state, img)
	b.Taken, b.Recall, b.LeaseCost = r.taken, r.recall, r.leaseCost
	img.Edges = sized(img.Edges, len(r.edges))
	for i := range r.edges {
		e, x := &img.Edges[i], &r.edges[i].record
		*e = fsm.EdgeImage{ID: edgeIDs[i]}
		if !x.exists {
			continue
		}
		e.Exists, e.Incarnation, e.Replaced, e.Holder = true, x.incarnation, x.replaced, holder(i, x.holder)
		e.Seq, e.LastSeenAt = x.seq, x.seen
		if a := &r.edges[i]; a.known {
			b.Holders = append(b.Holders, fsm.HolderState{
				Holder: e.Holder, Allotment: a.allotment, Status: a.status, LeaseEnd: r.shownEnd(a.leaseEnd),
			})
		}
	}
	for i, a := range r.lost {
		b.Holders = append(b.Holders, fsm.HolderState{
			Holder: firstLost + escrow.HolderID(i), Allotment: a.Allotment, Status: a.status, LeaseEnd: r.shownEnd(a.leaseEnd),
		})
	}
}

// Rules of leases, and of time where leases show it.
const (
	// LateReading makes a holder count the TTL from the arrival of the response.
	LateReading Rule = "late-reading"
	// EarlyWriteOff makes the owner write off the credits of an ended session before their lease has expired.
	EarlyWriteOff Rule = "early-write-off"
	// NoStretch makes a step of the cluster clock leave the ends of windows unchanged.
	NoStretch Rule = "no-stretch"
	// KeptDeadline lets a holder that has returned all credits keep its deadline for its next grant.
	KeptDeadline Rule = "kept-deadline"
	// Increments makes requests and responses carry increments instead of totals.
	Increments Rule = "increments"
	// ReportFirst makes a holder report credits as returned while it may still spend them.
	ReportFirst Rule = "report-first"
	// RollBack makes a holder treat any different window as a new one, even an earlier window.
	RollBack Rule = "roll-back"
	// ForgetUsed makes the owner evict holders that have no credits left, and forget their usage.
	ForgetUsed Rule = "forget-used"
	// CutAtOnce makes a changed period end the current window while credits of that window are leased.
	CutAtOnce Rule = "cut-at-once"
	// ExtendOverLimit extends leases while more credits are leased than a lowered limit allows.
	ExtendOverLimit Rule = "extend-over-limit"
	// SameIncarnation lets a restarted edge continue as the same holder.
	SameIncarnation Rule = "same-incarnation"
)

func leasingRules() []Refutation {
	in := func(rule Rule, steps int, breaks string, set func(*World)) Refutation {
		w := Small()
		w.Clients, w.Leaders = 1, 1
		set(&w)
		return Refutation{rule, w, steps, breaks}
	}
	return []Refutation{
		in(NoMargin, 6, "G1: admitted in", func(w *World) {}),
		in(EarlyWriteOff, 7, "G1: credits are written off", func(w *World) { w.Idle = 1 }),
		in(LateReading, 6, "G1: admitted in", func(w *World) {}),
		in(EarlyStamp, 7, "G1: admitted in", func(w *World) {}),
		in(WallClock, 6, "G1: admitted in", func(w *World) { w.Leaders, w.Elections = 2, 1 }),
		in(NoBarrier, 7, "G1: admitted in", func(w *World) { w.Leaders, w.Elections, w.Clocks = 2, 1, AllClocks }),
		in(KeptStamp, 14, "G1: admitted in", func(w *World) { w.Leaders, w.Elections, w.Pipeline = 2, 2, 1 }),
		in(NoStretch, 5, "G1: admitted in", func(w *World) { w.Steps, w.Jumps = 1, []int{15} }),
		in(KeptDeadline, 13, "G1: admitted in", func(w *World) { w.Returns, w.Wants, w.Steps, w.Jumps = 1, []int{0, 1}, 1, []int{5} }),
		in(Increments, 4, "G3", func(w *World) { w.Duplicates = 1 }),
		in(ReportFirst, 11, "G1: 2 admitted", func(w *World) { w.Clients, w.Returns, w.Wants = 2, 1, []int{0, 1} }),
		in(RollBack, 11, "G1: 2 admitted", func(w *World) { w.Duplicates, w.Responses = 1, 2 }),
		in(ForgetUsed, 10, "G1: 2 admitted", func(w *World) { w.Clients = 2 }),
		in(CutAtOnce, 5, "G1: admitted in", func(w *World) { w.Changes, w.Lengths = 1, []int{7} }),
		in(ExtendOverLimit, 10, "G1: 2 admitted", func(w *World) {
			w.Length, w.MaxLeaseTTL, w.Limit, w.Wants, w.Changes, w.Limits = 30, 5, 2, []int{0, 2}, 1, []int{1}
		}),
		in(Credulous, 3, "G1: admitted in", func(w *World) { w.Forgeries = 1 }),
		in(SameIncarnation, 9, "G1: 2 admitted", func(w *World) { w.Deaths = 1 }),
	}
}
