package fsm

import (
	"errors"
	"fmt"
	"strings"
	"testing"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

const subscriptionKeys = "billingPeriods: true, plans: {pro: {limit: 100}}"

// subscription returns the command that gives the key "k" the plan pro and a period, under each of the policies.
func subscription(start, end, eventTime clock.Millis, policies ...string) *SetKeys {
	c := new(SetKeys)
	for _, name := range policies {
		c.Changes = append(c.Changes, KeyChange{
			Policy: name, Key: "k", Fields: FieldPlan | FieldPeriod, Record: KeyRecord{Plan: "pro", PeriodStart: start, PeriodEnd: end},
			EventTime: eventTime,
		})
	}
	return c
}

// newFreeUser returns a journal at noon on January 10, in which the key "k" has used 4 units.
func newFreeUser(t *testing.T, furtherKeys string) calendarJournal {
	j := newCalendarJournal(t, DefaultSettings(), subscriptionKeys+furtherKeys)
	j.use("k", 4)
	j.now = in2027(1, 10, 12)
	return j
}

// setPeriod gives the key "k" the plan pro and a period, and restores the machine from a snapshot.
func (j calendarJournal) setPeriod(start, end clock.Millis) {
	j.t.Helper()
	j.must(subscription(start, end, 0, "p"))
	j.reload()
}

// endWindowOfOtherKey ends a window now, and lets a day pass. All ledgers that are opened afterwards start no earlier than that end.
func (j calendarJournal) endWindowOfOtherKey() {
	j.t.Helper()
	other := subscription(j.now, j.now+30*dayMillis, 0, "p")
	other.Changes[0].Key = "other"
	j.use("other", 1)
	j.must(other)
	j.now += dayMillis
	j.sweepAll()
}

func (j calendarJournal) status(key string) KeyStatus {
	j.t.Helper()
	s, err := j.m.Keys().Describe("p", key, policy.Requested{}, j.now)
	if err != nil {
		j.t.Fatal(err)
	}
	return s
}

func TestLaterPeriodBeginsAWindowOnce(t *testing.T) {
	j := newFreeUser(t, "")
	paidAt, renewal := j.now, in2027(2, 10, 12)
	j.now += 2 * dayMillis // The event is late, and the free month lasts until it arrives.
	arrival := j.now
	if changed := j.apply(subscription(paidAt, renewal, paidAt, "p")).ChangedKeys; len(changed) != 1 {
		t.Errorf("the cached denials of %v end, want those of the key", changed)
	}
	j.expect(j.now, "k", 99, renewal)
	j.expect(j.now, "other", 9, in2027(2, 1, 0))
	j.now = in2027(2, 9, 0)
	j.setPeriod(paidAt, renewal)
	j.expect(j.now, "k", 98, renewal)
	j.expectPrevious("k", usedIn(in2027(1, 1, 0), arrival, 4))
	j.expect(renewal, "k", 99, in2027(3, 10, 12))
	j.expectPrevious("k", usedIn(arrival, renewal, 2))
}

func TestWindowKeepsItsUsageUnlessItBeginsLater(t *testing.T) {
	start, end := in2027(1, 10, 12), in2027(2, 10, 12)
	for _, c := range []struct {
		start, end clock.Millis
		remaining  int64
	}{
		{start, end + 10*dayMillis, 92},
		{start, end - 10*dayMillis, 92},
		{start - 5*dayMillis, end, 92},
		{start + periodTolerance, end + 1, 92},
		{start + periodTolerance + 1, end + 1, 99},
	} {
		j := newFreeUser(t, "")
		j.setPeriod(start, end)
		j.now = in2027(1, 20, 0)
		j.endWindowOfOtherKey()
		j.use("k", 7)
		j.now++
		j.setPeriod(c.start, c.end)
		j.expect(j.now, "k", c.remaining, c.end)
		j.now = c.end - 1
		j.sweepAll()
		j.expect(j.now, "k", c.remaining-1, c.end)
	}
}

func TestEndedPeriodsKeepTheBoundsThatTheyHad(t *testing.T) {
	j := newCalendarJournal(t, DefaultSettings(), subscriptionKeys)
	first := usedIn(in2027(1, 5, 7), in2027(2, 5, 7), 3)
	j.setPeriod(first.Start, first.End)
	j.use("k", 3)
	j.now = in2027(2, 20, 0)
	j.setPeriod(in2027(2, 15, 0), in2027(3, 25, 0))
	j.expectPrevious("k", first)
	j.now = in2027(3, 20, 0)
	j.expectPrevious("k", first)

	j.endWindowOfOtherKey()
	j.use("k", 5)
	j.now++
	j.setPeriod(j.now, j.now+dayMillis)
	if got, want := j.status("k").Previous.PeriodUsage, usedIn(in2027(2, 15, 0), j.now, 5); got != want {
		t.Errorf("the period that was ended early is %#v, want %#v", got, want)
	}
}

func TestPeriodsThatHavePassedOrAreAboutToBegin(t *testing.T) {
	j := newFreeUser(t, "")
	j.setPeriod(in2027(1, 7, 3)-365*dayMillis, in2027(1, 7, 3)-334*dayMillis)
	j.expect(j.now, "k", 99, in2027(2, 7, 3))
	j.now += dayMillis
	start := j.now + maxPeriodLead
	j.setPeriod(start, in2027(2, 11, 0))
	j.expect(j.now, "k", 99, in2027(2, 11, 0))
	j.now++
	j.setPeriod(start, in2027(2, 12, 0))
	j.expect(start, "k", 98, in2027(2, 12, 0))
}

func TestWindowThatHasJustBegunEndsAfterOneMillisecond(t *testing.T) {
	j := newCalendarJournal(t, DefaultSettings(), subscriptionKeys)
	j.now = in2027(2, 1, 0)
	j.use("k", 4)
	j.setPeriod(j.now+maxPeriodLead, in2027(2, 10, 0))
	j.setPeriod(j.now+maxPeriodLead, in2027(2, 11, 0))
	j.expect(j.now+1, "k", 99, in2027(2, 11, 0))
	if got := j.status("k").Previous; got.Used != 4 || got.End != j.now || got.Start >= got.End {
		t.Errorf("the previous period is %+v", got)
	}
}

func TestCancellationGivesNoQuota(t *testing.T) {
	j := newFreeUser(t, "")
	end := in2027(2, 10, 12)
	j.setPeriod(j.now, end)
	j.use("k", 3)
	j.now = in2027(2, 5, 0)
	j.must(&SetKeys{Policy: "p", Changes: []KeyChange{{Key: "k", Fields: PlanAndExceptions}}})
	j.expect(j.now, "k", 6, end)
	j.expect(end, "k", 9, in2027(3, 10, 12))

	j.must(&SetKeys{Policy: "p", Changes: []KeyChange{{Key: "k", Fields: FieldPeriod}}})
	j.expect(j.now, "k", 8, in2027(3, 1, 0))
}

func TestSimultaneousPeriodsApplyInAnyOrder(t *testing.T) {
	now := in2027(1, 10, 12)
	events := []*SetKeys{
		subscription(now-dayMillis, now+40*dayMillis, now, "p"), subscription(now, now+7*dayMillis, now, "p"),
		subscription(now, now+30*dayMillis, now, "p"),
	}
	for _, order := range [][]int{{0, 1, 2}, {2, 1, 0}, {1, 2, 0}, {0, 2, 1}} {
		j := newFreeUser(t, "")
		for _, i := range order {
			j.must(events[i])
		}
		j.expect(now, "k", 99, now+30*dayMillis)
	}
}

func TestImplausiblePeriodChangesNothing(t *testing.T) {
	j := newFreeUser(t, "")
	end := in2027(2, 10, 12)
	for _, c := range []struct {
		start, end clock.Millis
		want       string
	}{
		{0, end, "period_start_ms: .*together"},
		{j.now, 0, "period_end_ms: .*together"},
		{j.now / 1000, end / 1000, "period_start_ms: .*not seconds"},
		{j.now, end / 1000, "period_end_ms: .*after"},
		{j.now, j.now, "period_end_ms: .*after"},
		{j.now, j.now + maxPeriodLength + 1, "period_end_ms: .*100 years"},
		{j.now + maxPeriodLead + 1, end, "period_start_ms: .*5 minutes"},
	} {
		field, text, _ := strings.Cut(c.want, ".*")
		err := fmt.Sprint(j.apply(subscription(c.start, c.end, j.now, "p")).Results[0].Err)
		if !strings.HasPrefix(err, field) || !strings.Contains(err, text) {
			t.Errorf("from %d to %d: got %s, want %s", c.start, c.end, err, c.want)
		}
	}
	j.must(SetBounds{1})
	if j.apply(subscription(j.now, end, j.now, "p")).Results[0].Err == nil {
		t.Error("a record was stored beyond the maximum state size")
	}
	j.expect(j.now, "k", 5, in2027(2, 1, 0))
}

func TestPeriodNeedsAPolicyThatFollowsIt(t *testing.T) {
	for _, definition := range []string{"strategy: gcra, period: 1s", "period: day", "period: month"} {
		j := newFreeUser(t, "")
		j.must(Policies{Put: policiesOfFile(t, fmt.Sprintf("  q: {limit: 5, plansFrom: q, plans: {pro: {limit: 9}}, %s}", definition))})
		err := j.apply(subscription(j.now, j.now+dayMillis, j.now, "p", "q")).Results[0].Err
		if !strings.Contains(fmt.Sprint(err), `unless policy "q" has period: month and billingPeriods: true`) || j.status("k").Used == 0 {
			t.Errorf("%s: got %v, and the key has used %d", definition, err, j.status("k").Used)
		}
	}
}

func TestPeriodOfAFurtherWindow(t *testing.T) {
	j := calendarJournal{newJournal(t, DefaultSettings()), "  p: {limit: 100, period: day, plans: {pro: {}}, windows: {month: {%s}}}"}
	j.now = in2027(1, 10, 0)
	j.put("limit: 10, period: month, billingPeriods: true")
	j.use("k", 10)
	j.now = in2027(1, 10, 12)
	j.setPeriod(j.now, in2027(2, 10, 12))
	j.expect(j.now, "k", 9, in2027(2, 10, 12))
	if s := j.status("k"); s.Used != 11 || !j.m.lookUpPolicy([]byte("p")).CountsAtOwner() {
		t.Errorf("the day has used %d units, want 11 that are counted at the owner", s.Used)
	}
}

func TestReservationsAndTopUpsFollowTheirWindow(t *testing.T) {
	j := newFreeUser(t, "")
	start := j.now
	j.setPeriod(start, start+7*dayMillis)
	j.must(paymentOf("gift", 50))
	j.must(paymentOf("second gift", 20))
	reserve := func() string {
		return j.must(estimated(60_000, Part{Policy: "p", Key: "k", Cost: 30})).Reservation.ID
	}
	moved := reserve()
	j.now++
	j.setPeriod(start, start+45*dayMillis)
	j.must(&Settle{ID: moved, Costs: []int64{5}})
	j.must(chargebackOf("gift"))
	j.expect(start+44*dayMillis, "k", 114, start+45*dayMillis)
	if !j.must(paymentOf("second gift", 20)).Adjusted.Repeated {
		t.Error("a reference was forgotten before the end of its window")
	}

	ended := reserve()
	j.now++
	j.setPeriod(j.now, j.now+dayMillis)
	j.must(&Settle{ID: ended, Costs: []int64{2}})
	if !j.must(chargebackOf("second gift")).Adjusted.WindowEnded {
		t.Error("a top-up has outlasted its window")
	}
	j.expect(j.now, "k", 99, j.now+dayMillis)
	want := usedIn(start, j.now, 8)
	want.ToppedUp = 20
	j.expectPrevious("k", want)
}

func TestRefundFindsItsWindowAfterTheEndHasMoved(t *testing.T) {
	for _, further := range []string{"", ", windows: {burst: {strategy: gcra, limit: 1000, period: 1s}}"} {
		j := newFreeUser(t, further)
		charge := func() int64 { return j.must(NewCheck("p", 5, "k")).Decisions[0].ChargedAt }
		start, free := j.now, charge()
		var paid []int64
		for _, days := range []clock.Millis{30, 20, 35} {
			j.now += oneHour
			j.setPeriod(start, start+days*dayMillis)
			paid = append(paid, charge())
		}
		j.must(refundOf("", 5, free))
		for i, chargedAt := range paid {
			j.must(refundOf("", 2, chargedAt))
			if got, want := j.status("k").Used, escrow.Credits(13-2*i); got != want {
				t.Errorf("with %q, %d units are used after refund %d, want %d", further, got, i, want)
			}
		}
	}
}

// The decisions report the further window, which began before the period.
func TestRefundOnTheFirstDayReachesTheNewWindow(t *testing.T) {
	for _, window := range []string{"period: day", "period: 1h", "strategy: gcra, period: 1m"} {
		for _, recovers := range []bool{false, true} {
			j := newFreeUser(t, ", windows: {short: {limit: 6, "+window+"}}")
			j.setSize("p", "k", policy.Size{Limit: 100})
			earlier := j.must(NewCheck("p", 1, "k")).Decisions[0].ChargedAt
			j.now += dayMillis + 1000
			j.setPeriod(j.now, j.now+30*dayMillis)
			later := j.must(NewCheck("p", 6, "k")).Decisions[0].ChargedAt
			if recovers {
				j.must(Recover{Generation: 1 << 40, To: j.now + 1})
				j.must(Reopen{All: true})
			}
			j.must(refundOf("", 1, earlier))
			before := j.status("k").Used
			j.must(refundOf("", 6, later))
			if used := j.status("k").Used; before != 6 || used != 0 {
				t.Errorf("%s, recovered: %t: the new window has used %d units and then %d, want 6 and 0", window, recovers, before, used)
			}
		}
	}
}

// The decision reports the week. It ends together with the calendar month that the subscription has replaced.
func TestRefundWhileAFurtherWindowBinds(t *testing.T) {
	j := newFreeUser(t, ", windows: {week: {limit: 6, period: week}}")
	j.setPeriod(j.now, in2027(2, 10, 12))
	j.now = in2027(1, 28, 0)
	j.endWindowOfOtherKey()
	chargedAt := j.must(NewCheck("p", 6, "k")).Decisions[0].ChargedAt
	j.must(refundOf("", 4, chargedAt))
	j.must(refundOf("", 1, chargedAt))
	if s := j.status("k"); s.Used != 1 || s.Previous.Used != 4 {
		t.Errorf("the key has used %d units, and %d before, want 1 and 4", s.Used, s.Previous.Used)
	}
}

func TestChangeOfTheSettingMovesNoOpenWindow(t *testing.T) {
	j := newCalendarJournal(t, DefaultSettings(), "plans: {pro: {limit: 100}}")
	j.use("k", 4)
	j.put(subscriptionKeys)
	j.expect(j.now+1, "k", 5, in2027(2, 1, 0))
	j.setPeriod(in2027(1, 5, 0), in2027(2, 5, 0))
	j.expect(j.now, "k", 99, in2027(2, 5, 0))
	j.put("plans: {pro: {limit: 100}}")
	j.expect(in2027(2, 4, 0), "k", 98, in2027(2, 5, 0))
	j.expect(in2027(2, 5, 0), "k", 99, in2027(3, 1, 0))
}

func TestOnlyAnOperatorEndsTheHoldOfBillingPeriods(t *testing.T) {
	for _, further := range []string{"", ", windows: {day: {limit: 500, period: day}}"} {
		j := newFreeUser(t, further)
		j.setPeriod(j.now, in2027(2, 20, 0))
		j.use("k", 7)
		j.must(Recover{Generation: 1 << 40, To: j.now + 1})
		j.now = in2027(2, 15, 0)
		j.setPeriod(in2027(1, 10, 12), in2027(2, 21, 0)) // The provider's events are accepted during the hold.
		d := j.must(NewCheck("p", 1, "k")).Decisions[0]
		if d.Reason != strategy.ReasonRecovering || d.RetryAfter != 0 || d.ResetAt != 0 || j.status("k").ResetAt != 0 {
			t.Errorf("during the hold: %+v, and %+v", d, j.status("k"))
		}
		j.must(Reopen{All: true})
		j.expect(j.now, "k", 92, in2027(2, 21, 0))
	}
}

// The backup may be older than the setting.
func TestSettingExtendsAHold(t *testing.T) {
	j := newCalendarJournal(t, DefaultSettings(), "")
	j.must(Recover{Generation: 1 << 40, To: j.now})
	previewed := j.m.HoldAfterChange(policiesOfFile(t, fmt.Sprintf(j.format, subscriptionKeys))[0], j.now)
	j.put(subscriptionKeys)
	if holds := j.m.Holds(in2027(6, 1, 0)); len(holds) != 1 || holds[0].Hold != previewed {
		t.Errorf("the holds are %+v, and the preview has said %+v", holds, previewed)
	}
}

func TestNewPeriodWaitsForEarlierLeases(t *testing.T) {
	j := newCalendarJournal(t, DefaultSettings(), "leasing: {}")
	window := j.leaseFor("e", "p", 0, 0, 0, 5).Window.Start
	j.put(subscriptionKeys)
	paid := subscription(j.now, in2027(2, 10, 0), j.now, "p")
	if err := j.apply(paid).Results[0].Err; !errors.Is(err, ErrLeasedElsewhere) {
		t.Errorf("while the key has a lease: %v", err)
	}
	j.leaseFor("e", "p", window, 3, 2, 0)
	j.must(paid)
	j.expect(j.now, "k", 99, in2027(2, 10, 0))
	j.expectPrevious("k", usedIn(in2027(1, 1, 0), j.now, 3))
}

func TestNewWindowHasNoSketchedUsage(t *testing.T) {
	for start, remaining := range map[clock.Millis]int64{in2027(1, 10, 0): 99, in2027(1, 1, 0): 92} {
		j := newCalendarJournal(t, DefaultSettings(), "maxKeys: 1")
		j.use("first", 1)
		j.must(NewCheck("p", 7, "k"))
		j.put(subscriptionKeys + ", maxKeys: 1")
		j.setPeriod(start, in2027(2, 5, 0))
		j.expect(j.now, "k", remaining, in2027(2, 5, 0))
	}
}

func TestCreditsReturnFromAWindowThatWasEndedEarly(t *testing.T) {
	j := calendarJournal{newJournal(t, DefaultSettings()), monthlyKinds["quota"] + "\n  credits: {limit: 0, period: never}"}
	j.now = in2027(1, 10, 0)
	j.put(subscriptionKeys + ", then: credits")
	j.must(&AdjustKey{Policy: "credits", Key: "k", Kind: TopUp, Amount: 500})
	chargedAt := j.must(NewCheck("p", 30, "k")).Decisions[0].ChargedAt
	reserved := j.must(estimated(60_000, Part{Policy: "p", Key: "k", Cost: 410})).Reservation.ID
	j.setPeriod(j.now, in2027(2, 10, 0))
	j.must(&Settle{ID: reserved, Costs: []int64{0}})
	j.must(refundOf("", 15, chargedAt))
	j.expect(j.now, "k", 99+495, in2027(2, 10, 0))
}
