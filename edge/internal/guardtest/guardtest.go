// Package guardtest provides a real edge.Guard for middleware tests. A single share.Pool stands in
// for the cluster.
package guardtest

import (
	"context"
	"errors"
	"log/slog"
	"sync/atomic"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/concurrency/share"
	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/edge/embedded"
)

// A Guard is an edge.Guard whose policy is adaptive, but whose limit stays at 1. Use it inside a
// testing/synctest bubble.
type Guard struct {
	*edge.Guard
	pool         share.Pool
	env          share.Env
	dropped, cut atomic.Bool
}

// New returns a guard whose edge is shut down when the test ends.
func New(t *testing.T) *Guard {
	g, cfg := &Guard{}, edge.DefaultConfig()
	g.pool.SetLimit(&g.env, 1)
	cfg.Logger = slog.New(slog.DiscardHandler)
	e, err := edge.Open(t.Context(), embedded.Edge.WithExchange(cfg, g.exchange))
	if err == nil {
		t.Cleanup(e.Abandon)
		g.Guard, err = e.Guard("db", edge.GuardOptions{})
	}
	if err != nil {
		t.Fatal(err)
	}
	return g
}

// Dropped waits for the guard's next report, and returns whether any report so far included a
// dropped request.
func (g *Guard) Dropped() bool {
	time.Sleep(2 * time.Second)
	return g.dropped.Load()
}

// CutOff makes all exchanges fail.
func (g *Guard) CutOff() { g.cut.Store(true) }

func (g *Guard) exchange(_ context.Context, req *tkcoordv1.ExchangeRequest) (*tkcoordv1.ExchangeResponse, error) {
	if g.cut.Load() {
		return nil, errors.New("cut off")
	}
	g.env.Now = clock.Millis(time.Now().UnixMilli())
	res := &tkcoordv1.ExchangeResponse{ClusterId: "test", Session: 1, Incarnation: req.Incarnation, Seq: req.Seq}
	for _, u := range req.ConcurrencyReports {
		g.dropped.CompareAndSwap(false, u.GetSamples().GetDropped() > 0)
		s := g.pool.ApplyReport(&g.env, 1, share.Report{
			Seq:     req.Seq,
			Applied: share.Generation(u.Applied),
			InUse:   u.InUse,
			Want:    u.Want,
		}, 6000)
		res.Shares = append(res.Shares, &tkcoordv1.Share{
			Session: 1, Generation: uint64(s.Generation), Share: s.Share, TtlMs: int64(s.TTL), Limit: s.Limit, Holders: s.Holders,
			Terms: &tkcoordv1.ShareTerms{HeartbeatMs: 1000, MinLimit: 1, MaxLimit: 2},
		})
	}
	return res, nil
}
