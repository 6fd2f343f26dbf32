package fsm

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/policy"
)

// newCalendarJournal returns a calendarJournal for a quota with the given further keys.
func newCalendarJournal(t *testing.T, settings Settings, keys string) calendarJournal {
	j := calendarJournal{newJournal(t, settings), monthlyKinds["quota"]}
	j.now = in2027(1, 10, 0)
	j.put(keys)
	return j
}

// use charges a cost to a key, even beyond its limit.
func (j calendarJournal) use(key string, cost int64) {
	j.t.Helper()
	j.must(incurred([]Part{{Policy: "p", Key: key, Cost: cost}}))
}

// listPrevious returns the keys that have a previous period, in pages of two.
func (j calendarJournal) listPrevious() (all []KeyStatus) {
	j.t.Helper()
	view := j.m.Freeze()
	defer view.Release()
	view.AdvanceClock(j.now)
	for q := (KeyQuery{Policy: "p", Selection: KeysWithPrevious, MaxKeys: 2}); ; {
		page, more, err := view.ListKeys(q)
		if err != nil {
			j.t.Fatal(err)
		}
		all = append(all, page...)
		if !more {
			return all
		}
		q.From = page[len(page)-1].Key + "\x00"
	}
}

// expectPrevious checks the previous period of a key in its status and in the list, before and after a sweep and a snapshot.
func (j calendarJournal) expectPrevious(key string, want PeriodUsage) {
	j.t.Helper()
	for step, before := range []func(){func() {}, j.sweepAll, j.reload} {
		before()
		s, err := j.m.Keys().Describe("p", key, policy.Requested{}, j.now)
		if err != nil || s.Previous.PeriodUsage != want {
			j.t.Fatalf("%s in step %d: %#v, %v, want %#v", key, step, s.Previous.PeriodUsage, err, want)
		}
		listed := slices.DeleteFunc(j.listPrevious(), func(s KeyStatus) bool { return s.Key != key })
		hasPeriods := !want.isEmpty() || !s.BeforePrevious.isEmpty()
		if len(listed) > 1 || (len(listed) == 1) != hasPeriods || len(listed) == 1 && listed[0].Previous != s.Previous {
			j.t.Fatalf("%s in step %d is listed as %+v", key, step, listed)
		}
	}
}

// expectBeforePrevious checks the period before the previous one of a key.
func (j calendarJournal) expectBeforePrevious(key string, want PeriodUsage) {
	j.t.Helper()
	if s, err := j.m.Keys().Describe("p", key, policy.Requested{}, j.now); err != nil || s.BeforePrevious.PeriodUsage != want {
		j.t.Fatalf("%s: %#v, %v, want %#v", key, s.BeforePrevious.PeriodUsage, err, want)
	}
}

func usedIn(start, end clock.Millis, used escrow.Credits) PeriodUsage {
	return PeriodUsage{Window: escrow.Window{Start: start, End: end}, Used: used}
}

func TestKeysKeepTwoEndedPeriods(t *testing.T) {
	forMonthlyKinds(t, "", func(t *testing.T, j calendarJournal) {
		january, february, march := in2027(1, 1, 0), in2027(2, 1, 0), in2027(3, 1, 0)
		j.use("idle", 3)
		j.use("active", 4)
		j.must(&AdjustKey{Policy: "p", Key: "adjusted", Kind: TopUp, Amount: 5})
		j.use("adjusted", 20)
		j.must(&AdjustKey{Policy: "p", Key: "adjusted", Kind: Refund, Amount: 2})
		j.expectPrevious("idle", PeriodUsage{})

		adjusted := usedIn(january, february, 18)
		adjusted.ToppedUp, adjusted.Forgiven = 5, 2
		for _, now := range []clock.Millis{february, march - 60_000} {
			j.now = now
			j.use("active", 1)
			j.expectPrevious("idle", usedIn(january, february, 3))
			j.expectPrevious("active", usedIn(january, february, 4))
			j.expectPrevious("adjusted", adjusted)
		}

		j.now = march
		j.expectPrevious("active", usedIn(february, march, 2))
		j.expectPrevious("idle", PeriodUsage{})
		j.expectBeforePrevious("active", usedIn(january, february, 4))
		j.expectBeforePrevious("idle", usedIn(january, february, 3))

		j.now = in2027(4, 1, 0)
		j.expectPrevious("active", PeriodUsage{})
		j.expectBeforePrevious("active", usedIn(february, march, 2))
		j.expectBeforePrevious("idle", PeriodUsage{})
		if n := j.m.periods.table.Len(); n != 1 {
			t.Errorf("%d periods are stored, want 1", n)
		}
	})
}

func TestLateReportsCompleteThePreviousPeriod(t *testing.T) {
	j := newCalendarJournal(t, DefaultSettings(), "leasing: {}")
	j.setSize("p", "k", policy.Size{Limit: 1_000_000})
	j.now = in2027(2, 1, 0) - 1000
	window := j.leaseFor("a", "p", 0, 0, 0, 100).Window.Start
	j.leaseFor("a", "p", window, 10, 0, 100)
	j.leaseFor("b", "p", 0, 0, 0, 50)

	j.now = in2027(2, 1, 0)
	want := usedIn(in2027(1, 1, 0), j.now, 30)
	want.Unreported = 50
	for range 2 {
		j.leaseFor("a", "p", window, 30, 0, 0)
		j.expectPrevious("k", want)
	}
	j.leaseFor("b", "p", window, 51, 0, 0) // The holder cannot have used that many.
	j.expectPrevious("k", want)
	j.leaseFor("b", "p", window, 7, 0, 0)
	want.Used, want.Unreported = 37, 0
	j.expectPrevious("k", want)
}

func TestPreviousPeriodsTakeNoRoomFromNewKeys(t *testing.T) {
	j := newCalendarJournal(t, DefaultSettings(), "maxKeys: 1, onMaxKeys: deny")
	j.use("old", 3)
	j.now = in2027(2, 1, 0)
	j.sweepAll()
	j.expect(j.now, "new", 9, in2027(3, 1, 0))
	j.expectPrevious("old", usedIn(in2027(1, 1, 0), in2027(2, 1, 0), 3))
}

func TestSettlementCorrectsThePreviousPeriod(t *testing.T) {
	forMonthlyKinds(t, "", func(t *testing.T, j calendarJournal) {
		january, february := in2027(1, 1, 0), in2027(2, 1, 0)
		j.now = february - 1
		high, low, expiring := reserveOne(j.journal, "p", "k", 6), reserveOne(j.journal, "p", "k", 1), reserveOne(j.journal, "p", "k", 2)
		j.now = february
		if got := settleOne(j.journal, high, 3).Settlement.Costs[0]; got != 3 {
			t.Errorf("a cost of 3 was charged as %d", got)
		}
		j.expect(j.now, "k", 9, in2027(3, 1, 0))
		if !j.m.reservations.mayCorrect(j.m.lookUpPolicy([]byte("p")), []byte("k")) {
			t.Error("the key may be delegated, and its home would report the estimates again")
		}
		j.reload()
		settleOne(j.journal, low, 80)
		settleOne(j.journal, low, 80)
		if s, _ := j.m.Keys().Describe("p", "k", policy.Requested{}, j.now); s.Previous.Used != 83 || s.Previous.Reserved != 2 {
			t.Errorf("with one open estimate of 2, the period is %+v", s.Previous)
		}
		j.now += ReservationRetention
		for range 2 {
			if s := settleOne(j.journal, expiring, 1).Settlement; !s.Late || s.Costs[0] != 1 || s.CorrectedPeriodEnd != february {
				t.Errorf("the settlement after the expiry has returned %+v", s)
			}
			j.expectPrevious("k", usedIn(january, february, 84))
		}
		j.expect(j.now, "k", 8, in2027(3, 1, 0))
	})
}

// A reservation that has expired before the end of its period must not get back what a refund has given back since.
func TestCancellationCorrectsAnEndedPeriod(t *testing.T) {
	j := newCalendarJournal(t, DefaultSettings(), "")
	january, february := in2027(1, 1, 0), in2027(2, 1, 0)
	j.now = february - ReservationRetention/2
	j.use("k", 3)
	id := reserveOne(j.journal, "p", "k", 6).Reservation.ID
	j.now = february - 1
	j.sweepAll()
	j.now = february
	j.must(&AdjustKey{Policy: "p", Key: "k", Kind: Refund, Amount: 2, ChargedAt: february - 1})
	if s := j.must(&CancelReservation{ID: id}).Settlement; !s.Late || s.Costs[0] != 2 || s.CorrectedPeriodEnd != february {
		t.Errorf("the cancellation has returned %+v", s)
	}
	want := usedIn(january, february, 3)
	want.Forgiven = 2
	j.expectPrevious("k", want)
}

func TestRefundCorrectsAnEndedPeriod(t *testing.T) {
	j := newCalendarJournal(t, DefaultSettings(), "")
	january, february, march := in2027(1, 1, 0), in2027(2, 1, 0), in2027(3, 1, 0)
	j.use("k", 7)
	j.now = february - 1
	open := reserveOne(j.journal, "p", "k", 2)
	j.now = february
	j.use("k", 1)
	refund := func(amount int64, reference string, want Adjusted) {
		t.Helper()
		got := j.must(refundOf(reference, amount, int64(february-1))).Adjusted
		if *got != want {
			t.Errorf("the refund of %d has returned %+v, want %+v", amount, *got, want)
		}
	}
	refund(3, "job", Adjusted{Amount: 3, WindowEnded: true, CorrectedPeriodEnd: february})
	refund(9, "", Adjusted{Amount: 4, WindowEnded: true, CorrectedPeriodEnd: february}) // The estimate cannot be refunded.
	settleOne(j.journal, open, 5)
	want := usedIn(january, february, 5)
	want.Forgiven = 7
	j.expectPrevious("k", want)
	j.expect(j.now, "k", 8, march)

	j.now = in2027(4, 1, 0) - 1
	refund(3, "job", Adjusted{Amount: 3, Repeated: true, WindowEnded: true, CorrectedPeriodEnd: february})
	refund(1, "", Adjusted{Amount: 1, WindowEnded: true, CorrectedPeriodEnd: february})
	j.now++
	refund(1, "", Adjusted{WindowEnded: true})
}

func TestForgettingEndedPeriodsNeedsConsent(t *testing.T) {
	const withWindow = "  p: {strategy: gcra, limit: 5, period: 1s, windows: {month: {limit: 10, period: month}}}"
	for name, tt := range map[string]struct{ before, after string }{
		"a deletion":       {"  p: {limit: 10, period: month}", ""},
		"another period":   {"  p: {limit: 10, period: month}", "  p: {limit: 10, period: day}"},
		"a removed window": {withWindow, "  p: {strategy: gcra, limit: 5, period: 1s}"},
	} {
		j := calendarJournal{journal: newJournal(t, DefaultSettings())}
		j.now = in2027(1, 10, 0)
		j.must(Policies{Put: policiesOfFile(t, tt.before)})
		j.use("k", 3)
		change := Policies{Delete: []string{"p"}}
		if tt.after != "" {
			change = Policies{Put: policiesOfFile(t, tt.after)}
		}
		for month, want := range []int{1, 1, 0} {
			j.now = in2027(time.Month(month+2), 2, 0)
			j.sweepAll()
			_, effects := j.m.Freeze().PreviewConsent(change)
			if len(effects) != want || want == 1 && (effects[0].EndedPeriods != 1 || !effects[0].NeedsConsent) {
				t.Errorf("%s in month %d has the effects %+v", name, month+2, effects)
			}
		}
	}
}

func TestForgottenUsageBecomesNoPreviousPeriod(t *testing.T) {
	for period, want := range map[string]PeriodUsage{"never": {}, "day": usedIn(in2027(1, 10, 0), in2027(1, 11, 0), 7)} {
		j := newCalendarJournal(t, DefaultSettings(), "")
		j.must(Policies{Put: policiesOfFile(t, "  p: {limit: 700, period: "+period+"}")})
		j.use("k", 7)
		j.now += dayMillis
		j.use("k", 1)
		j.put("")
		j.now += oneHour
		j.expectPrevious("k", want)
	}
}

func TestPreviousPeriodSurvives(t *testing.T) {
	for name, event := range map[string]func(calendarJournal){
		"a recovery from before its end": func(j calendarJournal) {
			j.now = in2027(1, 20, 0)
			j.must(Recover{Generation: 1 << 40, To: in2027(2, 2, 0)})
			j.now = in2027(2, 2, 0)
		},
		"a recovery from after its end": func(j calendarJournal) {
			j.sweepAll()
			j.must(Recover{Generation: 1 << 40, To: j.now})
		},
		"a mistaken deletion": func(j calendarJournal) {
			j.must(Policies{Delete: []string{"p"}})
			j.sweepAll()
			j.sweepAll()
			j.put("")
		},
	} {
		t.Run(name, func(t *testing.T) {
			j := newCalendarJournal(t, DefaultSettings(), "")
			j.use("k", 3)
			j.now = in2027(2, 2, 0)
			event(j)
			j.expectPrevious("k", usedIn(in2027(1, 1, 0), in2027(2, 1, 0), 3))
		})
	}
}

// Keys that fill a policy's part of the maximum state size keep their previous periods, and have the same room in the next month.
func TestPreviousPeriodsTakeNoRoomFromTheNextPeriod(t *testing.T) {
	settings := DefaultSettings()
	settings.MaxStateBytes = 64 << 10
	j := newCalendarJournal(t, settings, "")
	j.must(Policies{Put: policiesOfFile(t, "  p: {limit: 1, period: month, onMaxKeys: deny}")})
	fill := func(month int) (keys int) {
		j.now = in2027(time.Month(month), 2, 0)
		j.sweepAll()
		for j.must(NewCheck("p", 1, fmt.Sprintf("%d-%03d", month, keys))).Decisions[0].Allowed {
			keys++
		}
		return keys
	}
	first, second, third := fill(1), fill(2), fill(3)
	if periods := j.m.periods.table.Len(); first < 30 || min(second, third) < first-1 || periods != first+second {
		t.Errorf("the policy has room for %d, %d and %d keys in three months, and keeps %d periods", first, second, third, periods)
	}
}

func TestOnlyCalendarPoliciesListPreviousPeriods(t *testing.T) {
	j := newJournal(t, DefaultSettings())
	j.must(Policies{Put: policiesOfFile(t, "  p: {strategy: fixedWindow, limit: 10, period: 30d}")})
	if _, _, err := j.m.Freeze().ListKeys(KeyQuery{Policy: "p", Selection: KeysWithPrevious, MaxKeys: 1}); err == nil {
		t.Error("the list is empty, as if no key had been used")
	}
}
