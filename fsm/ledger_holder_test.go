package fsm_test

import (
	"math/rand/v2"
	"testing"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/testing/testenv"
	"github.com/tkcoord/tkcoord/policy"
)

const (
	millisecond = escrow.Nanos(clock.NanosPerMilli)
	longest     = escrow.Millis(400) // the maximum lease TTL
	idle        = escrow.Millis(5000)
	most        = escrow.Credits(12) // the policy's limit
)

// A world simulates one budget, its owner (the real state machine) and a few holders. The network
// between them is unreliable: any message that was ever sent may arrive at any time, repeatedly and
// out of order, and some responses are forged. All clocks run at the same rate; package clock tests
// clock drift.
type world struct {
	t         *testing.T
	rnd       *rand.Rand
	now       escrow.Nanos
	ahead     escrow.Millis // how far clock steps have advanced the owner's clock
	machine   *fsm.Machine
	parties   []*party
	questions []request
	answers   []response
	spent     map[escrow.Millis]escrow.Credits // by the start of the window
	known     fsm.BudgetState
	asOf      uint64
}

// A party is a holder together with its credits.
type party struct {
	escrow.Holder
	name       string
	held       creditStore
	lastReport escrow.Report // the latest report
	sent       escrow.Nanos  // the clock before that report was sent
	answered   bool          // whether a response to that report has been applied
}

type request struct {
	from *party
	escrow.Holder
	escrow.LeaseRequest
}

type response struct {
	to *party
	escrow.Holder
	escrow.LeaseResponse
	ended bool // the session has ended, or another incarnation has taken the name
}

// A creditStore is a holding from which credits can be spent.
type creditStore interface {
	Holding() escrow.Holding
	applyResponse(a escrow.LeaseResponse, sent escrow.Nanos)
	spend(now escrow.Nanos, n escrow.Credits) bool
	returnToBalance(n escrow.Credits)
}

// An edgeStore is a creditStore that spends credits like an edge.
type edgeStore struct{ *escrow.Lease }

func (s *edgeStore) applyResponse(a escrow.LeaseResponse, sent escrow.Nanos) {
	if l := s.Apply(a, sent, clock.Rates{}); l != nil {
		s.Lease = l
	}
}
func (s *edgeStore) spend(now escrow.Nanos, n escrow.Credits) bool {
	return s.Lease != nil && s.Spend(now, n)
}
func (s *edgeStore) returnToBalance(n escrow.Credits) {
	if s.Lease != nil {
		s.Return(n)
	}
}

// A regionStore is a creditStore that grants its credits on from its own ledger, like a region. It does so
// only while the owner's clock cannot have reached the end of the window, judging by the latest
// response.
type regionStore struct {
	has    escrow.Holding
	ledger escrow.Ledger
	sent   escrow.Nanos
	then   escrow.Millis // the owner's clock at some time after sent
}

func (l *regionStore) Holding() escrow.Holding { return l.has }

func (l *regionStore) applyResponse(a escrow.LeaseResponse, sent escrow.Nanos) {
	h, ok := l.has.Apply(a)
	if ok && h.Window.Start != l.has.Window.Start {
		l.ledger = escrow.Open(h.Window, 0)
	}
	l.has, l.sent, l.then = h, sent, a.Now
	l.ledger.SetCapacity(h.Granted - h.Returned)
}

func (l *regionStore) spend(now escrow.Nanos, n escrow.Credits) bool {
	latest := l.then + escrow.Millis((now-l.sent)/millisecond) + 1
	if latest >= min(l.has.Window.End, l.then+longest) || !l.ledger.Take(n) {
		return false
	}
	l.has.Used += n
	return true
}

func (l *regionStore) returnToBalance(n escrow.Credits) {
	l.has.Returned += min(n, l.ledger.Left())
	l.ledger.SetCapacity(l.has.Granted - l.has.Returned)
}

func newWorld(t *testing.T, seed uint64) *world {
	w := &world{t: t, rnd: rand.New(rand.NewPCG(seed, 0)), machine: fsm.New(), spent: make(map[escrow.Millis]escrow.Credits)}
	settings := fsm.DefaultSettings()
	settings.Rates, settings.MaxLeaseTTL, settings.SessionIdle = clock.Rates{}, longest, idle
	w.apply(fsm.Bootstrap{ClusterID: "owner", Settings: settings, At: 1_000_000})
	w.ahead = 1_000_000
	w.limit(most)
	for _, p := range []*party{{name: "edge-1"}, {name: "edge-2"}, {name: "region"}} {
		w.parties = append(w.parties, p)
		w.startOver(p)
	}
	return w
}

func (w *world) clock() escrow.Millis { return w.ahead + escrow.Millis(w.now/millisecond) }

func (w *world) apply(c fsm.Command) fsm.Result {
	var b fsm.Batch
	b.Add(c)
	out, err := w.machine.Apply(w.machine.Index()+1, b.Finish(w.clock(), 1), true)
	if err != nil {
		w.t.Fatal(err)
	}
	return out.Results[0]
}

func (w *world) limit(n escrow.Credits) {
	w.apply(fsm.Policies{Put: []policy.Policy{{
		Name: "p", Strategy: policy.FixedWindow, Limit: n, MaxKeys: 10, Cadence: escrow.Cadence{Kind: escrow.Fixed, Period: 1000},
	}}})
}

// budget returns the owner's state of the budget.
func (w *world) budget() fsm.BudgetState {
	if w.asOf != w.machine.Index() {
		w.asOf = w.machine.Index()
		w.machine.Freeze().Budgets(func(b fsm.BudgetState) bool {
			w.known = b
			return false
		})
	}
	return w.known
}

// startOver makes a party a new holder that holds nothing.
func (w *world) startOver(p *party) {
	p.StartOver(p.Incarnation + 1)
	p.held = &edgeStore{}
	if p.name == "region" {
		p.held = &regionStore{}
	}
}

// sendRequest makes a party send a lease request to the owner.
func (w *world) sendRequest(p *party, need, more escrow.Credits) {
	p.Seq++
	q := p.held.Holding().Request(need, need+more)
	p.lastReport, p.sent, p.answered = q.Report, w.now, false
	w.questions = append(w.questions, request{p, p.Holder, q})
}

// deliverRequest delivers a request to the owner.
func (w *world) deliverRequest(q request) {
	res := w.apply(&fsm.Exchange{EdgeID: q.from.name, Incarnation: q.Incarnation, Session: q.Session, Seq: q.Seq,
		Leases: []fsm.LeaseRequest{{
			Policy: "p", Key: "k", Window: q.Window, Used: q.Used, Returned: q.Returned, Need: q.Need, Want: q.Want,
		}}})
	a := response{to: q.from, Holder: q.Holder, ended: res.Err != nil}
	if !a.ended {
		has := res.Leases[0]
		if has.Err != nil {
			w.t.Fatalf("%s asked %+v: %v", q.from.name, q.LeaseRequest, has.Err)
		}
		a.Owner, a.Session = w.machine.ClusterID(), res.Session
		a.LeaseResponse = escrow.LeaseResponse{
			Window: has.Window, Now: w.machine.Now(), Granted: has.Granted, TTL: has.TTL, Limit: has.Limit, Left: has.Left,
		}
	}
	w.answers = append(w.answers, a)
}

// deliverResponse delivers a response to its party, which follows the protocol.
func (w *world) deliverResponse(a response) {
	p := a.to
	if a.ended {
		if a.Incarnation == p.Incarnation {
			w.startOver(p)
		}
		return
	}
	if !a.ValidFor(p.lastReport) || p.Apply(a.Holder) != nil {
		return
	}
	// A duplicated request may be granted more the second time, and the two responses may arrive in either
	// order. A real holder receives only one of them, so only the first to arrive must not conflict.
	if h := p.held.Holding(); !p.answered && h.ConflictsWith(a.LeaseResponse) {
		w.t.Fatalf("%s: %+v is less than %+v", p.name, a.LeaseResponse, h)
	}
	p.answered = true
	p.held.applyResponse(a.LeaseResponse, p.sent)
	if a.IsRecall() {
		p.held.returnToBalance(most)
	}
}

// forge returns a generous response to a party's latest request that is valid except for one flaw.
func (w *world) forge(p *party, flaw int) response {
	start := w.clock() - w.clock()%1000
	a := response{
		to: p, Holder: p.Holder, LeaseResponse: escrow.LeaseResponse{
			Window: escrow.Window{Start: start, End: start + 1000}, Now: w.clock(), Granted: 1000,
		},
	}
	a.TTL, a.Session = a.Window.End-a.Now, max(p.Session, 1)
	switch flaw {
	case 0:
		a.Owner = "another"
		if p.Owner == "" { // a party without an owner accepts the first cluster that responds
			a.Owner = ""
		}
	case 1:
		a.Window = escrow.Window{Start: start + 1000, End: start + 2000}
	case 2:
		a.Incarnation--
	case 3:
		a.Seq--
	case 4:
		a.Session = 0
	case 5:
		a.TTL++
	case 6:
		a.Granted = escrow.MaxCredits + 1
	case 7:
		a.Now = a.Window.End
	}
	return a
}

// spend makes a party spend credits, and checks the spending against the owner's state.
func (w *world) spend(p *party, n escrow.Credits) {
	if !p.held.spend(w.now, n) {
		return
	}
	start, b := p.held.Holding().Window.Start, w.budget()
	w.spent[start] += n
	if b.Window.Start != start || w.clock() >= b.Window.End {
		w.t.Fatalf("%s spent in the window from %d, the owner is at %d in %v", p.name, start, w.clock(), b.Window)
	}
	if w.spent[start] > b.Peak {
		w.t.Fatalf("%d spent in %v, the limit is %d", w.spent[start], b.Window, b.Peak)
	}
}

// round performs one random action.
func (w *world) round() {
	p, n := w.parties[w.rnd.IntN(len(w.parties))], escrow.Credits(1+w.rnd.IntN(8))
	switch w.rnd.IntN(40) {
	case 0:
		w.startOver(p) // a crash
	case 1:
		w.limit(n + most - 8)
	case 2: // the owner's clock steps
		by := escrow.Millis(1 + w.rnd.IntN(1500))
		w.apply(fsm.Step{To: w.clock() + by})
		w.ahead += by
	case 3: // an idle period in which sessions expire and windows are swept
		if w.rnd.IntN(4) == 0 {
			w.now += escrow.Nanos(idle+1) * millisecond
			for range 64 {
				w.apply(fsm.Digest{})
			}
		}
	case 4: // the holder drops its state for the budget
		if id := p.Holder; p.held.Holding().CanForget() {
			w.startOver(p)
			p.Holder = id
		}
	case 5, 6, 7:
		w.deliverResponse(w.forge(p, w.rnd.IntN(8)))
	case 8, 9, 10:
		w.sendRequest(p, n-1, n)
	case 11, 12, 13, 14:
		if q, ok := recent(w, w.questions); ok {
			w.deliverRequest(q)
		}
	case 15, 16, 17, 18:
		if a, ok := recent(w, w.answers); ok {
			w.deliverResponse(a)
		}
	case 19, 20, 21:
		p.held.returnToBalance(n + escrow.Credits(w.rnd.IntN(2))*most)
	case 22, 23, 24, 25:
		w.now += escrow.Nanos(w.rnd.IntN(400)) * millisecond
	case 26, 27, 28, 29, 30, 31:
		w.roundTrip(p, n)
	default:
		for range n {
			w.spend(p, 1)
		}
	}
}

// roundTrip makes a party send a request and receive the response immediately.
func (w *world) roundTrip(p *party, need escrow.Credits) {
	w.sendRequest(p, need, 1)
	w.deliverRequest(w.questions[len(w.questions)-1])
	a := w.answers[len(w.answers)-1]
	w.deliverResponse(a)
	if h := p.held.Holding(); !a.ended && a.Left > 0 && h.Unspent() < need {
		w.t.Fatalf("%s needs %d and has %+v after %+v, to %+v", p.name, need, h, a, p.lastReport)
	}
}

// recent returns one of the newest messages.
func recent[T any](w *world, from []T) (m T, ok bool) {
	if len(from) == 0 {
		return m, false
	}
	return from[max(0, len(from)-1-w.rnd.IntN(12))], true
}

// TestHoldersKeepTheLimit checks that, whatever the network does, holders spend no more than the
// limit in a window, and nothing after the window has ended at the owner.
func TestHoldersKeepTheLimit(t *testing.T) {
	total := escrow.Credits(0)
	for seed := range testenv.Seeds(150) {
		w := newWorld(t, seed)
		for range 500 {
			w.round()
		}
		for _, n := range w.spent {
			total += n
		}
	}
	if total < 5_000 {
		t.Errorf("only %d were spent", total)
	}
}

// A request that is duplicated around a raise of the limit gets two different responses. A holder that
// receives them in reverse order keeps the larger grant.
func TestResponsesToADuplicatedRequest(t *testing.T) {
	w := newWorld(t, 0)
	p := w.parties[0]
	w.limit(5)
	w.sendRequest(p, 7, 0)
	w.deliverRequest(w.questions[0])
	w.limit(9)
	w.deliverRequest(w.questions[0])
	w.deliverResponse(w.answers[1])
	w.deliverResponse(w.answers[0])
	if first, held := w.answers[0].Granted, p.held.Holding().Granted; first >= 7 || held != 7 {
		t.Errorf("the first response grants %d and the holder has %d, want fewer than 7, and 7", first, held)
	}
}

// TestHoldingAppliesResponsesInAnyOrder checks that a response for an earlier window, or with a lower grant,
// changes nothing. A holder with several requests in flight can receive such responses.
func TestHoldingAppliesResponsesInAnyOrder(t *testing.T) {
	h := escrow.Holding{Window: escrow.Window{Start: 2000, End: 3000}, Allotment: escrow.Allotment{Granted: 5, Used: 1}}
	for _, a := range []escrow.LeaseResponse{{Window: escrow.Window{Start: 1000, End: 2000}, Granted: 9}, {Window: h.Window, Granted: 4}} {
		if after, _ := h.Apply(a); after != h {
			t.Errorf("%+v after %+v, want %+v", after, a, h)
		}
	}
}
