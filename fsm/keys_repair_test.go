package fsm

import (
	"errors"
	"testing"

	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// The tests in this file charge the highest possible cost by mistake, and then repair the key.

// mistakes is how often a test repeats a wrong cost. That many of them would overflow an int64.
const mistakes = 1100

// forEachWrongCost runs test for each way to count, under a limit of 10 an hour, and for each way in which a
// cost can exceed the limit. overcharge charges strategy.MaxCost to the key "ann".
func forEachWrongCost(t *testing.T, test func(t *testing.T, j keyJournal, overcharge func())) {
	for name, spec := range map[string]string{
		"window":  "strategy: fixedWindow, limit: 10, period: 1h",
		"month":   "limit: 10, period: month",
		"gcra":    "strategy: gcra, limit: 10, period: 1h",
		"token":   "strategy: tokenBucket, burst: 10, limit: 0.002777, period: 1s",
		"leaky":   "strategy: leakyBucket, limit: 0.002777, period: 1s, maxDelay: 3400s",
		"sliding": "strategy: slidingWindow, limit: 10, period: 1h",
		"log":     "strategy: slidingWindowLog, limit: 10, period: 1h",
		"fair":    "limit: 10, period: 1h, fairShare: true",
		"windows": "strategy: gcra, limit: 100, period: 1h, windows: {hourly: {strategy: fixedWindow, limit: 10, period: 1h}}",
	} {
		t.Run(name+"/incurred", func(t *testing.T) {
			j := newKeyJournal(t, spec)
			test(t, j, func() { j.incur("ann", strategy.MaxCost) })
		})
		if name == "leaky" {
			continue // A leaky bucket serves no reservations.
		}
		t.Run(name+"/settled", func(t *testing.T) {
			j := newKeyJournal(t, spec)
			test(t, j, func() {
				r := reserveOne(j.journal, "p", "ann", 1)
				if r.Reservation == nil {
					t.Fatalf("the reservation was denied: %+v", j.describe("ann"))
				}
				err := j.apply(&Settle{ID: r.Reservation.ID, Costs: []int64{strategy.MaxCost}}).Results[0].Err
				if errors.Is(err, ErrNotCounted) { // The key has usage already.
					j.run(&Settle{ID: r.Reservation.ID, Costs: []int64{1}})
					j.incur("ann", strategy.MaxCost)
				} else if err != nil {
					t.Fatal(err)
				}
			})
		})
	}
}

// incur charges a cost that was already spent, and reports whether it was within the limit. Like a cost that Envoy reports, it may
// take the usage beyond escrow.MaxCredits.
func (j keyJournal) incur(key string, cost int64) bool {
	j.t.Helper()
	return j.run(incurred([]Part{{Policy: "p", Key: key, Cost: cost, BestEffort: true}})).Decisions[0].Allowed
}

// checkAndRestart checks the invariants of the machine, and replaces it with one that is restored from its snapshot.
func (j keyJournal) checkAndRestart() {
	j.t.Helper()
	if err := j.m.Check(); err != nil {
		j.t.Fatal(err)
	}
	j.restart()
}

func TestResetRepairsWrongCosts(t *testing.T) {
	forEachWrongCost(t, func(t *testing.T, j keyJournal, overcharge func()) {
		for i := range mistakes {
			overcharge()
			for range i % 3 {
				j.incur("ann", strategy.MaxCost)
			}
			j.expect("ann", "", 1, 0)
			if amount := j.adjust("ann", Reset, 0); amount < 1 || amount > escrow.MaxCredits {
				t.Fatalf("the reset gave back %d units", amount)
			}
			if i < 3 || i == mistakes-1 {
				j.checkAndRestart()
				j.expect("ann", "", 11, 10)
				j.adjust("ann", Reset, 0)
			}
		}
	})
}

func TestRefundRepairsWrongCosts(t *testing.T) {
	forEachWrongCost(t, func(_ *testing.T, j keyJournal, overcharge func()) {
		for range mistakes {
			overcharge()
			j.adjust("ann", Refund, strategy.MaxCost)
		}
		j.checkAndRestart()
		j.expect("ann", "", 11, 10)
	})
}

func TestUnlimitedKeyIsAdmittedAfterWrongCosts(t *testing.T) {
	forEachWrongCost(t, func(t *testing.T, j keyJournal, overcharge func()) {
		if j.m.lookUpPolicy([]byte("p")).Kind == policy.FairShare {
			t.Skip("a tenant cannot be unlimited")
		}
		overcharge()
		j.set("ann", KeyRecord{Size: policy.Size{Unlimited: true}})
		j.expect("ann", "", 200, 200)
		for range mistakes {
			overcharge()
		}
		j.checkAndRestart()
		j.expect("ann", "", 200, 200)
		if !j.incur("ann", 0) || !j.incur("ann", 1) {
			t.Errorf("an incurred cost is reported as beyond the limit: %+v", j.describe("ann"))
		}

		j.set("ann", KeyRecord{})
		j.expect("ann", "", 1, 0)
		j.adjust("ann", Reset, 0)
		j.expect("ann", "", 11, 10)
	})
}

// A refund of a wrong cost leaves the rest of the count as it was: the usage, the top-ups and the open reservations.
func TestRefundOfWrongCostIsExact(t *testing.T) {
	j := newKeyJournal(t, "strategy: fixedWindow, limit: 100, period: 1h")
	j.expect("ann", "", 7, 7)
	j.adjust("ann", TopUp, 20)
	open := reserveOne(j.journal, "p", "ann", 30)
	for range 3 {
		j.incur("ann", strategy.MaxCost)
		j.adjust("ann", Refund, strategy.MaxCost)
		if s := j.describe("ann"); s.Used != 7 || s.Reserved != 30 || s.Remaining != 83 {
			t.Fatalf("after the refund: %+v", s)
		}
	}
	j.incur("ann", strategy.MaxCost)
	j.adjust("ann", Reset, 0)
	j.run(&Settle{ID: open.Reservation.ID, Costs: []int64{10}})
	j.adjust("ann", TopUp, 5)
	j.checkAndRestart()
	j.expect("ann", "", 200, 115)
}

// The estimates of an unlimited key may add up to more than a ledger can count.
func TestHugeEstimatesOfUnlimitedKey(t *testing.T) {
	j := newKeyJournal(t, "strategy: fixedWindow, limit: 10, period: 1h")
	j.expect("ann", "", 5, 5)
	j.adjust("ann", Reset, 0)
	j.set("ann", KeyRecord{Size: policy.Size{Unlimited: true}})
	var open []Result
	for range 3 * mistakes {
		open = append(open, reserveOne(j.journal, "p", "ann", strategy.MaxCost/2))
	}
	j.adjust("ann", Reset, 0)
	j.checkAndRestart()
	for _, r := range open {
		j.run(&Settle{ID: r.Reservation.ID, Costs: []int64{0}})
	}
	j.checkAndRestart()
	j.set("ann", KeyRecord{})
	j.expect("ann", "", 11, 10)
}

// A holder's totals survive the repair, so that its reports are neither refused nor granted a second time.
func TestRepairKeepsTheTotalsOfHolders(t *testing.T) {
	j := newKeyJournal(t, "strategy: fixedWindow, limit: 1000, period: 1h")
	var h escrow.Holding
	var session escrow.HolderID
	var seq uint64
	exchange := func(want escrow.Credits) {
		t.Helper()
		seq++
		res := j.run(&Exchange{EdgeID: "edge", Incarnation: 1, Session: session, Seq: seq, Leases: []LeaseRequest{
			{Policy: "p", Key: "ann", Window: h.Window.Start, Used: h.Used, Need: want, Want: want},
		}})
		if err := res.Leases[0].Err; err != nil {
			t.Fatal(err)
		}
		session, h.Window, h.Granted = res.Session, res.Leases[0].Window, res.Leases[0].Granted
	}
	exchange(100)
	h.Used = 40
	exchange(0)
	for range 3 {
		j.incur("ann", strategy.MaxCost)
		j.run(&AdjustKey{Policy: "p", Key: "ann", Kind: Reset, NoWait: true})
		j.checkAndRestart()
	}
	h.Used = 100
	exchange(0)
	if s := j.describe("ann"); h.Granted != 100 || s.Used != 60 || s.Leased != 0 {
		t.Fatalf("the holder has %+v, and the key %+v", h, s)
	}
	j.expect("ann", "", 1000, 940)
}

func TestResetsOfTenantWithHugeLimit(t *testing.T) {
	j := newKeyJournal(t, "limit: 4000000000000000, period: 1h, fairShare: true")
	for range 5 {
		j.incur("ann", strategy.MaxCost)
		j.adjust("ann", Reset, 0)
		j.checkAndRestart()
		if s := j.describe("ann"); s.Used != 0 || !s.Decision.Allowed {
			t.Fatalf("after the reset: %+v", s)
		}
	}
}

func TestWrongCostInTheSketch(t *testing.T) {
	j := newKeyJournal(t, "strategy: fixedWindow, limit: 10, period: 1h, maxKeys: 1, plans: {vip: {unlimited: true}}")
	j.expect("first", "", 1, 1)
	j.incur("ann", strategy.MaxCost)
	j.expect("ann", "", 1, 0)
	j.expect("ann", "vip", 20, 20)
	j.set("ann", KeyRecord{Note: "has room"})
	j.adjust("ann", Reset, 0)
	j.expect("ann", "", 11, 10)
}
