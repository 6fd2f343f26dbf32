package eval

import (
	"context"
	"fmt"
	"log/slog"
	"math"
	"math/rand/v2"
	"time"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/internal/deadline"
	"github.com/tkcoord/tkcoord/internal/edgehook"
	"github.com/tkcoord/tkcoord/internal/fakecluster"
	"github.com/tkcoord/tkcoord/internal/private"
	"github.com/tkcoord/tkcoord/policy"
)

// A simulation is a number of edges that share one budget, on virtual time. Edges and state
// machine are the real ones. What is simulated is the time, the network between them, and who
// asks for what.
type simulation struct {
	Case
	rnd       *rand.Rand // of the demand, which is the same for all rules
	roads     *rand.Rand // of the network
	now       clock.Nanos
	events    deadline.Heap[clock.Nanos, func()]
	policy    policy.Policy
	owner     *fakecluster.Cluster
	edges     []*simEdge
	exchanges int // since the warm-up
	slow      clock.Nanos
	waited    int // requests since then whose decision took as long as slow

	windows []window
}

// A window is what happened in one window of the budget.
type window struct {
	offered  int          // requests that came in it
	served   int          // those of them that were admitted, now or in the next window
	admitted int          // requests that took its credits
	askers   map[int]bool // edges with a request that a central counter would admit
}

// A simEdge is one edge of a simulation.
type simEdge struct {
	edgehook.Steps
	cluster *fakecluster.Cluster
	wakeAt  clock.Nanos
}

const (
	onePolicy = "budget"
	oneKey    = "all"
	// begin is a multiple of every window.
	begin = clock.Millis(1_000_000_000)
)

// newSimulation returns the simulation of a case, in which nothing has happened yet.
func newSimulation(c Case, r Rule) (*simulation, error) {
	t := &simulation{
		Case: c, rnd: rand.New(rand.NewPCG(c.Seed, uint64(c.Edges))), roads: rand.New(rand.NewPCG(c.Seed, 1<<32+uint64(c.Edges))),
		windows: make([]window, c.Windows),
	}
	for i := range t.windows {
		t.windows[i].askers = make(map[int]bool)
	}
	p := policy.Policy{
		Name: onePolicy, Strategy: policy.FixedWindow, Limit: escrow.Credits(c.Limit), MaxKeys: 1,
		Cadence: escrow.Cadence{Kind: escrow.Fixed, Period: clock.Millis(c.Window.Milliseconds())},
	}
	if r.Sizing != policy.FixedSizes {
		p.Kind, p.Tier = policy.TwoTier, policy.Tier{
			Mode: policy.Leased, Batch: c.learned(), Sizing: r.Sizing, OrderCost: policy.DefaultOrderCost,
			StrandPenalty: policy.DefaultStrandPenalty,
		}
	}
	if r.ShrinkWhenScarce {
		p.Kind, p.Batch = policy.Federated, int(r.Batch)
	}
	t.policy = p
	var err error
	now := func() clock.Millis { return begin + clock.Millis(t.now/clock.NanosPerMilli) }
	t.owner, err = fakecluster.New(fakecluster.Config{ID: "owner", Clock: now, Policies: []policy.Policy{p}})
	if err != nil {
		return nil, err
	}
	for i := range c.Edges {
		cfg := edge.DefaultConfig()
		cfg.EdgeID = fmt.Sprint("edge-", i)
		cfg.Monotonic = func() clock.Nanos { return t.now }
		cfg.Logger = slog.New(slog.DiscardHandler)
		e, s, err := private.Edge.NewSteps(cfg, 0)
		if err != nil {
			return nil, err
		}
		if r.Batch > 0 {
			b := edge.Batch{Size: r.Batch}
			if err := e.Limiter(onePolicy).SetBatch(b); err != nil {
				return nil, err
			}
		}
		t.edges = append(t.edges, &simEdge{Steps: s, cluster: t.owner})
	}
	return t, nil
}

// learned returns the batch that is best for the mean demand of an edge, by the costs of the contract's learner.
// It needs dozens of windows to get there from 1, so it begins with it.
func (c Case) learned() int {
	mean := c.Load * float64(c.Limit) / float64(c.Edges)
	return max(1, int(math.Round(math.Sqrt(2*policy.DefaultOrderCost*mean/policy.DefaultStrandPenalty))))
}

func (t *simulation) after(d clock.Nanos, do func()) {
	t.events.Push(t.now+d, do)
}

// run lets requests come, see Shape.demand.
func (t *simulation) run(next func(edge int) (clock.Nanos, bool)) {
	length := clock.Nanos(t.Window)
	end := length * clock.Nanos(t.Windows)
	for i := range t.edges {
		var arrive func()
		arrive = func() {
			wait, request := next(i)
			t.after(wait, func() {
				if request && t.now < end {
					t.request(i, func() {})
				}
				arrive()
			})
		}
		arrive()
	}
	for {
		at, do := t.events.Pop()
		t.now = at
		if t.now >= end {
			return
		}
		do()
	}
}

// counts reports whether the warm-up is over.
func (t *simulation) counts() bool { return t.now >= clock.Nanos(t.Window)*warmUp }

// present returns the window at this time.
func (t *simulation) present() *window { return &t.windows[t.now/clock.Nanos(t.Window)] }

// request has an edge decide one request, and then calls decided.
func (t *simulation) request(i int, decided func()) {
	e, w, came := t.edges[i], t.present(), t.now
	w.offered++
	if w.offered <= t.Limit {
		w.askers[i] = true
	}
	e.Check(onePolicy, oneKey, 1, func(allowed bool, _ edge.Reason, err error) {
		must(err)
		if t.counts() && t.now-came >= t.slow {
			t.waited++
		}
		if allowed {
			w.served++
			t.present().admitted++
		}
		decided()
	})
	t.step(e)
}

// step does what the loop of an edge does.
func (t *simulation) step(e *simEdge) {
	req, idle := e.Next()
	if req == nil {
		at := t.now + max(clock.Nanos(idle), clock.Nanos(time.Microsecond))
		e.wakeAt = at
		t.after(at-t.now, func() {
			if e.wakeAt == at {
				t.step(e)
			}
		})
		return
	}
	if t.counts() {
		t.exchanges++
	}
	sentAt := t.now
	t.after(t.way(), func() {
		res, err := e.cluster.Exchange(context.Background(), req)
		t.after(t.way(), func() {
			_ = e.Complete(sentAt, res, err) // After an error, the edge retries by itself.
			t.step(e)
		})
	})
}

// way returns how long a message takes.
func (t *simulation) way() clock.Nanos {
	mean := float64(t.RoundTrip) / 2
	return clock.Nanos(mean * (0.4 + 1.2*t.roads.Float64()))
}

// result sums the windows up, without those of the warm-up.
func (t *simulation) result() Result {
	var r Result
	served, most, askers := 0, 0, 0
	for _, w := range t.windows[warmUp:] {
		served += w.served
		most += min(w.offered, t.Limit)
		askers += len(w.askers)
		r.Over = max(r.Over, w.admitted-t.Limit)
	}
	n := float64(t.Windows - warmUp)
	r.Used = float64(served) / float64(max(most, 1))
	r.Exchanges = float64(t.exchanges) / n
	r.MinExchanges = float64(askers) / n
	return r
}
