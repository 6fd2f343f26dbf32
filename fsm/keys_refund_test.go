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

func (j changeJournal) wantUnknownWindow(resetAt int64) {
	j.t.Helper()
	if err := j.apply(refundOf("", 10, resetAt)).Results[0].Err; !strings.Contains(fmt.Sprint(err), "no window of the key") {
		j.t.Errorf("a refund with the reset time %d: %v", resetAt, err)
	}
}

func TestRefundAcrossARenewal(t *testing.T) {
	for _, window := range []string{"period: day", "period: 2s", "strategy: gcra, period: 1m"} {
		j := newSubscriber(t, ", windows: {short: {limit: 500, "+window+"}}", 1000)
		end, resetAt := j.now+1000, j.charge(Part{Cost: 300}).Decision().ResetAt
		j.now = end
		j.charge(Part{Cost: 100})
		j.wantAdjustError(refundOf("", 100, resetAt), ErrUnsupported)
		j.wantAdjusted(refundOf("", 250, resetAt), Adjusted{Amount: 250, ToBalance: 200, CorrectedPeriodEnd: end})
		if got := j.must(refundOf("", 50, int64(end))).Adjusted; got.Amount != 50 || j.statusOf("p").Previous.Used != 0 {
			t.Errorf("%s: the refund that names the period has returned %+v", window, got)
		}
		j.wantSplit(100, 0, 1000)
	}
}

func TestRefundAmongWindowsWithTheSameEnd(t *testing.T) {
	j := newSubscriber(t, "", 20*dayMillis)
	resetAt := j.charge(Part{Cost: 300}).Decision().ResetAt
	j.beginPeriod(clock.Millis(resetAt))
	first := j.now
	j.wantAdjustError(refundOf("", 1, resetAt), ErrUnsupported)
	j.beginPeriod(clock.Millis(resetAt))
	j.wantAdjusted(refundOf("", 250, resetAt), Adjusted{Amount: 250, ToBalance: 200, WindowEnded: true, CorrectedPeriodEnd: first})

	j.beginPeriod(clock.Millis(resetAt)) // The window of the charge is no longer kept.
	j.charge(Part{Cost: 60})
	j.wantAdjustError(refundOf("", 50, resetAt), ErrUnsupported)
	j.wantSplit(61, 0, 1000)
}

// The decision reports the week, which began in the month before.
func TestRefundOfCreditsUnderALongerWindow(t *testing.T) {
	j := newThenJournal(t, allowance+", windows: {week: {limit: 400, period: week}}", 1000)
	j.now = in2027(4, 1, 12)
	j.wantAdjusted(refundOf("", 300, j.charge(Part{Cost: 300}).Decision().ResetAt), Adjusted{Amount: 300, ToBalance: 200})
}

func TestRefundNeedsTheEndOfAWindow(t *testing.T) {
	j := newSubscriber(t, "", 1234)
	end := j.charge(Part{Cost: 50}).Decision().ResetAt
	j.now += oneHour
	for _, resetAt := range []int64{end - 1, end + 1, end + int64(400*dayMillis)} {
		j.wantUnknownWindow(resetAt)
	}
	j.wantAdjusted(refundOf("", 10, end-234), Adjusted{Amount: 10, WindowEnded: true, CorrectedPeriodEnd: clock.Millis(end)})
}

func TestLateRefundReportsOnlyWhatWasGivenBack(t *testing.T) {
	j := newSubscriber(t, "", 1000)
	end := j.charge(Part{Cost: 130}).Decision().ResetAt
	j.must(&AdjustKey{Policy: "credits", Key: "k", Kind: Refund, Amount: 20})
	j.now += oneHour
	j.wantAdjusted(refundOf("", 40, end), Adjusted{Amount: 20, ToBalance: 10, WindowEnded: true, CorrectedPeriodEnd: clock.Millis(end)})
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
