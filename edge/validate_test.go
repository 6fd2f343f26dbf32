package edge

import (
	"context"
	"errors"
	"sync/atomic"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm"
	"google.golang.org/protobuf/proto"
)

// clusters is a pair of clusters with the same policies, behind one address that can lead to
// either.
type clusters struct {
	*bubble
	other *cluster
	// strays routes exchanges to the other cluster.
	strays atomic.Bool
}

func inClusters(t *testing.T, f func(t *testing.T, c *clusters)) {
	p := perWindow("p", 100, 24*time.Hour)
	inBubble(t, func(t *testing.T, b *bubble) {
		now := func() clock.Millis { return clock.Millis(time.Now().UnixMilli()) }
		c := &clusters{bubble: b, other: bootstrapCluster(t, "other", now, fsm.DefaultSettings(), p)}
		// Make the two clusters assign different session IDs.
		c.other.apply(t, &fsm.Exchange{EdgeID: "somebody", Incarnation: 1, Seq: 1})
		f(t, c)
	}, p)
}

func (c *clusters) exchange(ctx context.Context, req *tkcoordv1.ExchangeRequest) (*tkcoordv1.ExchangeResponse, error) {
	if c.strays.Load() {
		time.Sleep(c.rtt)
		return c.other.exchange(ctx, req)
	}
	return c.bubble.exchange(ctx, req)
}

// connect opens an edge whose exchanges and strict checks both follow the route.
func (c *clusters) connect(cfg Config) *Edge {
	e := connect(c.t, cfg, c.exchange)
	serveBatches(e, func(ctx context.Context, req *tkcoordv1.DecideRequest) (*tkcoordv1.DecideResponse, error) {
		if c.strays.Load() {
			time.Sleep(c.rtt)
			return c.other.Decide(ctx, req, nil)
		}
		return c.decide(ctx, req)
	})
	return e
}

// spend admits as many requests as it can while the route alternates between the clusters.
func (c *clusters) spend(e *Edge) (admitted int) {
	for turn := range 20 {
		c.strays.Store(turn%2 == 1)
		for range 30 {
			if d, err := e.Limiter("p").Check(c.t.Context(), "k", 10); err == nil && d.Allowed {
				admitted += 10
			}
			time.Sleep(100 * time.Millisecond)
		}
	}
	return admitted
}

// TestTwoClusters checks that an edge whose addresses lead to two clusters stays with one, either
// the configured one or the first that responded, and reports the mismatch to its callers.
func TestTwoClusters(t *testing.T) {
	for _, id := range []string{"", "test", "other"} {
		inClusters(t, func(t *testing.T, c *clusters) {
			cfg := quietConfig()
			cfg.ClusterID = id
			e := c.connect(cfg)
			if n := c.spend(e); n != 100 {
				t.Errorf("with id %q %d admitted of 100", id, n)
			}
			c.strays.Store(id != "other")
			time.Sleep(time.Minute)
			_, _ = e.Limiter("p").Check(t.Context(), "new", 1)
			if _, err := e.Limiter("p").Check(t.Context(), "new", 1); !errors.Is(err, ErrOtherCluster) || !errors.Is(err, ErrUnavailable) {
				t.Errorf("with id %q a check at the other cluster: %v", id, err)
			}
		})
	}
}

// TestAcceptNewCluster checks that an edge becomes a new holder each time it switches to another
// cluster.
func TestAcceptNewCluster(t *testing.T) {
	inClusters(t, func(t *testing.T, c *clusters) {
		cfg := quietConfig()
		cfg.AcceptNewCluster = true
		if n := c.spend(c.connect(cfg)); n != 200 {
			t.Errorf("%d admitted of 100 in each of two clusters", n)
		}
	})
}

// TestValidateResponse covers each defect that makes a response invalid.
func TestValidateResponse(t *testing.T) {
	req := &tkcoordv1.ExchangeRequest{
		Incarnation: 7, Session: 3, Seq: 5, ClusterId: "c",
		LeaseRequests: []*tkcoordv1.LeaseRequest{{Policy: "p", Key: "k", WindowStartMs: 1000, Used: 4, Returned: 2, Want: 20}},
	}
	good := &tkcoordv1.ExchangeResponse{
		Incarnation: 7, Session: 3, Seq: 5, ClusterId: "c", ClockMs: 1500,
		LeaseResponses: []*tkcoordv1.LeaseResponse{{WindowStartMs: 1000, WindowEndMs: 2000, Granted: 20, TtlMs: 499, Limit: 50}},
	}
	if err := validateResponse(req, good); err != nil {
		t.Fatal(err)
	}
	for name, spoil := range map[string]func(*tkcoordv1.ExchangeResponse){
		"no cluster":            func(r *tkcoordv1.ExchangeResponse) { r.ClusterId = "" },
		"another cluster":       func(r *tkcoordv1.ExchangeResponse) { r.ClusterId = "d" },
		"another incarnation":   func(r *tkcoordv1.ExchangeResponse) { r.Incarnation++ },
		"another exchange":      func(r *tkcoordv1.ExchangeResponse) { r.Seq-- },
		"another session":       func(r *tkcoordv1.ExchangeResponse) { r.Session++ },
		"no answer":             func(r *tkcoordv1.ExchangeResponse) { r.LeaseResponses = nil },
		"an empty answer":       func(r *tkcoordv1.ExchangeResponse) { r.LeaseResponses[0] = nil },
		"an earlier window":     func(r *tkcoordv1.ExchangeResponse) { r.LeaseResponses[0].WindowStartMs = 999 },
		"a window that is over": func(r *tkcoordv1.ExchangeResponse) { r.ClockMs = 2000 },
		"a window to come":      func(r *tkcoordv1.ExchangeResponse) { r.ClockMs = 999 },
		"a ttl beyond its end":  func(r *tkcoordv1.ExchangeResponse) { r.LeaseResponses[0].TtlMs = 501 },
		"a ttl below zero":      func(r *tkcoordv1.ExchangeResponse) { r.LeaseResponses[0].TtlMs = -1 },
		"less than was spent":   func(r *tkcoordv1.ExchangeResponse) { r.LeaseResponses[0].Granted = 5 },
		"more than is possible": func(r *tkcoordv1.ExchangeResponse) { r.LeaseResponses[0].Granted = 1 << 53 },
		"a limit below zero":    func(r *tkcoordv1.ExchangeResponse) { r.LeaseResponses[0].Limit = -1 },
		"leftovers without end": func(r *tkcoordv1.ExchangeResponse) { r.LeaseResponses[0].Available = 1 << 60 },
		"too many lease responses": func(r *tkcoordv1.ExchangeResponse) {
			r.LeaseResponses = append(r.LeaseResponses, r.LeaseResponses[0])
		},
	} {
		bad := proto.CloneOf(good)
		spoil(bad)
		if err := validateResponse(req, bad); err == nil {
			t.Errorf("%s: the response was accepted", name)
		}
	}
	if err := validateResponse(req, nil); err == nil {
		t.Error("a nil response was accepted")
	}
}
