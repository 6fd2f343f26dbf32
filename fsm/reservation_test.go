package fsm

import (
	"errors"
	"fmt"
	"strings"
	"testing"

	"pgregory.net/rapid"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/internal/testing/property"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

func parsePolicyFile(t testing.TB, text string) []policy.Policy {
	t.Helper()
	file, err := policy.Parse("policies.yaml", []byte(text))
	if err != nil {
		t.Fatal(err)
	}
	return file.Policies
}

// reservationCommand generates a reservation, or a command for a recent one.
func (s *generator) reservationCommand() Command {
	if len(s.reservationIDs) > 0 && s.one("settles", 2) == 1 {
		id := s.reservationIDs[len(s.reservationIDs)-1-s.one("ago", min(3, len(s.reservationIDs)))]
		switch s.one("instead", 6) {
		case 5:
			return &RenewPermits{ID: id, TTL: pick(s, "permitTTL", 0, MinTicketTTL)}
		case 4:
			return &CancelReservation{ID: id}
		}
		return &Settle{ID: id, Costs: []int64{pick[int64](s, "real", 0, 1, 3, 60, strategy.MaxCost)}}
	}
	c := &Charge{Reservation: &ReservationTerms{TTL: pick[clock.Millis](s, "ttl", 5000, 1, 30)}}
	cost := pick[int64](s, "estimate", 1, 2, 40)
	for range 1 + s.one("parts", 2) {
		p := Part{Policy: pick(s, "policy", "p0", "p1", "p2"), Key: pick(s, "key", "k0", "k0", "k1", "k2"), Cost: cost}
		p.Estimate = s.one("final", 5) != 4
		p.ReservingRule = pick[uint32](s, "rule", 0, 1, 2)
		c.Parts = append(c.Parts, p)
	}
	return c
}

// TestReservationsSurviveChanges mixes reservations with leases, resets, clock steps, full policies and
// arbitrary policy changes. A count must always contain the units that reservations can give back to it, and
// nothing may be left once all reservations have ended.
func TestReservationsSurviveChanges(t *testing.T) {
	property.Check(t, func(t *rapid.T) {
		m := New()
		s := newGenerator(t, m)
		s.wide = true
		one(t, m, s.now, Bootstrap{ClusterID: "c", Settings: drawSettings(t)})
		one(t, m, s.now, s.initialPolicies())
		for range 60 {
			var c Command
			switch s.one("action", 8) {
			default:
				c = s.reservationCommand()
			case 4, 5:
				c = s.command()
			case 6:
				c = s.policies()
			case 7:
				c = &AdjustKey{Policy: pick(s, "policy", "p0", "p1", "p2"), Key: "k0", Kind: Reset, NoWait: true}
			}
			s.observeResult(c, one(t, m, s.stamp(), c))
			if err := errors.Join(m.CheckConsistency(), checkCountsHaveReservedUnits(m)); err != nil {
				t.Fatalf("after %+v at %d: %v", c, m.now, err)
			}
		}
		m = restoredCopy(t, m)
		one(t, m, m.now+MaxReservationTTL+ReservationRetention, Sweep{})
		for m.HasBacklog() {
			one(t, m, m.now, nil)
		}
		e := &m.reservations
		if e.reservations.Len()+len(e.reserved)+len(e.correctable)+len(e.open)+len(e.ended)+m.rates.pending.Len() > 0 {
			t.Fatalf("%d reservations and %d pending keys are left", e.reservations.Len(), m.rates.pending.Len())
		}
		if n := m.concurrency.tickets.Len(); n > 0 {
			t.Fatalf("%d tickets are left", n)
		}
	})
}

func checkCountsHaveReservedUnits(m *Machine) error {
	for _, r := range cow.All(m.reservations.reservations) {
		for _, cl := range r.claims {
			p, k := m.lookUpPolicy([]byte(cl.policy)), &resolvedKey{key: []byte(cl.count.key)}
			if p == nil || p.deleted || cl.count.window == 0 || m.reservations.countOf(p, k.key, m.now) != cl.count {
				continue
			}
			s := m.keyCounterOf(p).usageOf(p, k, m.now)
			if p.Kind == policy.FairShare { // A tenant's status takes the leases of an earlier policy for its own.
				s.Used += s.Leased
			}
			if reserved := m.reservations.reserved[cl.count]; s.Used < reserved {
				return fmt.Errorf("%s/%s counts %d units, of which %d are reserved", cl.policy, k.key, s.Used, reserved)
			}
		}
	}
	return nil
}

func reserveOne(j *journal, name, key string, cost int64) Result {
	return j.apply(estimated(5000, Part{Policy: name, Key: key, Cost: cost})).Results[0]
}

func settleOne(j *journal, r Result, cost int64) Result {
	return j.apply(&Settle{ID: r.Reservation.ID, Costs: []int64{cost}}).Results[0]
}

func TestReservationBounds(t *testing.T) {
	settings := DefaultSettings()
	settings.MaxStateBytes = 47 << 10 // A caller has room for four reservations.
	j := newJournal(t, settings, fixed("p", 1000, 100_000))
	var open []Result
	for range 4 {
		open = append(open, reserveOne(j, "p", "k", 10))
	}
	if r := reserveOne(j, "p", "k", 10); !errors.Is(r.Err, ErrExhausted) || !strings.Contains(r.Err.Error(), "--max-state-bytes") {
		t.Fatalf("a reservation beyond the bound: %v", r.Err)
	}
	// The newest settlements can be repeated, however many there have been.
	for i := range 20 {
		first, repeat := settleOne(j, open[i], 1), settleOne(j, open[i], 1)
		if first.Err != nil || repeat.Err != nil || !repeat.Settlement.Repeated {
			t.Fatalf("settlement %d: %v, and then %v", i, first.Err, repeat.Err)
		}
		open = append(open, reserveOne(j, "p", "k", 10))
	}
	if r := settleOne(j, open[0], 1); !errors.Is(r.Err, ErrUnknownReservation) {
		t.Errorf("a repeat of the oldest settlement: %v", r.Err)
	}
}

func TestCountersOfReservations(t *testing.T) {
	j := newJournal(t, DefaultSettings(), fixed("p", 100, 60_000))
	r := reserveOne(j, "p", "k", 10)
	reserveOne(j, "p", "k", 10)
	if err := settleOne(j, r, 30).Err; err != nil {
		t.Fatalf("an excess of 20: %v", err)
	}
	if _, all := j.m.Policies(); all[0].Counters.Excess != 20 || all[0].OpenReservations != 1 {
		t.Errorf("%d open reservations, and the counters %+v", all[0].OpenReservations, all[0].Counters)
	}
	j.now += 5000
	j.apply()
	if _, all := j.m.Policies(); all[0].Counters.ExpiredReservations != 1 || all[0].OpenReservations != 0 {
		t.Errorf("after the expiry: %d open reservations, and the counters %+v", all[0].OpenReservations, all[0].Counters)
	}
}

// Nodes and edges repeat denials with other reasons than RESERVED, so a settlement must not be able to end one.
func TestReservedWithUnreturnableCredits(t *testing.T) {
	p := fixed("p", 100, 100_000)
	p.Leasing.ByNodes, p.FleetLeases = true, true
	j := newJournal(t, DefaultSettings(), p)
	j.apply(&FleetLease{Policy: "p", Key: "k", Wants: 30})
	r := reserveOne(j, "p", "k", 70)
	check := func(cost escrow.Credits) strategy.Reason {
		return j.apply(NewCheck("p", int64(cost), "k")).Results[0].Decisions[0].Reason
	}
	if got, reserving := check(10), reserveOne(j, "p", "k", 10).Decisions[0].Reason; got != strategy.ReasonReserved || reserving != got {
		t.Errorf("the reasons are %v and %v, want RESERVED", got, reserving)
	}
	settleOne(j, r, 60)
	if first, second := check(10), check(10); first != strategy.ReasonNone || second != strategy.ReasonLeasedElsewhere {
		t.Errorf("after the settlement, the reasons are %v and %v", first, second)
	}
}

func TestReservationsStayWithinMaxKeys(t *testing.T) {
	for _, limit := range []string{
		"strategy: fixedWindow, period: 1h", "period: 1h, overdraft: true", "period: 1h, fairShare: true", "strategy: gcra, period: 1s",
		"strategy: tokenBucket, period: 1s", "strategy: slidingWindow, period: 1s", "strategy: slidingWindowLog, period: 1s",
	} {
		for _, overflow := range []string{"", ", onMaxKeys: allow", ", onMaxKeys: deny"} {
			t.Run(limit+overflow, func(t *testing.T) {
				file := "version: 2\npolicies:\n  p: {limit: 1000, maxKeys: 3, " + limit + overflow + "}"
				j := newJournal(t, DefaultSettings(), parsePolicyFile(t, file)...)
				reserve := func(key string) Result { return j.must(estimated(60_000, Part{Policy: "p", Key: key, Cost: 40})) }
				j.must(NewCheck("p", 1, "a")) // Under a rate, this state is swept while the key has a reservation.
				var open []Result
				for range 3 {
					for i, key := range []string{"a", "b", "c", "d"} {
						r := reserve(key)
						if (r.Reservation != nil) != (i < 3) || i == 3 && r.Decisions[0].Reason != strategy.ReasonTooManyKeys {
							t.Fatalf("key %s: %+v", key, r.Decisions[0])
						}
						open = append(open, r)
					}
					j.now += 10_000
					j.sweepAll()
				}
				if d := j.must(NewCheck("p", 1, "b")).Decisions[0]; !d.Allowed || d.Overflow {
					t.Errorf("a check of a key with reservations: %+v", d)
				}
				settleOne(j, open[1], 5)
				if s, _ := j.m.Keys().Describe("p", "b", policy.Requested{}, j.now); s.Used != 6 || s.Reserved != 80 {
					t.Errorf("used %d and reserved %d, want 6 and 80", s.Used, s.Reserved)
				}
				if err := j.m.CheckConsistency(); err != nil {
					t.Error(err)
				}
			})
		}
	}
}

// In each case a reservation of 900 expires, something happens, the key uses 50, and the reservation is settled twice.
func TestLateSettlements(t *testing.T) {
	reset := &AdjustKey{Policy: "p", Key: "k", Kind: Reset}
	refund := &AdjustKey{Policy: "p", Key: "k", Kind: Refund, Amount: 800}
	huge := &Charge{Parts: []Part{{Policy: "p", Key: "k", Cost: strategy.MaxCost - 900, Incurred: true}}}
	for _, tt := range []struct {
		name, definition    string
		between             []Command
		cost, charged, used int64
	}{
		{"less", perMonth, nil, 5, 5, 55},
		{"more", perMonth, nil, 2000, 2000, 2050},
		{"less after a refund", perMonth, []Command{refund}, 5, 805, 55},
		{"less after a reset", perMonth, []Command{reset}, 5, 900, 50},
		{"more after a reset", perMonth, []Command{reset}, 910, 910, 60},
		{"less after a rebase", perMonth, []Command{huge, reset}, 5, 900, 50},
		{"a fair share after a refund", fairPerDay, []Command{refund}, 5, 805, 55},
		{"a fair share caps the debt", fairPerDay, nil, 9000, 1950, 2000},
		{"the window has ended", perSecond, nil, 5, 900, 50},
		{"a further window has ended", perMonth + ", windows: {second: {" + perSecond + "}}", nil, 5, 5, 55},
		{"no windows", logPerDay, nil, 5, 900, 950},
	} {
		t.Run(tt.name, func(t *testing.T) {
			j := newChangeJournal(t, tt.definition)
			r := reserveOne(j.journal, "p", "k", 900)
			j.pass(6000)
			for _, c := range append(tt.between, NewCheck("p", 50, "k")) {
				j.must(c)
			}
			j.pass(1)
			for _, repeated := range []bool{false, true} {
				got, want := settleOne(j.journal, r, tt.cost), &Settlement{Repeated: repeated, Late: true, Costs: []int64{tt.charged}}
				s, _ := j.m.Keys().Describe("p", "k", policy.Requested{}, j.now)
				if fmt.Sprint(got.Settlement) != fmt.Sprint(want) || int64(s.Used) != tt.used {
					t.Errorf("got %+v (%v) and %d used, want %+v and %d", got.Settlement, got.Err, s.Used, want, tt.used)
				}
			}
			if err := settleOne(j.journal, r, 0).Err; !errors.Is(err, ErrSettled) {
				t.Errorf("a second correction: %v", err)
			}
		})
	}
}

// A home's usage would overwrite the correction of a late settlement.
func TestKeyWithExpiredReservationIsNotDelegated(t *testing.T) {
	j := newChangeJournal(t, perMonth)
	r := reserveOne(j.journal, "p", "k", 10)
	j.pass(6000)
	for _, want := range []clock.Millis{indefinitely, 0} {
		asked := &AskedKey{Policy: "p", Key: "k", Cost: 1}
		if _, delay := (delegator{j.m}).exportKey(j.m.lookUpPolicy([]byte("p")), asked, false); delay != want {
			t.Errorf("the key can be delegated in %d ms, want %d", delay, want)
		}
		settleOne(j.journal, r, 1)
	}
}

func TestReservationsUnderABalance(t *testing.T) {
	j := newChangeJournal(t, "limit: 0, period: never")
	wantDenial := func(cost int64, want strategy.Reason, remaining int64) {
		t.Helper()
		if d := reserveOne(j.journal, "p", "k", cost).Decisions[0]; d.Reason != want || d.Remaining != remaining {
			t.Errorf("a reservation of %d: %+v, want %v with %d left", cost, d, want, remaining)
		}
	}
	topUp := &AdjustKey{Policy: "p", Key: "k", Kind: TopUp, Amount: 1000}
	j.must(topUp)
	first, second, third := reserveOne(j.journal, "p", "k", 400), reserveOne(j.journal, "p", "k", 400), reserveOne(j.journal, "p", "k", 200)
	wantDenial(1000, strategy.ReasonReserved, 0)
	wantDenial(1001, strategy.ReasonInsufficientBalance, 0)
	settleOne(j.journal, first, 100)
	j.pass(6000)
	wantDenial(301, strategy.ReasonInsufficientBalance, 300)
	j.must(&CancelReservation{ID: second.Reservation.ID})
	wantDenial(701, strategy.ReasonInsufficientBalance, 700)
	settleOne(j.journal, third, 1000) // The next top-up pays the debt of 100.
	j.must(topUp)
	wantDenial(901, strategy.ReasonInsufficientBalance, 900)
}

// A policy that is deleted or changed, and then restored, may count anew in a window with the same start.
func TestSettlementsLeaveANewCountAlone(t *testing.T) {
	for _, definition := range []string{"limit: 1000, period: never", perMonth, fairPerDay} {
		for _, between := range []string{deletion, perWeek, gcraPerDay} {
			for _, pause := range []clock.Millis{1, 6000} {
				j := newChangeJournal(t, definition)
				j.pass(oneHour)
				r := reserveOne(j.journal, "p", "k", 900)
				j.pass(pause)
				j.change(between)
				j.pass(1)
				j.change(definition)
				j.must(NewCheck("p", 50, "k"))
				got := settleOne(j.journal, r, 0).Settlement
				if s, _ := j.m.Keys().Describe("p", "k", policy.Requested{}, j.now); s.Used != 50 || got.Costs[0] != 900 {
					t.Errorf("%q, %q, after %d ms: %d used after %+v, want 50 and the estimate", definition, between, pause, s.Used, got)
				}
			}
		}
	}
}

// The strategy gcra caps a debt, and a monthly window does not.
func TestSettlementReportsTheLargestCharge(t *testing.T) {
	for _, limits := range [][2]string{{gcraPerDay, perMonth}, {perMonth, gcraPerDay}} {
		j := newChangeJournal(t, limits[0]+", windows: {w: {"+limits[1]+"}}")
		if got := settleOne(j.journal, reserveOne(j.journal, "p", "k", 10), 50_000).Settlement; got.Costs[0] != 50_000 {
			t.Errorf("%q: got %+v, want a charge of 50000", limits, got)
		}
	}
}

// The list of a key has its estimates under all policies of a counter.
func TestListOfAKeysReservations(t *testing.T) {
	j := newChangeJournal(t, perMonth)
	j.must(Policies{Put: policiesOfFile(t, "  sharing: {"+perMonth+", counter: p}")})
	reserveOne(j.journal, "p", "other", 2)
	want := reserveOne(j.journal, "sharing", "k", 3).Reservation.ID
	v := j.m.Freeze()
	defer v.Release()
	page, _, err := v.ListReservations(ReservationQuery{Policy: "p", Key: new("k"), PageSize: 10})
	if len(page) != 1 || page[0].ID != want {
		t.Errorf("got %+v, %v; want only %s", page, err, want)
	}
}
