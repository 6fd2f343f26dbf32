package leasing

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math"
	"math/rand/v2"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/edge/embedded"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/internal/deadline"
	"github.com/tkcoord/tkcoord/policy"
)

// A simulation runs one Case on virtual time. The edges, the state machines and the regions' leaders
// are the real ones. The clocks, the network and the parking of requests at a node are simulated.
type simulation struct {
	Case
	rule    Rule
	policy  policy.Policy
	random  *rand.Rand // random generates the traffic, which is the same for all rules.
	latency *rand.Rand // latency generates the delays of the network.
	now     clock.Nanos
	events  deadline.Heap[clock.Nanos, func()]

	root    *cluster
	regions []*cluster
	edges   []*simEdge
	started int // started counts the edges, including those that were replaced.
	pending int // pending counts the requests that have no decision yet.

	counts  Counts
	budgets map[budgetID]*budget
	inCut   CutCounts
	// wasRefused has each key with a request during the cut, and says whether any of them was not admitted.
	wasRefused map[string]bool
	// arrivals and admissions have the instants of all requests and admissions under a Case.Strategy.
	arrivals, admissions timeline
}

// A budgetID names one key in one window.
type budgetID struct {
	key    string
	window int
}

// A budget has the decisions for one key in one window.
type budget struct {
	admitted int64
	denied   []int64 // denied lists the costs of the denied requests.
}

// A simEdge is one edge of a simulation.
type simEdge struct {
	embedded.Steps
	cluster *cluster
	wakeAt  clock.Nanos
	killed  bool
}

const (
	onePolicy = "budget"
	// begin is a multiple of every window.
	begin = clock.Millis(6_000_000_000)
)

// newSimulation returns the simulation of a case, in which nothing has happened yet.
func newSimulation(c Case, r Rule) (*simulation, error) {
	t := &simulation{
		Case: c, rule: r, random: rand.New(rand.NewPCG(c.Seed, uint64(c.Edges))), budgets: map[budgetID]*budget{},
		latency: rand.New(rand.NewPCG(c.Seed, 1<<32+uint64(c.Edges))), edges: make([]*simEdge, c.Edges), wasRefused: map[string]bool{},
	}
	t.policy = policy.Policy{
		Name: onePolicy, Strategy: policy.FixedWindow, Limit: escrow.Credits(c.Limit), MaxKeys: 100_000,
		Cadence: escrow.Cadence{Kind: escrow.Fixed, Period: clock.Millis(c.Window.Milliseconds())},
	}
	if c.Strategy != "" {
		t.policy = policy.Policy{Name: onePolicy, Strategy: c.Strategy, Rate: c.rate(), MaxKeys: t.policy.MaxKeys}
	}
	if r.Sizing != policy.FixedSizes {
		t.policy.Leasing = policy.Leasing{
			ByNodes: true, Batch: c.learnedBatch(), Sizing: r.Sizing, OrderCost: policy.DefaultOrderCost,
			StrandPenalty: policy.DefaultStrandPenalty,
		}
	}
	if _, isPopulation := c.Traffic.(population); c.Regions > 0 && !isPopulation {
		t.policy.Leasing.ByNodes = true
	}
	if c.Fallback > 0 {
		t.policy.Fallback = &policy.Policy{Strategy: policy.FixedWindow, Limit: escrow.Credits(c.Fallback), Cadence: t.policy.Cadence}
	}
	var err error
	t.root, err = t.newCluster("root", 0, t.policy)
	if err != nil {
		return nil, err
	}
	for i := range c.Regions {
		if err := t.addRegion(i); err != nil {
			return nil, err
		}
	}
	for i := range c.Edges {
		if err := t.startEdge(i); err != nil {
			return nil, err
		}
	}
	return t, nil
}

// learnedBatch returns the batch that is best for an edge's equal part of the limit, by the costs of
// the contract's learner. The learner needs dozens of windows to get there from 1, so it begins with it.
func (c Case) learnedBatch() int {
	mean := float64(c.Limit) / float64(c.Edges)
	return max(1, int(math.Round(math.Sqrt(2*policy.DefaultOrderCost*mean/policy.DefaultStrandPenalty))))
}

// startEdge starts a new process as edge i. The previous one is killed without returning its credits.
func (t *simulation) startEdge(i int) error {
	cfg := edge.DefaultConfig()
	cfg.EdgeID, cfg.NoLeases = fmt.Sprint("edge-", t.started), t.rule.NoLeases
	cfg.Monotonic = func() clock.Nanos { return t.now }
	cfg.Logger = slog.New(slog.DiscardHandler)
	opened, steps, err := embedded.Edge.NewSteps(cfg, 0)
	if err != nil {
		return err
	}
	if t.rule.Batch > 0 {
		if err := opened.Limiter(onePolicy).SetBatch(edge.Batch{Size: t.rule.Batch}); err != nil {
			return err
		}
	}
	e := &simEdge{Steps: steps, cluster: t.root}
	if t.Regions > 0 {
		e.cluster = t.regions[i%t.Regions]
	}
	e.cluster.holders[cfg.EdgeID] = func(notice *tkcoordv1.RecallNotice) {
		t.count(&t.counts.Messages)
		t.after(t.oneWay(), func() {
			e.Notify(&tkcoordv1.WatchResponse{ClusterId: e.cluster.id, Recalls: []*tkcoordv1.RecallNotice{notice}})
			t.step(e)
		})
	}
	if t.edges[i] != nil {
		t.edges[i].killed = true
	}
	t.edges[i] = e
	t.started++
	return nil
}

func (t *simulation) after(d clock.Nanos, do func()) { t.events.Push(t.now+d, do) }

// oneWay returns how long a message between an edge and its cluster takes.
func (t *simulation) oneWay() clock.Nanos {
	return clock.Nanos(float64(t.RoundTrip) / 2 * (0.4 + 1.2*t.latency.Float64()))
}

// end returns the end of the last window.
func (t *simulation) end() clock.Nanos {
	return clock.Nanos(t.Window) * clock.Nanos(t.WarmUp+t.Windows)
}

// isCut reports whether the links between the regions and the root have failed.
func (t *simulation) isCut() bool { return t.Cut > 0 && t.now >= t.end() }

// hasEnded reports whether the last window and the cut are over.
func (t *simulation) hasEnded() bool { return t.now >= t.end()+clock.Nanos(t.Cut) }

// isMeasured reports whether an instant lies in a measured window.
func (t *simulation) isMeasured(at clock.Nanos) bool {
	return at >= clock.Nanos(t.Window)*clock.Nanos(t.WarmUp) && at < t.end()
}

// count increments a counter if the current window is measured.
func (t *simulation) count(counter *int) {
	if t.isMeasured(t.now) {
		*counter++
	}
}

// run plays the traffic until it has ended and all requests are decided.
func (t *simulation) run() Result {
	t.Traffic.start(t)
	for t.events.Len() > 0 && (!t.hasEnded() || t.pending > 0) {
		at, do := t.events.Pop()
		t.now = at
		do()
	}
	if t.Strategy != "" {
		return t.refillResult()
	}
	return t.result()
}

// request makes a request at edge i now, unless the traffic has ended.
func (t *simulation) request(i int, key string, cost int64) {
	if t.hasEnded() {
		return
	}
	e, arrivedAt, decidedAt := t.edges[i], t.now, t.now
	if t.Strategy != "" {
		t.arrivals.add(t.now)
	}
	t.count(&t.counts.Requests)
	t.pending++
	check := e.Check(onePolicy, key, cost, func(allowed bool, _ edge.Reason, err error) {
		t.pending--
		t.countResponse(key, allowed, arrivedAt)
		if !errors.Is(err, errCutOff) {
			must(err)
			t.recordDecision(key, cost, allowed, decidedAt)
		}
	})
	if check == nil {
		t.count(&t.counts.Local)
		t.step(e)
		return
	}
	cmd, err := wire.ChargeFromProto(check.Request)
	must(err)
	t.count(&t.counts.Messages)
	respond := func(a wire.Applied, at clock.Nanos) {
		decidedAt = at
		result := &tkcoordv1.BatchResult{Response: wire.ChargeResponse(&cmd, a.Decisions, nil), NoCache: a.Result.Wait != nil}
		result.Response.ClockMs, result.Response.Policies = int64(a.Now), []*tkcoordv1.PolicyTraits{wire.PolicyTraits(&t.policy)}
		t.after(t.oneWay(), func() {
			check.Complete(result, nil)
			t.step(e)
		})
	}
	fail := func() {
		check.Complete(nil, errCutOff)
		t.step(e)
	}
	t.after(t.oneWay(), func() { e.cluster.decide(&call{cmd: &cmd, respond: respond, fail: fail}) })
	t.step(e)
}

// errCutOff is the error of a strict check that needs the root during a cut.
var errCutOff = fmt.Errorf("%w: the link to the root has failed", edge.ErrUnavailable)

// countResponse counts what a client gets now for a request that has arrived at the given instant.
func (t *simulation) countResponse(key string, allowed bool, arrivedAt clock.Nanos) {
	switch {
	case arrivedAt >= t.end():
		t.inCut.Requests++
		if allowed {
			t.inCut.Admitted++
		}
		t.wasRefused[key] = t.wasRefused[key] || !allowed
	case t.isMeasured(arrivedAt):
		if allowed {
			t.counts.Admitted++
		}
		if t.Regions > 0 && t.now-arrivedAt > clock.Nanos(t.RootRoundTrip/2) {
			t.counts.WaitedForRoot++
		}
	}
}

// recordDecision records a decision in the window in which an edge or a cluster made it.
func (t *simulation) recordDecision(key string, cost int64, allowed bool, at clock.Nanos) {
	if t.Strategy != "" {
		if allowed {
			t.admissions.add(at)
		}
		return
	}
	id := budgetID{key, int(at / clock.Nanos(t.Window))}
	b := t.budgets[id]
	if b == nil {
		b = new(budget)
		t.budgets[id] = b
	}
	if allowed {
		b.admitted += cost
	} else {
		b.denied = append(b.denied, cost)
	}
}

// step does what the loop of an edge does.
func (t *simulation) step(e *simEdge) {
	if e.killed {
		return
	}
	req, idle := e.Next()
	if req == nil {
		t.wakeBy(&e.wakeAt, max(clock.Nanos(idle), clock.Nanos(time.Microsecond)), func() { t.step(e) })
		return
	}
	t.count(&t.counts.Messages)
	sentAt := t.now
	t.after(t.oneWay(), func() {
		res, err := e.cluster.Exchange(context.Background(), req)
		t.after(t.oneWay(), func() {
			_ = e.Complete(sentAt, res, err) // After an error, the edge retries by itself.
			t.step(e)
		})
	})
}

// wakeBy calls wake after d, unless the timer whose time is in *wakeAt fires before that.
func (t *simulation) wakeBy(wakeAt *clock.Nanos, d clock.Nanos, wake func()) {
	at := t.now + d
	if *wakeAt > t.now && *wakeAt <= at {
		return
	}
	*wakeAt = at
	t.after(d, func() {
		if *wakeAt == at {
			wake()
		}
	})
}

// result compares the decisions with those of a central limiter.
func (t *simulation) result() Result {
	r := Result{Counts: t.counts, InCut: t.inCut}
	for _, wasRefused := range t.wasRefused {
		r.InCut.Users++
		if wasRefused {
			r.InCut.RefusedUsers++
		}
	}
	var admitted, missed int64
	for id, b := range t.budgets {
		left := int64(t.Limit) - b.admitted
		r.Over = max(r.Over, -left)
		if !t.isMeasured(clock.Nanos(id.window) * clock.Nanos(t.Window)) {
			continue
		}
		admitted += b.admitted
		for _, cost := range b.denied {
			if cost <= left {
				left, missed = left-cost, missed+cost
				r.FalseDenials++
			}
		}
	}
	r.Used = float64(admitted) / float64(max(1, admitted+missed))
	return r
}

// must panics if err is not nil: nothing but a link fails in a simulation.
func must(err error) {
	if err != nil {
		panic(err)
	}
}
