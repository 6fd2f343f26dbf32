package check

import (
	"strings"
	"testing"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// The oracle accepts the responses that a correct cluster gives about the only permit of a policy, and no others.
func TestTicketOracle(t *testing.T) {
	type step struct {
		now clock.Millis
		cmd fsm.Command
		res fsm.Result
	}
	allowed, denied := strategy.Decision{Allowed: true}, strategy.Decision{Reason: strategy.ReasonLimit}
	reserve := func(now clock.Millis, id string, units, permit strategy.Decision) step {
		s := step{now: now, cmd: &fsm.Charge{
			Parts:       []fsm.Part{{Policy: SingleUsePolicy, Key: id, Cost: 1}, {Policy: "lock", Cost: 1}},
			Reservation: &fsm.ReservationTerms{TTL: 100, PermitTTL: 1000},
		}}
		s.res.Decisions = []strategy.Decision{units, permit}
		if units.Allowed && permit.Allowed {
			s.res.Reservation = &fsm.Reservation{ID: id}
		}
		return s
	}
	renew := func(now, granted clock.Millis) step {
		s := step{now: now, cmd: &fsm.RenewPermits{ID: "a", TTL: 1000}}
		s.res.PermitsRenewed = &fsm.PermitsRenewed{TTL: granted}
		return s
	}
	acquire := step{now: 1000, cmd: fsm.Acquire{Policy: "lock", N: 1, TTL: 1000}}
	acquire.res.Permit = &fsm.Permit{Token: 1, TTL: 999}
	cancel, settle := step{now: 50, cmd: &fsm.CancelReservation{ID: "a"}}, step{now: 50, cmd: &fsm.Settle{ID: "a"}}
	full := func(now clock.Millis) step { return reserve(now, "b", allowed, denied) }

	// Each case begins with the reservation "a" at the time 0.
	for _, tt := range []struct {
		name  string
		steps []step
		want  string
	}{
		{"held beyond the reservation's TTL", []step{renew(500, 990), full(1499)}, ""},
		{"held after a cancellation", []step{cancel, renew(60, 0), full(999)}, ""},
		{"held by Acquire", []step{acquire, full(1999)}, ""},
		{"leaked after the TTL", []step{full(1000)}, "permits are denied"},
		{"leaked after the settlement", []step{settle, full(60)}, "permits are denied"},
		{"lost too early", []step{renew(999, 0)}, "a renewal"},
		{"renewed after a cancellation", []step{cancel, renew(60, 990)}, "a renewal"},
		{"renewed too late", []step{renew(1000, 990)}, "a renewal"},
		{"denied a key that was admitted", []step{reserve(10, "a", denied, denied)}, ""},
		{"charged by a denial", []step{full(10), reserve(20, "b", denied, denied)}, "all of its reservations were denied"},
	} {
		t.Run(tt.name, func(t *testing.T) {
			b, lock := newOracle(), policy.Policy{Name: "lock"}
			lock.Concurrency.MaxLimit = 1
			b.policy[lock.Name] = lock
			for _, s := range append([]step{reserve(0, "a", allowed, allowed)}, tt.steps...) {
				b.applyTicketCommand(s.cmd, &s.res, s.now, Problem{})
			}
			got := b.tickets.wrong.list
			if tt.want == "" && len(got) > 0 || tt.want != "" && (len(got) != 1 || !strings.Contains(got[0].Text, tt.want)) {
				t.Errorf("the oracle finds %+v, want %q", got, tt.want)
			}
		})
	}
}
