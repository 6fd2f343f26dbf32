package fsm

import (
	"bytes"
	"errors"
	"fmt"
	"reflect"
	"slices"
	"strings"
	"testing"

	"pgregory.net/rapid"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/internal/testing/property"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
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
				{Policy: name, Key: key, Cost: cost, BestEffort: true}, {Policy: name, Key: key, Cost: 0},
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
		refused := err != nil && strings.Contains(err.Error(), `"k"`) && strings.Contains(err.Error(), `of "d/"`)
		if refused != c.refused || !refused && err != nil {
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

// newFullJournal returns a cluster whose policy p has the given keys, and room for one more key. The policy "other" has a limit of 10.
func newFullJournal(t *testing.T, keys string) changeJournal {
	j := newChangeJournal(t, keys+", maxKeys: 2")
	j.must(Policies{Put: policiesOfFile(t, "  other: {limit: 10, period: month}")})
	j.must(incurred([]Part{{Policy: "p", Key: "first", Cost: 1}}))
	return j
}

// expectRemaining checks what remains of a key's limit.
func (j *journal) expectRemaining(policy, key string, want int64) {
	j.t.Helper()
	if d := j.must(NewCheck(policy, 0, key)).Decisions[0]; d.Remaining != want {
		j.t.Errorf("%s/%s: %+v, want %d remaining", policy, key, d, want)
	}
}

var policiesWithoutSketch = []string{
	perMonth + ", onMaxKeys: deny", perMonth + ", onMaxKeys: allow", perMonth + ", journal: true",
	perMonth + ", onMaxKeys: deny, shadow: true", "limit: 1000, period: never",
	"limit: 1000, period: 1h, fairShare: true", "limit: 1000, period: 1h, fairShare: true, onMaxKeys: allow",
	"strategy: gcra, limit: 1000, period: 1h, onMaxKeys: deny", "strategy: slidingWindowLog, limit: 1000, period: 1h, onMaxKeys: allow",
}

// The policy has room for the first of two new keys. Nothing is counted, not even in a sketch, and a retry succeeds later.
func TestCostWithoutRoomFailsItsCharge(t *testing.T) {
	for _, keys := range policiesWithoutSketch {
		for _, mode := range []Mode{ModeEach, ModeAll} {
			j := newFullJournal(t, keys)
			c := incurred([]Part{{Policy: "p", Key: "a", Cost: 1}, {Policy: "p", Key: "b", Cost: 8}, {Policy: "other", Key: "k", Cost: 2}})
			c.Mode = mode
			if mode == ModeAll && strings.Contains(keys, "fairShare") { // A stack has only one tenant.
				j.must(incurred(c.Parts[:1]))
				c.Parts = c.Parts[1:]
			}
			remaining := int64(8)
			if strings.Contains(keys, "shadow") { // Beside an enforced part, it could not fail the charge.
				c.Parts, remaining = c.Parts[:2], 10
			}
			once := &Idempotent{Key: IdempotencyKey{1}, Command: c}
			if res := j.apply(once).Results[0]; !errors.Is(res.Err, ErrNotCounted) || !j.m.sketches.isEmpty() {
				t.Errorf("%s, mode %d: %+v", keys, mode, res)
			}
			j.expectRemaining("other", "k", 10)
			j.change(keys + ", maxKeys: 3")
			j.must(once)
			j.must(once)
			j.expectRemaining("other", "k", remaining)
			if !strings.Contains(keys, "fairShare") {
				j.expectRemaining("p", "b", 992)
			}
		}
	}
}

func TestCostWithoutRoomMayBeDropped(t *testing.T) {
	for _, dropped := range []Part{{BestEffort: true}, {Shadow: true}} {
		for _, keys := range policiesWithoutSketch {
			j := newFullJournal(t, keys)
			j.must(incurred([]Part{{Policy: "p", Key: "second", Cost: 1}}))
			dropped.Policy, dropped.Key, dropped.Cost = "p", "k", 8
			once := &Idempotent{Key: IdempotencyKey{1}, Command: incurred([]Part{dropped, {Policy: "other", Key: "k", Cost: 2}})}
			for range 2 {
				if got := outcomesOf(j.must(once)); !got[0].IsDropped || got[1].IsDropped || got[1].Remaining != 8 {
					t.Errorf("%s: %+v, want only the second part counted", keys, got)
				}
			}
		}
	}
}

// The key has its count under the policy's own limit, and other keys have filled the further window since.
func TestCostNeedsRoomInEveryEnforcedWindow(t *testing.T) {
	for shadow, want := range map[string]error{"false": ErrNotCounted, "true": nil} {
		j := newChangeJournal(t, perMonth+", journal: true, maxKeys: 1, windows: {s: {limit: 9, period: 1s, shadow: "+shadow+"}}")
		j.must(NewCheck("p", 1, "k"))
		j.pass(2000)
		j.must(&SetKeys{Policy: "p", Changes: []KeyChange{{Key: "pays", Fields: FieldNote, Record: KeyRecord{Note: "pays"}}}})
		j.must(incurred([]Part{{Policy: "p", Key: "pays", Cost: 1}}))
		if err := j.apply(incurred([]Part{{Policy: "p", Key: "k", Cost: 1}})).Results[0].Err; !errors.Is(err, want) {
			t.Errorf("shadow: %s: got %v, want %v", shadow, err, want)
		}
	}
}

func TestCostBeyondTheMaxStateSize(t *testing.T) {
	j := newChangeJournal(t, perMonth+", journal: true")
	j.must(SetBounds{1 << 20})
	for i := 0; ; i++ {
		parts := make([]Part, 100)
		for n := range parts {
			parts[n] = Part{Policy: "p", Key: fmt.Sprint(i, "/", n), Cost: 1}
		}
		res := j.apply(incurred(parts)).Results[0]
		if errors.Is(res.Err, ErrNotCounted) {
			break
		}
		if res.Err != nil || slices.ContainsFunc(res.Decisions, func(d strategy.Decision) bool { return d.Remaining != 999 }) {
			t.Fatalf("round %d: %+v", i, res)
		}
	}
}

func TestDrawBeyondMaxCredits(t *testing.T) {
	j := newChangeJournal(t, perMonth)
	j.must(paidPlan(t, "then: credits"))
	j.must(&AdjustKey{Policy: "credits", Key: "k", Kind: TopUp, Amount: 5})
	report := incurred([]Part{{Policy: "p", Key: "k", Cost: strategy.MaxCost/2 + 2000}})
	j.must(report)
	if err := j.apply(report).Results[0].Err; !errors.Is(err, ErrNotCounted) {
		t.Errorf("the second half of the largest debt: %v", err)
	}
}

func TestCostBeyondMaxCredits(t *testing.T) {
	j := newChangeJournal(t, perMonth)
	id := j.must(estimated(oneHour, Part{Policy: "p", Key: "k", Cost: 10})).Reservation.ID
	report := func(cost escrow.Credits) Command { return incurred([]Part{{Policy: "p", Key: "k", Cost: int64(cost)}}) }
	for i, step := range []struct {
		Command
		want error
	}{
		{report(escrow.MaxCredits - 15), nil},
		{report(6), ErrNotCounted},
		{&Settle{ID: id, Costs: []int64{16}}, ErrNotCounted},
		{&Settle{ID: id, Costs: []int64{15}}, nil},
		{report(1), ErrNotCounted},
	} {
		if err := j.apply(step.Command).Results[0].Err; !errors.Is(err, step.want) {
			t.Errorf("step %d: got %v, want %v", i, err, step.want)
		}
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
