package federation

import (
	"fmt"
	"testing"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/escrow/region"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// leaseRequests counts the lease requests that the region has sent to its parent.
func (c *cluster) leaseRequests() (n int) {
	for _, q := range c.requests {
		n += len(q.Leases)
	}
	return n
}

func TestSlowKeysCostNoEscrow(t *testing.T) {
	root := newRoot(t, federated(1000, "30s"))
	us := root.region("us")
	for range 40 {
		before := us.call(check("api", 1, "k")).Decisions[0]
		a := us.exchangeAs(fsm.LeaseRequest{Policy: "api", Want: 8, Expect: 15})
		us.want("a lease request", a.Err, region.ErrNoEscrow)
		root.want("remaining", before.Remaining, 1000-(root.now-start)%30_000/2000-1)
		root.advance(2000)
	}
	records, _ := us.Machine().Sizes()
	us.want("records, tracked keys and lease requests", []int{records, len(us.leader.budgets), us.leaseRequests()}, []int{0, 0, 0})
}

// A busy key is decided in the region, which never holds more than it has admitted.
func TestEscrowIsEarned(t *testing.T) {
	root := newRoot(t, federated(100_000, "10s"))
	us := root.region("us")
	const requests = 3000
	admitted := make(map[int64]escrow.Credits)
	for range requests {
		end := us.call(check("api", 1, "k")).Decisions[0].ResetAt
		admitted[end]++
		if e := us.Machine().Escrow("api", "k"); e.Unspent() > admitted[end]+admitted[end-10_000] {
			t.Fatalf("the region holds %d credits after admitting %v", e.Unspent(), admitted)
		}
		root.advance(10)
	}
	if us.forwarded > requests/50 || us.leaseRequests() > 50 {
		t.Errorf("%d of %d checks were forwarded, with %d lease requests", us.forwarded, requests, us.leaseRequests())
	}
}

func TestRefusedRequestsEarnNothing(t *testing.T) {
	us := newRoot(t, federated(1000, "1m")).region("us")
	for range 2 * busyRequests {
		us.want("the reason", us.call(check("api", 1001, "k")).Decisions[0].Reason, strategy.ReasonTooLarge)
	}
	us.want("lease requests", us.leaseRequests(), 0)
}

func TestIdleCreditsAreReturned(t *testing.T) {
	root := newRoot(t, federated(1000, "1h"))
	us := root.region("us")
	us.warm("api")
	us.call(check("api", 1, "k"))
	root.advance(horizon + 2*refreshInterval)
	r := root.do(check("api", 1000-busyRequests-1, "k"))
	root.want("the rest, without a recall", []any{r.Decisions[0].Allowed, len(root.notices), len(us.leader.budgets)}, []any{true, 0, 0})
}

// A recall passes through a middle region to an edge, and the credits come back the same way.
func TestRecallReachesEdges(t *testing.T) {
	root := newRoot(t, federated(1000, "1h"))
	paris := root.region("eu").region("paris")
	us := root.region("us")
	paris.warm("api")
	lease := paris.lease("api", 900)
	root.want("leased", lease.Granted, 900)
	rest := check("api", 1000-busyRequests-100, "k")
	root.want("whether the request waits", us.try(rest).Wait != nil, true)
	root.advance(30)
	root.want("the notice for the edge", paris.notices[0], fsm.Recall{Policy: "api", Key: "k", EdgeID: "e", Return: true})
	report := fsm.LeaseRequest{Policy: "api", Window: lease.Window.Start, Used: 100, Want: 1000}
	a := paris.exchangeAs(report)
	root.want("the grant and the ttl during the recall", []any{a.Granted, a.TTL}, []any{900, 0})
	report.Returned, report.Want = 800, 0
	paris.exchangeAs(report)
	root.advance(30)
	root.want("the request", us.try(rest).Decisions[0].Allowed, true)
	root.want("a further one", us.try(check("api", 1, "k")).Decisions[0].Reason, strategy.ReasonLimit)
}

// A recall of reports reaches the edges, but an edge that is silent does not delay the region's answer for long.
func TestRecallOfReports(t *testing.T) {
	us := newRoot(t, federated(1000, "1h")).region("us")
	us.lease("api", 100)
	us.requests = nil
	us.leader.HandleRecall("api", "k", false)
	us.advance(maxReportWait - 10)
	us.want("notices and reports", []any{us.notices, us.leaseRequests()}, []any{[]fsm.Recall{{Policy: "api", Key: "k", EdgeID: "e"}}, 0})
	us.advance(10)
	us.want("reports and returns", []any{us.leaseRequests(), us.Machine().Escrow("api", "k").Returned}, []any{1, 0})
}

// The parent sends one notice, which may arrive before the credits that it recalls.
func TestNoticeOvertakesGrant(t *testing.T) {
	root := newRoot(t, federated(1000, "1h"))
	us := root.region("us")
	us.exchangeAs(fsm.LeaseRequest{Policy: "api", Need: 1000, Want: 1000})
	q, _, _ := us.leader.Next()
	to, r := root.reply(q)
	root.want("whether a check waits", root.do(check("api", 1, "k")).Wait != nil, true)
	root.must(us.leader.HandleReply(q, to, r))
	root.want("returned", us.Machine().Escrow("api", "k").Returned, 1000)
}

// The root cannot recall the credits of a region that is cut off, so the region recalls them from its edges itself.
func TestCutOffRegionRecallsFromEdges(t *testing.T) {
	root := newRoot(t, federated(100, "1m"))
	us := root.region("us")
	root.nextWindow(minute)
	lease := us.lease("api", 100)
	us.requestsLost = true
	root.advance(5000)
	r := us.do(check("api", 60, "k"))
	us.want("the wait", []any{r.Wait != nil, r.Decisions[0].Reason, len(us.notices)}, []any{true, strategy.ReasonLeasedElsewhere, 1})
	us.exchangeAs(fsm.LeaseRequest{Policy: "api", Window: lease.Window.Start, Used: 40, Returned: 60})
	us.want("the progress", fmt.Sprint(us.Machine().RecallProgress(r.Wait)), "60 false")
	us.want("the request", us.decides(check("api", 60, "k")), true)
}

// The requests in flight are independent calls, so the parent may execute a later one first.
func TestOvertakenRequestIsRepeated(t *testing.T) {
	root := newRoot(t, federated(1000, "1h"))
	us := root.region("us")
	var requests []*Request
	for _, key := range []string{"first", "second"} {
		us.now += minRequestInterval
		us.leader.RecordDemand(us.Now(), []fsm.Demand{{Policy: "api", Key: key, Holder: 1, Shortfall: 5, Need: 5}})
		q, _, _ := us.leader.Next()
		requests = append(requests, q)
	}
	secondTo, second := root.reply(requests[1])
	us.now++
	firstTo, first := root.reply(requests[0])
	us.must(us.leader.HandleReply(requests[0], firstTo, first))
	us.must(us.leader.HandleReply(requests[1], secondTo, second))
	us.runExchanges()
	us.want("granted", us.Machine().Escrow("api", "first").Granted+us.Machine().Escrow("api", "second").Granted, 10)
}

func TestNewLeaderReportsAnEarlierReturn(t *testing.T) {
	root := newRoot(t, federated(1000, "1h"))
	us := root.region("us")
	us.warm("api")
	us.must(us.Commit(fsm.ReturnCredits{Returns: []fsm.CreditReturn{{Policy: "api", Key: "k"}}}))
	us.elect()
	us.leader.Adopt("api", "k")
	us.runExchanges()
	root.want("the rest, without a recall", root.decides(check("api", 1000-busyRequests, "k")), true)
}

// A retry goes to the root, which recognizes it, even if the region has got credits in the meantime.
func TestRepeatsOfForwardedChecksAreForwarded(t *testing.T) {
	root := newRoot(t, federated(1000, "1m"))
	us := root.region("us")
	first := &fsm.Idempotent{Key: fsm.IdempotencyKey{1}, Command: check("api", 1, "k")}
	us.call(first)
	us.warm("api")
	spent := us.Machine().Escrow("api", "k").Spent
	us.want("remaining in the response to the repeat", us.call(first).Decisions[0].Remaining, 999)
	us.want("spent from the escrow", us.Machine().Escrow("api", "k").Spent, spent)
}

// Recalled keys come first, and then the policies take turns, each with its oldest keys.
func TestOrderOfLeaseRequests(t *testing.T) {
	us := newRoot(t, federated(1000, "1h")+", other: {strategy: fixedWindow, limit: 1000, period: 1h}").region("us")
	need := func(policy string, key any) {
		us.leader.RecordDemand(us.Now(), []fsm.Demand{{Policy: policy, Key: fmt.Sprint(key), Holder: 1, Shortfall: 2, Need: 2}})
		us.now++
	}
	const flood = 4000
	for i := range flood {
		need("api", i)
		us.now -= clock.Millis(min(1, i/10)) // The first keys arrive one after another.
	}
	need("other", "late")
	us.leader.HandleRecall("api", "recalled", true)
	q, _, _ := us.leader.Next()
	var first []string
	for _, a := range q.Leases[:5] {
		first = append(first, a.Key)
	}
	us.want("the first keys", first, []string{"recalled", "0", "late", "1", "2"})
	us.want("the backlog", us.leader.Backlog().Len, flood+2-len(q.Leases))
	us.want("whether the backlog has an age", us.leader.Backlog().Age > 0, true)

	us.now += minRequestInterval
	second, _, _ := us.leader.Next()
	us.want("keys in a second request, before the first has a reply", len(second.Leases), flood+2-len(q.Leases))
	us.must(us.leader.HandleFailure(q, region.ErrParentUnreachable))
	us.advance(100)
	us.want("granted after both were lost", us.Machine().Escrow("api", "0").Granted+us.Machine().Escrow("api", "3999").Granted, 4)
}

// A flood of new keys resets only the counts of its own policy.
func TestFloodDoesNotHideBusyKeys(t *testing.T) {
	s, busy := newSlowKeys(), false
	s.since = 1
	for range busyRequests {
		_, busy = s.count(1, &fsm.Demand{Policy: "victim", Key: "k"})
		for i := range 3 {
			s.count(1, &fsm.Demand{Policy: "flood", Key: fmt.Sprint(i)})
		}
		s.resetLargestPolicy()
	}
	if !busy || s.size != 0 {
		t.Errorf("the key is busy: %t, and %d keys are counted; want true and 0", busy, s.size)
	}
}
