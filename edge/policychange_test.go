package edge

import (
	"context"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/policy"
)

// spenders is a group of edges that hold credits of one key. Half of them can reach the cluster.
type spenders struct {
	b        *bubble
	edges    []*Edge
	admitted int
}

func newSpenders(b *bubble) *spenders {
	s := &spenders{b: b}
	for i := range 4 {
		e := b.edge(func(c *Config) { c.EdgeID, c.IdleAfter = string(rune('a'+i)), time.Hour })
		if i%2 == 1 {
			ask := e.exchange
			e.exchange = func(ctx context.Context, req *tkcoordv1.ExchangeRequest) (*tkcoordv1.ExchangeResponse, error) {
				if b.cut.Load() {
					return nil, errDown
				}
				return ask(ctx, req)
			}
		}
		s.edges = append(s.edges, e)
	}
	for range 3 { // Let each edge learn its demand and prefetch credits.
		s.spend(10, time.Second)
	}
	b.cut.Store(true)
	return s
}

// spend makes each edge spend up to n credits.
func (s *spenders) spend(n int, pause time.Duration) {
	for range n {
		for _, e := range s.edges {
			if ok, _ := e.Limiter("p").TryAllow("k", 1); ok {
				s.admitted++
			}
		}
		time.Sleep(pause / time.Duration(n))
	}
}

// TestLoweredLimit checks that once the maximum lease TTL has passed after a limit was lowered,
// nothing is admitted beyond the larger of the new limit and the usage at that time. An edge that
// can reach the cluster stops immediately.
func TestLoweredLimit(t *testing.T) {
	for _, limit := range []int{10, 150, 250} {
		inBubble(t, func(t *testing.T, b *bubble) {
			s := newSpenders(b)
			before := s.admitted
			b.apply(t, fsm.Policies{Put: []policy.Policy{perWindow("p", escrow.Credits(limit), 24*time.Hour)}})
			b.spendLeased(s.edges[0].Limiter("q"), "x", 1) // These two edges learn of the change.
			b.spendLeased(s.edges[2].Limiter("q"), "x", 1)
			time.Sleep(10 * b.rtt)
			if held := policyStats(s.edges[0], "p").Held + policyStats(s.edges[2], "p").Held; limit < before && held > 0 {
				t.Errorf("limit %d: edges that were notified hold %d, and %d were spent before", limit, held, before)
			}
			time.Sleep(10*time.Minute + time.Second)
			most := max(limit, s.admitted)
			b.cut.Store(false)
			for range 20 {
				s.spend(50, time.Minute)
			}
			if s.admitted > most || s.admitted < min(most, limit)*9/10 {
				t.Errorf("limit %d: %d admitted, %d before it was lowered, want up to %d", limit, s.admitted, before, most)
			}
		}, perWindow("p", 1000, 24*time.Hour), perWindow("q", 1000, time.Hour))
	}
}

// TestChangedPeriod checks that the old window of a policy counts for at most one more maximum
// lease TTL, after its period is changed from a day to a second or after it is deleted and
// recreated.
func TestChangedPeriod(t *testing.T) {
	for _, deleted := range []bool{false, true} {
		inBubble(t, func(t *testing.T, b *bubble) {
			s := newSpenders(b)
			put := fsm.Policies{Put: []policy.Policy{perWindow("p", 5, time.Second)}}
			if deleted {
				b.apply(t, fsm.Policies{Delete: []string{"p"}})
				put.Put[0] = perWindow("p", 1000, 24*time.Hour)
			}
			b.apply(t, put)
			time.Sleep(10*time.Minute + time.Second)
			b.cut.Store(false)
			time.Sleep(2 * time.Second)
			for _, e := range s.edges {
				time.Sleep(time.Second)
				if d := b.check(e.Limiter("p"), "k", 1); !d.Allowed ||
					d.Window != time.Duration(put.Put[0].Cadence.Period)*time.Millisecond {
					t.Errorf("deleted %v: ten minutes later edge %s gets %+v", deleted, e.cfg.EdgeID, d)
				}
			}
		}, perWindow("p", 100, 24*time.Hour))
	}
}
