package real

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/jepsen/model"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// Sharing: strict checks, Fleet leases and the lease of an edge draw on one budget. The
// first client is the edge, the others take Fleet leases; who checks does not matter.
// The engine forgets a recall after each entry, because its edge returns nothing; see the engine recalls.
var sharing = engine{
	name:     "units",
	kinds:    []kind{{"check", "check 1"}},
	newState: func(s *state) engineState { return &units{plain: plain{s}, clients: make([]unitClient, s.w.Clients)} },
	rules:    sharingRules,
}

const check = firstOwn

type units struct {
	plain
	ledger
	taken, given escrow.Credits // by checks, and by Fleet leases
	clients      []unitClient

	previous ledger // before the newest entry. No part of the state
}

// A unitClient is a client with credits of the window from start, as totals.
type unitClient struct {
	start         clock.Millis
	granted, used escrow.Credits
	until         int // first tick at which it may rely on them no more; 0 if that has passed

	edge   bool
	record bool // the state machine has its session
	known  bool // and an allotment of the newest window
	escrow.Allotment
	link[unitRequest, unitResponse]
}

type unitRequest struct {
	void       bool // the client has given up and listens no more
	sent       int  // tick
	start      clock.Millis
	used, want escrow.Credits // totals of an edge
}

type unitResponse struct {
	start   clock.Millis
	granted escrow.Credits
	until   int // that the client has if this is received before
}

func (r *units) begin() {
	r.ledger = r.w.unopened()
	r.clients[0].edge = true
}

func (r *units) policy(limit int, length clock.Millis) policy.Policy {
	p := window(limit, length)
	p.Leasing, p.FleetLeases = policy.Leasing{ByNodes: true, Batch: 1}, true
	return p
}

func (r *units) serialize(f *codec) {
	r.ledger.serialize(f)
	nums(f, &r.taken, &r.given)
}

func (r *units) serializeStored(f *codec, i int) {
	c := &r.clients[i]
	f.bits(&c.edge, &c.record, &c.known)
	nums(f, &c.Granted, &c.Used)
}

func (r *units) serializeClient(f *codec, i int) {
	c := &r.clients[i]
	r.serializeStored(f, i)
	f.instant(&c.start)
	nums(f, &c.granted, &c.used)
	num(f, &c.until)
	list(f, &c.requests, (*unitRequest).serialize)
	list(f, &c.responses, (*unitResponse).serialize)
}

func (q *unitRequest) serialize(f *codec) {
	f.bits(&q.void)
	num(f, &q.sent)
	f.instant(&q.start)
	nums(f, &q.used, &q.want)
}

func (a *unitResponse) serialize(f *codec) {
	f.instant(&a.start)
	num(f, &a.granted)
	num(f, &a.until)
}

// actions: one that has credits of a Fleet lease spends these first. Anything may be
// checked at any time.
func (r *units) actions(dst []model.Action) []model.Action {
	for i := range r.clients {
		c := &r.clients[i]
		spends := c.granted > c.used && r.tick < c.until
		if c.edge || !spends {
			dst = choice{process: i}.sending(dst, call, len(c.requests), r.w.Requests, false)
		}
		dst = c.arrivals(dst, r.state, i, func(k int) bool { return !c.requests[k].void })
		if spends {
			dst = append(dst, by(spend, i))
		}
		if r.left.Deaths > 0 && !c.edge { // whose identity is the business of leases
			dst = append(dst, by(die, i))
		}
	}
	if r.canFinishBatch() {
		dst = append(dst, by(check, 0))
	}
	return dst
}

func (r *units) do(kind uint8, ch choice) error {
	i := ch.process
	c := &r.clients[i]
	switch kind {
	case call:
		if c.edge {
			c.send(unitRequest{sent: r.tick, start: c.start, used: c.used, want: c.used + 1}, ch)
			return nil
		}
		c.giveUp()
		c.send(unitRequest{sent: r.tick}, ch)
	case receive:
		c.take(c.receive(ch))
	case spend:
		c.used++
		return r.admit(r.state, c.start)
	case die:
		c.giveUp()
		c.start, c.granted, c.used, c.until = 0, 0, 0, 0
	case check:
		return r.check1()
	case serve:
		q := c.arrive(ch)
		if c.edge {
			return r.settle(i, q, ch)
		}
		return r.reserve(i, q, ch)
	}
	return nil
}

// giveUp has a client listen no more.
func (c *unitClient) giveUp() {
	for k := range c.requests {
		c.requests[k].void = true
	}
	c.responses = c.responses[:0]
}

// take takes over a response.
func (c *unitClient) take(a unitResponse) {
	switch {
	case !c.edge:
		c.giveUp()
		fallthrough
	case a.start > c.start:
		c.start, c.granted, c.used, c.until = a.start, a.granted, 0, a.until
	case a.start == c.start:
		c.granted, c.until = max(c.granted, a.granted), max(c.until, a.until)
	}
}

// newestSeq is the number of the edge's newest exchange. This engine does not count exchanges. It
// treats each as the newest, unless its total shows that a later one has overtaken it.
const newestSeq = 2

// settle serves the exchange of an edge.
func (r *units) settle(i int, q unitRequest, ch choice) error {
	before, seq := r.given+r.taken, uint64(newestSeq)
	if q.start == r.window.Start && q.used < r.clients[i].Used {
		seq--
	}
	res, err := r.propose(&fsm.Exchange{
		EdgeID: edgeIDs[0], Incarnation: 1, Seq: seq,
		Leases: []fsm.LeaseRequest{{Policy: policyName, Key: budgetKey, Window: q.start, Used: q.used, Need: q.want, Want: q.want}},
	})
	if err == nil {
		err = res.Err
	}
	if err == nil {
		err = res.Leases[0].Err
	}
	if err != nil {
		return fmt.Errorf("an honest ask: %w", err)
	}
	if now := r.given + r.taken; r.now < r.window.End && r.w.Rule == Intact && now < before && r.admitted > 0 {
		return fmt.Errorf("what was checked and reserved fell from %d to %d", before, now)
	}
	r.recordRequest(r.state)
	a := &res.Leases[0]
	r.clients[i].reply(unitResponse{a.Window.Start, a.Granted, r.until(i, q.sent, a.TTL)}, ch)
	return nil
}

// reserve serves a Reserve. Whoever reserves may spend what it was given until the
// window ends, in the sense in which an edge may.
func (r *units) reserve(i int, q unitRequest, ch choice) error {
	res, err := r.propose(&fsm.FleetLease{Policy: policyName, Key: budgetKey, Wants: 1})
	if err == nil {
		err = res.Err
	}
	if err != nil {
		return fmt.Errorf("Reserve: %w", err)
	}
	r.recordRequest(r.state)
	if r.w.Rule == FleetUncounted {
		r.given = 0
	}
	if g := res.FleetGrant; g.Granted > 0 && !q.void {
		r.clients[i].reply(unitResponse{g.Window.Start, g.Granted, r.until(i, q.sent, g.Window.TTL(r.now, r.w.MaxLeaseTTL))}, ch)
	}
	return nil
}

// check1 has somebody check for a unit. It does not matter who, or how often and
// when that was sent: there is nothing in it that could be old. It counts as admitted
// whether or not the response arrives.
func (r *units) check1() error {
	res, err := r.propose(fsm.NewCheck(policyName, 1, budgetKey))
	if err == nil {
		err = res.Err
	}
	if err != nil {
		return fmt.Errorf("Check: %w", err)
	}
	if !res.Decisions[0].Allowed {
		if limit := escrow.Credits(r.state.policy.limit); !r.open || r.now >= r.window.End || r.outstanding() < limit {
			return fmt.Errorf("Check: denied with %d of %d out", r.outstanding(), limit)
		}
		if res.Decisions[0].Reason == strategy.ReasonLimit && int(r.admitted) < r.state.policy.limit {
			return fmt.Errorf("G8: LIMIT with %d of %d admitted", r.admitted, r.state.policy.limit)
		}
		return nil
	}
	r.recordRequest(r.state)
	if r.w.Rule == FreeChecks {
		r.taken = 0
	}
	return r.admit(r.state, r.window.Start)
}

func (r *units) applied(e *entry) error {
	if err := r.progress(r.state, &r.previous); err != nil {
		return err
	}
	if e.what == aStep && r.w.Rule == FleetNoStretch && r.given > 0 && r.window.Start == r.previous.window.Start {
		r.window.End = r.previous.window.End
	}
	return nil
}

func (r *units) sweepable() bool { return r.open && r.now >= r.window.End }

// outstanding is what is gone of the window.
func (r *units) outstanding() escrow.Credits {
	out := r.taken + r.given
	for i := range r.clients {
		out += r.clients[i].Granted
	}
	return out
}

func (r *units) check() error {
	for i := range r.clients {
		if a := r.clients[i].Allotment; a.Used > a.Granted {
			return fmt.Errorf("ledger: %+v", a)
		}
	}
	return r.ledger.check(r.outstanding())
}

func (r *units) counts() counts {
	n := counts{admitted: int(r.admitted), out: int(r.outstanding())}
	for i := range r.clients {
		c := &r.clients[i]
		n.messages += len(c.requests) + len(c.responses)
		n.holders += order(c.known)
	}
	return n
}

func (r *units) show(img *fsm.Image) {
	r.previous = r.ledger
	b := r.ledger.show(r.state, img)
	b.Taken, b.Untracked = r.taken, r.given
	img.Edges = sized(img.Edges, 1)
	img.Edges[0] = fsm.EdgeImage{ID: edgeIDs[0]}
	for i := range r.clients {
		c := &r.clients[i]
		if !c.record {
			continue
		}
		img.Edges[0] = fsm.EdgeImage{ID: edgeIDs[0], Exists: true, Incarnation: 1, Holder: 1, Seq: newestSeq, LastSeenAt: r.now}
		if c.known {
			b.Holders = append(b.Holders, fsm.HolderState{Holder: 1, Allotment: c.Allotment})
		}
	}
}

func (r *units) take(img *fsm.Image) error {
	b := &img.Budgets[0]
	r.ledger.take(b)
	r.taken, r.given = b.Taken, b.Untracked
	for i := range r.clients {
		c := &r.clients[i]
		if !c.edge {
			continue
		}
		c.record, c.known, c.Allotment = img.Edges[0].Exists, len(b.Holders) > 0, escrow.Allotment{}
		if c.known {
			c.Allotment = b.Holders[0].Allotment
		}
	}
	if len(b.Holders) > 1 || len(b.Holders) == 1 && b.Holders[0].Holder != img.Edges[0].Holder {
		return errStranger
	}
	return nil
}

// normalise: credits of a Fleet lease are of no use without trust in them. An edge goes
// on to report what it used. Answers that bring no credits and no time that the
// client does not have change nothing whenever they arrive, and when a request was
// sent does not matter once nobody listens.
func (r *units) normalise() {
	r.ledger.normalise(r.state)
	for i := range r.clients {
		c := &r.clients[i]
		if c.until <= r.tick {
			c.until = 0
			if !c.edge {
				c.start, c.granted, c.used = 0, 0, 0
			}
		}
		for k := range c.requests {
			if c.requests[k].void {
				c.requests[k].sent = longAgo
			}
		}
		for k := range c.responses {
			if c.responses[k].until <= r.tick {
				c.responses[k].until = 0
			}
		}
		c.responses = slices.DeleteFunc(c.responses, func(a unitResponse) bool {
			if !c.edge {
				return a.until == 0
			}
			return a.start < c.start || a.start == c.start && a.granted <= c.granted && a.until <= c.until
		})
		slices.SortFunc(c.requests, func(a, b unitRequest) int {
			return cmp.Or(cmp.Compare(order(a.void), order(b.void)), cmp.Compare(a.sent, b.sent), cmp.Compare(a.start, b.start),
				cmp.Compare(a.used, b.used), cmp.Compare(a.want, b.want))
		})
		slices.SortFunc(c.responses, func(a, b unitResponse) int {
			return cmp.Or(cmp.Compare(a.until, b.until), cmp.Compare(a.start, b.start), cmp.Compare(a.granted, b.granted))
		})
	}
}

func (r *units) describe(b *strings.Builder) {
	r.ledger.describe(r.state, b)
	if r.taken+r.given > 0 {
		fmt.Fprintf(b, " checked=%d reserved=%d", r.taken, r.given)
	}
}

func (r *units) describeClient(b *strings.Builder, i int) {
	c := &r.clients[i]
	if c.edge {
		b.WriteString(" edge")
	}
	if c.known {
		b.WriteString(" " + describe(c.Allotment))
	}
	if c.granted > 0 {
		fmt.Fprintf(b, " %d/%d of %d%s", c.granted, c.used, r.rel(c.start), r.before(c.until))
	}
	for _, q := range c.requests {
		fmt.Fprintf(b, " ?(t=%d want %d%s)", q.sent, q.want, map[bool]string{true: " void"}[q.void])
	}
	for _, a := range c.responses {
		fmt.Fprintf(b, " !(%d of %d%s)", a.granted, r.rel(a.start), r.before(a.until))
	}
}

// Rules of checks and Fleet leases.
const (
	// FreeChecks counts strict checks separately from leased credits.
	FreeChecks Rule = "check-uncounted"
	// FleetUncounted does not count the credits of the service Fleet against other requests.
	FleetUncounted Rule = "fleet-uncounted"
	// FleetNoStretch makes a step of the cluster clock leave the end of a window unchanged although Fleet has granted credits of it.
	FleetNoStretch Rule = "fleet-no-stretch"
)

func sharingRules() []Refutation {
	return []Refutation{
		refuted("units", FreeChecks, 2, "G1: 2 admitted", func(w *World) { w.Clients = 1 }),
		refuted("units", FleetUncounted, 5, "G1: 2 admitted", func(w *World) {}),
		refuted("units", FleetNoStretch, 5, "G1: admitted in", func(w *World) { w.Windows, w.Steps, w.Jumps = 0, 1, []int{3000} }),
	}
}
