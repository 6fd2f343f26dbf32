package leasing

import (
	"context"
	"fmt"
	"strings"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/federation"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/policy"
)

// A region is a cluster below the root of a simulation, with its real leader.
type region struct {
	*cluster
	leader      *federation.Leader
	lastReplyAt clock.Nanos // lastReplyAt is when the reply to the newest exchange arrives.
	wakeAt      clock.Nanos
	// sentSeq is the sequence number of the newest exchange. A failure has abandoned those up to abandonedSeq.
	sentSeq, abandonedSeq uint64
}

// addRegion adds a region that has the root's policy. Its clock is ahead of the root's.
func (t *simulation) addRegion(i int) error {
	name := fmt.Sprint("region-", i)
	c, err := t.newCluster(name, clock.Millis(7777*i))
	if err != nil {
		return err
	}
	if err := t.root.Commit(fsm.ChangeRegion{Action: fsm.AddRegion, Name: name}); err != nil {
		return err
	}
	t.regions = append(t.regions, c)
	r := &region{cluster: c, leader: federation.NewLeader(name, 0, c, func() uint64 { return t.latency.Uint64() | 1 })}
	c.Subscribe(func(_ []byte, out *fsm.Outcome) {
		if len(out.Demands) > 0 {
			r.leader.RecordDemand(out.Now, out.Demands)
			r.wake(0)
		}
	})
	t.root.holders[fsm.RegionEdgeID(name)] = func(notice *tkcoordv1.RecallNotice) {
		t.count(&t.counts.RootMessages)
		t.crossLink(func() {}, func() {
			if notice.Delegation != 0 {
				id := fsm.DelegationID{Policy: notice.Policy, Key: notice.Key, Index: notice.Delegation}
				r.leader.HandleKeyRecall(fsm.DelegationRecall{DelegationID: id, Renews: notice.Renews})
			} else {
				r.leader.HandleRecall(notice.Policy, notice.Key, notice.ReturnCredits)
			}
			r.wake(0)
		})
	}
	for !r.leader.HasStalePolicies() {
		q, _, err := r.leader.Next()
		if err != nil {
			return err
		}
		if q != nil {
			r.serveAtRoot(q)()
		}
	}
	r.wake(0)
	return r.leader.Mirror(1, []policy.Policy{t.policy})
}

// oneWayToRoot returns how long a message between a region and the root takes.
func (t *simulation) oneWayToRoot() clock.Nanos { return clock.Nanos(t.RootRoundTrip/2) + t.oneWay() }

// crossLink sends a message between a region and the root. It calls lose or deliver when the message would arrive.
func (t *simulation) crossLink(lose, deliver func()) {
	t.after(t.oneWayToRoot(), func() {
		if t.isCut() {
			lose()
		} else {
			deliver()
		}
	})
}

// forward has the root decide a call that a region has received.
func (t *simulation) forward(x *call) {
	t.count(&t.counts.Forwarded)
	t.count(&t.counts.RootMessages)
	respond := x.respond
	x.respond = func(a wire.Applied, at clock.Nanos) { t.crossLink(x.fail, func() { respond(a, at) }) }
	t.crossLink(x.fail, func() { t.root.decide(x) })
}

// wake makes the leader look for work after d, or earlier.
func (r *region) wake(d clock.Nanos) { r.t.wakeBy(&r.wakeAt, d+1, r.step) }

// step does what the loop of the region's leader does.
func (r *region) step() {
	q, due, err := r.leader.Next()
	must(err)
	if q == nil {
		r.wake(clock.Nanos(max(0, due-r.Now())) * clock.NanosPerMilli)
		return
	}
	r.t.count(&r.t.counts.RootMessages)
	var deliverReply func()
	sentAt, outward := r.t.now, r.t.oneWayToRoot()
	r.sentSeq = q.Seq
	r.t.after(outward, func() {
		if !r.t.isCut() {
			deliverReply = r.serveAtRoot(q)
		}
	})
	// The leader takes the replies in the order of its requests.
	r.lastReplyAt = max(r.lastReplyAt+1, r.t.now+outward+r.t.oneWayToRoot())
	r.t.after(r.lastReplyAt-r.t.now, func() {
		if r.t.isCut() {
			timeout := clock.Nanos(500*time.Millisecond + 3*r.leader.RoundTrip()) // A node waits as long.
			r.t.after(sentAt+timeout-r.t.now, func() { r.failExchange(q) })
			return
		}
		deliverReply()
		r.wake(0)
	})
	r.wake(0)
}

// failExchange tells the leader that a request has timed out, unless an earlier failure has abandoned the request.
func (r *region) failExchange(q *federation.Request) {
	if q.Seq > r.abandonedSeq {
		r.abandonedSeq = r.sentSeq
		must(r.leader.HandleFailure(q, context.DeadlineExceeded))
		r.wake(0)
	}
}

// serveAtRoot has the root answer a request. Calling the result delivers the reply to the region.
func (r *region) serveAtRoot(q *federation.Request) (deliverReply func()) {
	res, err := r.t.root.RegionExchange(context.Background(), wire.RegionExchangeRequest(&q.RegionExchange, q.Parent))
	must(err)
	return func() {
		to, result := wire.RegionExchangeResult(res)
		must(r.leader.HandleReply(q, to, result))
	}
}

// A SkewedKey is the Traffic of one key whose demand differs between the regions.
type SkewedKey struct {
	Load  float64 // Load is the demand of all edges, as a fraction of the limit.
	Skew  float64 // Skew is the fraction of the demand that is in one region. The rest is spread evenly.
	Moves bool    // If Moves is true, that fraction moves to the next region in the middle of each window.
}

func (k SkewedKey) String() string {
	if k.Moves {
		return fmt.Sprintf("%v times the limit, moving between regions", k.Load)
	}
	return fmt.Sprintf("%v times the limit, with a skew of %v", k.Load, k.Skew)
}

func (k SkewedKey) start(t *simulation) {
	window := clock.Nanos(t.Window)
	t.startArrivals(func(edge int) (clock.Nanos, bool) {
		turn, hot := (t.now+window/2)/window, 0
		if k.Moves {
			hot = int(turn) % t.Regions
		}
		share := 1 - k.Skew
		if edge%t.Regions == hot {
			share += k.Skew * float64(t.Regions)
		}
		change := turn*window + window/2 - t.now
		if d := t.random.ExpFloat64() * float64(window) * float64(t.Edges) / (share * k.Load * float64(t.Limit)); d < float64(change) {
			return clock.Nanos(d), true
		}
		return change, false
	})
}

// regionCase returns a case of three regions with five edges each, 100 ms from the root.
func regionCase(limit int, traffic Traffic) Case {
	return Case{
		Traffic: traffic, Edges: 15, Limit: limit, Window: 10 * time.Second, Windows: 10, RoundTrip: 2 * time.Millisecond,
		Regions: 3, RootRoundTrip: 100 * time.Millisecond, Seed: 1,
	}
}

// regionCases returns small and large budgets whose demand is even, skewed and moving.
func regionCases() (all []Case) {
	for _, limit := range []int{300, 10_000} {
		for _, k := range []SkewedKey{{Load: 0.8, Skew: 0.5}, {Load: 1.2}, {Load: 1.2, Skew: 1}, {Load: 1, Skew: 1, Moves: true}} {
			all = append(all, regionCase(limit, k))
		}
	}
	return all
}

// Scale plays one budget with ever more edges in ten regions, and returns a table of the root's load.
func Scale(ctx context.Context) (string, error) {
	var cases []Case
	for _, edges := range []int{100, 1000, 10_000, 100_000} {
		c := regionCase(100_000, SkewedKey{Load: 1.2, Skew: 0.5})
		c.Regions, c.Edges, c.WarmUp, c.Windows = 10, edges, 2, 2
		cases = append(cases, c)
	}
	rows, err := compare(ctx, cases, Default)
	if err != nil {
		return "", err
	}
	var b strings.Builder
	b.WriteString("| edges | used | messages/s of edges | at the root | of which forwarded checks |\n|--:|--:|--:|--:|--:|\n")
	for _, row := range rows {
		r, seconds := row.Results[Default], float64(row.Windows)*row.Window.Seconds()
		fmt.Fprintf(&b, "| %d | %.3f | %.0f | %.0f | %.0f |\n",
			row.Edges, r.Used, float64(r.Messages)/seconds, float64(r.RootMessages)/seconds, float64(r.Forwarded)/seconds)
	}
	return b.String(), nil
}
