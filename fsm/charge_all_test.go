package fsm

import (
	"bytes"
	"errors"
	"slices"
	"strings"
	"testing"

	"pgregory.net/rapid"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/internal/testing/property"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

var leaking = strategy.Params{Name: strategy.Leaky, Limit: 10, Period: 1000, MaxDelay: 250}

// A Stack gets the same decisions as separate checks of its parts. If it is admitted, it leaves the
// same state as those checks. Otherwise it leaves the same state as denied checks.
func TestStackIsItsChecks(outer *testing.T) {
	property.Check(outer, func(t *rapid.T) {
		shared := fixed("fair", 20, 1000)
		shared.Kind = policy.FairShare
		all := []policy.Policy{drawRated(t, "a"), drawRated(t, "b"), rated("leaky", leaking), shared}
		stacked, single := newJournal(outer, DefaultSettings(), all...), newJournal(outer, DefaultSettings(), all...)
		for range 12 {
			stacked.now += clock.Millis(rapid.SampledFrom([]int{0, 0, 30, 400}).Draw(t, "later"))
			single.now = stacked.now
			c, needsAny := new(Charge), rapid.Bool().Draw(t, "any")
			var checks, denied []Command
			for _, p := range rapid.Permutation(all).Draw(t, "policies")[:rapid.IntRange(1, 4).Draw(t, "parts")] {
				key, cost := rapid.SampledFrom([]string{"k", "l"}).Draw(t, "key"), rapid.Int64Range(1, 5).Draw(t, "cost")
				c.Parts = append(c.Parts, Part{Policy: p.Name, Key: key, Cost: cost, Alternative: needsAny})
				checks = append(checks, NewCheck(p.Name, cost, key))
				denied = append(denied, NewCheck(p.Name, 1000, key))
			}
			before := bytesOf(outer, single.m.Freeze())
			got, want := stacked.apply(c).Results[0], single.apply(checks...).Results
			charged := needsAny || !slices.ContainsFunc(want, func(r Result) bool { return !r.Decisions[0].Allowed })
			for i, r := range want {
				if g, w := got.Decisions[i], r.Decisions[0]; g.Allowed != w.Allowed || (charged || !w.Allowed) && g != w {
					t.Fatalf("%+v: part %d is %+v, alone %+v", c, i, g, w)
				}
			}
			if !charged {
				var err error
				single.m, err = Restore(bytes.NewReader(before))
				if err != nil {
					t.Fatal(err)
				}
				single.apply(denied...)
			}
		}
	})
}

func TestStackThatFailsChargesNothing(t *testing.T) {
	shared := fixed("fair", 5, 1000)
	shared.Kind = policy.FairShare
	for name, c := range map[string]struct {
		also []Part
		want error // nil: a field is out of range
	}{
		"a typo":                {[]Part{{Policy: "typo", Key: "k", Cost: 1}}, ErrUnknownPolicy},
		"a lock":                {[]Part{{Policy: "lock", Key: "k", Cost: 1}}, ErrUnsupported},
		"two tenants":           {[]Part{{Policy: "fair", Key: "k", Cost: 3}, {Policy: "fair", Key: "l", Cost: 3}}, nil},
		"a sum that is too big": {[]Part{{Policy: "p", Key: "k", Cost: strategy.MaxCost}}, nil},
	} {
		j := newJournal(t, DefaultSettings(), fixed("p", 5, 1000), shared, lockPolicy("lock", 1, false))
		err := j.apply(&Charge{Parts: append([]Part{{Policy: "p", Key: "k", Cost: 1}}, c.also...)}).Results[0].Err
		if _, field := errors.AsType[*FieldError](err); field != (c.want == nil) || !field && !errors.Is(err, c.want) {
			t.Errorf("%s: %v, want %v", name, err, c.want)
		}
		if d, _ := j.m.Peek("p", "k", policy.Requested{}, 0); d.Remaining != 5 {
			t.Errorf("%s: %d of 5 are left", name, d.Remaining)
		}
	}
}

// The costs of parts with the same key add up, credits leased to edges count against a Stack, and a
// retry gets the same response, including its delay.
func TestStackBesideOthers(t *testing.T) {
	j := newJournal(t, DefaultSettings(), fixed("p", 10, 1000), rated("leaky", leaking))
	j.apply(&Exchange{
		EdgeID: "e", Incarnation: 1, Seq: 1, Leases: []LeaseRequest{{Policy: "p", Key: "k", Need: 3, Want: 3}},
	}, NewCheck("leaky", 1, "k"))
	c := &Charge{Parts: []Part{{Policy: "p", Key: "k", Cost: 2}, {Policy: "leaky", Key: "k", Cost: 1}, {Policy: "p", Key: "k", Cost: 2}}}
	res := j.apply(&Idempotent{Key: IdempotencyKey{1}, Command: c}, &Idempotent{Key: IdempotencyKey{1}, Command: c}, c).Results
	if d := res[0].Decisions; d[0].Remaining != 6 || d[2] != d[0] || d[1].Delay != 100 || !slices.Equal(res[1].Decisions, d) {
		t.Errorf("%+v, and repeated %+v", d, res[1].Decisions)
	}
	if d := res[2].Decisions; d[0].Allowed || res[2].Wait == nil || d[0].Remaining != 6 ||
		!d[1].Allowed || d[1].Remaining != 1 || d[1].Delay != 0 {
		t.Errorf("4 of the 3 that are unleased: %+v", d)
	}
}

// After a recovery, a part that is on hold or starts exhausted causes the whole Stack to be denied.
func TestStackDuringRecoveryHold(t *testing.T) {
	shared := fixed("fair", 5, 60_000)
	shared.Kind = policy.FairShare
	j := newJournal(t, DefaultSettings(), fixed("short", 5, 10), fixed("long", 5, 60_000), shared, rated("leaky", leaking))
	j.apply(Recover{Generation: 1 << 40, To: 1000})
	j.now = 1100
	for _, onHold := range []string{"long", "fair", "leaky"} {
		d := j.apply(&Charge{Parts: []Part{{Policy: "short", Key: "k", Cost: 1}, {Policy: onHold, Key: "k", Cost: 1}}}).Results[0].Decisions
		if !d[0].Allowed || d[0].Remaining != 5 || d[1].Allowed || d[1].RetryAfter == 0 {
			t.Errorf("with %s: %+v", onHold, d)
		}
	}
}

// One iteration is an entry with one request under three policies.
func BenchmarkStack(b *testing.B) {
	j := newJournal(b, DefaultSettings(), fixed("user", 1<<50, 1000), fixed("team", 1<<50, 1000), fixed("org", 1<<50, 1000))
	var batch Batch
	batch.Add(&Charge{Parts: []Part{
		{Policy: "user", Key: "ann", Cost: 1}, {Policy: "team", Key: "red", Cost: 1}, {Policy: "org", Key: "acme", Cost: 1},
	}})
	entry := batch.Finish(1, 1)
	b.ReportAllocs()
	for b.Loop() {
		j.index++
		if _, err := j.m.Apply(j.index, entry, true); err != nil {
			b.Fatal(err)
		}
	}
}

// Two parts of one key that are not merged are both counted in the sketch, in either order.
func TestUnmergedPartsShareTheSketch(t *testing.T) {
	for _, incurredFirst := range []bool{false, true} {
		p := fixed("p", 10, 1000)
		p.MaxKeys = 1
		j := newJournal(t, DefaultSettings(), p)
		j.must(NewCheck("p", 1, "first"))
		j.must(&Charge{Parts: []Part{
			{Policy: "p", Key: "k", Cost: 2, Incurred: incurredFirst}, {Policy: "p", Key: "k", Cost: 3, Incurred: !incurredFirst},
		}})
		if d := j.must(NewCheck("p", 1, "k")).Decisions[0]; !d.Overflow || d.Remaining != 4 {
			t.Errorf("after costs of 2 and 3, a check got %+v, want 4 remaining in the sketch", d)
		}
	}
}

// Two parts of one new key need room for only one record, and an unlimited key needs room too.
func TestPartsCountTheirRecords(t *testing.T) {
	const file = `version: 2
policies:
  p: {strategy: gcra, limit: 10, period: 1m, maxKeys: 1, onMaxKeys: deny, patterns: {vip: {unlimited: true}}}
  q: {strategy: gcra, limit: 10, period: 1m, maxKeys: 2, onMaxKeys: deny}
`
	j := newJournal(t, DefaultSettings(), parsePolicyFile(t, file)...)
	parts := []Part{{Policy: "p", Key: "vip", Cost: 1}, {Policy: "p", Key: "k", Cost: 1}}
	if all := j.must(&Charge{Parts: parts}).Decisions; all[1].Allowed {
		t.Errorf("two keys got room for one record: %+v", all)
	}
	parts = []Part{{Policy: "q", Key: "k", Cost: 1}, {Policy: "q", Key: "k", Cost: 1, Shadow: true}, {Policy: "q", Key: "l", Cost: 1}}
	if all := j.must(&Charge{Parts: parts}).Decisions; !all[2].Allowed {
		t.Errorf("two keys got no room for two records: %+v", all)
	}
}

// A part in shadow mode must not block its key under a policy that is enforced.
func TestShadowPartBeginsNoBlock(t *testing.T) {
	p := fixed("p", 10, 1000)
	p.BlockFor = 5000
	j := newJournal(t, DefaultSettings(), p)
	j.must(NewCheck("p", 5, "k"))
	j.must(&Charge{Parts: []Part{{Policy: "p", Key: "k", Cost: 6, Shadow: true}}})
	if d := j.must(NewCheck("p", 1, "k")).Decisions[0]; !d.Allowed {
		t.Errorf("an enforced check got %+v", d)
	}
}

// Every valid charge fits into an Idempotent. A larger one would panic in Encode, and so let a client stop a node.
func TestValidChargeFitsIntoAnEntry(t *testing.T) {
	c := NewCheck(strings.Repeat("p", policy.MaxNameLen), 1, slices.Repeat([]string{strings.Repeat("k", MaxKeyLen)}, MaxCheckKeys)...)
	if err := c.Validate(); err != nil {
		t.Fatalf("the largest check is invalid: %v", err)
	}
	for i := 1; i < len(c.Parts) && c.Validate() == nil; i += 2 {
		if i%128 == 1 {
			Encode(&Idempotent{Command: c})
		}
		c.Parts[i].Cost, c.Parts[i].Requested.Plan = strategy.MaxCost, strings.Repeat("n", policy.MaxPlanNameLen)
	}
	if c.Validate() == nil {
		t.Error("a charge is valid although each of its parts repeats the longest names")
	}
}

// Without an overdraft, the parts of one charge under two policies with one counter must fit together.
func TestPartsWithOneCounterFitTogether(t *testing.T) {
	own, other := fixed("own", 10, 1000), fixed("other", 10, 1000)
	other.Counter = "own"
	j := newJournal(t, DefaultSettings(), own, other)
	for _, step := range []struct {
		cost       int64
		isAdmitted bool
	}{{6, false}, {5, true}, {1, false}} {
		c := &Charge{Parts: []Part{{Policy: "own", Key: "k", Cost: step.cost}, {Policy: "other", Key: "k", Cost: step.cost}}}
		if got := c.Join(j.apply(c).Results[0].Decisions); got.Decision().Allowed != step.isAdmitted {
			t.Fatalf("two costs of %d: got %+v, want admitted = %v", step.cost, got, step.isAdmitted)
		}
	}
	either := &Charge{Parts: []Part{
		{Policy: "own", Key: "l", Cost: 6, Alternative: true}, {Policy: "other", Key: "l", Cost: 6, Alternative: true},
	}}
	if res := j.apply(either).Results[0]; res.Err == nil {
		t.Errorf("two alternatives with one counter: got %+v, want an error", res.Decisions)
	}
}

// A cost that crosses the limit of a leaky bucket waits for its turn, like a cost that fits.
func TestCrossingCostIsPaced(t *testing.T) {
	p := rated("p", strategy.Params{Name: strategy.Leaky, Limit: 1, Period: 1000, MaxDelay: 3000})
	p.Overdraft = true
	j := newJournal(t, DefaultSettings(), p)
	j.apply(NewCheck("p", 2, "k"))
	if d := j.apply(NewCheck("p", 50, "k")).Results[0].Decisions[0]; !d.Allowed || d.Delay != 2000 {
		t.Errorf("got %+v, want an admission after 2000 ms", d)
	}
}
