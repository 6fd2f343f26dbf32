package fsm

import (
	"errors"
	"strings"
	"testing"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// paidPlan returns the policy p, which has the limit perMonth and the given further keys, followed by a balance.
func paidPlan(t testing.TB, keys string) Policies {
	plan, balance := policiesOfFile(t, "  p: {"+perMonth+", "+keys+"}"), policiesOfFile(t, "  credits: {limit: 0, period: never}")
	return Policies{Put: append(plan, balance...)}
}

// expectCheck checks a cost for a key of the policy p, and compares the reason and whether the check must wait.
func (j *journal) expectCheck(key string, cost int64, reason strategy.Reason, waits bool) {
	j.t.Helper()
	res := j.must(NewCheck("p", cost, key))
	if d := res.Decisions[0]; d.Reason != reason || (res.Wait != nil) != waits {
		j.t.Errorf("a cost of %d for %s: %+v and the wait %+v, want %v and a wait: %v", cost, key, d, res.Wait, reason, waits)
	}
}

// newLeasedJournal returns a cluster in which the policy p has got a balance, while the edge e had 300 of the 1000 credits of the
// key k. The cluster has admitted 600.
func newLeasedJournal(t *testing.T) (j changeJournal, window clock.Millis) {
	j = newChangeJournal(t, perMonth+", leasing: {}")
	window = j.leaseFor("e", "p", 0, 0, 0, 300).Window.Start
	j.expectCheck("k", 600, strategy.ReasonNone, false)
	j.must(paidPlan(t, "then: credits"))
	j.reload()
	return j, window
}

func TestCostBeyondALeasedAllowanceWaits(t *testing.T) {
	j, window := newLeasedJournal(t)
	j.expectCheck("k", 50, strategy.ReasonNone, false)
	j.expectCheck("k", 500, strategy.ReasonLeasedElsewhere, true) // Not even the whole lease would make room for it.
	if res := j.must(incurred([]Part{{Policy: "p", Key: "k", Cost: 500}})); res.Wait == nil {
		t.Errorf("an incurred cost has not waited: %+v", res)
	}
	if lease := j.leaseFor("e", "p", window, 100, 200, 400); lease.Granted != 300 || lease.TTL != 0 {
		t.Errorf("the holder has got %+v, want no more credits", lease)
	}
	j.expectCheck("k", 500, strategy.ReasonLimit, false)
	j.expectCheck("k", 250, strategy.ReasonNone, false)
}

// The holder keeps its session, and never reports its last credit.
func TestLeasesAreAwaitedForALimitedTime(t *testing.T) {
	j, window := newLeasedJournal(t)
	j.expectCheck("k", 101, strategy.ReasonLeasedElsewhere, true)
	j.now += escrow.RecallTimeout
	j.expectCheck("k", 500, strategy.ReasonLeasedElsewhere, false)
	j.now += j.m.settings.SessionIdle / 2
	j.leaseFor("e", "p", window, 299, 0, 0)
	j.expectCheck("k", 101, strategy.ReasonLeasedElsewhere, false)
	j.now += j.m.settings.SessionIdle / 2
	j.expectCheck("k", 101, strategy.ReasonLimit, false)
}

func TestKeyAtHomeIsAwaited(t *testing.T) {
	root, home := newJournal(t, DefaultSettings()), newJournal(t, DefaultSettings())
	key := delegate(root, home, paidPlan(t, ""), 1).Key
	root.must(paidPlan(t, "then: credits, billingPeriods: true"))
	root.expectCheck(key, 400, strategy.ReasonNone, false)
	root.expectCheck(key, 700, strategy.ReasonLeasedElsewhere, true) // The root's own count already leaves no room for it.

	period := KeyRecord{PeriodStart: root.now, PeriodEnd: root.now + 720*oneHour}
	set := func(key string, fields KeyFields, r KeyRecord) error {
		return root.apply(&SetKeys{Policy: "p", Changes: []KeyChange{{Key: key, Fields: fields, Record: r}}}).Results[0].Err
	}
	if err := set(key, FieldPeriod, period); !errors.Is(err, ErrLeasedElsewhere) {
		t.Errorf("a period for a key at its home: %v", err)
	}
	if err := errors.Join(set("other", FieldPeriod, period), set(key, FieldBlock, KeyRecord{BlockedUntil: Forever})); err != nil {
		t.Error(err)
	}
}

func TestSketchedUsageOutlastsTheChange(t *testing.T) {
	j := newChangeJournal(t, perMonth+", maxKeys: 1")
	j.expectCheck("first", 1, strategy.ReasonNone, false)
	j.expectCheck("sketched", 900, strategy.ReasonNone, false)
	j.change(perMonth + ", maxKeys: 1, journal: true")
	j.expectCheck("sketched", 1, strategy.ReasonTooManyKeys, false)
	j.change(perMonth + ", maxKeys: 2, journal: true")
	j.expectCheck("sketched", 100, strategy.ReasonNone, false)
	j.expectCheck("sketched", 1, strategy.ReasonTooManyKeys, false)
}

// Free keys fill both limits of the policy, and the key "free" has room only under the policy's own limit.
func TestPayingKeysHaveRoom(t *testing.T) {
	j := newChangeJournal(t, perMonth)
	j.must(paidPlan(t, "then: credits, maxKeys: 1, windows: {second: {limit: 10, period: 1s}}"))
	j.expectCheck("free", 1, strategy.ReasonNone, false)
	j.must(&AdjustKey{Policy: "credits", Key: "has credits", Kind: TopUp, Amount: 5})
	j.must(&SetKeys{Policy: "p", Changes: []KeyChange{{Key: "has a record", Fields: FieldNote, Record: KeyRecord{Note: "pays"}}}})
	j.must(incurred([]Part{{Policy: "credits", Key: "has a debt", Cost: 1}}))
	j.expectCheck("has a debt", 1, strategy.ReasonTooManyKeys, false)
	j.expectCheck("has a record", 1, strategy.ReasonNone, false)
	j.expectCheck("has credits", 1, strategy.ReasonNone, false)
	j.pass(2000)
	j.expectCheck("has credits", 1, strategy.ReasonNone, false)
	j.expectCheck("free", 1, strategy.ReasonTooManyKeys, false)

	j.change("limit: 0, period: never, maxKeys: 1, windows: {second: {limit: 10, period: 1s}}")
	j.now++
	for _, key := range []string{"ann", "bob"} {
		j.must(&AdjustKey{Policy: "p", Key: key, Kind: TopUp, Amount: 5})
		j.expectCheck(key, 1, strategy.ReasonNone, false)
	}
}

func TestSharedCountsAreEquallyExact(t *testing.T) {
	for _, c := range []struct{ owner, member, want string }{
		{"journal: true", "journal: true", ""},
		{"journal: true", "", "journal"},
		{"", "journal: true", "journal"},
		{"then: credits", "", "then"},
	} {
		j := newChangeJournal(t, perMonth)
		j.must(paidPlan(t, c.owner))
		err := j.apply(Policies{Put: policiesOfFile(t, "  q: {"+perMonth+", counter: p, "+c.member+"}\n")}).Results[0].Err
		if (err == nil) != (c.want == "") || err != nil && !strings.Contains(err.Error(), c.want) {
			t.Errorf("%+v: %v", c, err)
		}
	}
}
