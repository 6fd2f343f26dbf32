package strategy

import (
	"testing"

	"pgregory.net/rapid"

	"github.com/tkcoord/tkcoord/internal/testing/property"
)

// A state that is coarsened after each admission never counts fewer units than an exact one with the same admissions, and counts
// none for much longer than the period.
func TestCoarsenedStateCoversTheExactOne(t *testing.T) {
	const period, maxEntries = 1000, 8
	property.Check(t, func(t *rapid.T) {
		params := Params{Name: SlidingWindowLog, Limit: 100, Period: period}
		if rapid.Bool().Draw(t, "ring") {
			params.Name, params.Buckets = SlidingWindow, 100
		}
		by, err := New(params)
		if err != nil {
			t.Fatal(err)
		}
		var exact, coarse State
		var admittedAt []int64
		now := rapid.Int64Range(1, 1<<40).Draw(t, "start")
		for _, pause := range rapid.SliceOfN(rapid.Int64Range(0, 120), 20, 200).Draw(t, "pauses") {
			now += pause
			recent := 0
			for _, at := range admittedAt {
				if at > now-period*3/2 {
					recent++
				}
			}
			if got, least := Used(by, &coarse, now), Used(by, &exact, now); got < least-1e-9 || got > float64(recent) {
				t.Fatalf("at %d the state counts %v units, want %v to %d", now, got, least, recent)
			}
			if by.Check(&coarse, now, 1).Allowed {
				by.Consume(&exact, now, 1)
				admittedAt = append(admittedAt, now)
			}
			coarse.Coarsen(maxEntries)
			if _, _, err := Decode(coarse.Append(nil)); err != nil || coarse.Entries() > maxEntries {
				t.Fatalf("the state has %d entries, and is read back with %v", coarse.Entries(), err)
			}
		}
	})
}

func TestLogFreesTheMemoryOfExpiredEntries(t *testing.T) {
	by, err := New(Params{Name: SlidingWindowLog, Limit: 10_000, Period: 10_000})
	if err != nil {
		t.Fatal(err)
	}
	var s State
	for now := range int64(5000) {
		by.Check(&s, 1+now, 1)
	}
	by.Check(&s, 14_990, 1)
	if n := cap(s.history.all); n > 4*s.Entries() {
		t.Errorf("%d entries keep a buffer for %d", s.Entries(), n)
	}
}
