package edge

import (
	"fmt"
	"math/rand/v2"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/internal/testing/testenv"
)

// served returns what the cluster counted for a key under policy p.
func (b *bubble) served(key string) int64 {
	for x := range b.freeze().Budgets {
		if x.Key == key {
			return int64(x.Outstanding + x.Debt)
		}
	}
	return 0
}

// TestMeterCountsOnce loses responses after the cluster has counted the check, both singly and for
// longer than the edge retries. Admitted tokens must be counted once.
func TestMeterCountsOnce(t *testing.T) {
	unanswered := 0 // This counts the checks that the edge stopped retrying. A single seed may have none.
	for seed := range testenv.Seeds(8) {
		t.Run(fmt.Sprint("seed=", seed), func(t *testing.T) {
			inBubble(t, func(t *testing.T, b *bubble) {
				r := rand.New(rand.NewPCG(seed, 5))
				var mute time.Time                     // No response arrives before this time.
				lost := rand.New(rand.NewPCG(seed, 6)) // The edge's goroutines use this one at a time.
				deaf := func() bool {
					if now := time.Now(); now.After(mute.Add(time.Second)) && lost.IntN(20) == 0 {
						mute = now.Add(time.Duration(lost.IntN(10_000)) * time.Millisecond)
					}
					return lost.IntN(5) == 0 || time.Now().Before(mute)
				}
				m := b.meter(r.Int64N(10), func(c *Config) { c.Fail = FailOpen })
				b.cluster.mu.Lock()
				b.dropsResponse = deaf
				b.cluster.mu.Unlock()
				passed, failed := int64(0), 0
				for range 500 {
					n := 1 + r.Int64N(9)
					d, err := m.Check(t.Context(), "k", n)
					if !d.Allowed {
						t.Fatalf("%+v, %v", d, err)
					}
					passed += n
					if err != nil {
						failed++
					}
					time.Sleep(time.Duration(r.IntN(100)) * time.Millisecond)
				}
				b.cluster.mu.Lock()
				b.dropsResponse = nil
				b.cluster.mu.Unlock()
				time.Sleep(time.Second)
				if err := m.edge.Close(); err != nil { // Close returns the meter's block.
					t.Fatal(err)
				}
				if got := b.served("k"); got != passed {
					t.Errorf("%d tokens passed, %d were counted; %d checks had no answer", passed, got, failed)
				}
				unanswered += failed
			}, metering("p", 1_000_000, time.Hour))
		})
	}
	if unanswered == 0 {
		t.Error("no outage outlasted the retries of the edge, so the test shows too little")
	}
}
