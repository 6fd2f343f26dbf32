package fsm

import (
	"slices"
	"strings"
	"testing"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/internal/strategy"
)

// TestBalancesAreLostOnlyWithConsent changes a balance of which nothing was spent yet.
func TestBalancesAreLostOnlyWithConsent(t *testing.T) {
	const balance = "limit: 0, period: never"
	for after, isLost := range map[string]bool{
		deletion: true, perMonth: true, perSecond: true, gcraPerDay: true, balance + ", counter: other": true,
		balance + ", overdraft: true, maxKeys: 1":             false,
		balance + ", shadow: true":                            false,
		balance + ", windows: {day: {limit: 10, period: 1d}}": false,
	} {
		t.Run(after, func(t *testing.T) {
			j := newChangeJournal(t, balance)
			j.must(&AdjustKey{Policy: "p", Key: "ann", Kind: TopUp, Amount: 500})
			j.pass(10_000 * oneHour)
			effects := j.plan(after)
			if needsConsent := len(effects) > 0 && effects[0].NeedsConsent; needsConsent != isLost {
				t.Errorf("the plan has the effects %+v; want consent: %v", effects, isLost)
			}
			j.change(after)
			j.pass(oneHour)
			j.change(balance)
			if isLost {
				j.wantLeft("ann", 0)
			} else {
				j.wantLeft("ann", 500)
			}
		})
	}
}

// A balance that is added long after a recovery serves at once, unless it shares the count of one that is still held.
func TestBalanceAddedAfterARecovery(t *testing.T) {
	for _, tt := range []struct {
		policy string
		after  clock.Millis
		left   int
		reason strategy.Reason
	}{
		{"added: {limit: 5, period: never}", 30 * dayMillis, 0, strategy.ReasonRecovering},
		{"added: {limit: 5, period: never}", 32 * dayMillis, 5, strategy.ReasonInsufficientBalance},
		{"added: {limit: 5, period: never, counter: p}", 32 * dayMillis, 0, strategy.ReasonRecovering},
		{"p: {limit: 6, period: never}", 32 * dayMillis, 0, strategy.ReasonRecovering},
	} {
		j := newHoldJournal(t, "{limit: 5, period: never}")
		j.recoverAt(j.now, false)
		j.now += tt.after
		put := policiesOfFile(t, "  "+tt.policy)
		j.must(Policies{Put: put})
		j.expectLeft("k", 0, strategy.ReasonRecovering)
		j.p = put[0]
		j.expectLeft("k", tt.left, tt.reason)
	}
}

func TestBalancesAreLoweredOnlyWithConsent(t *testing.T) {
	const before = `limit: 100, period: never, plans: {pro: {limit: 200}, max: {limit: 300}}, patterns: {"vip:*": {limit: 400}}`
	j := newChangeJournal(t, before)
	j.must(&SetKeys{Policy: "p", Changes: []KeyChange{{Key: "bob", Fields: FieldPlan, Record: KeyRecord{Plan: "pro"}}}})
	for _, key := range []string{"ann", "bob", "vip:cem"} {
		j.must(&AdjustKey{Policy: "p", Key: key, Kind: TopUp, Amount: 500})
	}
	v := j.m.Freeze()
	defer v.Release()
	for _, tt := range []struct {
		from, to string
		keys     int
	}{
		{"100", "99", 1}, {"400", "399", 1}, {"vip", "other", 1},
		{"200", "199", 3}, {"300", "299", 2}, // Requests may name a plan for the keys without a record.
		{"100", "101", 0}, {"200", "201", 0}, {"400", "401", 0},
	} {
		var want []UsageEffect
		if tt.keys > 0 {
			want = []UsageEffect{{Policy: "p", LoweredBalances: tt.keys, NeedsConsent: true}}
		}
		if _, got := v.PlanConsent(j.command(strings.Replace(before, tt.from, tt.to, 1))); !slices.Equal(got, want) {
			t.Errorf("from %s to %s: got %+v, want %+v", tt.from, tt.to, got, want)
		}
	}
}

// Envoy's call does not say whether its cost is spent, and a wrong guess would turn denied requests into debts.
func TestRuleForABalanceSaysWhenItCharges(t *testing.T) {
	const balance = "limit: 0, period: never"
	for _, choice := range []string{"", ", prepaid: true", ", postpaid: true"} {
		for _, isRuleFirst := range []bool{false, true} {
			j := newChangeJournal(t, perMonth)
			rules := parsePolicyFile(t, "version: 2\ndomains: {shop: {user: {policy: p"+choice+"}}}")
			first, second := j.command(balance), Policies{Put: rules}
			if isRuleFirst {
				first, second = second, first
			}
			j.must(first)
			j.pass(1)
			err := j.apply(second).Results[0].Err
			if (err != nil) != (choice == "") || err != nil && !strings.Contains(err.Error(), "postpaid: true") {
				t.Errorf("the rule has %q, and comes first: %v: got %v", choice, isRuleFirst, err)
			}
		}
	}
}

// A sketch's estimate never becomes a customer's debt, whether it is from the balance or from the quota that the policy was before.
func TestBalanceUsesNoSketch(t *testing.T) {
	const balance = "limit: 0, period: never, maxKeys: 1"
	for _, before := range []string{balance, perMonth + ", maxKeys: 1, fleetLeases: true"} {
		j := newChangeJournal(t, before)
		j.must(incurred([]Part{{Policy: "p", Key: "ann", Cost: 10}, {Policy: "p", Key: "bob", Cost: 100}}))
		j.apply(&FleetLease{Policy: "p", Key: "bob", Wants: 10}) // The quota's sketch now outlasts the change.
		if isEmpty := j.m.sketches.isEmpty(); isEmpty != (before == balance) {
			t.Errorf("%s: the sketch is empty: %v", before, isEmpty)
		}
		j.change(balance)
		j.now++
		j.must(&AdjustKey{Policy: "p", Key: "bob", Kind: TopUp, Amount: 500})
		j.wantLeft("bob", 500)
	}
}

// A recovery does not turn a window that still had a lease when its policy became a balance into a debt.
func TestBalanceInheritsNoWindowInARecovery(t *testing.T) {
	j := newChangeJournal(t, perMonth)
	j.spend("k", 100)
	j.must(&Exchange{EdgeID: "e", Incarnation: 1, Seq: 1, Leases: []LeaseRequest{{Policy: "p", Key: "k", Need: 10, Want: 10}}})
	j.change("limit: 0, period: never")
	j.pass(1000)
	j.must(Recover{Generation: j.m.NextGeneration(j.now), To: j.now, Reopen: true})
	j.pass(oneHour)
	j.must(&AdjustKey{Policy: "p", Key: "k", Kind: TopUp, Amount: 500})
	j.wantLeft("k", 500)
}
