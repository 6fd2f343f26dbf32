package fsm

import (
	"errors"
	"fmt"
	"strings"
	"testing"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
)

// newSubscriber returns a journal at noon on January 10, in which the key k has 1,000 credits and a period that ends in endsIn ms.
func newSubscriber(t *testing.T, furtherKeys string, endsIn clock.Millis) changeJournal {
	j := newThenJournal(t, allowance+", "+subscriptionKeys+furtherKeys, 1000)
	j.now = in2027(1, 10, 12)
	j.must(subscription(j.now-10*dayMillis, j.now+endsIn, 0, "p"))
	return j
}

// beginPeriod lets two minutes pass, and begins a period with the given end, in which the key k uses one unit.
func (j changeJournal) beginPeriod(end clock.Millis) {
	j.t.Helper()
	j.now += 2 * periodTolerance
	j.must(subscription(j.now, end, 0, "p"))
	j.charge(Part{Cost: 1})
	j.reload()
}

func TestRefundAcrossARenewal(t *testing.T) {
	for _, window := range []string{"period: day", "period: 2s", "strategy: gcra, period: 1m"} {
		j := newSubscriber(t, ", windows: {short: {limit: 500, "+window+"}}", 1000)
		end, before := j.now+1000, j.charge(Part{Cost: 300}).Decision().ChargedAt
		j.now = end
		after := j.charge(Part{Cost: 100}).Decision().ChargedAt
		j.wantAdjusted(refundOf("", 50, before), Adjusted{Amount: 50, ToBalance: 50, CorrectedPeriodEnd: end})
		j.wantAdjusted(refundOf("", 50, after), Adjusted{Amount: 50})
		j.wantSplit(50, 0, 850)
	}
}

func TestRefundAmongWindowsWithTheSameEnd(t *testing.T) {
	j := newSubscriber(t, "", 20*dayMillis)
	end, chargedAt := j.now+20*dayMillis, j.charge(Part{Cost: 300}).Decision().ChargedAt
	j.beginPeriod(end)
	first := j.now
	j.wantAdjusted(refundOf("", 1, chargedAt), Adjusted{Amount: 1, ToBalance: 1, WindowEnded: true, CorrectedPeriodEnd: first})
	j.beginPeriod(end)
	j.wantAdjusted(refundOf("", 250, chargedAt), Adjusted{Amount: 250, ToBalance: 199, WindowEnded: true, CorrectedPeriodEnd: first})

	j.beginPeriod(end) // The window of the charge is no longer kept.
	j.charge(Part{Cost: 60})
	j.wantAdjusted(refundOf("", 40, chargedAt), Adjusted{WindowEnded: true})
	j.wantSplit(61, 0, 1000)
}

func TestRefundOfChargesInTheMillisecondOfAChange(t *testing.T) {
	j := newSubscriber(t, "", 20*dayMillis)
	j.charge(Part{Cost: 10})
	j.now += oneHour
	before := j.charge(Part{Cost: 10}).Decision().ChargedAt
	j.must(subscription(j.now, j.now+30*dayMillis, 0, "p"))
	after := j.charge(Part{Cost: 10}).Decision().ChargedAt
	j.wantAdjusted(refundOf("", 3, before), Adjusted{Amount: 3, WindowEnded: true, CorrectedPeriodEnd: j.now})
	j.wantAdjusted(refundOf("", 4, after), Adjusted{Amount: 4})
}

func TestRefundOfADailyAllowanceUnderAMonthlyCap(t *testing.T) {
	j := newThenJournal(t, "limit: 100, period: day, then: credits, windows: {cap: {limit: 400, period: month}}", 1000)
	j.now = in2027(1, 10, 12)
	j.charge(Part{Cost: 150})
	j.now += dayMillis
	chargedAt := j.charge(Part{Cost: 150}).Decision().ChargedAt
	j.wantAdjusted(refundOf("", 70, chargedAt), Adjusted{Amount: 70, ToBalance: 50})
	j.wantSplit(80, 0, 950)
}

func TestRefundOfAFutureCharge(t *testing.T) {
	for definition, lead := range map[string]clock.Millis{"limit: 100, period: 10s": 10_000, gcraPerDay: maxChargeLead + 1} {
		j := newChangeJournal(t, definition)
		j.spend("k", 10)
		if err := j.apply(refundOf("", 10, int64(j.now+lead))).Results[0].Err; !strings.Contains(fmt.Sprint(err), "charged_at_ms") {
			t.Errorf("%s: %v", definition, err)
		}
		j.wantAdjusted(refundOf("", 10, int64(j.now+1)), Adjusted{Amount: 10})
	}
}

func TestRefundOfAForgottenChargeTakesNothing(t *testing.T) {
	const month, lifetime = "limit: 100, period: month, " + subscriptionKeys, "limit: 100, period: never"
	for name, tt := range map[string]struct{ before, after string }{
		"billing periods": {perWeek, month},
		"lifetime":        {perWeek, lifetime},
		"fair share":      {perDay, fairPerDay},
		"rate":            {perDay, gcraPerDay},
	} {
		j := newChangeJournal(t, tt.before)
		chargedAt := j.charge(Part{Cost: 10}).Decision().ChargedAt
		j.pass(1000)
		j.change(tt.after)
		j.pass(oneHour)
		j.charge(Part{Cost: 50})
		j.reload()
		if got := j.must(refundOf("", 10, chargedAt)).Adjusted; *got != (Adjusted{WindowEnded: true}) {
			t.Errorf("%s: %+v", name, got)
		}
	}
}

func TestRefundUnderALogKeepsLaterCharges(t *testing.T) {
	j := newChangeJournal(t, logPerDay)
	first := j.charge(Part{Cost: 10}).Decision().ChargedAt
	j.now += oneHour
	j.charge(Part{Cost: 30})
	j.wantAdjusted(refundOf("", 10, first), Adjusted{Amount: 10})
	j.now = clock.Millis(first) + dayMillis
	if used := j.statusOf("p").Used; used != 30 {
		t.Errorf("%d units count a day after the refunded charge, want 30", used)
	}
}

func TestRefundUnderASlidingWindowAwaitsTheReportOfItsCharge(t *testing.T) {
	for _, name := range []string{"slidingWindow", "slidingWindowLog"} {
		j := newKeyJournal(t, "strategy: "+name+", limit: 1000, period: 1m")
		j.run(&Charge{Parts: []Part{{Policy: "p", Key: "k", Cost: 30}}})
		j.now += 20_000
		start := j.leaseFor("e", "p", 0, 0, 0, 100).Window.Start
		refund := refundOf("job", 2, int64(j.now))
		if res := j.run(refund); res.Wait == nil {
			t.Fatalf("%s: the refund has returned %+v", name, res.Adjusted)
		}
		j.leaseFor("e", "p", start, 2, 98, 0)
		if got := j.run(refund).Adjusted; got == nil || got.Amount != 2 || j.describe("k").Used != 30 {
			t.Errorf("%s: after the report, the refund has returned %+v, and the status is %+v", name, got, j.describe("k"))
		}
	}
}

func TestRefundSkipsAWindowThatWasAddedLater(t *testing.T) {
	j := newChangeJournal(t, perDay)
	chargedAt := j.charge(Part{Cost: 10}).Decision().ChargedAt
	j.pass(1000)
	j.change(perDay + ", windows: {month: {limit: 5000, period: month}}")
	j.charge(Part{Cost: 50})
	j.must(refundOf("", 10, chargedAt))
	if s := j.statusOf("p"); s.Used != 50 || s.Windows[0].Used != 50 {
		t.Errorf("the key has used %d units, and %d in the new window, want 50 and 50", s.Used, s.Windows[0].Used)
	}
}

func TestRefundWaitsForTheReportsOfAnEndedPeriod(t *testing.T) {
	j := newAssumingJournal(t, "  p: {"+largeQuota+"}")
	j.now = in2027(2, 1, 0) - 1000
	e, chargedAt := j.leaseAndCrash("a"), int64(j.now)
	j.now += 1000
	if res := j.must(refundOf("job", 60, chargedAt)); res.Wait == nil {
		t.Fatalf("the refund has returned %+v", res.Adjusted)
	}
	if err := j.report(e, 70, 0); err != nil {
		t.Fatal(err)
	}
	if got := j.must(refundOf("job", 60, chargedAt)).Adjusted; got == nil || got.Amount != 60 {
		t.Errorf("after the report, the refund has returned %+v", got)
	}
}

func TestRefundOfAnEnvoyJustAfterAPeriod(t *testing.T) {
	j := newSubscriber(t, "", 1000)
	j.charge(Part{Cost: 150})
	j.now += 1000
	end := j.now
	j.charge(Part{Cost: 15})
	byEnvoy := func(n int64) *AdjustKey {
		return &AdjustKey{Policy: "p", Key: "k", Kind: Refund, Amount: n, ByEnvoy: true}
	}
	j.wantAdjusted(byEnvoy(10), Adjusted{Amount: 10})
	j.wantAdjusted(byEnvoy(40), Adjusted{Amount: 40, ToBalance: 40, WindowEnded: true, CorrectedPeriodEnd: end})
	j.now += ReservationRetention
	j.wantAdjusted(byEnvoy(40), Adjusted{Amount: 5})
}

func TestKeyWithoutRoomHasNothingToRefund(t *testing.T) {
	for _, mode := range []string{"sketch", "allow"} {
		j := newChangeJournal(t, perDay+", maxKeys: 1, onMaxKeys: "+mode)
		if all := j.must(NewCheck("p", 1, "first", "second")).Decisions; all[0].ChargedAt == 0 || !all[1].Allowed || all[1].ChargedAt != 0 {
			t.Errorf("%s: %+v", mode, all)
		}
	}
}

// The decision reports the week, which began in the month before.
func TestRefundOfCreditsUnderALongerWindow(t *testing.T) {
	j := newThenJournal(t, allowance+", windows: {week: {limit: 400, period: week}}", 1000)
	j.now = in2027(4, 1, 12)
	j.wantAdjusted(refundOf("", 300, j.charge(Part{Cost: 300}).Decision().ChargedAt), Adjusted{Amount: 300, ToBalance: 200})
}

func TestLateRefundReportsOnlyWhatWasGivenBack(t *testing.T) {
	j := newSubscriber(t, "", 1000)
	end, chargedAt := j.now+1000, j.charge(Part{Cost: 130}).Decision().ChargedAt
	j.must(&AdjustKey{Policy: "credits", Key: "k", Kind: Refund, Amount: 20})
	j.now += oneHour
	j.wantAdjusted(refundOf("", 40, chargedAt), Adjusted{Amount: 20, ToBalance: 10, WindowEnded: true, CorrectedPeriodEnd: end})
}

func TestExpiredEstimateKeepsItsCredits(t *testing.T) {
	j := newThenJournal(t, allowance, 1000)
	id := j.must(estimated(200, Part{Policy: "p", Key: "k", Cost: 300})).Reservation.ID
	j.now += 1000
	j.sweepAll()
	j.must(paymentOf("gift", 1))
	j.charge(Part{Cost: 1})
	j.must(&Settle{ID: id, Costs: []int64{0}})
	j.wantSplit(1, 0, 1000)
}

func TestSettlementFailsIfItsPaidWindowIsGone(t *testing.T) {
	for name, change := range map[string]func(changeJournal){
		"another period": func(j changeJournal) { j.put("p: {limit: 100, period: week, then: credits}"); j.now++ },
		"a deletion":     func(j changeJournal) { j.must(Policies{Delete: []string{"p"}}); j.now++ },
		"three periods": func(j changeJournal) {
			for range keptPeriods + 1 {
				j.beginPeriod(in2027(2, 10, 0))
			}
		},
	} {
		j := newSubscriber(t, "", dayMillis)
		id := j.must(estimated(oneHour, Part{Policy: "p", Key: "k", Cost: 400})).Reservation.ID
		change(j)
		j.reload()
		for _, c := range []Command{&Settle{ID: id, Costs: []int64{0}}, &Settle{ID: id, Costs: []int64{900}}, &CancelReservation{ID: id}} {
			if err := j.apply(c).Results[0].Err; !errors.Is(err, ErrNotCounted) {
				t.Errorf("%s: %+v: %v", name, c, err)
			}
		}
		j.must(&Settle{ID: id, Costs: []int64{400}})
	}
}

func TestExcessCannotSaturateAnEndedPeriod(t *testing.T) {
	j := newSubscriber(t, "", 1000)
	j.charge(Part{Cost: 10})
	id := j.must(estimated(oneHour, Part{Policy: "p", Key: "k", Cost: 1})).Reservation.ID
	j.now += 1000
	if err := j.apply(&Settle{ID: id, Costs: []int64{int64(escrow.MaxCredits)}}).Results[0].Err; !errors.Is(err, ErrNotCounted) {
		t.Errorf("got %v", err)
	}
}

func TestExcessOfAShadowPartDoesNotDraw(t *testing.T) {
	for pause, used := range map[clock.Millis]escrow.Credits{0: 130, 1000: 0} {
		j := newSubscriber(t, "", 1000)
		id := j.must(estimated(oneHour, Part{Policy: "p", Key: "k", Cost: 50, Shadow: true})).Reservation.ID
		j.now += pause
		j.reload()
		j.must(&Settle{ID: id, Costs: []int64{130}})
		j.wantSplit(used, 0, 1000)
	}
}
