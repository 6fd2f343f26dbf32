package fsm

import (
	"strings"
	"testing"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

const (
	prepaid  = "limit: 0, period: never"
	lifetime = "limit: 1000, period: never"
)

// TestBalancesAreLostOnlyWithConsent changes a balance of which nothing was spent yet.
func TestBalancesAreLostOnlyWithConsent(t *testing.T) {
	const balance = "limit: 0, period: never"
	for after, isLost := range map[string]bool{
		deletion: true, perMonth: true, perSecond: true, gcraPerDay: true, balance + ", counter: other": true,
		lifetime: true, balance + ", plans: {pro: {limit: 5}}": true, balance + ", patterns: {vip: {limit: 5}}": true,
		balance + ", overdraft: true, maxKeys: 1":             false,
		balance + ", shadow: true":                            false,
		balance + ", windows: {day: {limit: 10, period: 1d}}": false,
	} {
		t.Run(after, func(t *testing.T) {
			j := newChangeJournal(t, balance)
			j.must(&AdjustKey{Policy: "p", Key: "ann", Kind: TopUp, Amount: 500})
			j.pass(10_000 * oneHour)
			effects := j.preview(after)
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

// The usage under a lifetime allowance does not become a debt of a balance, and the limit in a key's record does not become money.
func TestAllowanceThatBecomesABalance(t *testing.T) {
	j := newChangeJournal(t, lifetime)
	j.must(&SetKeys{Policy: "p", Changes: []KeyChange{{Key: "k", Fields: FieldLimit, Record: KeyRecord{Size: policy.Size{Limit: 2000}}}}})
	j.spend("k", 900)
	j.pass(1)
	if effects := j.preview(prepaid); len(effects) != 1 || !effects[0].NeedsConsent {
		t.Errorf("the plan has the effects %+v, want one that needs consent", effects)
	}
	j.change(prepaid)
	j.pass(1)
	j.must(paymentOf("r", 500))
	j.wantLeft("k", 500)
}

func TestAllowanceDoesNotShareTheCountOfABalance(t *testing.T) {
	j := newChangeJournal(t, prepaid)
	j.must(paymentOf("r", 500))
	j.must(Policies{Put: policiesOfFile(t, "  trial: {"+lifetime+", counter: p}")})
	j.must(NewCheck("trial", 900, "k"))
	j.wantLeft("k", 500)
}

func TestBalanceRefusesLimits(t *testing.T) {
	j := newChangeJournal(t, prepaid)
	j.must(paymentOf("r", 500))
	setSize := func(s policy.Size) Command {
		return &SetKeys{Policy: "p", Changes: []KeyChange{{Key: "k", Fields: FieldLimit, Record: KeyRecord{Size: s}}}}
	}
	for _, c := range []Command{
		setSize(policy.Size{Limit: 1000}), setSize(policy.Size{Unlimited: true}),
		&Charge{Parts: []Part{{Policy: "p", Key: "k", Cost: 1, Limit: 5}}},
		&Charge{Parts: []Part{{Policy: "p", Key: "k", Cost: 1, Requested: policy.Requested{Limit: 1000}}}},
		&AdjustKey{Policy: "p", Key: "k", Kind: TopUp, Amount: 1, Requested: policy.Requested{Limit: 1000}},
	} {
		if err := j.apply(c).Results[0].Err; err == nil || !strings.Contains(err.Error(), "is a prepaid balance") {
			t.Errorf("%+v: got %v, want a refusal", c, err)
		}
	}
	j.wantLeft("k", 500)
}

func TestLifetimeAllowance(t *testing.T) {
	for _, definition := range []string{lifetime, prepaid + ", plans: {pro: {limit: 5}}", prepaid + ", patterns: {vip: {limit: 5}}"} {
		newChangeJournal(t, definition).wantAdjustError(paymentOf("r", 500), ErrUnsupported)
	}
	j := newChangeJournal(t, lifetime)
	j.spend("k", 900)
	for cost, want := range map[int64]strategy.Reason{101: strategy.ReasonInsufficientBalance, 1001: strategy.ReasonTooLarge} {
		d := j.must(NewCheck("p", cost, "k")).Decisions[0]
		if d.Reason != want || d.RetryAfter != 0 || d.ContractRetryAfter() != blockedRetry {
			t.Errorf("a cost of %d: got %+v, want %v without a retry time", cost, d, want)
		}
	}
	j.wantAdjusted(&AdjustKey{Policy: "p", Key: "k", Kind: Reset}, Adjusted{Amount: 900})
	j.wantLeft("k", 1000)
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
		j.must(incurred([]Part{{Policy: "p", Key: "ann", Cost: 10}, {Policy: "p", Key: "bob", Cost: 100, BestEffort: true}}))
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
