package federation

import (
	"flag"
	"fmt"
	"math/rand/v2"
	"testing"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/concurrency/share"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/testing/testenv"
)

var seeds = flag.Int("seeds", 6, "runs of TestFaults")

// A sharer simulates an edge that keeps as many requests in flight as it wants and its share allows.
type sharer struct {
	share.Holding
	at               *cluster
	name             string
	incarnation, seq uint64
	want             int64
}

// inFlight starts as many requests as possible, and returns how many are in flight. It aborts all
// of them if the share's deadline has passed.
func (s *sharer) inFlight() int64 {
	for s.Word.InUse() < s.want && s.Take(nanos(s.at.now), 1) {
	}
	if nanos(s.at.now) >= s.Deadline {
		s.Word = s.Word.Free(s.Word.InUse())
	}
	return s.Word.InUse()
}

// report completes one request, sends a concurrency report, and applies the response.
func (s *sharer) report() {
	s.Word = s.Word.Free(min(1, s.inFlight()))
	s.seq++
	r := s.at.do(&fsm.Exchange{
		EdgeID: s.name, Incarnation: s.incarnation + 1, Session: s.Holder, Seq: s.seq,
		ConcurrencyReports: []fsm.ConcurrencyReport{{Policy: "db", Report: s.Report(s.seq, s.want)}},
	})
	s.Holder = r.Session
	if r.Err != nil {
		s.incarnation++
		s.StartOver(0)
	} else if r.Shares[0].Err == nil {
		s.ApplyResponse(r.Shares[0].Share, s.seq, nanos(s.at.now), share.Margins{Rates: clock.DefaultRates()})
	}
}

func work(d clock.Millis, all ...*sharer) (inFlight []int64) {
	for range d / 50 {
		all[0].at.advance(50)
		for _, s := range all {
			s.report()
		}
	}
	for _, s := range all {
		inFlight = append(inFlight, s.inFlight())
	}
	return inFlight
}

const db = "db: {concurrency: {limit: 20}}"

func TestShares(t *testing.T) {
	root := newRoot(t, db)
	us := root.region("us")
	a, b := &sharer{at: us, name: "a", want: 50}, &sharer{at: root.region("eu").region("paris"), name: "b", want: 50}
	root.want("alone", work(500, a), []int{20})
	root.want("together", work(3000, a, b), []int{10, 10})
	a.want = 2
	root.want("when one needs little", work(3000, a, b), []int{2, 18})
	us.requestsLost = true
	root.want("when it is cut off", work(8000, a, b), []int{0, 20})
	us.requestsLost = false
	for range 2 {
		// Extreme reports from other holders must not make the parent's replies invalid for a
		// region.
		root.do(&fsm.Exchange{
			EdgeID: fmt.Sprint(root.Machine().Index()), Incarnation: 1, Seq: 1,
			ConcurrencyReports: []fsm.ConcurrencyReport{{Policy: "db", Report: share.Report{InUse: share.MaxShare}}},
		})
	}
	work(1000, a, b)
	root.must(us.problem)
	root.advance(20_000)
}

// Under random faults in a tree of three levels, all kinds of limits hold, replicas stay equal, and
// every cluster serves requests again at the end.
func TestFaults(t *testing.T) {
	for seed := range testenv.Seeds(*seeds) {
		t.Run(fmt.Sprint(seed), func(t *testing.T) { faults(t, rand.New(rand.NewPCG(seed, 0))) })
	}
}

func faults(t *testing.T, rnd *rand.Rand) {
	const limit, largest = 40, 3
	root := newRoot(t, federated(limit, "5s")+", "+db+", llm: {limit: 40, period: 5s, overdraft: true}, "+
		"fair: {limit: 40, period: 5s, fairShare: true}")
	root.region("us")
	root.region("eu").region("paris")
	var sharers []*sharer
	backups := map[*cluster][]byte{}
	for _, c := range root.all {
		sharers, backups[c] = append(sharers, &sharer{at: c, name: "a"}, &sharer{at: c, name: "b"}), c.Snapshot()
	}
	admitted := map[string]int64{}
	for range 3000 {
		c, s, cost := root.all[rnd.IntN(len(root.all))], sharers[rnd.IntN(len(sharers))], 1+rnd.Int64N(largest)
		name, bound := []string{"api", "fair", "llm"}[rnd.IntN(3)], int64(limit)
		var cmd fsm.Command = check(name, cost, "k")
		if name == "llm" {
			cmd, bound = fsm.NewDebit(name, "k", cost), limit+largest-1
		}
		if r := c.try(cmd); len(r.Decisions) > 0 && r.Decisions[0].Allowed {
			window := fmt.Sprint(name, " until ", r.Decisions[0].ResetAt)
			admitted[window] += cost
			if admitted[window] > bound || r.Decisions[0].ResetAt <= int64(root.Now()) {
				t.Fatalf("%s: %d are admitted, the last in %s at %d", window, admitted[window], c.name, root.Now())
			}
		}
		s.want = rnd.Int64N(15)
		s.report()
		sum := int64(0)
		for _, s := range sharers {
			sum += s.inFlight()
		}
		if sum > 20 {
			t.Fatalf("%d requests are in flight after a report in %s", sum, s.at.name)
		}
		if c.parent != nil && rnd.IntN(4) == 0 { // The key is too slow to earn an escrow, but an edge needs one.
			c.leader.RecordDemand(c.Now(), []fsm.Demand{{Policy: name, Key: "k", Holder: 1, Shortfall: 10, Need: 10}})
		}
		root.advance(clock.Millis(rnd.IntN(60)))
		c.injectFault(rnd, backups[c])
	}
	for _, c := range root.all {
		c.requestsLost, c.repliesLost = false, false
		if c.parent != nil && c.Machine().Position().AcceptedBy == 0 { // See TestReplacementThatOnlyALostLogKnew.
			c.must(c.replaceAtParent())
		}
	}
	root.advance(minute)
	for i, c := range root.all {
		if r := c.call(check("api", 1, c.name)); r.Err != nil || !r.Decisions[0].Allowed {
			t.Fatalf("at the end, %s decides %+v, %v; the error of its last exchange is %v", c.name, r.Decisions, r.Err, c.problem)
		}
		sharers[2*i].want, sharers[2*i+1].want = 1, 1
	}
	root.want("in flight at the end", work(10_000, sharers...), []int{1, 1, 1, 1, 1, 1, 1, 1})
}

// injectFault injects a random fault into the cluster with a probability of 5%.
func (c *cluster) injectFault(rnd *rand.Rand, backup []byte) {
	switch n := rnd.IntN(3000); {
	case n < 30:
		c.requestsLost, c.repliesLost = rnd.IntN(4) == 0, rnd.IntN(4) == 0
	case n < 60:
		c.ahead = c.Machine().Now() - c.now // the new leader's clock lags
		c.elect()
	case n < 70 && c.parent != nil:
		c.step(clock.Millis(rnd.IntN(20_000)))
	case n < 75:
		const format = "api: {limit: 40, period: 5s, leasing: {batch: %d}, fleetLeases: true, failOpen: false}"
		c.must(c.all[0].put(fmt.Sprintf(format, 1+rnd.IntN(3))))
	case n < 80:
		c.restart()
	case n < 82:
		c.restore(backup)
	case n < 150 && len(c.requests) > 0: // A delayed request arrives at the parent.
		c.parent.reply(c.requests[max(0, len(c.requests)-1-rnd.IntN(20))])
	}
}
