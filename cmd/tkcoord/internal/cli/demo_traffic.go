package cli

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/policy"
)

const (
	// demoEdges is the number of edges of a demo, unless more are needed to give each site the same number.
	demoEdges = 6
	// demoLoad is the demand under the budget and under the concurrency limit, as a multiple of the limit.
	demoLoad = 1.25
	// demoTenantLoad is the demand of each tenant, as a multiple of the limit. It exceeds the fair share of every tenant.
	demoTenantLoad = 0.7
	// demoWork is the mean duration of a request under the concurrency limit.
	demoWork = 400 * time.Millisecond
	// demoKey is the only key of the budget.
	demoKey = "all"
)

// A demoEdge is one edge of a demo.
type demoEdge struct {
	*edge.Edge
	region string
	slots  *edge.ConcurrencyLimiter
}

// openEdges opens the same number of edges at each site. The caller must close the result, even after an error.
func (d *demo) openEdges(ctx context.Context) (edges []*demoEdge, err error) {
	for len(edges) < demoEdges {
		for _, site := range d.sites {
			e, cfg := &demoEdge{region: site.region}, site.config()
			cfg.Logger = slog.New(slog.DiscardHandler) // Log lines would disturb the view.
			// Only this hook knows for certain from which window's lease a request was admitted.
			cfg.OnAdmit = func(name, key string, _ int64, w escrow.Window, _ clock.Nanos) {
				d.tally.admit(d.rowOf(e, name, key), w.End, true)
			}
			e.Edge, err = edge.Open(ctx, cfg)
			if err != nil {
				return edges, err
			}
			edges = append(edges, e)
			e.slots, err = e.ConcurrencyLimiter(d.concurrency.Name, edge.ConcurrencyOptions{})
			if err != nil {
				return edges, err
			}
		}
	}
	return edges, nil
}

// rowOf returns the row in which a check of e counts: that of its tenant under the fair share, and otherwise that of its region.
func (d *demo) rowOf(e *demoEdge, policyName, key string) tallyRow {
	if policyName == d.fairShare.Name {
		return tallyRow{policyName, key}
	}
	return tallyRow{policyName, e.region}
}

// startTraffic sends requests under the three policies from goroutines of g, until ctx is done.
func (d *demo) startTraffic(ctx context.Context, g *errgroup.Group, edges []*demoEdge) {
	// The edges take turns. No request waits for more than a few seconds, which bounds the number of goroutines.
	send := func(perSecond float64, request func(*demoEdge) error) {
		g.Go(func() error {
			const tick, longestCatchUp = 10 * time.Millisecond, 200 * time.Millisecond
			for n, due, last := 0, 0.0, time.Now(); sleepUnlessDone(ctx, tick); {
				now := time.Now()
				due, last = due+perSecond*min(now.Sub(last), longestCatchUp).Seconds(), now
				for ; due >= 1; due, n = due-1, n+1 {
					e := edges[n%len(edges)]
					g.Go(func() error { return request(e) })
				}
			}
			return nil
		})
	}
	send(demoLoad*limitPerSecond(&d.budget), func(e *demoEdge) error { return d.check(ctx, e, d.budget.Name, demoKey) })
	for _, tenant := range d.tenants {
		send(demoTenantLoad*limitPerSecond(&d.fairShare), func(e *demoEdge) error { return d.check(ctx, e, d.fairShare.Name, tenant.Name) })
	}
	send(demoLoad*float64(limitOf(&d.concurrency))/demoWork.Seconds(), func(e *demoEdge) error { return d.work(ctx, e) })
}

// limitOf returns the requests that a policy of the demo admits in a window, or at once.
func limitOf(p *policy.Policy) int64 {
	if p.Kind == policy.Concurrency {
		return int64(p.Concurrency.MaxLimit)
	}
	return int64(p.Limit)
}

func limitPerSecond(p *policy.Policy) float64 {
	return float64(p.Limit) * 1000 / float64(p.FixedWindowLength())
}

// check sends one request under the budget or the fair share, and counts its result.
func (d *demo) check(ctx context.Context, e *demoEdge, policyName, key string) error {
	row := d.rowOf(e, policyName, key)
	decision, err := e.Limiter(policyName).Check(ctx, key, 1)
	switch {
	case !decision.Allowed:
		return d.countRefusal(ctx, row, err)
	case decision.Source != edge.FromCredits: // OnAdmit has counted the others.
		d.tally.admit(row, escrow.Millis(decision.ResetAt.UnixMilli()), false)
	}
	return nil
}

// work sends one request under the concurrency limit, and counts its result.
func (d *demo) work(ctx context.Context, e *demoEdge) error {
	row := tallyRow{policy: d.concurrency.Name}
	slot, isLocal := e.slots.TryAcquire(1)
	if !isLocal {
		var err error
		slot, err = e.slots.Acquire(ctx, 1)
		if err != nil {
			return d.countRefusal(ctx, row, err)
		}
	}
	slot.Do(ctx, func(ctx context.Context) edge.Outcome {
		d.tally.beginWork(row, d.windowAt(time.Now()).End, isLocal)
		defer d.tally.endWork()
		sleepUnlessDone(ctx, demoWork/2+rand.N(demoWork))
		return edge.OK
	})
	return nil
}

// countRefusal counts a request that was refused with err, which is nil for a denied check. It returns an error if the demo cannot go on.
func (d *demo) countRefusal(ctx context.Context, row tallyRow, err error) error {
	if errors.Is(err, edge.ErrUnknownPolicy) {
		return fmt.Errorf("--demo: the cluster has no policy %s; a cluster in --data keeps the policies of its first start", row.policy)
	}
	if ctx.Err() == nil {
		d.tally.refuse(row, d.windowAt(time.Now()).End, err == nil || errors.Is(err, edge.ErrFull))
	}
	return nil
}

// windowAt returns the window of the budget and of the fair share that contains t.
func (d *demo) windowAt(t time.Time) escrow.Window {
	return d.budget.Cadence.At(escrow.Millis(t.UnixMilli()))
}
