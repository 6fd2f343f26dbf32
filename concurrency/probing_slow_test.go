//go:build slow

package concurrency

import (
	"fmt"
	"testing"
)

func TestProbingDoesNotCreepUp(t *testing.T) {
	forEachModel(t, func(m *model) {
		m.workers = 10
		m.offer(1.5)
		m.wantProtected("in the first ten minutes", 30, 570)
		if o := m.run(3000); o.slowdown >= 3 || o.busy < 0.85 { // Chance evens out in that time.
			m.recordMiss("in the rest of the hour: %+.2v", o)
		}
		m.wantProtected("after an hour", 0, 300)
	})
}

func TestProbingAtAnyScale(t *testing.T) {
	for _, tt := range []struct {
		workers                  int
		service, settle, seconds float64
	}{{8, 2, 12, 8}, {40, 20_000, 1200, 3000}, {1000, 2000, 120, 90}, {4, 200, 120, 600}} {
		t.Run(fmt.Sprintf("%d workers, %v ms", tt.workers, tt.service), func(t *testing.T) {
			forEachModel(t, func(m *model) {
				m.workers, m.service = tt.workers, tt.service
				m.offer(2)
				m.wantProtected("overloaded", tt.settle, tt.seconds)
			})
		})
	}
}

// Overloads end at any point of a falling limit. After a pause of any length, the next burst must not meet a probe at the
// lowest limit.
func TestProbingAfterPauses(t *testing.T) {
	for _, pause := range []float64{1, 2, 3, 4, 5, 6, 8, 12, 20, 600} {
		for tenths := 5; tenths < 50; tenths++ {
			m := newModel(t, "constant", 0)
			m.run(40)
			m.workers /= 2
			m.run(float64(tenths) / 10)
			m.offer(1e-9)
			m.run(pause)
			before := m.limiter.Estimate()
			m.offer(0.5)
			for range 30 {
				m.run(0.1)
				if limit := m.limiter.Limit(Millis(m.now)); limit < int64(m.workers)/4 {
					t.Fatalf("after an overload of %d ms and a pause of %v s, the limit has fallen from %d to %d",
						100*tenths, pause, before, limit)
				}
			}
		}
	}
}
