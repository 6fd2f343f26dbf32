package real

import (
	"errors"
	"fmt"
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm"
)

// Holders in the state machine: that of an edge's n-th number, and those who are
// lost. Those from firstNew on are not handed out yet.
const (
	holdersPerEdge = 16
	firstLost      = holdersPerEdge * maxProcesses
)

func holder(edge int, n escrow.HolderID) escrow.HolderID {
	if n == 0 {
		return 0
	}
	return escrow.HolderID(edge)*holdersPerEdge + n
}

// commit applies a lease request, checks the result and sends the response, if there is a leader. A
// response that the leader sends later, after applying the entry, is equivalent to one that is
// delayed in the network.
func (r *leases) commit(e *entry, c choice) error {
	ask := r.requests[0]
	x, q := &r.edges[ask.edge], &ask.request
	had, knew := x.record, x.allotment
	res, err := r.apply(r.exchange(ask.edge, q), e)
	if err != nil {
		return err
	}
	listens := r.leader >= 0 && q.Incarnation == x.Incarnation && !x.closed
	if res.Err != nil {
		if listens {
			x.reply(responseMessage{refused: true}, c)
		}
		if errors.Is(res.Err, fsm.ErrSession) || errors.Is(res.Err, fsm.ErrReplaced) {
			return nil
		}
		return fmt.Errorf("refused: %w", res.Err)
	}
	a := &res.Leases[0]
	if x.closed && q.Incarnation == x.Incarnation && (!x.known || r.now >= r.window.End) {
		// The edge has no account in the current window, so the owner may refuse a request that was overtaken.
		return nil
	}
	if a.Err != nil {
		if r.w.Rule != Intact || errors.Is(a.Err, fsm.ErrUnknownPolicy) {
			return nil
		}
		return fmt.Errorf("an honest ask: %w", a.Err)
	}
	r.recordRequest(r.state)
	if !r.previous.open || r.previous.window.Start != a.Window.Start || had.holder != x.record.holder {
		knew = escrow.Allotment{}
	}
	if err := r.checkGrant(x, q, had, knew, a); err != nil {
		return err
	}
	granted, ttl := a.Granted, a.TTL
	if r.w.Rule == Increments {
		granted -= knew.Granted
	}
	received := escrow.LeaseResponse{Window: a.Window, Now: r.now, Granted: a.Granted, TTL: a.TTL, Limit: a.Limit, Left: a.Left}
	if r.w.Rule == Intact && !received.ValidFor(q.Report) {
		return fmt.Errorf("an edge does not accept %+v, the answer to %+v", received, q.LeaseRequest)
	}
	back := received.IsRecall()
	if back && r.w.Rule == ExtendOverLimit {
		back, ttl = false, a.Window.TTL(r.now, r.w.MaxLeaseTTL)
	}
	if listens {
		x.reply(responseMessage{
			session: x.record.holder,
			window:  a.Window.Start,
			granted: granted,
			until:   r.until(ask.edge, q.sent, ttl),
			ttl:     ttl,
			back:    back,
		}, c)
	}
	if r.w.Rule == ForgetUsed {
		r.forgetUsed()
	}
	return nil
}

// exchange returns the command for a request.
func (r *leases) exchange(i int, q *request) fsm.Command {
	want, need := q.Want, q.Need
	if r.w.Rule == Increments && q.Want > 0 { // as an owner would that adds what is asked for
		var have escrow.Credits
		if x := &r.edges[i]; x.record.incarnation == q.Incarnation && r.now < r.window.End {
			have = x.allotment.Granted
		}
		want, need = have+q.more, min(need, have+q.more)
	}
	return &fsm.Exchange{
		EdgeID: edgeIDs[i], Incarnation: q.Incarnation, Session: holder(i, q.Session), Seq: q.Seq,
		Leases: []fsm.LeaseRequest{{
			Policy: policyName, Key: budgetKey, Window: q.Window,
			Used: q.Used, Returned: q.Returned, Need: need, Want: want, Leave: q.leave,
		}},
	}
}

// forgetUsed evicts holders that have nothing left to spend.
func (r *leases) forgetUsed() {
	for i := range r.edges {
		if e := &r.edges[i]; e.known && e.allotment.Unspent() == 0 {
			e.allotment, e.known = escrow.Allotment{}, false
		}
	}
}

// applied keeps the world's account of what a corrected policy must lead to, and
// reports a window that outlives its correction by more than the maximum lease TTL.
func (r *leases) applied(e *entry) error {
	copy(r.requests[:], r.requests[1:])
	was := &r.previous
	if err := r.progress(r.state, was); err != nil {
		return err
	}
	latest := r.now + r.w.MaxLeaseTTL + clock.Resolution
	limit := r.state.policy.limit
	switch {
	case e.what == aStep && r.due != 0:
		r.due += r.now - max(r.was.now, e.stamp)
	case e.what != aChange:
	case r.called && !was.called && r.window.End > latest:
		return fmt.Errorf("%s was revoked at %d and must end by %d", r.span(r.window), r.rel(r.now), r.rel(latest))
	case r.called && r.w.Rule == CutAtOnce:
		r.window.End = r.now
	case limit < r.was.limit && r.open && r.now < r.window.End:
		r.due = latest
	}
	if r.due != 0 && r.now >= r.due {
		_, most := r.allowance(r.state)
		r.most, r.due = max(most, r.admitted), 0
	}
	if e.what == aStep && r.w.Rule == NoStretch && r.open {
		r.window.End = was.window.End
	}
	return nil
}

// checkGrant reports a grant that exceeds the lease request or the limit, or that decreased. had is
// the session before the request, and old is what that session had been granted of the window.
func (r *leases) checkGrant(x *edge, q *request, had record, old escrow.Allotment, a *fsm.LeaseResponse) error {
	if !r.open {
		return nil // a request only
	}
	want, now := q.Want, x.allotment
	_, limit := r.allowance(r.state)
	if q.Window != a.Window.Start {
		want = max(0, want-q.Used-q.Returned)
	}
	if now.Granted != a.Granted {
		return fmt.Errorf("the answer says %d granted, the ledger %d", a.Granted, now.Granted)
	}
	if now.Granted < old.Granted || now.Returned < old.Returned || now.Used < old.Used {
		return fmt.Errorf("Monotone: %+v after %+v", now, old)
	}
	if had.exists && had.incarnation == q.Incarnation && q.Seq < had.seq && now.Granted > old.Granted {
		return fmt.Errorf("G3: exchange %d was overtaken by %d and raised a grant from %d to %d", q.Seq, had.seq, old.Granted, now.Granted)
	}
	if now.Granted > max(old.Granted, want) {
		return fmt.Errorf("G3: granted %d, and %d before, to one that asked for %d in all", now.Granted, old.Granted, want)
	}
	if r.called && now.Granted > old.Granted {
		return fmt.Errorf("a grant is raised from %d to %d in %s, which is revoked", old.Granted, now.Granted, r.span(r.window))
	}
	if out := r.outstanding(); now.Granted > old.Granted && out > limit {
		return fmt.Errorf("Σ(granted−returned) is %d above the limit %d after a grant", out, limit)
	}
	if a.TTL > max(0, min(r.window.End-r.now-1, r.w.MaxLeaseTTL)) {
		return fmt.Errorf("ttl %d at %d in %s", a.TTL, r.rel(r.now), r.span(r.window))
	}
	return nil
}

// outstanding is what holders have of the newest window.
func (r *leases) outstanding() escrow.Credits {
	out := r.taken
	for _, a := range r.lost {
		out += a.Granted - a.Returned
	}
	for i := range r.edges {
		out += r.edges[i].allotment.Granted - r.edges[i].allotment.Returned
	}
	return out
}

// check: most of what must hold is checked where it could be broken: at an
// admission, at a commit, when a response is received.
func (r *leases) check() error {
	if !r.open {
		return nil
	}
	if err := r.ledger.check(r.outstanding()); err != nil {
		return err
	}
	for i := range r.edges {
		e := &r.edges[i]
		// What an edge says it used is no matter of the ledger: G1 is checked where it
		// admits.
		if a := e.allotment; a.Returned > a.Granted {
			return fmt.Errorf("ledger: %+v of edge %c", a, 'a'+i)
		}
		if r.w.Rule != Intact || e.Session == 0 || e.Session != e.record.holder || e.lease.Window.Start != r.window.Start {
			continue
		}
		if a := e.allotment; a.Returned > e.lease.Returned || a.Used > e.lease.Used {
			return fmt.Errorf("edge %c used %d and returned %d, the owner counts %+v", 'a'+i, e.lease.Used, e.lease.Returned, a)
		}
	}
	return nil
}

var errStranger = errors.New("a holder that nobody was given")

// take takes over what the machine has become.
func (r *leases) take(img *fsm.Image) error {
	b := &img.Budgets[0]
	r.ledger.take(b)
	r.lost, r.taken, r.leaseCost, r.recall = r.lost[:0], b.Taken, b.LeaseCost, b.Recall
	r.recall.SilentSince = 0 // It affects only the retry time of a denial, which the model does not examine.
	for i := range r.edges {
		r.takeEdge(i, &img.Edges[i], b)
	}
	found := 0
	for _, x := range b.Holders {
		switch {
		case x.Holder == 0:
			return errStranger
		case slices.ContainsFunc(img.Edges, func(e fsm.EdgeImage) bool { return e.Exists && e.Holder == x.Holder }):
			found++
		default:
			r.lost = append(r.lost, lostHolder{x.Allotment, x.Status, r.keptEnd(x.LeaseEnd)})
		}
	}
	if found+len(r.lost) != len(b.Holders) {
		return errStranger
	}
	return nil
}

// keptEnd returns the end of a lease as the state keeps it: 0 if sessions cannot end, and the same for all that have passed.
func (r *leases) keptEnd(end clock.Millis) clock.Millis {
	switch {
	case r.w.Idle == 0:
		return 0
	case end <= r.now:
		return r.now
	}
	return end
}

func (r *leases) takeEdge(i int, img *fsm.EdgeImage, b *fsm.BudgetImage) {
	e := &r.edges[i]
	before := e.record
	e.record, e.allotment, e.status, e.known = record{}, escrow.Allotment{}, escrow.Responsive, false
	e.leaseEnd = 0
	if !img.Exists {
		return
	}
	x := record{
		exists:      true,
		incarnation: img.Incarnation,
		replaced:    img.Replaced,
		seq:         img.Seq,
		seen:        img.LastSeenAt,
		holder:      before.holder,
	}
	if !before.exists || img.Holder >= firstNew {
		r.mentions(i, func(n *escrow.HolderID) { x.holder = max(x.holder, *n) })
		x.holder++ // a number that the edge has not in use
	}
	e.record = x
	for _, h := range b.Holders {
		if h.Holder == img.Holder {
			e.allotment, e.status, e.leaseEnd, e.known = h.Allotment, h.Status, r.keptEnd(h.LeaseEnd), true
		}
	}
}
