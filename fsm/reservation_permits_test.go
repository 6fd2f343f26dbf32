package fsm

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

const permitPolicies = `
  requests: {strategy: fixedWindow, limit: 5, period: 24h}
  tokens: {strategy: fixedWindow, limit: 100, period: 24h}
  calls: {concurrency: {limit: 2, perKey: true}}
  all: {concurrency: {limit: 3}}
  both: {strategy: gcra, limit: 5, period: 1s, concurrency: {limit: 3}}
`

// A permitJournal makes the reservations of the owner "o" under permitPolicies.
type permitJournal struct {
	*journal
	nonce byte
}

func newPermitJournal(t *testing.T, domains string) *permitJournal {
	j := &permitJournal{journal: newJournal(t, DefaultSettings(), policiesOfFile(t, permitPolicies+domains)...)}
	j.now = 1000
	return j
}

func (j *permitJournal) reserve(terms ReservationTerms, parts ...Part) Result {
	j.nonce++
	terms.Owner, terms.Nonce[0] = "o", j.nonce
	return j.apply(&Charge{Parts: parts, Reservation: &terms}).Results[0]
}

// reserveCall reserves a request, 30 tokens, and a permit under each concurrency limit. The reservation lasts for 5 s.
func (j *permitJournal) reserveCall(key string) Result {
	return j.reserve(ReservationTerms{TTL: 5000}, Part{Policy: "requests", Key: key, Cost: 1},
		Part{Policy: "tokens", Key: key, Cost: 30, Estimate: true}, Part{Policy: "calls", Key: key, Cost: 1, Estimate: true},
		Part{Policy: "all", Key: key, Cost: 1})
}

func (j *permitJournal) renew(id string) PermitsRenewed {
	j.t.Helper()
	return *j.must(&RenewPermits{ID: id, Owner: "o"}).PermitsRenewed
}

// wantInFlight checks how many permits are held under the policy all.
func (j *permitJournal) wantInFlight(want int64) {
	j.t.Helper()
	j.apply()
	_, all := j.m.Policies()
	if got := all[0].Concurrency.InFlight; all[0].Name != "all" || got != want {
		j.t.Errorf("at %d, %d permits of %s are held, want %d", j.now, got, all[0].Name, want)
	}
}

func TestReservationTakesAllPartsOrNone(t *testing.T) {
	j := newPermitJournal(t, "")
	first := j.reserveCall("ann").Reservation
	if first.PermitTTL < DefaultPermitTTL*9/10 || first.PermitTTL >= DefaultPermitTTL || first.PermitsInShadow {
		t.Errorf("got %+v, want enforced permits that are safe for a little less than their TTL", first)
	}
	j.reserveCall("ann")
	wantDenial := func(key string, part int) {
		t.Helper()
		res := j.reserveCall(key)
		denied := slices.IndexFunc(res.Decisions, func(d strategy.Decision) bool { return !d.Allowed })
		if denied != part || res.Reservation != nil {
			t.Errorf("%s: got %+v, want a denial by part %d", key, res, part)
		}
	}
	wantDenial("ann", 2)
	j.expectRemaining("requests", "ann", 3)
	j.expectRemaining("tokens", "ann", 40)
	j.wantInFlight(2)

	j.must(NewCheck("tokens", 80, "bob"))
	wantDenial("bob", 1)
	j.wantInFlight(2)
	j.reserveCall("eve")
	wantDenial("joe", 3) // The policy has one limit for all keys.

	// The settlement serves a ticket that waits, before any later reservation.
	j.acquire("all", 1, MaxTicketTTL)
	j.reload()
	if s := j.must(&Settle{ID: first.ID, Owner: "o", Costs: []int64{7}}).Settlement; !slices.Equal(s.Costs, []int64{1, 7, 1, 1}) {
		t.Errorf("the parts were charged %v", s.Costs)
	}
	if s := j.must(&Settle{ID: first.ID, Owner: "o", Costs: []int64{1, 7, 0, 9}}).Settlement; !s.Repeated {
		t.Errorf("other costs for the permits make another settlement: %+v", s)
	}
	wantDenial("ann", 3)
	if j.acquire("all", 1, MaxTicketTTL).Token == 0 {
		t.Error("the waiting ticket has not got the permit")
	}
}

func TestPermitPartsThatAreRefused(t *testing.T) {
	j, terms := newPermitJournal(t, ""), ReservationTerms{TTL: 5000}
	for want, res := range map[string]Result{
		"not supported": j.apply(NewCheck("calls", 1, "ann")).Results[0],
		`"both"`:        j.reserve(terms, Part{Policy: "both", Cost: 1}),
		"plan: got":     j.reserve(terms, Part{Policy: "calls", Cost: 1, Requested: policy.Requested{Plan: "pro"}}),
		"has no rule":   j.reserve(ReservationTerms{TTL: 5000, PermitTTL: MaxTicketTTL + 1}, Part{Policy: "all", Cost: 1}),
	} {
		if res.Err == nil || !strings.Contains(res.Err.Error(), want) {
			t.Errorf("got %v, want an error with %q", res.Err, want)
		}
	}
	// The parts are merged, although they have different keys.
	merged := j.reserve(terms, Part{Policy: "all", Key: "a", Cost: 2}, Part{Policy: "all", Key: "b", Cost: 2})
	if d := merged.Decisions[0]; d.Reason != strategy.ReasonTooLarge {
		t.Errorf("4 permits under a limit of 3: got %+v", d)
	}
	j.must(&SetKeys{Policy: "calls", Changes: []KeyChange{{Key: "eve", Fields: FieldBlock, Record: KeyRecord{BlockedUntil: Forever}}}})
	if d := j.reserveCall("eve").Decisions[2]; d.Reason != strategy.ReasonBlocked {
		t.Errorf("a blocked key: got %+v", d)
	}
	j.wantInFlight(0)
}

func TestPermitsOutliveTheirReservation(t *testing.T) {
	j := newPermitJournal(t, "")
	renewed, crashed := j.reserveCall("ann").Reservation.ID, j.reserveCall("ann").Reservation.ID
	j.now += DefaultPermitTTL - 1
	j.wantInFlight(2)
	for range (5000 + ReservationRetention) / 9000 {
		if j.renew(renewed).TTL == 0 {
			t.Fatalf("the permits are lost at %d", j.now)
		}
		j.now += 9000
	}
	j.wantInFlight(1)
	if got := j.renew(crashed); got != (PermitsRenewed{}) {
		t.Errorf("expired permits were renewed: %+v", got)
	}
	if got := j.must(&RenewPermits{ID: renewed, Owner: "another"}).PermitsRenewed; got.TTL != 0 {
		t.Errorf("another caller has renewed the permits: %+v", got)
	}
	j.apply(&Settle{ID: renewed, Owner: "another", Costs: []int64{1}})
	j.wantInFlight(1)
	if err := j.apply(&Settle{ID: renewed, Owner: "o", Costs: []int64{1}}).Results[0].Err; !errors.Is(err, ErrUnknownReservation) {
		t.Errorf("got %v, want the reservation to be forgotten", err)
	}
	j.wantInFlight(0)
}

func TestCancellationOnlyRevokesPermits(t *testing.T) {
	j := newPermitJournal(t, "")
	settled, crashed := j.reserveCall("ann").Reservation.ID, j.reserveCall("ann").Reservation.ID
	if parts, _ := j.m.EstimatesOf(settled); !slices.Equal(parts, []Estimate{{"tokens", "ann", 30}, {"calls", "ann", 1}, {"all", "", 1}}) {
		t.Errorf("a cancellation needs the permissions for %v", parts)
	}
	for _, id := range []string{settled, crashed} {
		j.must(&CancelReservation{ID: id})
		if got := j.renew(id); got != (PermitsRenewed{Revoked: true}) {
			t.Errorf("after the cancellation, a renewal got %+v", got)
		}
	}
	j.expectRemaining("tokens", "ann", 100)
	j.wantInFlight(2)
	j.must(&Settle{ID: settled, Owner: "o", Costs: []int64{5}})
	j.wantInFlight(1)
	j.now += DefaultPermitTTL
	j.wantInFlight(0)
}

// A revocation of one ticket ends the renewals of the others too, so that a holder never believes it has all of them.
func TestPermitsAreRenewedTogether(t *testing.T) {
	j := newPermitJournal(t, "")
	id := j.reserveCall("ann").Reservation.ID
	j.must(Revoke{Policy: "all", Token: j.m.token})
	j.now += DefaultPermitTTL - 1
	if got := j.renew(id); !got.Revoked {
		t.Errorf("got %+v", got)
	}
	j.now++
	if got := j.renew(id); got != (PermitsRenewed{}) || j.m.concurrency.tickets.Len() > 0 {
		t.Errorf("got %+v, and %d tickets are left", got, j.m.concurrency.tickets.Len())
	}
}

func TestRefusedSettlementReleasesPermits(t *testing.T) {
	j := newPermitJournal(t, "")
	if j.apply(&Settle{ID: j.reserveCall("ann").Reservation.ID, Owner: "o", Costs: []int64{1, 2}}).Results[0].Err == nil {
		t.Error("two costs have settled four parts")
	}
	j.wantInFlight(0)
}

func TestPermitsInShadowMode(t *testing.T) {
	j := newPermitJournal(t, "")
	for i, wantsPermits := range []bool{true, false} {
		res := j.reserve(ReservationTerms{TTL: 5000}, Part{Policy: "all", Cost: 2, Shadow: true})
		if r := res.Reservation; !res.Decisions[0].Allowed || r.PermitsInShadow != wantsPermits || (r.PermitTTL > 0) != wantsPermits {
			t.Errorf("reservation %d: got %+v and %+v", i, res.Decisions, r)
		}
	}
	j.wantInFlight(2)
}

// The deletion of a policy ends the renewals of its permits, unless it was in shadow mode and so must not stop any work.
func TestRenewalAfterADeletion(t *testing.T) {
	for _, isShadow := range []bool{true, false} {
		j := newPermitJournal(t, fmt.Sprintf("  trial: {concurrency: {limit: 1}, shadow: %t}\n", isShadow))
		id := j.reserve(ReservationTerms{TTL: 5000}, Part{Policy: "trial", Cost: 1}, Part{Policy: "all", Cost: 1}).Reservation.ID
		j.must(Policies{Delete: []string{"trial"}})
		j.reload()
		for range 3 {
			j.now += DefaultPermitTTL / 2
			if got := j.renew(id); (got.TTL > 0) != isShadow {
				t.Errorf("shadow: %t: the renewal at %d got %+v", isShadow, j.now, got)
			}
		}
		j.must(&Settle{ID: id, Owner: "o", Costs: []int64{1}})
		j.wantInFlight(0)
	}
}

// reservingDomain returns a domain with one rule for the policy all.
func reservingDomain(ttl string) string {
	return "domains: {d: {call: {policy: all, reserveFor: " + ttl + "}}}\n"
}

// The lost cluster may have granted permits for the longest reserveFor that the recovered cluster can learn of.
func TestRecoveryWaitsForTheLongestReserveFor(t *testing.T) {
	const minute = 60_000
	changeRule := func(j *permitJournal, ttl string) {
		j.must(Policies{Put: policiesOfFile(j.t, " {}\n"+reservingDomain(ttl))})
	}
	takePermit := func(j *permitJournal) strategy.Decision {
		return j.reserve(ReservationTerms{TTL: 1}, Part{Policy: "all", Cost: 1}).Decisions[0]
	}
	reserve := func(j *permitJournal) Result {
		return j.reserve(ReservationTerms{TTL: minute, PermitTTL: 5 * minute}, Part{Policy: "all", Cost: 1})
	}
	for _, c := range []struct {
		name, ttl     string
		before, after func(*permitJournal)
		want          clock.Millis
	}{
		{name: "a short reserveFor", ttl: "1s", want: MaxTicketTTL},
		{name: "a long reserveFor", ttl: "5m", before: func(j *permitJournal) { j.reload() }, want: 5 * minute},
		{name: "reopened", ttl: "5m", after: func(j *permitJournal) { j.must(Reopen{All: true}) }, want: 5 * minute},
		{name: "a clock step", ttl: "50m", want: 50 * minute, after: func(j *permitJournal) {
			j.must(Step{To: j.now + 100*minute})
			j.now += 100 * minute
		}},
		{name: "a lost rule is applied again", ttl: "1s", after: func(j *permitJournal) { changeRule(j, "5m") }, want: 5 * minute},
		{name: "a reserveFor was shortened", ttl: "5m", want: 4 * minute, before: func(j *permitJournal) {
			reserve(j)
			j.now += minute
			changeRule(j, "2m")
			if got := reserve(j).Reservation.PermitTTL; got > 2*minute {
				j.t.Errorf("a node with the old rule got permits for %d ms", got)
			}
		}, after: func(j *permitJournal) { j.must(Reopen{All: true}) }},
	} {
		t.Run(c.name, func(t *testing.T) {
			j := newPermitJournal(t, reservingDomain(c.ttl))
			if c.before != nil {
				c.before(j)
			}
			j.must(Recover{Generation: j.m.NextGeneration(j.now), To: j.now})
			if c.after != nil {
				c.after(j)
			}
			j.now += c.want
			if d := takePermit(j); d.Reason != strategy.ReasonRecovering || d.Limit != 3 {
				t.Errorf("at the end of the hold: got %+v", d)
			}
			j.now += clock.Resolution
			if d := takePermit(j); !d.Allowed {
				t.Errorf("after the hold: got %+v", d)
			}
		})
	}
}

// Once a recovered policy has granted permits again, a longer reserveFor of its rule is an ordinary change.
func TestEndedRecoveryHoldStaysEnded(t *testing.T) {
	j := newPermitJournal(t, reservingDomain("10s"))
	j.must(Recover{Generation: j.m.NextGeneration(j.now), To: j.now})
	j.now += MaxTicketTTL + clock.Resolution
	const lost = "  lost: {concurrency: {limit: 1}}\n" +
		"domains: {d: {call: {policy: all, reserveFor: 1h}, more: {policy: lost, reserveFor: 1h}}}\n"
	j.must(Policies{Put: policiesOfFile(t, lost)})
	for name, want := range map[string]bool{"all": true, "lost": false} {
		if d := j.reserve(ReservationTerms{TTL: 1}, Part{Policy: name, Cost: 1}).Decisions[0]; d.Allowed != want {
			t.Errorf("%s: got %+v", name, d)
		}
	}
}

// The permits under all outlast those under calls, whose rule has been shortened.
func TestSettlementFindsPermitsAfterOthersHaveExpired(t *testing.T) {
	j := newPermitJournal(t, "domains: {d: {a: {policy: all, reserveFor: 5m}, b: {policy: calls, reserveFor: 1m}}}\n")
	made := j.reserve(ReservationTerms{TTL: 300_000, PermitTTL: 300_000}, Part{Policy: "calls", Cost: 1}, Part{Policy: "all", Cost: 1})
	j.now += 120_000
	j.wantInFlight(1)
	j.must(&Settle{ID: made.Reservation.ID, Owner: "o", Costs: []int64{1, 1}})
	j.wantInFlight(0)
}

// An entry removes only a bounded number of expired tickets. The others must not be renewed.
func TestOverduePermitsAreNotRenewed(t *testing.T) {
	j := newPermitJournal(t, "")
	for i := range 5000 {
		terms := &ReservationTerms{TTL: 5000, Owner: fmt.Sprint(i)}
		j.must(&Charge{Parts: []Part{{Policy: "calls", Key: fmt.Sprint(i), Cost: 1}}, Reservation: terms})
	}
	j.now++
	id := j.reserveCall("ann").Reservation.ID
	j.now += DefaultPermitTTL
	if got := j.renew(id); got.TTL != 0 || j.m.concurrency.tickets.Len() == 0 {
		t.Errorf("got %+v, and %d expired tickets are left", got, j.m.concurrency.tickets.Len())
	}
}

func TestRulesThatCannotReserve(t *testing.T) {
	for rule, want := range map[string]string{
		"policy: all":                              "`reserveFor: 5m`",
		"policy: all, reserveFor: 1m, limit: 1":    "none of plan, limit and refunds",
		"policy: both, reserveFor: 1m":             "a concurrency limit without a strategy",
		"policy: paced, reserveFor: 1m":            "cannot refund an estimate",
		"policy: credits, reserveFor: 1m":          "",
		"policy: tokens, reserveFor: 1h, limit: 7": "",
	} {
		const more = "  paced: {strategy: leakyBucket, limit: 1, period: 1s, maxDelay: 1s}\n  credits: {limit: 0, period: never}\n"
		j := newPermitJournal(t, more)
		err := j.apply(Policies{Put: policiesOfFile(t, fmt.Sprintf(" {}\ndomains: {d: {k: {%s}}}\n", rule))}).Results[0].Err
		if (err == nil) != (want == "") || !strings.Contains(fmt.Sprint(err), want) {
			t.Errorf("%s: got %v, want %q", rule, err, want)
		}
	}
}

func TestExpiringRules(t *testing.T) {
	j := newPermitJournal(t, "domains: {d: {good: {policy: all, reserveFor: 1s}, bad: {policy: all, reserveFor: 1s}}}\n")
	run := func(descriptor string, times int, isSettled bool) {
		rule := policy.Rule{Descriptor: policy.ParseDescriptor(descriptor)}
		for range times {
			made := j.reserve(ReservationTerms{TTL: 1000, PermitTTL: 1000}, Part{Policy: "all", Cost: 1, ReservingRule: rule.IDIn("d/")})
			j.reload()
			if !isSettled {
				j.now += 1000
			}
			j.must(&Settle{ID: made.Reservation.ID, Owner: "o", Costs: []int64{1}})
		}
	}
	want := func(rules ...ExpiringRule) {
		t.Helper()
		if got := j.m.ExpiringRules(); !slices.Equal(got, rules) {
			t.Errorf("got %+v, want %+v", got, rules)
		}
	}
	run("good", 40, true)
	run("bad", 2, false)
	want()
	run("bad", 1, false)
	want(ExpiringRule{"d", "bad", "all", 3, 3})
	run("bad", 40, true)
	want()
	run("good", 16, false)
	want()
	run("good", 1, false) // A long history does not hide a new mistake.
	want(ExpiringRule{"d", "good", "all", 17, recentOutcomes})
	if _, all := j.m.Policies(); all[0].Counters.ExpiredReservations != 20 {
		t.Errorf("%d reservations are counted as expired, want 20", all[0].Counters.ExpiredReservations)
	}
}
