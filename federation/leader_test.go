package federation

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/escrow/region"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/policy"
)

const minute, hour clock.Millis = 60_000, 3_600_000

func federated(limit int, period string) string {
	const format = "api: {limit: %d, period: %s, leasing: {}, fleetLeases: true, failOpen: false}"
	return fmt.Sprintf(format, limit, period)
}

func TestOneLimit(t *testing.T) {
	root := newRoot(t, federated(100, "1m"))
	us, eu := root.region("us"), root.region("eu")
	paris := eu.region("paris")
	d := us.call(check("api", 30, "k")).Decisions[0]
	root.want("the end of the window, by the root's clock", d.ResetAt, start+minute)
	root.want("admitted two levels down", paris.drain("api"), 70)
	root.want("admitted after that", us.drain("api")+eu.drain("api")+root.drain("api"), 0)
	root.nextWindow(minute)
	root.want("admitted in the next window", eu.drain("api"), 100)

	root.advance(3 * minute)
	for _, c := range root.all {
		budgets, _ := c.Machine().Sizes()
		root.want("what "+c.name+" remembers at the end", budgets+len(c.leader.budgets), 0)
	}
}

// A region forwards every command on a policy of the root that it cannot serve from its escrow, and
// never counts it locally.
func TestWhatIsForwarded(t *testing.T) {
	root := newRoot(t, federated(9, "1m")+
		`, plain: {strategy: fixedWindow, limit: 9, period: 1m, leasing: never},
  rate: {strategy: gcra, limit: 9, period: 1m, leasing: never},
  db: {concurrency: {limit: 512, adaptive: {min: 4}}}`)
	us := root.region("us")
	for _, cmd := range []fsm.Command{
		check("plain", 1, "k"), check("rate", 1, "k"), &fsm.Admit{Policy: "db"},
		&fsm.FleetLease{Policy: "api", Wants: 1},
		fsm.Acquire{Policy: "db", N: 1, TTL: 1000}, &fsm.Charge{Parts: []fsm.Part{{Policy: "plain", Cost: 1}, {Policy: "rate", Cost: 1}}},
	} {
		root.want(fmt.Sprintf("%T %[1]v", cmd), us.Commit(cmd), fsm.ErrForward)
	}
	stack := &fsm.Charge{Parts: []fsm.Part{{Policy: "api", Cost: 1}, {Policy: "rate", Cost: 1}}}
	root.want("whether a stack with an escrow is left to the root", us.do(stack).ForwardToRoot, true)
	_, err := us.Machine().Peek("plain", "k", policy.Requested{}, 0)
	root.want("peek", err, fsm.ErrForward)
}

// decides reports whether the cluster admits a command without its parent.
func (c *cluster) decides(cmd fsm.Command) bool {
	r := c.do(cmd)
	return len(r.Decisions) > 0 && r.Decisions[0].Allowed
}

func TestNewLeaderLeasesAfterOneRequest(t *testing.T) {
	us := newRoot(t, federated(1000, "1m")).region("us")
	us.warm("api")
	us.elect()
	us.want("before the request", us.decides(check("api", 1, "k")), false)
	us.elect()
	us.exchange()
	us.want("lease requests in the request", len(us.requests[len(us.requests)-1].Leases), 0)
	us.want("after the request", us.decides(check("api", 1, "k")), true)
	us.must(us.Commit(fsm.ParentLost{Lost: fsm.LostClockSample}))
	us.want("without the clock sample", us.decides(check("api", 1, "k")), false)
}

// A command that must be forwarded for one key charges none of its other keys in the region.
func TestAllKeysOrNone(t *testing.T) {
	us := newRoot(t, "api: {limit: 1000, period: 1m, fairShare: true}, "+strings.Replace(federated(1000, "1m"), "api", "other", 1)).
		region("us")
	us.warm("api")
	us.warm("other")
	stack := func(key string) fsm.Command {
		return &fsm.Charge{Parts: []fsm.Part{{Policy: "api", Key: "k", Cost: 1}, {Policy: "other", Key: key, Cost: 1}}}
	}
	tooMany := slices.Repeat([]string{"k"}, int(us.Machine().Escrow("api", "k").Free)+1)
	for _, cmd := range []fsm.Command{check("api", 1, "k", "new"), stack("new"), check("api", 1, tooMany...)} {
		us.want(fmt.Sprintf("forwarding %+v", cmd), us.do(cmd).ForwardToRoot, true)
	}
	us.want("charged", us.Machine().Escrow("api", "k").Spent, 0)
	us.want("a stack that the escrows cover", us.decides(stack("k")), true)
	us.want("charged", us.Machine().Escrow("api", "k").Spent+us.Machine().Escrow("other", "k").Spent, 2)
}

func TestFailClosed(t *testing.T) {
	root := newRoot(t, federated(100_000, "10m"))
	us := root.region("us")
	us.warm("api")
	us.requestsLost = true
	root.advance(25_000)
	root.want("within the maximum lease TTL", us.call(check("api", 1, "k")).Decisions[0].Allowed, true)
	root.want("a new key", us.Commit(check("api", 1, "new")), region.ErrParentUnreachable)
	root.advance(5000)
	root.want("after it", us.Commit(check("api", 1, "k")), region.ErrParentUnreachable)

	session := us.Machine().Parent().Session
	root.advance(hour)
	for range 100 { // enough entries for a complete sweep
		root.do(fsm.Digest{})
	}
	us.requestsLost = false
	root.advance(300)
	root.must(us.call(check("api", 1, "k")).Err)
	root.want("the session after a long silence", us.Machine().Parent().Session, session)
}

func TestLoweredLimit(t *testing.T) {
	root := newRoot(t, federated(10_000, "1h"))
	us := root.region("us")
	us.warm("api")
	root.must(root.put(federated(busyRequests+5, "1h")))
	root.advance(5000)
	n := us.drain("api")
	root.advance(3000)
	root.want("admitted", n+us.drain("api"), 5)
}

func TestRemovedAndAdded(t *testing.T) {
	root := newRoot(t, federated(100, "1m"))
	us := root.region("us")
	root.nextWindow(minute)
	root.must(root.Commit(fsm.ChangeRegion{Action: fsm.RemoveRegion, Name: "us"}))
	root.advance(3000)
	root.want("once removed", []int{us.drain("api"), root.drain("api")}, []int{0, 100})
	root.nextWindow(minute)
	root.want("a window later", []int{us.drain("api"), root.drain("api")}, []int{0, 100})
	root.must(root.Commit(fsm.ChangeRegion{Action: fsm.AddRegion, Name: "us"}))
	root.nextWindow(minute)
	root.want("added again", us.drain("api"), 100)
}

func TestTwoClustersWithOneName(t *testing.T) {
	root := newRoot(t, federated(100, "1m"))
	old, duplicate := root.region("us"), root.region("us")
	root.want("the second one", duplicate.problem, fsm.ErrRegion)
	destroy := fsm.ChangeRegion{Action: fsm.DestroyRegion, Name: "us"}
	root.want("destroying one that runs", root.Commit(destroy), fsm.ErrRegion)
	old.requestsLost = true
	root.advance(11_000)
	root.must(root.Commit(destroy))
	root.must(root.change(fsm.AddRegion, "us"))
	root.advance(2000)
	old.requestsLost = false // the operator was wrong
	root.advance(2 * minute)
	root.want("admitted", []int{old.drain("api"), duplicate.drain("api")}, []int{0, 100})
}

func TestWrongParent(t *testing.T) {
	root := newRoot(t, federated(100, "1m"))
	us := root.region("us")
	other := root.bootstrap("other")
	root.must(errors.Join(other.change(fsm.AddRegion, "root"), other.change(fsm.AddRegion, "us")))
	for _, root.parent = range []*cluster{root, us, us.region("ohio"), other} {
		root.advance(1000)
		root.want("the root below "+root.parent.name, root.problem, fsm.ErrRegion)
	}
	root.parent, us.parent = nil, other
	root.advance(5000)
	root.want("a region that is given another parent", us.problem, escrow.ErrOtherOwner)
	root.must(us.Commit(fsm.ChangeRegion{Action: fsm.RemoveRegion, Name: "ohio"}))
	root.must(us.Commit(fsm.ChangeRegion{Action: fsm.LeaveParent}))
	root.must(other.put(federated(7, "1m")))
	root.advance(3000)
	root.want("admitted after it has left the first", us.drain("api"), 7)
}

func TestRestored(t *testing.T) {
	root := newRoot(t, federated(100, "1m"))
	us := root.region("us")
	ofRoot, ofRegion := root.Snapshot(), us.Snapshot()
	root.want("at first", us.drain("api"), 100)
	us.restore(ofRegion)
	root.want("after the region was restored", us.drain("api"), 0)
	root.want("another key, at once", us.call(check("api", 1, "other")).Decisions[0].Allowed, true)
	root.restore(ofRoot)
	root.advance(3000)
	root.want("after the root was", us.drain("api"), 0)
	root.nextWindow(minute)
	root.want("in the next window", us.drain("api"), 100)
}

func TestPoliciesOfTheRoot(t *testing.T) {
	root := newRoot(t, "first: {concurrency: {limit: 512, adaptive: {min: 4}}}")
	us := root.region("us")
	root.must(us.putLocal(federated(1000, "1m") + ", own: {strategy: fixedWindow, limit: 3, period: 1m}"))
	many := federated(5, "1m")
	for i := range 1500 { // more policies than fit into one log entry
		many += fmt.Sprintf(", p%0250d: {concurrency: {limit: 512, adaptive: {min: 4}}}", i)
	}
	for half := range slices.Chunk(root.parse(many), 751) {
		root.must(root.Commit(fsm.Policies{Put: half}))
	}
	root.must(root.Commit(fsm.Policies{Delete: []string{"first"}}))
	root.advance(3000)
	_, all := us.policies()
	root.want("policies of the root", len(all), 1501)
	root.want("the alarm", us.Machine().Alarms()[0].Kind, fsm.AlarmPolicy)
	root.want("admitted", []int{us.drain("api"), us.drain("own")}, []int{5, 3})
	root.want("changing one", us.putLocal(federated(6, "1m")), fsm.ErrRegion)
	root.want("deleting one", us.Commit(fsm.Policies{Delete: []string{"api"}}), fsm.ErrRegion)
	root.must(us.Commit(fsm.Policies{Delete: []string{"own"}}))
	root.want("alarms after that", len(us.Machine().Alarms()), 0)
}

// Only one debit among all regions may cross the budget, and retrying that debit counts nothing.
func TestOnlyOneDebitCrossesTheBudget(t *testing.T) {
	root := newRoot(t, "llm: {limit: 1000, period: 1m, overdraft: true}")
	us, eu := root.region("us"), root.region("eu")
	debit := func(c *cluster, id byte, n int64) bool {
		return c.call(&fsm.Idempotent{
			Key: fsm.IdempotencyKey{id}, Command: fsm.NewDebit("llm", "k", n),
		}).Decisions[0].Allowed
	}
	root.want("allowed", []bool{
		debit(us, 1, 600), debit(eu, 2, 600), debit(us, 3, 600), debit(eu, 4, 600),
	}, []bool{true, true, false, false})
	root.nextWindow(minute - 1000)
	root.want("the repeat", debit(eu, 2, 600), true)
	root.want("what it took of the next window", eu.Machine().Escrow("llm", "k").Spent, 0)
}

// Weights hold across regions, and a tenant gains nothing by being active in two regions.
func TestTenantsOverRegions(t *testing.T) {
	root := newRoot(t, "api: {limit: 400, period: 10s, fairShare: true, patterns: {gold: {weight: 3}, tin: {weight: 1}}}")
	us, eu := root.region("us"), root.region("eu")
	got := map[string]int{}
	for root.now < start+30_000 {
		for i, tenant := range []string{"tin", "tin", "gold"} {
			if d := []*cluster{us, eu}[i%2].call(check("api", 1, tenant)).Decisions[0]; d.Allowed && d.ResetAt == int64(start+30_000) {
				got[tenant]++
			}
		}
		root.advance(20)
	}
	if got["gold"] < 290 || got["tin"] < 95 || got["gold"]+got["tin"] > 400 {
		t.Errorf("admitted %v, want about 300 and 100", got)
	}
}

// The root decides the requests of a key for which it has no record.
func TestKeysThatTheRootRefuses(t *testing.T) {
	us := newRoot(t, "api: {limit: 90, period: 1m, maxKeys: 1, leasing: {}, fleetLeases: true, failOpen: false}").region("us")
	us.call(check("api", 1, "first"))
	us.want("admitted", us.drain("api"), 90)
	us.want("forwarded", us.forwarded, 92)
}

// A proxy between the region and its parent may forge or replay any reply.
func TestInvalidRepliesAreRefused(t *testing.T) {
	root := newRoot(t, federated(100, "1m"))
	us := root.region("us")
	us.leader.HandleRecall("api", "k", true)
	q, _, _ := us.leader.Next()
	for name, forge := range map[string]func(*escrow.Holder, *fsm.Result){
		"an older request":   func(h *escrow.Holder, _ *fsm.Result) { h.Seq-- },
		"another holder":     func(h *escrow.Holder, _ *fsm.Result) { h.Incarnation++ },
		"no lease responses": func(_ *escrow.Holder, r *fsm.Result) { r.Leases = nil },
		"a long ttl":         func(_ *escrow.Holder, r *fsm.Result) { r.Leases[0].TTL = hour },
		"a negative number":  func(_ *escrow.Holder, r *fsm.Result) { r.Leases[0].TenantFairShare = -1 },
		"an early clock":     func(_ *escrow.Holder, r *fsm.Result) { r.ParentStatus.Root.Latest-- },
		"a clock gone back":  func(_ *escrow.Holder, r *fsm.Result) { r.ParentStatus.Root.RootStamp = start },
		"wild rates":         func(_ *escrow.Holder, r *fsm.Result) { r.ParentStatus.Root.Rates.Drift = 1_000_000 },
	} {
		to, r := root.reply(q)
		forge(&to, r)
		root.want(name, us.leader.HandleReply(q, to, r), escrow.ErrUnexpectedResponse)
	}
	to, r := root.reply(q)
	root.must(us.leader.HandleReply(q, to, r))
	root.want("the same again", us.leader.HandleReply(q, to, r), escrow.ErrUnexpectedResponse)
}

// If several regions have a burst one after another, the credits that one keeps are recalled for the next.
func TestBurstsInTurn(t *testing.T) {
	root := newRoot(t, federated(300, "1m"))
	regions := []*cluster{root.region("us"), root.region("eu"), root.region("ap")}
	for range 2 {
		admitted := 0
		for _, r := range regions {
			for range 50 {
				root.advance(10)
				if r.call(check("api", 2, "k")).Decisions[0].Allowed {
					admitted += 2
				}
			}
		}
		root.nextWindow(minute)
		if admitted != 300 {
			t.Errorf("%d of 300 were admitted", admitted)
		}
	}
}

// exchangeAs sends one lease request of the edge "e" for the key "k".
func (c *cluster) exchangeAs(a fsm.LeaseRequest) fsm.LeaseResponse {
	a.Key = "k"
	c.edgeSeq++
	return c.do(&fsm.Exchange{EdgeID: "e", Incarnation: 1, Seq: c.edgeSeq, Leases: []fsm.LeaseRequest{a}}).Leases[0]
}

// lease makes an edge of the cluster request credits until it has them, or for a second.
func (c *cluster) lease(name string, need escrow.Credits) (a fsm.LeaseResponse) {
	for n := 0; n < 100 && a.Granted < need; n++ {
		c.advance(10)
		a = c.exchangeAs(fsm.LeaseRequest{Policy: name, Need: need, Want: need})
	}
	return a
}

// A region that is cut off cannot know that the limit is used up, so it never says that.
func TestExhaustedBeforePartition(t *testing.T) {
	root := newRoot(t, federated(100, "1m"))
	us := root.region("us")
	root.want("admitted", us.drain("api"), 100)
	us.requestsLost = true
	root.advance(4500)
	root.want("a further check", us.Commit(check("api", 1, "k")), region.ErrParentUnreachable)
}

func TestRecalledCreditsAreNotLeased(t *testing.T) {
	root := newRoot(t, federated(10_000, "1h"))
	us := root.region("us")
	us.lease("api", 10)
	root.must(root.put(federated(5, "1h")))
	root.advance(5000)
	a := us.lease("api", 11)
	root.want("error, grant and ttl", []any{a.Err, a.Granted, a.TTL}, []any{nil, 10, 0})
}

func TestEdgeOverspendsInRegion(t *testing.T) {
	root := newRoot(t, federated(100, "1m"))
	us := root.region("us")
	ask := fsm.LeaseRequest{Policy: "api", Key: "k", Window: us.lease("api", 100).Window.Start, Used: 107}
	// The test uses a copy, because any overshoot in the tree's own machines fails the test.
	m := us.load(us.Snapshot())
	b := fsm.Batch{Term: us.term}
	b.Add(&fsm.Exchange{EdgeID: "e", Incarnation: 1, Seq: us.edgeSeq + 1, Leases: []fsm.LeaseRequest{ask}})
	out, err := m.Apply(m.Index()+1, b.Finish(us.Now(), 1), true)
	root.must(err)
	root.want("it is refused", errors.Is(out.Results[0].Leases[0].Err, escrow.ErrOverspent), true)
	_, all := m.Policies()
	root.want("the overshoot", all[0].Counters.WorstOvershoot, 7)
}
