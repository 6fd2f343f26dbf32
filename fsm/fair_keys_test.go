package fsm

import (
	"errors"
	"testing"

	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/escrow/fair"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// newTenantJournal returns a journal with a budget of 100 an hour, of which ann and bob have used 10 each.
func newTenantJournal(t *testing.T) keyJournal {
	j := newKeyJournal(t, "limit: 100, period: 1h, fairShare: true, plans: {gold: {weight: 3}}")
	j.expect("ann", "", 10, 10)
	j.expect("bob", "", 10, 10)
	return j
}

func TestWeightAppliesInTheCurrentWindow(t *testing.T) {
	j := newTenantJournal(t)
	j.set("ann", KeyRecord{Plan: "gold"})
	if s := j.describe("bob"); s.Limit != 25 || s.Used != 10 || s.Remaining != 15 || s.Weight != fair.One || !s.Decision.Allowed {
		t.Errorf("before ann's next request: %+v", s)
	}
	j.expect("bob", "", 99, 15)
	if s := j.describe("bob"); s.Decision.Reason != strategy.ReasonFairShare {
		t.Errorf("at the end of the share: %+v", s)
	}
	j.expect("ann", "", 99, 65)
	newTenantJournal(t).expect("ann", "gold", 99, 65)
}

func TestBlockedTenantHoldsNoShare(t *testing.T) {
	j := newTenantJournal(t)
	j.set("ann", KeyRecord{BlockedUntil: Forever})
	j.set("cy", KeyRecord{BlockedUntil: Forever})
	j.run(incurred([]Part{{Policy: "p", Key: "ann", Cost: 3}, {Policy: "p", Key: "cy", Cost: 2}}))
	j.restart()
	if d := j.decide("ann", ""); d.Reason != strategy.ReasonBlocked {
		t.Errorf("the blocked tenant: %+v", d)
	}
	j.expect("bob", "", 99, 75)
	j.wait(3_600_000)
	j.expect("bob", "", 999, 100)
}

func TestAdjustmentsOfTenants(t *testing.T) {
	j := newTenantJournal(t)
	j.expect("ann", "", 99, 40)
	j.expect("bob", "", 99, 40)
	refunded := j.adjust("ann", Refund, 5)
	j.expect("bob", "", 99, 0)
	j.expect("ann", "", 99, 5)
	reset, again := j.adjust("ann", Reset, 0), j.adjust("ann", Reset, 0)
	j.restart()
	j.expect("ann", "", 99, 50)
	if s := j.describe("ann"); refunded != 5 || reset != 50 || again != 0 || s.Forgiven != 55 || s.Used != 50 {
		t.Errorf("given back: %d, %d and %d, want 5, 50 and 0: %+v", refunded, reset, again, s)
	}
	if err := j.apply(&AdjustKey{Policy: "p", Key: "ann", Kind: TopUp, Amount: 3}).Results[0].Err; !errors.Is(err, ErrUnsupported) {
		t.Errorf("a top-up: %v", err)
	}
	for _, size := range []policy.Size{{Limit: 5}, {Unlimited: true}} {
		c := &SetKeys{Policy: "p", Changes: []KeyChange{{Key: "ann", Fields: FieldLimit, Record: KeyRecord{Size: size}}}}
		if j.apply(c).Results[0].Err == nil {
			t.Errorf("a tenant got the size %+v", size)
		}
	}
}

// A reset waits for the tenant's holders, and a block recalls their credits for the other tenants.
func TestChangesOfTenantsWithLeases(t *testing.T) {
	j := newKeyJournal(t, "limit: 10000, period: 1h, fairShare: true")
	x, window := &Exchange{EdgeID: "e", Incarnation: 1}, j.now
	exchange := func(used, returned, want escrow.Credits) LeaseResponse {
		x.Seq++
		x.Leases = []LeaseRequest{{Policy: "p", Key: "ann", Window: window, Used: used, Returned: returned, Need: want, Want: want}}
		res := j.run(x)
		x.Session = res.Session
		return res.Leases[0]
	}
	exchange(0, 0, 1000)
	if res := j.run(&AdjustKey{Policy: "p", Key: "ann", Kind: Reset}); res.Wait == nil {
		t.Fatalf("the reset did not wait for the holder: %+v", res)
	}
	exchange(300, 700, 0)
	if got := j.adjust("ann", Reset, 0); got != 300 {
		t.Errorf("the reset gave back %d, want 300", got)
	}
	j.now += escrow.RecallTimeout
	if got := exchange(300, 700, 2000); got.Granted != 2000 {
		t.Fatalf("after the reset: %+v", got)
	}
	out := j.apply(&SetKeys{Policy: "p", Changes: []KeyChange{{Key: "ann", Fields: FieldBlock, Record: KeyRecord{BlockedUntil: Forever}}}})
	if len(out.Recalls) != 1 {
		t.Errorf("the block sent the recalls %+v", out.Recalls)
	}
	exchange(400, 1600, 5000)
	if d := j.run(NewCheck("p", 9900, "bob")).Decisions[0]; !d.Allowed || d.Remaining != 0 {
		t.Errorf("the rest of the budget: %+v", d)
	}
}
