package fsm

import (
	"bytes"
	"fmt"
	"reflect"
	"strings"
	"testing"

	"pgregory.net/rapid"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/internal/policy"
	"github.com/tkcoord/tkcoord/internal/strategy"
	"github.com/tkcoord/tkcoord/internal/testing/property"
)

func policiesOfFile(t testing.TB, limiters string) []policy.Policy {
	t.Helper()
	f, err := policy.Parse("test", []byte("version: 2\npolicies:\n"+limiters))
	if err != nil {
		t.Fatal(err)
	}
	return f.Policies
}

// After any sequence of incurred costs and recoveries, the state is consistent and can be restored, a repeated
// command gets the same result, and a key that was charged more than its limit has nothing left.
func TestConsumeKeepsTheStateValid(outer *testing.T) {
	all := policiesOfFile(outer, `
  window: {strategy: fixedWindow, limit: 20, period: 1s}
  gcra: {strategy: gcra, limit: 20, period: 1s}
  fast: {strategy: gcra, limit: 9000000, burst: 20, period: 1s}
  bucket: {strategy: tokenBucket, burst: 20, limit: 7, period: 1s}
  leaky: {strategy: leakyBucket, limit: 10, period: 1s, maxDelay: 250ms}
  ring: {strategy: slidingWindow, limit: 20, period: 1s}
  log: {strategy: slidingWindowLog, limit: 3, period: 1s}
  fair: {limit: 20, period: 1s, fairShare: true}
  meter: {limit: 20, period: 1s, overdraft: true}
  few: {limit: 20, period: 1s, maxKeys: 1, onMaxKeys: deny}
  fewRates: {strategy: gcra, limit: 20, period: 1s, maxKeys: 1, onMaxKeys: deny}
  fewTenants: {limit: 20, period: 1s, fairShare: true, maxKeys: 1, onMaxKeys: deny}
  pooled: {limit: 20, period: 1s, overdraft: true}`)
	property.Check(outer, func(t *rapid.T) {
		j := newJournal(outer, DefaultSettings(), all...)
		j.now = in2027(1, 15, 0)
		name := rapid.SampledFrom(all).Draw(t, "policy").Name
		for i := range byte(10) {
			j.now += clock.Millis(rapid.SampledFrom([]int{0, 1, 30, 400}).Draw(t, "later"))
			switch rapid.IntRange(0, 9).Draw(t, "event") {
			case 7:
				j.must(Recover{Generation: j.m.NextGeneration(j.now), To: j.now})
			case 8:
				j.must(Reopen{Policies: []string{name}})
			case 9:
				j.now += 300
				j.must(Step{To: j.now})
			}
			key := rapid.SampledFrom([]string{"k", "l"}).Draw(t, "key")
			cost := rapid.SampledFrom([]int64{0, 1, 5, 21, strategy.MaxCost}).Draw(t, "cost")
			c := &Idempotent{Key: IdempotencyKey{i}, Command: incurred([]Part{
				{Policy: name, Key: key, Cost: cost}, {Policy: name, Key: key, Cost: 0},
			})}
			res := j.apply(c, c, NewCheck(name, 1, key)).Results
			first, again := outcomesOf(res[0]), outcomesOf(res[1])
			if !reflect.DeepEqual(first, again) {
				t.Fatalf("the first result is %+v, and the repeated one %+v", first, again)
			}
			if cost > 20 && (first[1].Allowed || res[2].Err == nil && res[2].Decisions[0].Allowed) {
				t.Fatalf("after a cost of %d something is left: %+v, %+v", cost, first, res[2])
			}
			if err := j.m.Check(); err != nil {
				t.Fatal(err)
			}
		}
		saved := bytesOf(outer, j.m.Freeze())
		restored, err := Restore(bytes.NewReader(saved))
		if err != nil {
			t.Fatal(err)
		}
		look := incurred([]Part{{Policy: name, Key: "k", Cost: 0}})
		want := outcomesOf(j.apply(look).Results[0])
		j.m = restored
		if got := outcomesOf(j.apply(look).Results[0]); !reflect.DeepEqual(got, want) {
			t.Fatalf("after a restore the key is %+v, want %+v", got, want)
		}
	})
}

func TestConsumeChargesOtherPartsIfOneHasNoRoom(t *testing.T) {
	few := fixed("few", 5, 1000)
	few.MaxKeys, few.OnMaxKeys = 1, policy.Deny
	j := newJournal(t, DefaultSettings(), few, fixed("other", 5, 1000))
	got := outcomesOf(j.apply(incurred([]Part{
		{Policy: "few", Key: "a", Cost: 1}, {Policy: "few", Key: "b", Cost: 1}, {Policy: "other", Key: "b", Cost: 2},
	})).Results[0])
	if !got[0].Allowed || got[1].Allowed || !got[1].Overflow || got[2].Remaining != 3 {
		t.Errorf("Consume = %+v, want the first and the last part charged", got)
	}
}

// A cost that a tenant has spent counts against all tenants now, and against that tenant
// in the next window.
func TestConsumeBeyondAFairShare(t *testing.T) {
	policies := policiesOfFile(t, "  p: {limit: 100, period: 1s, fairShare: true, patterns: {a: {weight: 1}, b: {weight: 1}}}")
	j := newJournal(t, DefaultSettings(), policies...)
	allowed := func(tenant string, cost int64) bool {
		return j.apply(incurred([]Part{{Policy: "p", Key: tenant, Cost: cost}})).Results[0].Decisions[0].Allowed
	}
	if !allowed("b", 0) || !allowed("a", 10) || allowed("a", 80) || allowed("a", 0) || !allowed("b", 10) || allowed("b", 0) {
		t.Error("want 10 of 100 left for b after a has spent 90")
	}
	j.now += 1000
	allowed("a", 0) // Both tenants are active in this window.
	if !allowed("b", 1) || !allowed("b", 59) {
		t.Error("b did not get more than half of the next window")
	}
}

func TestRuleMustNameAPolicyThatCounts(t *testing.T) {
	const (
		domain = "domains: {d: {k: {policy: p}}}\n"
		lock   = "  p: {concurrency: {limit: 5}}\n"
		rate   = "  p: {strategy: gcra, limit: 1, period: 1s}\n"
	)
	for _, c := range []struct {
		name, before, change string
		refused              bool
	}{
		{"both at once", rate, lock + domain, true},
		{"the rule is new", lock, " {}\n" + domain, true},
		{"the policy changes", rate + domain, lock, true},
		{"the rule names a domain", rate, " {}\n" + strings.Replace(domain, "policy: p", "policy: d/", 1), true},
		{"both change", lock, rate + domain, false},
		{"the rule goes away", rate + domain, lock + "domains: {d: {k: {}}}\n", false},
	} {
		j := newJournal(t, DefaultSettings(), policiesOfFile(t, c.before)...)
		err := j.apply(Policies{Put: policiesOfFile(t, c.change)}).Results[0].Err
		if refused := err != nil && strings.Contains(err.Error(), `the rule "k" of "d/"`); refused != c.refused || !refused && err != nil {
			t.Errorf("%s: error = %v, want refused = %t", c.name, err, c.refused)
		}
	}
}

// A caller can wait for the recall after an incurred cost that fits only if all leased credits come back.
func TestIncurredCostMayTakeTheLastCredit(t *testing.T) {
	j := newJournal(t, DefaultSettings(), fixed("p", 10, 100_000))
	if resp := j.leaseFor("e", "p", 0, 0, 0, 1); resp.Granted != 1 {
		t.Fatalf("the edge got %+v, want one credit", resp)
	}
	j.must(NewCheck("p", 9, "k"))
	j.must(incurred([]Part{{Policy: "p", Key: "k", Cost: 1}}))
	if res := j.apply(incurred([]Part{{Policy: "p", Key: "k"}})).Results[0]; res.Wait == nil {
		t.Errorf("a cost of 0 got %+v, want a wait for the edge's credit", res.Decisions)
	}
}

// An incurredOutcome is the decision and the balance of one incurred part.
type incurredOutcome struct {
	strategy.Decision
	Balance
}

func outcomesOf(r Result) (all []incurredOutcome) {
	for i, d := range r.Decisions {
		all = append(all, incurredOutcome{d, r.Consumed.Balances[i]})
	}
	return all
}

// A key without a record owes its incurred costs once it gets one, although its policy denies such keys.
func TestIncurredCostCountsWithoutRoom(t *testing.T) {
	for _, kind := range []string{"quota", "tokens", "gcra", "bucket", "sliding", "log"} {
		t.Run(kind, func(t *testing.T) {
			j := newHoldJournal(t, strings.Replace(slowPolicies[kind], "{", "{maxKeys: 1, onMaxKeys: deny, ", 1))
			j.spend(&j.p, "first", 1)
			d := j.must(incurred([]Part{{Policy: "p", Key: "k", Cost: 8}})).Decisions[0]
			if d.Allowed || d.Reason != strategy.ReasonTooManyKeys {
				t.Errorf("the decision is %+v, want a denial with TOO_MANY_KEYS", d)
			}
			j.p.MaxKeys = 2
			j.must(Policies{Put: []policy.Policy{j.p}})
			j.reload()
			if d := j.spend(&j.p, "k", 1); !d.Allowed || d.Remaining != 11 {
				t.Errorf("the next decision is %+v, want 11 units remaining", d)
			}
		})
	}
}

// The costs that are reported during a recovery hold still count when an operator ends the hold.
func TestIncurredCostCountsDuringAHold(t *testing.T) {
	for kind, text := range slowPolicies {
		for _, usedBefore := range []int64{0, 3} {
			t.Run(fmt.Sprint(kind, "/", usedBefore), func(t *testing.T) {
				j := newHoldJournal(t, text)
				if usedBefore > 0 {
					j.spend(&j.p, "k", usedBefore)
				}
				j.recoverAt(j.now+1000, false)
				j.now += 60_000
				for range 2 {
					d := j.must(incurred([]Part{{Policy: "p", Key: "k", Cost: 4}})).Decisions[0]
					if d.Allowed || d.Reason != strategy.ReasonRecovering {
						t.Errorf("the decision is %+v, want a denial with RECOVERING", d)
					}
				}
				j.reload()
				j.expectLeft("k", 0, strategy.ReasonRecovering)
				j.must(Reopen{Policies: []string{"p"}})
				j.expectLeft("k", 12-int(usedBefore), strategy.ReasonLimit)
			})
		}
	}
}

// The usage that a hold assumes can reach the bound on a key's debt, which must not swallow the reported costs.
func TestIncurredCostCountsBeyondTheAssumedUsage(t *testing.T) {
	for _, text := range []string{
		"{strategy: gcra, limit: 20, period: 10d, plans: {pro: {limit: 200}}}",
		"{strategy: tokenBucket, limit: 20, period: 10d, plans: {pro: {limit: 200}}}",
		"{strategy: leakyBucket, limit: 20, period: 1h, maxDelay: 57m}",
	} {
		for cost, left := range map[int64]int{8: 9, 30: 0} {
			j := newHoldJournal(t, text)
			j.spend(&j.p, "k", 3)
			j.recoverAt(j.now, false)
			j.must(incurred([]Part{{Policy: "p", Key: "k", Cost: cost}}))
			j.reload()
			j.must(Reopen{Policies: []string{"p"}})
			j.expectLeft("k", left, strategy.ReasonLimit)
		}
	}
}

// A key that gets a record during a hold keeps the usage that it has in the sketch.
func TestReopenKeepsTheSketchOfAKeyWithACost(t *testing.T) {
	for _, kind := range []string{"quota", "gcra", "bucket", "sliding", "log"} {
		j := newHoldJournal(t, strings.Replace(slowPolicies[kind], "{", "{maxKeys: 1, ", 1))
		j.spend(&j.p, "first", 1)
		j.spend(&j.p, "k", 8)
		j.recoverAt(j.now, false)
		j.must(incurred([]Part{{Policy: "p", Key: "k", Cost: 1}}))
		j.must(Reopen{Policies: []string{"p"}})
		if d, _ := j.m.Peek("p", "k", policy.Requested{}, j.now); d.Remaining != 11 {
			t.Errorf("%s: the decision is %+v, want 11 units remaining", kind, d)
		}
	}
}
