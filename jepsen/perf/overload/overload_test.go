package overload

import (
	"context"
	"errors"
	"math"
	"strings"
	"testing"
	"testing/synctest"
	"time"
)

// queueingServer returns calls that are served one at a time, in order of arrival, at the given
// rate per second.
func queueingServer(rate int) callFunc {
	busy := make(chan struct{}, 1)
	return func(ctx context.Context, _ int) outcome {
		select {
		case busy <- struct{}{}:
		case <-ctx.Done():
			return timedOut
		}
		time.Sleep(time.Second / time.Duration(rate))
		<-busy
		return allowed
	}
}

// TestOpenLoop checks that a slow server does not slow the generator down, and that a backlog which
// drains before the calls' deadlines does not count as capacity.
func TestOpenLoop(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		got := openLoop(t.Context(), 150, 2*time.Second, queueingServer(100))
		if got.offeredRate() != 150 || got.decidedPart() != 1 {
			t.Errorf("offered %v calls/s with the outcomes %v, want 150/s and all allowed", got.offeredRate(), got)
		}
		if math.Abs(got.decisionRate()-100) > 1 {
			t.Errorf("measured %v decisions/s, want the server's 100", got.decisionRate())
		}
	})
}

func TestLateCallsAreNotOffered(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		got := newTally(time.Second)
		time.Sleep(2 * maxLateness)
		got.run(t.Context(), queueingServer(100), 0, 0)
		if got.calls != 1 || got.offeredRate() != 0 {
			t.Errorf("counted %d calls and %v offered calls/s, want 1 and 0", got.calls, got.offeredRate())
		}
	})
}

// tallyOf returns the tally of a load of one second whose calls all began on time.
func tallyOf(outcomes map[outcome]int) *tally {
	t := &tally{duration: time.Second, outcomes: outcomes}
	for _, n := range outcomes {
		t.calls += n
		t.punctual += n
	}
	return t
}

func TestViolations(t *testing.T) {
	healthy := func() *result {
		served := service{AllowedPart: 1}
		return &result{
			flood: flood{times: 3}, capacity: 100, load: tallyOf(map[outcome]int{allowed: 80, shed: 220}),
			bystanders:    &bystanderReport{Leased: served, SDK: served, Unary: served},
			scarceAllowed: scarceLimit, peakMemory: maxMemory, recovered: true,
		}
	}
	if got := healthy().violations(); len(got) > 0 {
		t.Fatalf("a healthy result has the violations %q", got)
	}
	starved := service{AllowedPart: 0.7}
	for want, spoil := range map[string]func(*result){
		"offered only":         func(r *result) { r.load.punctual = 200 },
		"shed no call":         func(r *result) { r.load = tallyOf(map[outcome]int{allowed: 80, timedOut: 220}) },
		"without a retry hint": func(r *result) { r.load.outcomes[shedWithoutHint] = 1 },
		"under a limit":        func(r *result) { r.scarceAllowed++ },
		"its lock":             func(r *result) { r.bystanders.LockLoss = "expired" },
		"its share":            func(r *result) { r.bystanders.ShareLoss = "expired" },
		"its lease":            func(r *result) { r.bystanders.Leased.AllowedPart = 0.99 },
		"unary checks":         func(r *result) { r.bystanders.Unary = starved },
		"SDK checks":           func(r *result) { r.bystanders.SDK = starved },
		"apply a policy":       func(r *result) { r.applyErr = errors.New("timeout") },
		"election":             func(r *result) { r.termAfter++ },
		"memory":               func(r *result) { r.peakMemory++ },
		"not normal":           func(r *result) { r.recovered = false },
		"panic":                func(r *result) { r.failures = []string{"n1: panic"} },
	} {
		r := healthy()
		spoil(r)
		if got := r.violations(); len(got) != 1 || !strings.Contains(got[0], want) {
			t.Errorf("got the violations %q, want one with %q", got, want)
		}
	}
}
