package fsm

import (
	"errors"
	"fmt"
	"testing"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/internal/policy"
)

const subscriptionKeys = "billingDays: true, plans: {pro: {limit: 100}, team: {limit: 1000000}}"

// payment returns the command that gives the key "k" the plan pro and a new period, under each of the policies.
func payment(reference string, eventTime clock.Millis, policies ...string) *SetKeys {
	c := new(SetKeys)
	for _, name := range policies {
		c.Changes = append(c.Changes, KeyChange{
			Policy: name, Key: "k", Fields: FieldPlan | FieldRestart, Record: KeyRecord{Plan: "pro"},
			Reference: reference, EventTime: eventTime,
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

func (j calendarJournal) setPlan(plan string, eventTime clock.Millis) {
	j.t.Helper()
	j.must(&SetKeys{Policy: "p", Changes: []KeyChange{{Key: "k", Fields: FieldPlan, Record: KeyRecord{Plan: plan}, EventTime: eventTime}}})
}

func TestRestartBeginsAPeriodNow(t *testing.T) {
	j := newFreeUser(t, "")
	paidAt, renewal := j.now, in2027(2, 10, 0)
	j.must(payment("", 0, "p"))
	j.expect(j.now, "k", 99, renewal)
	j.expect(in2027(2, 9, 0), "k", 98, renewal)
	j.expectPrevious("k", usedIn(in2027(1, 1, 0), paidAt, 4))
	j.expect(renewal, "k", 99, in2027(3, 10, 0))
	j.expectPrevious("k", usedIn(paidAt, renewal, 2))
}

func TestRestartTakesTheDayInThePolicysZone(t *testing.T) {
	j := newFreeUser(t, ", timezone: Pacific/Auckland")
	j.must(payment("", 0, "p"))
	j.expect(j.now, "k", 99, in2027(2, 10, 11))
}

func TestRestartOfAnUnusedWindowKeepsThePreviousPeriod(t *testing.T) {
	j := newFreeUser(t, "")
	j.now = in2027(2, 3, 0)
	c := payment("", 0, "p")
	c.Changes[0].Fields, c.Changes[0].Record.BillingDay = FieldRestart|FieldBillingDay, 2
	j.must(c)
	j.expect(j.now, "k", 9, in2027(3, 2, 0))
	j.expectPrevious("k", usedIn(in2027(1, 1, 0), in2027(2, 1, 0), 4))
}

func TestRepeatedRestartChangesNothing(t *testing.T) {
	paidAt := in2027(1, 10, 11)
	for name, c := range map[string][2]*SetKeys{
		"reference":             {payment("pay", 0, "p"), payment("pay", 0, "p")},
		"reference, later time": {payment("pay", paidAt, "p"), payment("pay", paidAt+1000, "p")},
		"event time":            {payment("", paidAt, "p"), payment("", paidAt, "p")},
	} {
		t.Run(name, func(t *testing.T) {
			j := newFreeUser(t, "")
			j.must(c[0])
			j.use("k", 5)
			j.setPlan("", paidAt)
			j.now += 30 * dayMillis
			j.sweepAll()
			j.reload()
			if got := j.must(c[1]).KeysChanged; got.Count != 0 || !got.Ignored[0].IsRepeat {
				t.Errorf("the repeat has the result %+v", got)
			}
			j.expect(j.now, "k", 4, in2027(2, 10, 0))
		})
	}
}

func TestLateRestartAppliesUnlessCanceledOrRestarted(t *testing.T) {
	j := newFreeUser(t, "")
	j.setPlan("", j.now)
	j.must(payment("before the cancellation", j.now-3000, "p"))
	j.expect(j.now, "k", 5, in2027(2, 1, 0))

	j.setPlan("team", j.now)
	j.must(payment("before the cancellation", 0, "p"))
	j.must(payment("", j.now-3000, "p"))
	j.expect(j.now, "k", 999_994, in2027(2, 1, 0))

	j.reload()
	withoutPlan := payment("", j.now-1000, "p")
	withoutPlan.Changes[0].Fields, withoutPlan.Changes[0].Record = FieldRestart, KeyRecord{}
	j.must(payment("also before the cancellation", j.now-2000, "p"))
	j.must(withoutPlan)
	j.expect(j.now+5000, "k", 999_993, in2027(2, 1, 0))

	j.setPlan("team", j.now)
	j.must(payment("before the change of the plan", j.now-1000, "p"))
	j.expect(j.now+1, "k", 999_999, in2027(2, 10, 0))

	j.must(payment("before the other payment", j.now-2000, "p"))
	j.expect(j.now, "k", 999_998, in2027(2, 10, 0))
}

func TestChangeOfLimitNeitherCreatesNorCostsTopUps(t *testing.T) {
	type step = func(calendarJournal)
	use := func(n int64) step { return func(j calendarJournal) { j.use("k", n) } }
	plan := func(name string) step { return func(j calendarJournal) { j.setPlan(name, 0) } }
	apply := func(c Command) step { return func(j calendarJournal) { j.must(c) } }
	topUp, reset := apply(paymentOf("extra", 50)), apply(&AdjustKey{Policy: "p", Key: "k", Kind: Reset})
	useAsPro := apply(incurred([]Part{{Policy: "p", Key: "k", Cost: 90, Requested: policy.Requested{Plan: "pro"}}}))
	debit := func(n int64) step { return apply(incurred([]Part{{Policy: "p", Key: "k", Cost: n}})) }
	reserve, topUpAgain := apply(estimated(5000, Part{Policy: "p", Key: "k", Cost: 80})), apply(paymentOf("again", 50))
	reportAfterDowngrade := func(j calendarJournal) {
		lease := j.leaseFor("e", "p", 0, 0, 0, 30)
		j.setPlan("", 0)
		j.leaseFor("e", "p", lease.Window.Start, 30, 0, 0)
	}
	leaseAfterExpiry := func(j calendarJournal) {
		j.must(&SetKeys{Policy: "p", Changes: []KeyChange{{Key: "k", Fields: FieldLimit, Record: limitRecord(10), ExpiresIn: 1}}})
		j.setPlan("team", 0)
		j.now++
		j.leaseFor("e", "p", j.leaseFor("e", "p", 0, 0, 0, 30).Window.Start, 30, 0, 0)
	}
	for name, c := range map[string]struct {
		steps []step
		left  int64
	}{
		"spent before an upgrade":      {[]step{topUp, use(46), plan("pro"), use(20)}, 10},
		"spent after an upgrade":       {[]step{topUp, plan("pro"), use(106)}, 40},
		"unspent before a downgrade":   {[]step{plan("pro"), topUp, use(90), plan("")}, 50},
		"bought after a downgrade":     {[]step{plan("pro"), use(20), plan(""), topUp, use(5)}, 45},
		"spent after a downgrade":      {[]step{plan("pro"), topUp, plan(""), use(46)}, 10},
		"spent between two plans":      {[]step{plan("pro"), topUp, use(16), plan(""), use(30), plan("pro"), use(40)}, 20},
		"leased before a downgrade":    {[]step{plan("team"), topUp, reportAfterDowngrade}, 50},
		"reserved before a downgrade":  {[]step{plan("pro"), reserve, plan(""), topUp}, 50},
		"has paid a debt":              {[]step{debit(26), topUp, use(25)}, 5},
		"debt paid by an upgrade":      {[]step{topUp, debit(86), plan("pro"), topUpAgain}, 50},
		"revoked after an upgrade":     {[]step{topUp, use(56), plan("pro"), apply(chargebackOf("extra")), topUpAgain}, 50},
		"spent after a refund":         {[]step{useAsPro, topUp, apply(refundOf("", 90, 0)), use(46)}, 10},
		"requests name the plan":       {[]step{topUp, useAsPro}, 50},
		"requests have named the plan": {[]step{useAsPro, topUp}, 50},
		"leased after an exception":    {[]step{topUp, leaseAfterExpiry}, 50},
		"given back by a reset":        {[]step{topUp, use(46), plan("pro"), reset, use(60)}, 50},
		"carried to a smaller plan":    {[]step{plan("team"), topUp, apply(payment("", 0, "p")), use(120)}, 30},
	} {
		t.Run(name, func(t *testing.T) {
			j := newFreeUser(t, "")
			for _, step := range c.steps {
				step(j)
				j.reload()
			}
			j.now += dayMillis
			j.must(payment("", 0, "p"))
			j.expect(j.now, "k", 99+c.left, in2027(2, 11, 0))
		})
	}
}

func TestRevocationAfterRestartsTakesOnlyWhatWasCarried(t *testing.T) {
	j := newFreeUser(t, "")
	j.must(paymentOf("first", 30))
	j.must(paymentOf("second", 20))
	j.use("k", 49)
	for _, day := range []int{27, 28} {
		j.now = in2027(1, day, 0)
		j.must(payment("", 0, "p"))
	}
	j.must(paymentOf("new", 500))
	j.now = in2027(2, 27, 0)
	j.must(Recover{Generation: 1 << 40, To: j.now})
	j.must(Reopen{All: true})
	for i, reference := range []string{"first", "second", "new"} {
		j.reload()
		want := []Adjusted{{Amount: 7}, {WindowEnded: true}, {Amount: 500}}[i]
		if got := j.must(chargebackOf(reference)).Adjusted; *got != want {
			t.Errorf("%s: got %+v, want %+v", reference, got, want)
		}
	}
	j.expect(j.now, "k", 99, in2027(2, 28, 0))
}

func TestRevocationRecallsLeases(t *testing.T) {
	j := newFreeUser(t, "")
	j.setPlan("team", 0)
	j.must(paymentOf("stolen", 500))
	j.leaseFor("e", "p", 0, 0, 0, 30)
	if len(j.apply(chargebackOf("stolen")).Recalls) == 0 {
		t.Error("the holder keeps its lease")
	}
}

func TestRefundTellsRestartsOfOneDayApart(t *testing.T) {
	j := newFreeUser(t, "")
	var ends []clock.Millis
	for range 3 {
		j.now += 1000
		j.must(payment("", 0, "p"))
		ends = append(ends, clock.Millis(j.must(NewCheck("p", 5, "k")).Decisions[0].ResetAt))
	}
	j.must(Recover{Generation: 1 << 40, To: j.now})
	j.must(Reopen{All: true})
	for i, want := range []Adjusted{{WindowEnded: true}, {WindowEnded: true}, {Amount: 5}} {
		if got := j.must(&AdjustKey{Policy: "p", Key: "k", Kind: Refund, Amount: 5, ResetAt: ends[i]}).Adjusted; *got != want {
			t.Errorf("period %d: got %+v, want %+v", i, got, want)
		}
	}
	j.expect(ends[2], "k", 99, in2027(3, 10, 0))
}

func TestRecoveryHoldOutlastsARestartedPeriod(t *testing.T) {
	j := newFreeUser(t, "")
	for range 2 {
		j.now++
		j.must(payment("", 0, "p"))
	}
	j.must(Recover{Generation: 1 << 40, To: j.now})
	j.now = in2027(2, 10, 0)
	if j.must(NewCheck("p", 1, "k")).Decisions[0].Allowed {
		t.Error("the key was admitted in the last millisecond of a period whose usage may be lost")
	}
}

// The decisions report the further window, which began before the restart.
func TestRefundJustAfterARestartReachesTheNewPeriod(t *testing.T) {
	for _, window := range []string{"period: day", "period: 1h", "strategy: gcra, period: 1m"} {
		for _, recovers := range []bool{false, true} {
			j := newFreeUser(t, ", windows: {short: {limit: 6, "+window+"}}")
			j.setPlan("pro", 0)
			earlier := j.must(NewCheck("p", 1, "k")).Decisions[0].ResetAt
			j.now += dayMillis + 1000
			c := payment("", 0, "p")
			c.Changes[0].Fields, c.Changes[0].Record.BillingDay = FieldRestart|FieldBillingDay, 5
			j.must(c)
			later := j.must(NewCheck("p", 5, "k")).Decisions[0].ResetAt
			if recovers {
				j.must(Recover{Generation: 1 << 40, To: j.now + 1})
				j.must(Reopen{All: true})
			}
			j.must(refundOf("", 1, earlier))
			j.must(refundOf("", 3, later))
			if s, _ := j.m.Keys().Describe("p", "k", policy.Requested{}, j.now); s.Used != 2 {
				t.Errorf("%s, recovered: %t: the new period has used %d units, want 2", window, recovers, s.Used)
			}
		}
	}
}

func TestRefundReachesABalanceWhoseMonthWasRestarted(t *testing.T) {
	j := newChangeJournal(t, "limit: 1000, period: never, windows: {month: {limit: 100, period: month, billingDays: true}}")
	charged := j.must(NewCheck("p", 5, "k")).Decisions[0]
	j.pass(dayMillis)
	j.must(&SetKeys{Policy: "p", Changes: []KeyChange{{Key: "k", Fields: FieldRestart}}})
	j.spend("k", 10)
	j.wantAdjusted(refundOf("", 5, charged.ResetAt), Adjusted{Amount: 5})
	j.wantLeft("k", 90)
}

func TestRestartKeepsUnspentTopUps(t *testing.T) {
	j := newFreeUser(t, "")
	j.must(&AdjustKey{Policy: "p", Key: "k", Kind: TopUp, Amount: 50, Reference: "extra"})
	j.use("k", 26)
	j.must(payment("", 0, "p"))
	want := usedIn(in2027(1, 1, 0), j.now, 30)
	want.ToppedUp = 20
	j.expectPrevious("k", want)
	j.expect(j.now, "k", 129, in2027(2, 10, 0))

	j.must(&AdjustKey{Policy: "p", Key: "k", Kind: Refund, Amount: 1, ResetAt: in2027(2, 1, 0)})
	j.must(&AdjustKey{Policy: "p", Key: "k", Kind: RevokeTopUp, Reference: "extra"})
	j.expect(j.now, "k", 98, in2027(2, 10, 0))
}

func TestRestartCountsTheCreditsOfASilentHolder(t *testing.T) {
	j := newFreeUser(t, "")
	j.setPlan("team", 0)
	lease := j.leaseFor("e", "p", 0, 0, 0, 30)
	if j.must(payment("pay", 0, "p")).Wait == nil {
		t.Fatal("the restart has not waited for the holder")
	}
	j.now += escrow.RecallTimeout
	c := payment("pay", 0, "p")
	c.Changes[0].Fields, c.Changes[0].Record.BillingDay = c.Changes[0].Fields|FieldBillingDay, 15
	j.must(c)
	j.expect(j.now, "k", 69, in2027(1, 15, 0))
	j.leaseFor("e", "p", lease.Window.Start, 30, 0, 0)
	j.expectPrevious("k", usedIn(in2027(1, 1, 0), j.now, 4))
}

func TestRestartLiftsOnlyThePolicysBlock(t *testing.T) {
	j := newFreeUser(t, ", blockFor: 1h")
	j.must(NewCheck("p", 7, "k"))
	j.must(payment("", 0, "p"))
	j.expect(j.now+1, "k", 99, in2027(2, 10, 0))
	j.must(&SetKeys{Policy: "p", Changes: []KeyChange{{Key: "k", Fields: FieldBlock, Record: KeyRecord{BlockedUntil: Forever}}}})
	j.must(payment("", 0, "p"))
	if j.must(NewCheck("p", 1, "k")).Decisions[0].Allowed {
		t.Error("the restart has lifted an operator's block")
	}
}

func TestRestartUnderSeveralPolicies(t *testing.T) {
	for definition, isAccepted := range map[string]bool{
		"strategy: gcra, period: 1s": true, "period: day": true, "period: never": true,
		"period: month": false, "period: year": false, "period: 30d": false,
	} {
		j := newFreeUser(t, "")
		j.must(Policies{Put: policiesOfFile(t, fmt.Sprintf("  q: {limit: 5, plans: {pro: {limit: 9}}, %s}", definition))})
		if j.apply(payment("pay", 0, "q")).Results[0].Err == nil {
			t.Errorf("%s: a restart without any billing days has succeeded", definition)
		}
		err := j.apply(payment("pay", 0, "p", "q")).Results[0].Err
		s, _ := j.m.Keys().Describe("p", "k", policy.Requested{}, j.now)
		if (err == nil) != isAccepted || (s.Used == 0) != isAccepted || (s.Plan == "pro") != isAccepted {
			t.Errorf("%s: %v, and the key has used %d under the plan %q", definition, err, s.Used, s.Plan)
		}
	}
}

func TestRefusedRestartChangesNothing(t *testing.T) {
	j := newFreeUser(t, "")
	j.must(SetBounds{1})
	if err := j.apply(payment("pay", 0, "p")).Results[0].Err; !errors.Is(err, ErrExhausted) {
		t.Errorf("at the bound: %v", err)
	}
	j.must(SetBounds{1 << 20})
	j.must(Recover{Generation: 1 << 40, To: j.now})
	if err := j.apply(payment("", 0, "p")).Results[0].Err; !errors.Is(err, ErrOnHold) {
		t.Errorf("during the hold: %v", err)
	}
	j.must(Reopen{All: true})
	j.expect(j.now, "k", 5, in2027(2, 1, 0))
}
