package fsm

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
)

func paymentOf(reference string, n int64) *AdjustKey {
	return &AdjustKey{Policy: "p", Key: "k", Kind: TopUp, Amount: n, Reference: reference}
}

func chargebackOf(reference string) *AdjustKey {
	return &AdjustKey{Policy: "p", Key: "k", Kind: RevokeTopUp, Reference: reference}
}

func refundOf(reference string, n, chargedAt int64) *AdjustKey {
	return &AdjustKey{Policy: "p", Key: "k", Kind: Refund, Amount: n, Reference: reference, ChargedAt: clock.Millis(chargedAt)}
}

func (j changeJournal) wantAdjusted(c *AdjustKey, want Adjusted) {
	j.t.Helper()
	if got := j.must(c).Adjusted; got == nil || *got != want {
		j.t.Errorf("%+v: got %+v, want %+v", *c, got, want)
	}
}

func (j changeJournal) wantAdjustError(c *AdjustKey, want error) {
	j.t.Helper()
	if err := j.apply(c).Results[0].Err; !errors.Is(err, want) {
		j.t.Errorf("%+v: got %v, want %v", *c, err, want)
	}
}

func TestReferenceTakesEffectOnce(t *testing.T) {
	j, long := newChangeJournal(t, perDay), strings.Repeat("r", MaxReferenceLen)
	j.wantAdjusted(paymentOf(long, 500), Adjusted{Amount: 500})
	j.spend("k", 100)
	j.wantAdjusted(refundOf(long, 300, 0), Adjusted{Amount: 100})
	j.wantAdjusted(&AdjustKey{Policy: "p", Key: "other", Kind: TopUp, Amount: 7, Reference: long}, Adjusted{Amount: 7})
	for _, left := range []int64{1500, 1000} {
		j.wantLeft("k", left)
		j.wantAdjusted(paymentOf(long, 500), Adjusted{Amount: 500, Repeated: true})
		j.wantAdjusted(refundOf(long, 300, 0), Adjusted{Amount: 100, Repeated: true})
		j.wantAdjustError(paymentOf(long, 501), ErrReferenceReused)
		j.wantAdjustError(refundOf(long, 100, 0), ErrReferenceReused)
		j.wantLeft("k", 0)
		j.pass(30 * dayMillis)
	}
}

func TestReferenceLifetime(t *testing.T) {
	for definition, days := range map[string]clock.Millis{perDay: 35, "limit: 5, period: year": 122, "limit: 0, period: never": 731} {
		j := newChangeJournal(t, definition)
		j.must(paymentOf("r", 10))
		j.must(refundOf("r", 10, 0))
		j.pass(days*dayMillis - 1)
		j.wantAdjusted(paymentOf("r", 10), Adjusted{Amount: 10, Repeated: true})
		j.wantAdjusted(refundOf("r", 10, 0), Adjusted{Repeated: true})
		j.pass(1)
		if n := j.m.keys.references.Len(); n != 0 {
			t.Errorf("%s: %d references are left", definition, n)
		}
		j.wantAdjustError(chargebackOf("r"), ErrUnknownReference)
		j.wantAdjusted(paymentOf("r", 20), Adjusted{Amount: 20})
	}
}

// wantTopUp checks the times in the only top-up of the policy.
func (j changeJournal) wantTopUp(createdAt, revokedAt, rememberedUntil clock.Millis) {
	j.t.Helper()
	view := j.m.Freeze()
	defer view.Release()
	page, _, err := view.ListTopUps(TopUpQuery{Policy: "p", PageSize: 10})
	if len(page) != 1 || page[0].CreatedAt != createdAt || page[0].RevokedAt != revokedAt || page[0].RememberedUntil != rememberedUntil {
		j.t.Errorf("got %+v, %v; want one top-up from %d until %d, revoked at %d", page, err, createdAt, rememberedUntil, revokedAt)
	}
}

// A revoked top-up is remembered for at least 35 days after its revocation, and never for less time
// than without the revocation. A late repeat of the payment would otherwise be paid out again.
func TestLifetimeOfARevokedReference(t *testing.T) {
	for _, tt := range []struct {
		definition string
		// revoked and forgotten are in days after the top-up.
		revoked, forgotten clock.Millis
	}{
		{perDay, 10, 45},
		{"limit: 5, period: year", 10, 122},
		{"limit: 5, period: year", 100, 135},
		{"limit: 0, period: never", 10, 741},
		{"limit: 0, period: never", 730, 1461},
	} {
		t.Run(fmt.Sprintf("%+v", tt), func(t *testing.T) {
			j := newChangeJournal(t, tt.definition)
			paidAt, revokedAt, end := j.now, j.now+tt.revoked*dayMillis, j.now+tt.forgotten*dayMillis
			j.must(paymentOf("r", 10))
			j.now = revokedAt
			j.must(chargebackOf("r"))
			j.pass(end - 1 - j.now)
			j.wantAdjusted(paymentOf("r", 10), Adjusted{Amount: 10, Repeated: true, Revoked: true})
			j.must(chargebackOf("r"))
			j.wantTopUp(paidAt, revokedAt, end) // Neither repeat has changed the reference.
			j.now = end
			j.wantAdjustError(chargebackOf("r"), ErrUnknownReference)
		})
	}
}

// A reference is remembered for 35 days, and until the windows that its operation has changed have
// ended. The tests begin 122 days before the end of the year.
func TestReferenceLastsAsLongAsItsWindows(t *testing.T) {
	const dayAndYear = perDay + ", windows: {year: {limit: 5000, period: year}}"
	topUpOfYear := paymentOf("r", 10)
	topUpOfYear.Window = "year"
	for _, tt := range []struct {
		name, definition string
		command          Command
		days             clock.Millis
	}{
		{"top-up beside a longer window", dayAndYear, paymentOf("r", 10), 35},
		{"top-up of a further window", dayAndYear, topUpOfYear, 122},
		{"refund with a longer window", dayAndYear, refundOf("r", 10, 0), 122},
		{"refund with a shorter window", "limit: 5, period: year, windows: {day: {limit: 5, period: 1d}}", refundOf("r", 10, 0), 122},
		{"refund under a rate", gcraPerDay, refundOf("r", 10, 0), 35},
	} {
		t.Run(tt.name, func(t *testing.T) {
			j := newChangeJournal(t, tt.definition)
			isRepeat := func() bool { return j.must(tt.command).Adjusted.Repeated }
			j.must(tt.command)
			j.pass(tt.days*dayMillis - 1)
			if !isRepeat() {
				t.Errorf("the reference is forgotten before %d days have passed", tt.days)
			}
			j.now++
			if isRepeat() {
				t.Errorf("the reference is still remembered after %d days", tt.days)
			}
		})
	}
}

// A reference that is used again after its lifetime names a new top-up, also if the sweep has not
// removed the earlier one.
func TestReferenceIsReusedAfterItsLifetime(t *testing.T) {
	j := newChangeJournal(t, perDay)
	j.must(paymentOf("r", 10))
	j.now += 35 * dayMillis
	j.must(paymentOf("r", 20))
	j.wantTopUp(j.now, 0, j.now+35*dayMillis)
}

func TestReferencesOfDeletedPolicy(t *testing.T) {
	for _, sweeps := range []bool{false, true} {
		j := newChangeJournal(t, perMonth)
		j.must(paymentOf("r", 10))
		for _, pause := range []clock.Millis{deletedRecordsTTL - 1, deletedRecordsTTL} {
			j.change(deletion)
			j.now += pause
			if sweeps {
				j.pass(0)
			}
			j.change(perMonth)
			j.wantAdjusted(paymentOf("r", 10), Adjusted{Amount: 10, Repeated: pause < deletedRecordsTTL})
			j.pass(1)
		}
	}
}

func TestReferencesAtTheirBound(t *testing.T) {
	j := newChangeJournal(t, perMonth)
	j.must(SetBounds{64 << 10})
	for i := 0; j.apply(refundOf(fmt.Sprint(i), 10, 0)).Results[0].Err == nil; i++ {
		if i == 100 {
			t.Fatal("the references of refunds have no bound")
		}
	}
	j.spend("k", 1000)
	j.wantAdjustError(refundOf("more", 10, 0), ErrExhausted)
	j.must(paymentOf("r", 50)) // Refunds cannot take the room of top-ups.
	j.must(SetBounds{1})
	j.wantAdjustError(paymentOf("more", 10), ErrExhausted)
	j.wantAdjusted(paymentOf("r", 50), Adjusted{Amount: 50, Repeated: true})
	j.wantLeft("k", 50)
	j.wantAdjusted(chargebackOf("r"), Adjusted{Amount: 50})
}

func TestRevokedTopUpLeavesDebt(t *testing.T) {
	for _, definition := range []string{perMonth, prepaid, perMonth + ", counter: shared"} {
		j := newChangeJournal(t, definition)
		if definition == prepaid {
			j.must(paymentOf("first", 1000))
		}
		j.must(paymentOf("stolen", 500))
		j.spend("k", 1200)
		j.wantAdjusted(chargebackOf("stolen"), Adjusted{Amount: 500})
		j.pass(oneHour)
		j.wantAdjusted(paymentOf("stolen", 500), Adjusted{Amount: 500, Repeated: true, Revoked: true})
		j.wantLeft("k", 0)
		j.must(paymentOf("good", 300))
		j.wantAdjusted(chargebackOf("stolen"), Adjusted{Amount: 500, Repeated: true})
		j.wantLeft("k", 100)
	}
}

func TestPoliciesWithOneCountShareReferences(t *testing.T) {
	j := newChangeJournal(t, perMonth)
	j.must(paymentOf("once", 500))
	j.must(Policies{Put: policiesOfFile(t, "  p: {"+perMonth+", counter: p}\n  q: {"+perMonth+", counter: p}")})
	payment, chargeback := paymentOf("once", 500), chargebackOf("once")
	payment.Policy, chargeback.Policy = "q", "q"
	j.wantAdjusted(payment, Adjusted{Amount: 500, Repeated: true})
	j.wantAdjusted(chargeback, Adjusted{Amount: 500})
	j.wantAdjusted(chargebackOf("once"), Adjusted{Amount: 500, Repeated: true})
	j.wantLeft("k", 1000)
	view := j.m.Freeze()
	defer view.Release()
	if page, _, err := view.ListTopUps(TopUpQuery{Policy: "q", PageSize: 10}); len(page) != 1 || page[0].Amount != 500 {
		t.Errorf("the other policy lists %+v, %v", page, err)
	}
}

func TestRefundOfABalanceLeavesALaterDayAlone(t *testing.T) {
	j := newChangeJournal(t, prepaid+", windows: {day: {limit: 50, period: day}}")
	j.must(paymentOf("first", 40))
	charged := j.must(NewCheck("p", 40, "k")).Decisions[0]
	j.pass(dayMillis)
	j.must(paymentOf("more", 50))
	j.spend("k", 50)
	j.wantAdjusted(refundOf("", 40, charged.ChargedAt), Adjusted{Amount: 40, CorrectedPeriodEnd: j.now})
	j.wantLeft("k", 0)
	j.pass(dayMillis)
	j.wantLeft("k", 40)
}

func TestRevocationTakesNothingFromAnotherCount(t *testing.T) {
	for name, end := range map[string]func(changeJournal){
		"next window":    func(j changeJournal) { j.pass(dayMillis) },
		"another period": func(j changeJournal) { j.change(perWeek) },
		"deletion":       func(j changeJournal) { j.change(deletion); j.pass(1); j.change(perDay) },
	} {
		t.Run(name, func(t *testing.T) {
			j := newChangeJournal(t, perDay)
			j.must(paymentOf("old", 500))
			j.pass(oneHour)
			end(j)
			j.must(paymentOf("new", 200))
			j.wantAdjusted(chargebackOf("old"), Adjusted{WindowEnded: true})
			j.wantLeft("k", 1200)
		})
	}
}

func TestReferencesAfterRecovery(t *testing.T) {
	j := newChangeJournal(t, perDay)
	j.must(paymentOf("yesterday", 70))
	j.pass(dayMillis + oneHour)
	j.must(paymentOf("today", 500))
	charged := j.must(NewCheck("p", 100, "k")).Decisions[0]
	j.must(Recover{Generation: j.m.NextGeneration(j.now), To: j.now})
	j.pass(oneHour)
	j.wantAdjusted(paymentOf("today", 500), Adjusted{Amount: 500, Repeated: true})
	j.wantAdjusted(paymentOf("held", 30), Adjusted{Amount: 30})
	j.wantAdjusted(chargebackOf("yesterday"), Adjusted{WindowEnded: true})
	j.wantAdjusted(chargebackOf("today"), Adjusted{Amount: 500})
	j.wantAdjusted(refundOf("job", 100, charged.ChargedAt), Adjusted{Amount: 100})
	if d := j.must(NewCheck("p", 1, "k")).Decisions[0]; d.Allowed {
		t.Errorf("the adjustments have ended the hold: %+v", d)
	}
	j.must(Reopen{All: true})
	j.wantAdjusted(paymentOf("held", 30), Adjusted{Amount: 30, Repeated: true})
	j.wantLeft("k", 1030)
}

func TestReferenceInFurtherWindow(t *testing.T) {
	j := newChangeJournal(t, perDay+", windows: {monthly: {limit: 100, period: month}}")
	j.must(&AdjustKey{Policy: "p", Key: "k", Kind: TopUp, Amount: 50, Reference: "r", Window: "monthly"})
	j.wantAdjustError(paymentOf("r", 50), ErrReferenceReused)
	j.pass(dayMillis)
	j.wantAdjusted(chargebackOf("r"), Adjusted{Amount: 50})
	j.wantLeft("k", 100)
}

func TestListTopUps(t *testing.T) {
	j := newChangeJournal(t, perDay)
	j.must(paymentOf("b", 1))
	j.pass(dayMillis)
	j.must(paymentOf("a", 2))
	j.must(chargebackOf("a"))
	j.must(refundOf("c", 1, 0))
	j.must(&AdjustKey{Policy: "p", Key: "", Kind: TopUp, Amount: 3, Reference: "b"})
	view := j.m.Freeze()
	defer view.Release()
	const first, second, third = "/b 3 false false", "k/a 2 true false", "k/b 1 false true"
	for q, want := range map[TopUpQuery][]string{{}: {first, second, third}, {Key: new("")}: {first}, {Reference: "b"}: {first, third}} {
		var got []string
		q.Policy, q.PageSize = "p", 1
		for range want {
			page, more, err := view.ListTopUps(q)
			if len(page) != 1 || more != (len(got)+1 < len(want)) {
				t.Fatalf("%+v: got %+v, %t, %v", q, page, more, err)
			}
			s := page[0]
			got = append(got, fmt.Sprint(s.Key, "/", s.Reference, " ", s.Amount, s.RevokedAt != 0, s.WindowEnded))
			q.After = s.Position()
		}
		if !slices.Equal(got, want) {
			t.Errorf("got %q, want %q", got, want)
		}
	}
}

// Each case charges 10 units at some time after the first of a month, and 10 more after a pause. It then refunds the first charge.
func TestRefundNamesItsWindow(t *testing.T) {
	const (
		dayBinds   = "limit: 100, period: day, windows: {monthly: {limit: 1000, period: month}}"
		monthBinds = "limit: 1000, period: day, windows: {monthly: {limit: 100, period: month}}"
		weekBinds  = "limit: 100, period: week, windows: {monthly: {limit: 1000, period: month}}"
		rateBinds  = "strategy: gcra, limit: 100, period: 1m, windows: {monthly: {limit: 1000, period: month}}"
		rateIsWide = "strategy: gcra, limit: 1000, period: 1m, windows: {monthly: {limit: 100, period: month}}"
		sliding    = "strategy: slidingWindow, limit: 100, period: 1d"
		month      = 30 * dayMillis
	)
	for _, c := range []struct {
		definition string
		at, pause  clock.Millis
		// refunded has what the policy's own limit and its further window get.
		refunded [2]escrow.Credits
	}{
		{perDay, 0, dayMillis - 1, [2]escrow.Credits{10}},
		{perDay, 0, dayMillis, [2]escrow.Credits{}},
		{perMonth + ", billingPeriods: true", 3 * dayMillis, dayMillis, [2]escrow.Credits{10}},
		{fairPerDay, 0, oneHour, [2]escrow.Credits{10}},
		{fairPerDay, 0, dayMillis, [2]escrow.Credits{}},
		{gcraPerDay, 0, 1000, [2]escrow.Credits{10}},
		{gcraPerDay, 0, dayMillis - 1, [2]escrow.Credits{10}},
		{gcraPerDay, 0, dayMillis, [2]escrow.Credits{}},
		{gcraPerDay + ", windows: {short: {limit: 10, period: 1m}}", 0, oneHour, [2]escrow.Credits{10, 0}},
		{sliding, 0, oneHour, [2]escrow.Credits{10}},
		{sliding, 0, 2 * dayMillis, [2]escrow.Credits{}},
		{logPerDay, 0, dayMillis - 1, [2]escrow.Credits{10}},
		{logPerDay, 0, dayMillis, [2]escrow.Credits{}},
		{dayBinds, dayMillis, oneHour, [2]escrow.Credits{10, 10}},
		{dayBinds, dayMillis, dayMillis, [2]escrow.Credits{0, 10}},
		{dayBinds, month - 1, 1, [2]escrow.Credits{}},
		{monthBinds, dayMillis, oneHour, [2]escrow.Credits{10, 10}},
		{monthBinds, dayMillis, dayMillis, [2]escrow.Credits{0, 10}},
		{monthBinds, 0, month - 1, [2]escrow.Credits{0, 10}}, // The last day ends with the month.
		{weekBinds, month - 1, 1, [2]escrow.Credits{10, 0}},
		{rateBinds, dayMillis, 0, [2]escrow.Credits{10, 10}},
		{rateBinds, dayMillis, oneHour, [2]escrow.Credits{0, 10}},
		{rateBinds, month - 1, 1, [2]escrow.Credits{10, 0}},
		{rateIsWide, 0, oneHour, [2]escrow.Credits{0, 10}},
	} {
		j := newChangeJournal(t, c.definition)
		j.now += c.at
		refund := refundOf("", 10, j.must(NewCheck("p", 10, "k")).Decisions[0].ChargedAt)
		j.now += c.pause
		j.must(NewCheck("p", 10, "k"))
		before, _ := j.m.Keys().Describe("p", "k", refund.Requested, j.now)
		amount := slices.Max(c.refunded[:])
		want := Adjusted{Amount: amount, WindowEnded: amount == 0}
		for _, s := range append(before.Windows, before) {
			if s.Previous.Start <= refund.ChargedAt && refund.ChargedAt < s.Previous.End {
				want.Amount, want.CorrectedPeriodEnd = 10, s.Previous.End
			}
		}
		j.wantAdjusted(refund, want)
		after, _ := j.m.Keys().Describe("p", "k", refund.Requested, j.now)
		got := [2]escrow.Credits{before.Used - after.Used}
		for i := range after.Windows {
			got[1] = before.Windows[i].Used - after.Windows[i].Used
		}
		if got != c.refunded {
			t.Errorf("%+v: the limits got %d", c, got)
		}
	}
}

func TestRefundOfWindowThatWasCutShort(t *testing.T) {
	j := newChangeJournal(t, perMonth)
	charged := j.must(NewCheck("p", 10, "k")).Decisions[0]
	j.pass(oneHour)
	j.change(perWeek)
	j.spend("k", 1000)
	j.wantAdjusted(refundOf("", 10, charged.ChargedAt), Adjusted{WindowEnded: true})
}

func TestRefundOfPermits(t *testing.T) {
	j := newChangeJournal(t, "concurrency: {limit: 1, perKey: true}")
	j.wantAdjustError(refundOf("", 1, int64(j.now)), ErrUnsupported)
}

func TestRefundAfterOldestEntryOfLog(t *testing.T) {
	j := newChangeJournal(t, logPerDay)
	first := j.must(NewCheck("p", 10, "k")).Decisions[0]
	j.now += oneHour
	second := j.must(NewCheck("p", 10, "k")).Decisions[0]
	j.now = clock.Millis(second.ResetAt)
	j.wantAdjusted(refundOf("", 10, first.ChargedAt), Adjusted{WindowEnded: true})
	j.wantAdjusted(refundOf("", 10, second.ChargedAt), Adjusted{Amount: 10})
}

// adjustment generates an AdjustKey with few references, so that they repeat, conflict and reach their bound.
func (s *generator) adjustment() Command {
	c := &AdjustKey{
		Policy: pick(s, "policy", "p0", "p0", "p1", "p2"), Key: pick(s, "key", "k0", "k0", "k1"), NoWait: s.one("no wait", 2) == 1,
		Kind: pick(s, "adjustment", TopUp, RevokeTopUp, Refund, TopUp, Reset),
	}
	if c.Kind == TopUp || c.Kind == Refund {
		c.Amount = pick[int64](s, "amount", 60, 60, 1, int64(escrow.MaxCredits))
	}
	if c.Kind == RevokeTopUp || c.Kind != Reset && s.one("without reference", 4) < 3 {
		c.Reference = pick(s, "reference", "a", "a", "b")
	}
	if period := pick(s, "period", generatorPeriods...); c.Kind == Refund {
		c.ChargedAt = pick(s, "charged at", 0, max(0, s.now-period), s.now, clock.MaxInstant)
	}
	return c
}

func TestRevocationRecallsLeases(t *testing.T) {
	j := newCalendarJournal(t, DefaultSettings(), "leasing: {}")
	j.setSize("p", "k", limitRecord(1_000_000).Size)
	j.must(paymentOf("stolen", 500))
	j.leaseFor("e", "p", 0, 0, 0, 30)
	if len(j.apply(chargebackOf("stolen")).Recalls) == 0 {
		t.Error("the holder keeps its lease")
	}
}

// No reference is evicted to make room, because its repeat would be paid out again.
func TestBalanceWithoutRoomForReferences(t *testing.T) {
	settings := DefaultSettings()
	settings.MaxStateBytes = 64 << 10
	j, paid := changeJournal{newJournal(t, settings)}, int64(0)
	j.change(prepaid)
	for j.apply(paymentOf(fmt.Sprint("r", paid), 10)).Results[0].Err == nil {
		paid++
	}
	j.pass(700 * dayMillis)
	j.wantAdjustError(paymentOf("new", 10), ErrExhausted)
	j.wantAdjusted(paymentOf("r0", 10), Adjusted{Amount: 10, Repeated: true})
	j.wantAdjusted(chargebackOf("r1"), Adjusted{Amount: 10})
	j.wantLeft("k", 10*(paid-1))
	j.pass(31 * dayMillis)
	j.wantAdjusted(paymentOf("new", 10), Adjusted{Amount: 10})
}
