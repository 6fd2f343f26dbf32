package eval

import (
	"context"
	"fmt"
	"strings"
	"time"

	"github.com/tkcoord/tkcoord/api/wire"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/federation"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/fakecluster"
	"github.com/tkcoord/tkcoord/policy"
	"google.golang.org/protobuf/proto"
)

// A RegionCase is a Case whose edges are assigned to regions in round-robin order. The Shape of the
// Case is ignored.
type RegionCase struct {
	Case
	Regions       int
	RootRoundTrip time.Duration // from a region to the root and back
	Skew          float64       // the part of the demand that is in one region alone; the rest is spread evenly
	Moves         bool          // in the middle of each window that part moves to the next region
}

// A RootResult is a Result together with the load on the root per window.
type RootResult struct {
	Result
	Trips, Bytes    float64 // exchanges, and their size in both directions
	BudgetExchanges float64 // those of them that were about the budget
	Waited          float64 // the part of the requests that waited for half a round trip to the root, or longer
}

// A region is a cluster below the owner of a simulation, with its real leader.
type region struct {
	*fakecluster.Cluster
	leader *federation.Leader
	asking bool
	wakeAt clock.Nanos
}

// A regionSimulation is a simulation with regions.
type regionSimulation struct {
	*simulation
	spread                        RegionCase
	trips, bytes, budgetExchanges int
}

// RunRegionCase simulates one case.
func RunRegionCase(s RegionCase, r Rule) (RootResult, error) {
	c, err := newCountry(s, r)
	if err != nil {
		return RootResult{}, err
	}
	c.run(c.demand)
	return c.result(), nil
}

func newCountry(s RegionCase, r Rule) (*regionSimulation, error) {
	t, err := newSimulation(s.Case, r)
	if err != nil {
		return nil, err
	}
	c := &regionSimulation{simulation: t, spread: s}
	t.slow = clock.Nanos(s.RootRoundTrip / 2)
	for i := range s.Regions {
		r, err := c.newRegion(i)
		if err != nil {
			return nil, err
		}
		for k := i; k < len(t.edges); k += s.Regions {
			t.edges[k].cluster = r.Cluster
		}
	}
	return c, nil
}

func (c *regionSimulation) result() RootResult {
	n, offered := float64(c.Windows-warmUp), 0
	for _, w := range c.windows[warmUp:] {
		offered += w.offered
	}
	return RootResult{
		c.simulation.result(), float64(c.trips) / n, float64(c.bytes) / n, float64(c.budgetExchanges) / n,
		float64(c.waited) / float64(offered),
	}
}

// newRegion returns a region that has the root's policy. Its clock is ahead of the root's.
func (c *regionSimulation) newRegion(i int) (*region, error) {
	name := fmt.Sprint("region-", i)
	now := func() clock.Millis { return c.owner.Now() + clock.Millis(7777*i) }
	o, err := fakecluster.New(fakecluster.Config{ID: name, Clock: now})
	if err != nil {
		return nil, err
	}
	if err := c.owner.Commit(fsm.ChangeRegion{Action: fsm.AddRegion, Name: name}); err != nil {
		return nil, err
	}
	r := &region{Cluster: o, leader: federation.NewLeader(name, 0, o, func() uint64 { return c.roads.Uint64() | 1 })}
	o.Subscribe(func(_ []byte, out *fsm.Outcome) {
		if len(out.Demands) > 0 {
			r.leader.RecordDemand(out.Now, out.Demands)
			c.wake(r, 0)
		}
	})
	for !r.leader.HasStalePolicies() {
		if q, _, err := r.leader.Next(); err != nil {
			return nil, err
		} else if q != nil {
			c.serve(r, q)()
		}
	}
	c.wake(r, 0)
	return r, r.leader.Mirror(1, []policy.Policy{c.policy})
}

// wake makes the leader of a region look for work after a time, or earlier.
func (c *regionSimulation) wake(r *region, d clock.Nanos) {
	at := c.now + d + 1
	if r.asking || r.wakeAt > c.now && r.wakeAt <= at {
		return
	}
	r.wakeAt = at
	c.after(d+1, func() {
		if r.wakeAt == at {
			c.lead(r)
		}
	})
}

func (c *regionSimulation) lead(r *region) {
	q, due, err := r.leader.Next()
	must(err)
	if q == nil {
		c.wake(r, clock.Nanos(max(0, due-r.Now()))*clock.NanosPerMilli)
		return
	}
	way := func() clock.Nanos { return clock.Nanos(c.spread.RootRoundTrip/2) + c.way() }
	r.asking, r.wakeAt = true, 0
	c.after(way(), func() {
		deliverReply := c.serve(r, q)
		c.after(way(), func() {
			deliverReply()
			r.asking = false
			c.wake(r, 0)
		})
	})
}

// serve has the root answer a request. Calling the result delivers the reply to the region.
func (c *regionSimulation) serve(r *region, q *federation.Request) (deliverReply func()) {
	req := wire.RegionExchangeRequest(&q.RegionExchange, q.Parent)
	res, err := c.owner.RegionExchange(context.Background(), req)
	must(err)
	if c.counts() {
		c.trips, c.budgetExchanges, c.bytes = c.trips+1, c.budgetExchanges+len(q.Leases), c.bytes+proto.Size(req)+proto.Size(res)
	}
	return func() {
		to, result := wire.RegionExchangeResult(res)
		must(r.leader.HandleReply(q, to, result))
	}
}

// must panics: nothing fails in a simulation.
func must(err error) {
	if err != nil {
		panic(err)
	}
}

// demand is like that of a Shape.
func (c *regionSimulation) demand(edge int) (clock.Nanos, bool) {
	s, window := &c.spread, clock.Nanos(c.Window)
	turn, hot := (c.now+window/2)/window, 0
	if s.Moves {
		hot = int(turn) % s.Regions
	}
	share := 1 - s.Skew
	if edge%s.Regions == hot {
		share += s.Skew * float64(s.Regions)
	}
	change := turn*window + window/2 - c.now
	if d := c.rnd.ExpFloat64() * float64(window) * float64(c.Edges) / (share * c.Load * float64(c.Limit)); d < float64(change) {
		return clock.Nanos(d), true
	}
	return change, false
}

// spread returns a case of three regions with five edges each, 100 ms from the root, and a fifth more demand
// than the limit.
func spread(limit int, skew float64) RegionCase {
	return RegionCase{
		Case: Case{
			Load:      1.2,
			Edges:     15,
			Limit:     limit,
			Window:    10 * time.Second,
			Windows:   warmUp + 20,
			RoundTrip: 2 * time.Millisecond,
			Seed:      1,
		},
		Regions:       3,
		RootRoundTrip: 100 * time.Millisecond,
		Skew:          skew,
	}
}

// fleet returns the case of ten regions with so many edges in all. The demand is always the same.
func fleet(edges int) RegionCase {
	s := spread(100_000, 0.5)
	s.Regions, s.Edges, s.Windows = 10, edges, warmUp+2
	return s
}

// Scale plays ever larger fleets, and returns a table of what the root has to do.
func Scale(ctx context.Context) (string, error) {
	var b strings.Builder
	b.WriteString("| edges | used | Δ | exchanges/s of edges | at the root | bytes/s there | lease requests per region and window |\n" +
		"|--:|--:|--:|--:|--:|--:|--:|\n")
	for _, edges := range []int{100, 1000, 10_000, 100_000} {
		if err := context.Cause(ctx); err != nil {
			return "", err
		}
		s := fleet(edges)
		r, err := RunRegionCase(s, Rule{Name: Forecast})
		if err != nil {
			return "", err
		}
		seconds := s.Window.Seconds()
		fmt.Fprintf(&b, "| %d | %.3f | %d | %.0f | %.1f | %.0f | %.1f |\n",
			edges, r.Used, r.Over, r.Exchanges/seconds, r.Trips/seconds, r.Bytes/seconds, r.BudgetExchanges/float64(s.Regions))
	}
	return b.String(), nil
}
