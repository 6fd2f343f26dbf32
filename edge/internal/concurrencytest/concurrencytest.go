// Package concurrencytest provides a real edge.ConcurrencyLimiter for middleware tests. A single
// share.Pool stands in for the cluster.
package concurrencytest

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

// A Limiter is an edge.ConcurrencyLimiter whose policy is adaptive, but whose limit stays at 1. Use it
// inside a testing/synctest bubble.
type Limiter struct {
	*edge.ConcurrencyLimiter
	pool         share.Pool
	env          share.Env
	dropped, cut atomic.Bool
}

// New returns a concurrency limiter whose edge is shut down when the test ends.
func New(t *testing.T) *Limiter {
	l, cfg := &Limiter{}, edge.DefaultConfig()
	l.pool.SetLimit(&l.env, 1)
	cfg.Logger = slog.New(slog.DiscardHandler)
	e, err := edge.Open(t.Context(), embedded.Edge.WithExchange(cfg, l.exchange))
	if err == nil {
		t.Cleanup(e.Abandon)
		l.ConcurrencyLimiter, err = e.ConcurrencyLimiter("db", edge.ConcurrencyOptions{})
	}
	if err != nil {
		t.Fatal(err)
	}
	return l
}

// Dropped waits for the concurrency limiter's next report, and returns whether any report so far
// included a dropped request.
func (l *Limiter) Dropped() bool {
	time.Sleep(2 * time.Second)
	return l.dropped.Load()
}

// CutOff makes all exchanges fail.
func (l *Limiter) CutOff() { l.cut.Store(true) }

func (l *Limiter) exchange(_ context.Context, req *tkcoordv1.ExchangeRequest) (*tkcoordv1.ExchangeResponse, error) {
	if l.cut.Load() {
		return nil, errors.New("cut off")
	}
	l.env.Now = clock.Millis(time.Now().UnixMilli())
	res := &tkcoordv1.ExchangeResponse{ClusterId: "test", Session: 1, Incarnation: req.Incarnation, Seq: req.Seq}
	for _, u := range req.ConcurrencyReports {
		l.dropped.CompareAndSwap(false, u.GetSamples().GetDropped() > 0)
		s := l.pool.ApplyReport(&l.env, 1, share.Report{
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
