package fsm

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/tkcoord/tkcoord/clock"
)

// A journalReader applies commands and compares their lines of the journal.
type journalReader struct{ *journal }

func newJournalReader(t *testing.T, policies string) journalReader {
	j := journalReader{newJournal(t, DefaultSettings())}
	j.now = in2027(1, 10, 0)
	j.must(j.put(policies))
	return j
}

func (j journalReader) put(policies string) Policies {
	return Policies{Put: parsePolicyFile(j.t, "policies: {"+policies+"}")}
}

// wantLines applies c, and compares a summary of each of its lines. It returns the outcome.
func (j journalReader) wantLines(c Command, want ...string) Outcome {
	j.t.Helper()
	out := j.apply(c)
	var got []string
	for _, l := range out.Journal {
		text := fmt.Sprintf("%s %s", l.Kind, l.Policy)
		if l.HasKey {
			text += fmt.Sprintf(" %+d used %d of %d", l.Amount, l.Used, l.ToppedUp)
		}
		if l.FromBalance != 0 || l.Drawn != 0 {
			text += fmt.Sprintf(" %+d drawn %d", l.FromBalance, l.Drawn)
		}
		if l.DrawnBy != "" {
			text += " by " + l.DrawnBy
		}
		got = append(got, strings.Join(strings.Fields(text+" "+l.Reference+" "+string(l.Caller)), " "))
	}
	if !slices.Equal(got, want) {
		j.t.Errorf("%T has the result %+v and the lines %q, want %q", c, out.Results[0], got, want)
	}
	return out
}

func (j journalReader) reserve(ttl clock.Millis, cost int64, want ...string) (id string) {
	j.t.Helper()
	out := j.wantLines(OnBehalfOf("shop", estimated(ttl, Part{Policy: "p", Key: "k", Cost: cost})), want...)
	id = out.Results[0].Reservation.ID
	if got := out.Journal[0].Reservation; got != id {
		j.t.Errorf("the line names the reservation %q, want %q", got, id)
	}
	return id
}

func TestJournalExplainsABalance(t *testing.T) {
	j := newJournalReader(t, "p: {limit: 0, period: never}, plain: {limit: 9, period: day}")
	j.wantLines(NewCheck("p", 1, "k"))
	j.wantLines(NewCheck("plain", 1, "k"))
	j.wantLines(OnBehalfOf("billing", paymentOf("pay-1", 1000)), "topup p +1000 used 0 of 1000 pay-1 billing")
	j.wantLines(paymentOf("pay-1", 1000))
	once := &Idempotent{Key: IdempotencyKey{1}, Command: NewCheck("p", 10, "k")}
	j.wantLines(once, "charge p -10 used 10 of 1000")
	j.wantLines(once)
	j.wantLines(NewCheck("p", 5, "k", "k"), "charge p -5 used 15 of 1000", "charge p -5 used 20 of 1000")
	j.wantLines(refundOf("job", 500, 0), "refund p +20 used 0 of 1000 job")

	settle := &Settle{ID: j.reserve(5000, 100, "reserve p -100 used 100 of 1000 shop"), Costs: []int64{30}}
	j.wantLines(OnBehalfOf("worker", settle), "settle p +70 used 30 of 1000 worker")
	j.wantLines(settle)
	id := j.reserve(5000, 750, "reserve p -750 used 780 of 1000 shop")
	j.now += 5000
	if l := j.wantLines(Sweep{}, "expire p +0 used 780 of 1000 shop").Journal; len(l) == 0 || l[0].Reservation != id {
		t.Errorf("the expiry has the lines %+v", l)
	}
	j.wantLines(&CancelReservation{ID: id}, "cancel p +750 used 30 of 1000")

	j.wantLines(incurred([]Part{{Policy: "p", Key: "k", Cost: 2000}}), "incurred p -2000 used 2030 of 1000")
	j.wantLines(chargebackOf("pay-1"), "revoke p -1000 used 2030 of 0 pay-1")
	j.wantLines(chargebackOf("pay-1"))
}

func TestJournalOfWindows(t *testing.T) {
	j := newJournalReader(t, `p: {limit: 100, period: month, journal: true,
		windows: {day: {limit: 50, period: day}, rate: {strategy: gcra, limit: 1000, period: 1s}}}`)
	first := j.wantLines(NewCheck("p", 10, "k"), "charge p -10 used 10 of 0", "charge p@day -10 used 10 of 0").Journal[0]
	j.wantLines(&AdjustKey{Policy: "p", Key: "k", Kind: Reset}, "reset p +10 used 0 of 0", "reset p@day +10 used 0 of 0")
	j.now = first.WindowEnd - 1000
	id := j.reserve(5000, 40, "reserve p -40 used 40 of 0 shop", "reserve p@day -40 used 40 of 0 shop")
	j.now += 2000
	next := j.wantLines(NewCheck("p", 1, "k"), "charge p -1 used 1 of 0", "charge p@day -1 used 1 of 0").Journal[0]
	late := j.wantLines(&Settle{ID: id, Costs: []int64{5}}, "settle p +35 used 5 of 0", "settle p@day +35 used 5 of 0").Journal[0]
	if late.Window != first.Window || late.WindowEnd != first.WindowEnd || next.Window <= first.Window {
		t.Errorf("a charge in %+v, one in the next window %+v, and a late settlement in %+v", first, next, late)
	}
}

func TestJournalOfDraws(t *testing.T) {
	j := newJournalReader(t, `p: {limit: 10, period: month, then: c, journal: true}, q: {limit: 10, period: month, then: c},
		c: {limit: 0, period: never}`)
	j.must(&AdjustKey{Policy: "c", Key: "k", Kind: TopUp, Amount: 100})
	first := j.wantLines(NewCheck("p", 15, "k"), "charge p -10 used 10 of 0 +5 drawn 5", "charge c -5 used 5 of 100 by p").Journal[0]
	both := &Charge{Reservation: &ReservationTerms{TTL: 5000}, Parts: []Part{
		{Policy: "p", Key: "k", Cost: 20, Estimate: true}, {Policy: "q", Key: "k", Cost: 20, Estimate: true},
	}}
	id := j.wantLines(both, "reserve p +0 used 10 of 0 +20 drawn 25", "reserve c -20 used 25 of 100 by p",
		"reserve c -10 used 35 of 100 by q").Results[0].Reservation.ID
	j.now += 5000
	j.wantLines(Sweep{}, "expire p +0 used 10 of 0 +0 drawn 25", "expire c +0 used 35 of 100 by p", "expire c +0 used 35 of 100 by q")
	j.wantLines(&Settle{ID: id, Costs: []int64{0, 23}}, "settle p +0 used 10 of 0 -20 drawn 5", "settle c +20 used 15 of 100 by p",
		"settle c -3 used 18 of 100 by q")
	j.now = first.WindowEnd
	refund := refundOf("job", 7, int64(first.WindowEnd-1))
	j.wantLines(refund, "refund p +2 used 8 of 0 -5 drawn 0 job", "refund c +5 used 13 of 100 by p job")
}

func TestJournalIdentifiesAWindowWhoseEndMoves(t *testing.T) {
	j := newJournalReader(t, "p: {limit: 10, period: month, journal: true, "+subscriptionKeys+"}")
	start := j.now
	j.wantLines(subscription(start, in2027(2, 10, 0), 0, "p"))
	first := j.wantLines(NewCheck("p", 4, "k"), "charge p -4 used 4 of 0").Journal[0]
	j.now += dayMillis
	j.wantLines(subscription(start, in2027(2, 15, 0), 0, "p"))
	moved := j.wantLines(NewCheck("p", 1, "k"), "charge p -1 used 5 of 0").Journal[0]
	j.wantLines(subscription(j.now, in2027(2, 11, 0), 0, "p"))
	next := j.wantLines(NewCheck("p", 2, "k"), "charge p -2 used 2 of 0").Journal[0]
	late := j.wantLines(refundOf("job", 3, int64(start)), "refund p +3 used 2 of 0 job").Journal[0]
	if moved.Window != first.Window || late.Window != first.Window || next.Window <= first.Window || moved.WindowEnd != in2027(2, 15, 0) {
		t.Errorf("got the windows %+v, %+v, %+v and %+v", first, moved, next, late)
	}
}

func TestJournalOfPolicyChanges(t *testing.T) {
	j := newJournalReader(t, "p: {limit: 100, period: month}")
	j.wantLines(NewCheck("p", 10, "k"))
	j.wantLines(j.put("p: {limit: 100, period: month, journal: true}"), "enable p")
	j.wantLines(j.put("p: {limit: 200, period: month, journal: true}, q: {limit: 50, period: month, journal: true, counter: p}"),
		"enable q")
	j.wantLines(NewCheck("q", 1, "k"), "charge q -1 used 11 of 0")
	if j.wantLines(j.put("q: {limit: 50, period: month, counter: p}")).Results[0].Err == nil {
		t.Error("a count has a journal under only one of its policies")
	}
	j.wantLines(Policies{Delete: []string{"q"}}, "disable q")
	j.wantLines(j.put("p: {limit: 100, period: day, journal: true}"), "forget p", "enable p")
	j.wantLines(j.put("p: {limit: 100, period: day}"), "disable p")
	j.wantLines(j.put("p: {limit: 0, period: never}"), "enable p")
	j.wantLines(Policies{Delete: []string{"p"}}, "forget p")
}

func TestJournalOfEarlierLeases(t *testing.T) {
	j := newJournalReader(t, "p: {limit: 1000000, period: month, leasing: {}}")
	lease := j.leaseFor("e", "p", 0, 0, 0, 30)
	j.must(j.put("p: {limit: 1000000, period: month, journal: true}"))
	report := LeaseRequest{Policy: "p", Key: "k", Window: lease.Window.Start, Used: 20, Returned: 10}
	j.wantLines(&Exchange{EdgeID: "e", Incarnation: 1, Seq: j.index + 1, Leases: []LeaseRequest{report}}, "report p -20 used 20 of 0")
}

// A new period revokes the current window, which ends as soon as its leases are returned. No window's end has a line.
func TestJournalOfARevokedWindow(t *testing.T) {
	j := newJournalReader(t, "p: {limit: 1000000, period: month, leasing: {}}")
	lease := j.leaseFor("e", "p", 0, 0, 0, 30)
	j.wantLines(j.put("p: {limit: 1000000, period: day, journal: true}"), "enable p")
	report := LeaseRequest{Policy: "p", Key: "k", Window: lease.Window.Start, Used: 20}
	j.wantLines(&Exchange{EdgeID: "e", Incarnation: 1, Seq: j.index + 1, Leases: []LeaseRequest{report}}, "report p -20 used 20 of 0")
	j.now++
	report.Returned = 10
	j.wantLines(&Exchange{EdgeID: "e", Incarnation: 1, Seq: j.index + 1, Leases: []LeaseRequest{report}})
	j.wantLines(NewCheck("p", 1, "k"), "charge p -1 used 1 of 0")
}

func TestJournalLeavesAssumedUnitsOut(t *testing.T) {
	c := newAssumingJournal(t, "  p: {"+largeQuota+"}")
	lost, j := c.leaseAndCrash("a"), journalReader{c.journal}
	j.must(j.put("p: {limit: 1000000, period: month, journal: true}"))
	c.awaitWriteOffs()
	j.wantLines(NewCheck("p", 1, "k"), "charge p -1 used 11 of 0")
	j.wantLines(ReleaseAssumed{"p"}, "release-assumed p")
	j.wantLines(ReleaseAssumed{"p"})
	_ = c.report(lost, 40, 60)
	j.wantLines(NewCheck("p", 1, "k"), "charge p -1 used 42 of 0")
}

func TestBalanceIsRepairedDuringAHold(t *testing.T) {
	j := newJournalReader(t, "p: {limit: 0, period: never, windows: {day: {limit: 5000, period: day}}}")
	j.must(paymentOf("pay-1", 1000))
	j.must(NewCheck("p", 400, "k"))
	lost := j.m.JournalPosition()
	j.must(Recover{Generation: j.m.NextGeneration(j.now), To: j.now})
	j.reload()
	if got := j.m.RecoveredFrom(); got != lost || j.m.JournalPosition().Generation == lost.Generation {
		t.Errorf("the state at %+v was recovered from %+v, want %+v", j.m.JournalPosition(), got, lost)
	}
	j.wantLines(chargebackOf("pay-1"), "revoke p -1000 used 400 of 0 pay-1")
	j.wantLines(refundOf("job", 100, 0), "refund p +100 used 300 of 0 job", "refund p@day +100 used 300 of 0 job")
	j.wantLines(paymentOf("pay-2", 700), "topup p +700 used 300 of 700 pay-2")
	j.wantLines(&AdjustKey{Policy: "p", Key: "new", Kind: TopUp, Amount: 50}, "topup p +50 used 0 of 50")
	j.wantLines(NewCheck("p", 1, "k", "new"))
	j.now += 40 * dayMillis
	j.must(Reopen{All: true})
	j.wantLines(NewCheck("p", 401, "k"))
	j.wantLines(NewCheck("p", 400, "k"), "charge p -400 used 700 of 700", "charge p@day -400 used 400 of 0")
	j.wantLines(NewCheck("p", 50, "new"), "charge p -50 used 50 of 50", "charge p@day -50 used 50 of 0")
}
