package fsm

import (
	"errors"
	"fmt"
	"testing"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/policy"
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

func TestLateRestartAppliesOnlyToItsPlan(t *testing.T) {
	j := newFreeUser(t, "")
	j.setPlan("", j.now)
	j.must(payment("before the cancellation", j.now-3000, "p"))
	j.expect(j.now, "k", 5, in2027(2, 1, 0))

	j.setPlan("pro", j.now)
	j.must(payment("before the change of the plan", j.now-1000, "p"))
	j.expect(j.now+1, "k", 99, in2027(2, 10, 0))

	j.must(payment("before the other payment", j.now-2000, "p"))
	j.expect(j.now, "k", 98, in2027(2, 10, 0))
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
	j.must(payment("pay", 0, "p"))
	j.expect(j.now, "k", 69, in2027(2, 10, 0))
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
	j.must(SetBounds{Limits: []Limit{{"references", 1}}})
	j.must(&AdjustKey{Policy: "p", Key: "other", Kind: TopUp, Amount: 1, Reference: "only"})
	if err := j.apply(payment("pay", 0, "p")).Results[0].Err; !errors.Is(err, ErrExhausted) {
		t.Errorf("at the bound: %v", err)
	}
	j.must(Recover{Generation: 1 << 40, To: j.now})
	if err := j.apply(payment("", 0, "p")).Results[0].Err; !errors.Is(err, ErrOnHold) {
		t.Errorf("during the hold: %v", err)
	}
	j.must(Reopen{All: true})
	j.expect(j.now, "k", 5, in2027(2, 1, 0))
}
