package envoy

import (
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/testing/fakecluster"
)

const tokenRules = `domain: d
descriptors:
  - { key: user, rate_limit: { unit: day, requests_per_unit: 1000 } }
  - { key: brief, rate_limit: { unit: second, requests_per_unit: 1000 } }
  - { key: org, rate_limit: { unit: day, requests_per_unit: 5000 } }
  - { key: calls, rate_limit: { unit: day, requests_per_unit: 100 } }
  - { key: trial, shadow_mode: true, rate_limit: { unit: day, requests_per_unit: 5000 } }
  - { key: banned, rate_limit: { unit: day, requests_per_unit: 0 } }
  - { key: upload, rate_limit: { unit: day, requests_per_unit: 100, prepaid: true } }
`

// A balancer sends each call to the next of three nodes, as Envoy does.
type balancer struct {
	nodes []*testNode
	calls int
}

func startBalancer(t *testing.T, c *fakecluster.Cluster) *balancer {
	return &balancer{nodes: []*testNode{startNode(t, c, "a"), startNode(t, c, "b"), startNode(t, c, "c")}}
}

func (b *balancer) next() *testNode {
	b.calls++
	return b.nodes[b.calls%len(b.nodes)]
}

func (b *balancer) allows(format string, args ...any) bool {
	return strings.HasPrefix(b.next().ask(fmt.Sprintf(format, args...)), "OK")
}

// play is testNode.play with the next node for each line.
func (b *balancer) play(story string) {
	b.nodes[0].t.Helper()
	for line := range strings.Lines(strings.TrimSpace(story)) {
		b.next().play(line)
	}
}

// serve simulates one client that sends requests sequentially, and returns how many reach the
// backend. Envoy makes the call before for every request, and the call after for every request that
// it allows. The backend takes a millisecond, and the client does not pause.
func (b *balancer) serve(requests int, before, after string) (served int) {
	for range requests {
		if b.allows("%s", before) {
			served++
			time.Sleep(time.Millisecond)
			b.allows("%s", after)
		}
	}
	return served
}

// Exactly one request may cross the limit, and no earlier request is denied. This is a regression
// test: each node used to charge a reported cost only up to its own credits, and dropped the rest.
func TestReportedCostsReachTheLimit(t *testing.T) {
	for _, c := range []struct {
		name, before, after string
		want                int
	}{
		{"cost 100", "user=u +0", "user=u +100", 10},
		{"cost 300", "user=u +0", "user=u +300", 4},
		{"cost 600", "user=u +0", "user=u +600", 2},
		{"cost above the limit", "user=u +0", "user=u +5000", 1},
		{"cost 1", "calls=u +0", "calls=u +1", 100},
		{"default cost afterwards", "calls=u +0", "calls=u", 100},
		{"default cost before", "user=u", "*300 user=u", 4},
		{"beside a limit on calls", "calls=u user=u +0", "user=u +300", 4},
		{"limit of the request", "user=u ~700 +0", "user=u ~700 +300", 3},
	} {
		t.Run(c.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				if got := startBalancer(t, fakecluster.FromFile(t, tokenRules)).serve(150, c.before, c.after); got != c.want {
					t.Errorf("the backend served %d requests, want %d", got, c.want)
				}
			})
		})
	}
}

// This is a regression test: the organization used to be charged nothing when its user exceeded the
// user's limit.
func TestReportedCostsAreChargedIndependently(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b, served := startBalancer(t, fakecluster.FromFile(t, tokenRules)), 0
		for user := range 20 {
			served += b.serve(1, fmt.Sprintf("user=%d +0 org=o +0", user), fmt.Sprintf("user=%d +1200 org=o +1200", user))
		}
		if served != 5 {
			t.Errorf("the backend served %d requests of 1,200 tokens under a limit of 5,000, want 5", served)
		}
	})
}

func TestReports(t *testing.T) {
	for name, story := range map[string]string{
		"requests that were in flight when the user reached the limit": `
			user=u +1000 org=o +1000 → OK 0/1000 4000/5000
			user=u +900 org=o +900 calls=u → OVER_LIMIT 0/1000! 3100/5000 99/100
			user=u +1 org=o +1 → OVER_LIMIT 0/1000! 3099/5000
			*99 user=u org=o banned=u → OVER_LIMIT 0/1000! 3000/5000 0/0!`,
		"shadow mode": `
			user=u +1200 trial=o +1200 → OVER_LIMIT 0/1000! 3800/5000
			trial=o +4000 org=o +4000 → OK 0/5000 1000/5000
			trial=o +0 → OK 0/5000
			user=u calls=u trial=p +9 → OVER_LIMIT 0/1000! 100/100 4991/5000
			calls=u +100 → OK 0/100`,
		"a denied check charges nothing": `
			user=u +1000 → OK 0/1000
			calls=u user=u +0 → OVER_LIMIT 100/100 0/1000!
			calls=u +0 → OK 100/100`,
		"a debt ends with its window": `
			brief=u +9000 → OVER_LIMIT 0/1000!
			1s
			brief=u +1000 → OK 0/1000`,
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) { startBalancer(t, fakecluster.FromFile(t, tokenRules)).play(story) })
		})
	}
}

// A descriptor whose policy is missing fails the call, but the call's other reported costs are
// still charged.
func TestReportBesideMissingPolicy(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := fakecluster.FromFile(t, tokenRules)
		n := startNode(t, c, "n")
		c.ApplyFile(t, "policies: {}", "d/user")
		n.play(`
			10ms
			user=u +300 org=o +300 trial=o +300 upload=u +5 → FailedPrecondition
			user=u calls=u → FailedPrecondition
			org=o +0 trial=o +0 upload=u +0 calls=u +0 → OK 4700/5000 4700/5000 100/100 100/100`)
	})
}

func TestPrepaidRuleChargesAllOrNone(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		startNode(t, fakecluster.FromFile(t, tokenRules), "n").play(`
			upload=u +70 upload=all +70 → OK 30/100 30/100
			upload=v +40 upload=all +40 calls=v → OVER_LIMIT 100/100 30/100! 100/100
			upload=v +0 upload=all +0 calls=v +0 → OK 100/100 30/100 100/100`)
	})
}

// Requests with a cost of 1 leave credits at all nodes. A larger cost that needs those
// credits gets them, and no node spends them afterwards.
func TestLeasedCreditsAreRecalledForACost(t *testing.T) {
	for _, cost := range []int{969, 970, 971, 5000} {
		synctest.Test(t, func(t *testing.T) {
			c := fakecluster.FromFile(t, tokenRules)
			b, held := startBalancer(t, c), escrow.Credits(0)
			for range 30 {
				b.allows("user=u")
			}
			time.Sleep(10 * time.Millisecond)
			c.Query(func(m *fsm.Machine) {
				for budget := range m.Freeze().Budgets {
					held += budget.Outstanding - 30
				}
			})
			if held < 2 {
				t.Fatalf("the nodes hold %d credits, so this test shows nothing", held)
			}
			if got, want := b.allows("user=u +%d", cost), cost <= 970; got != want {
				t.Errorf("a cost of %d after 30 of 1000: allowed = %t, want %t", cost, got, want)
			}
			served := 0
			for range 9 {
				if b.allows("user=u") {
					served++
				}
			}
			if want := max(0, 970-cost); served != want {
				t.Errorf("after a cost of %d, %d more requests were allowed, want %d", cost, served, want)
			}
		})
	}
}

// A node that crashed may have spent its credits, so they are not granted again.
func TestCreditsOfADeadNodeAreNotAdmittedAgain(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := fakecluster.FromFile(t, tokenRules)
		dead, alive := startNode(t, c, "dead"), startNode(t, c, "alive")
		for i := range 10 {
			dead.play(fmt.Sprintf("user=u → OK %d/1000\n10ms", 999-i))
		}
		dead.credits.Abandon()
		// The dead node has admitted 2 requests from its lease, which it never reports.
		alive.play("user=u +990 → OVER_LIMIT 2/1000!\nuser=u +0 → OVER_LIMIT 2/1000!")
	})
}

func TestRaisedLimitCountsTheDebt(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := fakecluster.FromFile(t, tokenRules)
		b := startBalancer(t, c)
		b.play("user=u +1200 → OVER_LIMIT 0/1000!")
		c.ApplyFile(t, strings.Replace(tokenRules, "unit: 1000 ", "unit: 1500 ", 1))
		b.play("10ms\nuser=u +0 → OK 300/1500\nuser=u → OK 299/1500")
	})
}

// A reported cost is charged even across an election, because Envoy abandons the call after its
// timeout and never repeats it.
func TestReportOutlivesAnElection(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := fakecluster.FromFile(t, tokenRules)
		b := startBalancer(t, c)
		time.AfterFunc(1500*time.Microsecond, func() { c.LoseLeader(3 * time.Second) }) // The first response is lost.
		b.play(`user=u +100 → Unavailable
			user=u +200 trial=u +200 → Unavailable
			4s
			user=u +0 trial=u +0 → OK 700/1000 4800/5000`)
		c.LoseLeader(reportTimeout + time.Second)
		n := b.next()
		n.play("user=u +100 → Unavailable\n12s")
		if got := n.counts.lostReports.Load(); got != 1 {
			t.Errorf("%d reports are counted as lost, want 1", got)
		}
	})
}

func TestReportWithoutRoomIsCountedAsLost(t *testing.T) {
	for _, onMaxKeys := range []string{"deny", "allow"} {
		synctest.Test(t, func(t *testing.T) {
			file := "version: 2\npolicies:\n  users: {limit: 1000, period: day, maxKeys: 1, onMaxKeys: " + onMaxKeys + "}\n" +
				"  orgs: {limit: 5000, period: day}\ndomains: {d: {user: {policy: users}, org: {policy: orgs}}}\n"
			b := &balancer{nodes: []*testNode{startNode(t, fakecluster.FromFile(t, file), "a")}}
			b.allows("user=ann +100 org=o +100")
			b.allows("user=bob +100 org=o +100")
			b.play("org=o +0 → OK 4800/5000")
			if got := b.next().counts.lostReports.Load(); got != 1 {
				t.Errorf("%s: %d reports are counted as lost, want 1", onMaxKeys, got)
			}
		})
	}
}

// Under every kind of policy, a limit of 1,000 tokens an hour serves two requests of 600.
// Rates then pay off the debt before they serve the next request.
func TestReportedCostsUnderEveryPolicy(t *testing.T) {
	const window = "strategy: fixedWindow, limit: 1000, period: 1h"
	for name, c := range map[string]struct {
		policy string
		later  int // requests served after 10 minutes, in which a rate refills 166 tokens
	}{
		"fixed window":   {window, 0},
		"quota":          {"limit: 1000, period: month", 0},
		"gcra":           {"strategy: gcra, limit: 1000, period: 1h", 0},
		"faster gcra":    {"strategy: gcra, limit: 1000, period: 30m", 1},
		"token bucket":   {"strategy: tokenBucket, burst: 1000, limit: 0.277, period: 1s", 0},
		"leaky bucket":   {"strategy: leakyBucket, limit: 0.277, period: 1s, maxDelay: 1h", 0},
		"sliding window": {"strategy: slidingWindow, limit: 1000, period: 1h", 0},
		"sliding log":    {"strategy: slidingWindowLog, limit: 1000, period: 1h", 0},
		"batches":        {window + ", leasing: {batch: 50}", 0},
		"cached deny":    {"strategy: gcra, limit: 1000, period: 1h, cacheDenials: true", 0},
		"federated":      {window + ", leasing: {}, fleetLeases: true, failOpen: false", 0},
		"fair":           {"limit: 1000, period: 1h, fairShare: true", 0},
		"token budget":   {"limit: 1000, period: 1h, overdraft: true", 0},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				file := "version: 2\ndomains: {d: {k: {policy: p}}}\npolicies:\n  p: {" + c.policy + "}"
				b := startBalancer(t, fakecluster.FromFile(t, file))
				first := b.serve(10, "k=u +0", "k=u +600")
				time.Sleep(10 * time.Minute)
				if later := b.serve(10, "k=u +0", "k=u +600"); first != 2 || later != c.later {
					t.Errorf("the backend served %d requests and then %d, want 2 and %d", first, later, c.later)
				}
			})
		})
	}
}

func TestTokenBudgetWithoutACost(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		startBalancer(t, fakecluster.FromFile(t, `version: 2
domains: {d: {tokens: {policy: tokens}, calls: {policy: calls}}}
policies:
  tokens: {limit: 2, period: 1m, overdraft: true}
  calls: {strategy: gcra, limit: 1, period: 1h}`)).play(`
			tokens=o calls=a → OK 1/2 0/1
			tokens=o calls=a → OVER_LIMIT 1/2 0/1!
			tokens=o calls=b → OK 0/2 0/1
			tokens=o calls=c → OVER_LIMIT 0/2! 1/1
			calls=c → OK 0/1`)
	})
}
