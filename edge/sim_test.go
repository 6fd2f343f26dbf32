package edge

import (
	"context"
	"fmt"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"pgregory.net/rapid"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/internal/testing/property"
	"github.com/tkcoord/tkcoord/policy"
)

// A world steps the real state machine and the loops of a few edges by hand, on one simulated
// timeline. Every clock runs at its own rate within the drift bound. Entries are stamped by leaders
// that fail over and lag. Messages are lost, duplicated and reordered. Sessions end, and edge IDs
// are taken over.
//
// The invariant is that no window of any budget admits more than the highest limit that was in
// force, or admits anything after the cluster clock has left the window.
type world struct {
	t     *rapid.T
	real  clock.Nanos
	rates clock.Rates
	lead  leader
	// way is the one-way delay of messages.
	way time.Duration
	// entry is when the latest log entry was stamped.
	entry clock.Nanos
	c     *cluster
	edges []*simEdge
	// late has old requests that may be delivered again.
	late []*tkcoordv1.ExchangeRequest
	// spent has the admitted credits, by budget and window.
	spent map[string]escrow.Credits
	// peak has the highest limit that was seen, by budget and window.
	peak  map[string]escrow.Credits
	limit escrow.Credits

	// budgets caches the state of the budgets at one log index.
	budgets map[string]fsm.BudgetState
	asOf    uint64
}

// A leader computes stamps from the clock sample that it took when it became leader.
type leader struct {
	now clock.Millis
	at  clock.Nanos
	ppm int64
}

// A simEdge is an edge whose loop the test runs step by step.
type simEdge struct {
	*Edge
	ppm    int64
	flight *exchangeBatch
	sent   clock.Nanos
}

const simPolicy = "p"

// A fatal adapts a rapid.T for helpers that take a testing.TB.
type fatal struct {
	testing.TB
	t *rapid.T
}

func (f fatal) Helper()                           {}
func (f fatal) Fatalf(format string, args ...any) { f.t.Fatalf(format, args...) }

func (w *world) stamp() clock.Millis {
	d := w.real - w.lead.at
	return w.lead.now + clock.Millis(atRate(d, w.lead.ppm)/clock.NanosPerMilli)
}

// atRate returns the time that a clock with a rate error of ppm measures for the true duration d.
func atRate(d clock.Nanos, ppm int64) clock.Nanos { return d + d*clock.Nanos(ppm)/1_000_000 }

func newWorld(t *rapid.T) *world {
	w := &world{
		t: t, rates: clock.Rates{Drift: 50_000, Slew: 20_000}, spent: map[string]escrow.Credits{}, peak: map[string]escrow.Credits{},
		budgets: map[string]fsm.BudgetState{},
	}
	w.lead = leader{now: 1_000_000, ppm: w.ownerRate()}
	settings := fsm.DefaultSettings()
	settings.Rates = w.rates // The edges learn the rates from the cluster.
	settings.MaxLeaseTTL = 700
	settings.SessionIdle = 3000
	w.limit = 30
	w.c = newCluster(fatal{t: t}, func() clock.Millis {
		w.entry = w.real
		return w.stamp()
	}, settings, perWindow(simPolicy, w.limit, time.Second))
	for i := range 2 {
		w.edges = append(w.edges, w.newEdge(fmt.Sprint("edge-", i)))
	}
	return w
}

// rate draws a clock's rate error in ppm. It favors the extremes of the bound, which are the worst
// cases, and 0.
func (w *world) rate(what string, bound clock.PPM) int64 {
	return rapid.SampledFrom([]int64{-1, 1, 0}).Draw(w.t, what) * int64(bound)
}

// ownerRate draws how fast the cluster clock runs under a leader that slews it.
func (w *world) ownerRate() int64 {
	slew, r := w.rate("slew", w.rates.Slew), w.rate("leader", w.rates.Drift)
	return r + slew + r*slew/1_000_000
}

func (w *world) newEdge(id string) *simEdge {
	s := &simEdge{ppm: w.rate("edge", w.rates.Drift)}
	cfg := quietConfig()
	cfg.EdgeID = id
	cfg.IdleAfter = 150 * time.Millisecond
	cfg.Horizon = 100 * time.Millisecond
	cfg.MaxKeys = 2
	cfg.Monotonic = func() clock.Nanos { return atRate(w.real, s.ppm) }
	cfg.OnAdmit = w.admitted
	s.Edge = newEdge(cfg)
	if rapid.Bool().Draw(w.t, "batches") {
		b := Batch{Size: rapid.Int64Range(1, 12).Draw(w.t, "size"), LowWater: rapid.Int64Range(0, 6).Draw(w.t, "low")}
		if rapid.Bool().Draw(w.t, "returns") {
			b.ReturnIdle = 100 * time.Millisecond
		}
		if rapid.Bool().Draw(w.t, "learns") {
			b.EOQ = EOQ{OrderCost: 20, StrandPenalty: 1, Predicted: rapid.Bool().Draw(w.t, "predicted")}
		}
		if err := s.Limiter(simPolicy).SetBatch(b); err != nil {
			w.t.Fatal(err)
		}
	}
	s.exchange = func(context.Context, *tkcoordv1.ExchangeRequest) (*tkcoordv1.ExchangeResponse, error) {
		return nil, errDown
	}
	return s
}

// admitted checks one admission against the cluster's state and clock.
func (w *world) admitted(_, key string, n int64, win escrow.Window, _ clock.Nanos) {
	b := w.budget(key)
	if b.Window.Start > win.Start || b.Window.Start == win.Start && w.c.Machine().Now() >= b.Window.End {
		w.t.Fatalf("%d of %q admitted in window %v, the owner's clock is %d and its window %v", n, key, win, w.c.Machine().Now(), b.Window)
	}
	id := fmt.Sprint(key, win.Start)
	w.spent[id] += escrow.Credits(n)
	w.peak[id] = max(w.peak[id], b.Peak)
	if w.spent[id] > w.peak[id] {
		w.t.Fatalf("%d of %q admitted in window %v, the limit is %d", w.spent[id], key, win, w.peak[id])
	}
}

// budget returns the current state of a budget in the state machine.
func (w *world) budget(key string) fsm.BudgetState {
	if w.asOf != w.c.Index() {
		w.asOf = w.c.Index()
		clear(w.budgets)
		w.c.freeze().Budgets(func(b fsm.BudgetState) bool {
			w.budgets[b.Key] = b
			return true
		})
	}
	return w.budgets[key]
}

func (w *world) pick(what string) *simEdge {
	return w.edges[rapid.IntRange(0, len(w.edges)-1).Draw(w.t, what)]
}

var simKeys = []string{"a", "b", "c"}

// sweep makes the state machine drop all expired records, which normally takes many entries.
func (w *world) sweep() {
	for range 64 {
		w.c.apply(fatal{t: w.t}, fsm.Digest{})
	}
}

func (w *world) pass(d time.Duration) { w.real += clock.Nanos(d) }

// send builds the next exchange of an edge that has none in flight.
func (w *world) send(s *simEdge) {
	if s.flight != nil {
		return
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.flight = s.buildExchange(s.now())
	if s.flight != nil {
		s.sent = s.now()
	}
}

// deliver applies the exchange in flight at the cluster. If lost is true, the response is dropped.
func (w *world) deliver(s *simEdge, lost bool) {
	if s.flight == nil {
		return
	}
	w.late = append(w.late, s.flight.req)
	if len(w.late) > 20 {
		w.late = w.late[1:]
	}
	res, err := w.c.exchange(context.Background(), s.flight.req)
	if lost {
		w.lose(s)
		return
	}
	w.pass(w.way)
	s.mu.Lock()
	defer s.mu.Unlock()
	b := s.flight
	s.flight = nil
	if err == nil {
		err = validateResponse(b.req, res)
	}
	if err == nil {
		err = s.applyResponse(b, res, s.sent, s.now())
	}
	if err != nil {
		s.requeueBatch(b)
		s.recordFailure(err, s.sent, s.now())
		return
	}
	s.recordSuccess(s.sent, s.now())
}

// lose makes the edge's exchange in flight fail.
func (w *world) lose(s *simEdge) {
	if s.flight == nil {
		return
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.requeueBatch(s.flight)
	s.recordFailure(status.Error(codes.Unknown, "connection lost"), s.sent, s.now())
	s.flight = nil
}

// decide runs the steps of Check. A strict check is decided at once, and does not wait for a recall.
func (w *world) decide(s *simEdge, key string, n int64) {
	request := stack{{Part: Part{Limiter: s.Limiter(simPolicy), Key: key, Cost: n}}}
	if request.decideLocally(s.Edge) {
		return
	}
	a, err := w.c.Apply(&fsm.Charge{Parts: []fsm.Part{{Policy: simPolicy, Key: key, Cost: n}}})
	if err != nil {
		w.t.Fatal(err)
	}
	d := a.Result.Decisions[0]
	if d.Allowed {
		w.admitted(simPolicy, key, n, w.budget(key).Window, 0)
	}
	response := &tkcoordv1.ChargeResponse{Decision: wire.DecisionToProto(&d), ClockMs: int64(a.Now)}
	request.applyResult(&tkcoordv1.BatchResult{Response: response}, nil, s.now())
}

func (w *world) check() {
	for _, s := range w.edges {
		s.mu.Lock()
		if err := s.check(); err != nil {
			w.t.Fatal(err)
		}
		s.mu.Unlock()
	}
}

func TestEdgesNeverExceedTheLimit(t *testing.T) {
	property.Check(t, func(t *rapid.T) {
		w := newWorld(t)
		t.Repeat(map[string]func(*rapid.T){
			"allow": func(t *rapid.T) {
				s, key := w.pick("edge"), rapid.SampledFrom(simKeys).Draw(t, "key")
				for range rapid.IntRange(1, 12).Draw(t, "times") {
					s.Limiter(simPolicy).TryAllow(key, rapid.SampledFrom([]int64{1, 1, 1, 2, 5, 50}).Draw(t, "n"))
				}
			},
			"work": func(t *rapid.T) { // Make requests, and run the exchanges that they trigger.
				s, key := w.pick("edge"), rapid.SampledFrom(simKeys).Draw(t, "key")
				for range rapid.IntRange(1, 40).Draw(t, "times") {
					if ok, _ := s.Limiter(simPolicy).TryAllow(key, 1); !ok {
						w.send(s)
						w.deliver(s, false)
					}
				}
			},
			"brink": func(t *rapid.T) {
				// Advance to the last moment of a lease, while the cluster clock keeps running.
				s := w.pick("edge")
				k, err := s.Limiter(simPolicy).Key(rapid.SampledFrom(simKeys).Draw(t, "key"))
				if err != nil || k.lease.Load() == nil || k.lease.Load().Expired(s.now()) {
					return
				}
				for until := k.lease.Load().Deadline(); s.now() < until-1; {
					w.pass(time.Duration(max(1, (until-s.now())*9/10)))
				}
				w.c.apply(fatal{t: t}, fsm.Digest{})
				k.TryAllow(1)
			},
			"check": func(t *rapid.T) {
				w.decide(w.pick("edge"), rapid.SampledFrom(simKeys).Draw(t, "key"), rapid.Int64Range(1, 8).Draw(t, "n"))
			},
			"recall": func(t *rapid.T) { // A notice can arrive at any time.
				notice := &tkcoordv1.RecallNotice{Policy: simPolicy, Key: rapid.SampledFrom(simKeys).Draw(t, "key"), ReturnCredits: true}
				hooks{}.ApplyNotices(w.pick("edge").Edge, &tkcoordv1.WatchResponse{Recalls: []*tkcoordv1.RecallNotice{notice}})
			},
			"exchange": func(t *rapid.T) { // Run an exchange without faults.
				s := w.pick("edge")
				w.send(s)
				w.way = time.Duration(rapid.Int64Range(0, int64(150*time.Millisecond)).Draw(t, "way"))
				w.pass(w.way)
				w.deliver(s, false)
			},
			"send":      func(*rapid.T) { w.send(w.pick("edge")) },
			"deliver":   func(*rapid.T) { w.deliver(w.pick("edge"), false) },
			"loseReply": func(*rapid.T) { w.deliver(w.pick("edge"), true) },
			"lose":      func(*rapid.T) { w.lose(w.pick("edge")) },
			"repeat": func(t *rapid.T) { // An old request arrives late, or a second time.
				if len(w.late) > 0 {
					_, _ = w.c.exchange(context.Background(), rapid.SampledFrom(w.late).Draw(t, "late"))
				}
			},
			"pass": func(t *rapid.T) {
				w.pass(time.Duration(rapid.Int64Range(0, int64(300*time.Millisecond)).Draw(t, "span")))
			},
			"silence": func(t *rapid.T) { // Wait long enough for sessions to expire.
				w.pass(time.Duration(rapid.Int64Range(0, int64(4*time.Second)).Draw(t, "span")))
				w.sweep()
			},
			"minute": func(*rapid.T) { // Wait long enough for a replaced edge to reclaim its ID.
				w.pass(time.Duration(escrow.ReclaimInterval))
			},
			"failover": func(t *rapid.T) { // the new leader applied the newest entry some time after it was stamped
				at := clock.Nanos(rapid.Int64Range(int64(w.entry), int64(w.real)).Draw(t, "applied"))
				w.lead = leader{now: w.c.Machine().Now(), at: at, ppm: w.ownerRate()}
			},
			"step": func(t *rapid.T) {
				to := w.stamp() + clock.Millis(rapid.Int64Range(1, 5000).Draw(t, "by"))
				w.c.apply(fatal{t: t}, fsm.Step{To: to})
				w.lead = leader{now: to, at: w.real, ppm: w.lead.ppm}
			},
			"limit": func(t *rapid.T) {
				w.limit = escrow.Credits(rapid.Int64Range(1, 60).Draw(t, "limit"))
				p := perWindow(simPolicy, w.limit, time.Second)
				w.c.apply(fatal{t: t}, fsm.Policies{Put: []policy.Policy{p}})
			},
			"restart": func(t *rapid.T) {
				// Start a new process, sometimes while the old one is still running.
				i := rapid.IntRange(0, len(w.edges)-1).Draw(t, "edge")
				s := w.newEdge(w.edges[i].cfg.EdgeID)
				if len(w.edges) < 4 && rapid.Bool().Draw(t, "beside") {
					w.edges = append(w.edges, s)
				} else {
					w.edges[i] = s
				}
			},
			"": func(*rapid.T) { w.check() },
		})
	})
}
