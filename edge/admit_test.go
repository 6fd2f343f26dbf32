package edge

import (
	"context"
	"errors"
	"math"
	"sync/atomic"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/edge/bidprice"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/policy"
)

// joinWithAxes adds two policies, and starts a process that combines them with its concurrency
// limiter.
func (w *concurrencyWorld) joinWithAxes(rate, cost policy.Policy, settings ...func(*Config)) Axes {
	w.apply(w.t, fsm.Policies{Put: []policy.Policy{cost, rate}})
	l := w.join(ConcurrencyOptions{}, settings...)
	serveBatches(l.edge, func(ctx context.Context, req *tkcoordv1.DecideRequest) (*tkcoordv1.DecideResponse, error) {
		return w.Decide(ctx, req, nil)
	})
	return Axes{Concurrency: l.ConcurrencyLimiter, Rate: l.edge.Limiter(rate.Name), Cost: l.edge.Limiter(cost.Name)}
}

// A request that one axis denies is not charged to the other axes.
func TestAdmitTakesAllOrNothing(t *testing.T) {
	inConcurrencyWorld(t, semaphore("db", 4), func(t *testing.T, w *concurrencyWorld) {
		x := w.joinWithAxes(perWindow("rate", 6, time.Hour), perWindow("cost", 100, time.Hour))
		l := x.Concurrency
		admit := func(cost int64, binding Axis, inUse, requests, spent int64) Admission {
			t.Helper()
			time.Sleep(2 * time.Second) // Let the cached denials expire.
			a, err := x.Admit(w.ctx, Request{Key: "k", Cost: cost})
			s := l.edge.Stats()
			if err != nil || a.Binding != binding || a.Allowed != (binding == "") || !a.Allowed && a.RetryAfter == 0 ||
				s.Concurrency[0].InUse != inUse || s.Policies[1].Spent != requests || s.Policies[0].Spent != spent {
				t.Fatalf("cost %d: %+v, %v; %+v", cost, a, err, s)
			}
			return a
		}
		if a := admit(60, "", 1, 1, 60); a.Limit != 6 || a.Remaining != 5 {
			t.Errorf("the decision is not that of the rate: %+v", a)
		}
		admit(60, CostAxis, 1, 1, 60)
		admit(1, "", 2, 2, 61)
		admit(1, "", 3, 3, 62)
		last := admit(1, "", 4, 4, 63)
		admit(1, ConcurrencyAxis, 4, 4, 63).Release(OK)
		last.Release(OK)
		admit(1, "", 4, 5, 64).Release(OK)
		admit(1, "", 4, 6, 65).Release(OK)
		admit(1, RateAxis, 3, 6, 65)

		x.Rate = l.edge.Limiter("typo")
		if a, err := x.Admit(w.ctx, Request{Key: "k"}); !errors.Is(err, ErrUnknownPolicy) || a.Binding != RateAxis || l.Stats().InUse != 3 {
			t.Errorf("%+v, %v", a, err)
		}
	})
}

// A request below its price is counted and reported, but takes nothing. Each limit has room for only
// one request, which the request with exactly the value of its price gets.
func TestAdmitRefusesBelowPrice(t *testing.T) {
	inConcurrencyWorld(t, semaphore("db", 1), func(t *testing.T, w *concurrencyWorld) {
		var events []Event
		x := w.joinWithAxes(perWindow("rate", 1, time.Hour), perWindow("cost", 10, time.Hour), func(cfg *Config) {
			cfg.Fail, cfg.OnDecision = FailOpen, func(ev Event) { events = append(events, ev) }
		})
		x.Prices = bidprice.Prices{Rate: 1, Cost: 2, Slot: 4}
		requests := []Request{{}, {Value: 2.9}, {Cost: 10, Value: 20.9}, {Value: 4.9, Duration: time.Second / 2}, {Value: math.NaN()}}
		for i, r := range requests {
			a, err := x.Admit(w.ctx, r)
			if err != nil || a.Allowed || a.Binding != PriceAxis || a.Reason != ReasonBelowPrice || a.RetryAfter != 0 {
				t.Fatalf("%+v: got %+v, %v", r, a, err)
			}
			if s := x.Cost.edge.Stats(); s.Policies[0].Denied != int64(i+1) || len(events) != i+1 || events[i].Decision != a.Decision {
				t.Fatalf("%+v: got %+v and the events %+v", r, s, events)
			}
		}
		for _, binding := range []Axis{"", ConcurrencyAxis} {
			if a, err := x.Admit(w.ctx, Request{Cost: 10, Value: 23, Duration: time.Second / 2}); err != nil || a.Binding != binding {
				t.Errorf("at the price: got %+v, %v, want the binding axis %q", a, err, binding)
			}
		}
	})
}

func TestDenialsBelowPriceAreReported(t *testing.T) {
	inBubble(t, func(t *testing.T, b *bubble) {
		var denied atomic.Int64
		e := b.connect(quietConfig(), func(ctx context.Context, req *tkcoordv1.ExchangeRequest) (*tkcoordv1.ExchangeResponse, error) {
			for _, x := range req.Traffic {
				denied.Add(x.DeniedByReason[ReasonBelowPrice])
			}
			return b.exchange(ctx, req)
		})
		e.mu.Lock()
		e.noTraffic = false // Report traffic, as an edge with its own connections does.
		e.mu.Unlock()
		Axes{Cost: e.Limiter("p"), Prices: bidprice.Prices{Cost: 1}}.Admit(t.Context(), Request{Key: "a"})
		time.Sleep(2 * trafficInterval)
		if n := denied.Load(); n != 1 {
			t.Errorf("the edge reported %d denials, want 1", n)
		}
	}, perWindow("p", 10, time.Hour))
}

// The shadow mode of the cost limit covers the prices, but does not lift the other limits.
func TestAdmitBelowPriceInShadowMode(t *testing.T) {
	inConcurrencyWorld(t, semaphore("db", 4), func(t *testing.T, w *concurrencyWorld) {
		x := w.joinWithAxes(perWindow("rate", 1, time.Hour), perWindow("cost", 10, time.Hour))
		// Unlike a node, the fake cluster does not send this list.
		x.Cost.edge.inShadow.Store(&shadowList{version: 1, policies: map[string]bool{"cost": true}})
		x.Prices = bidprice.Prices{Cost: 1}
		a, err := x.Admit(w.ctx, Request{})
		if err != nil || !a.Allowed || !a.Shadow || a.Reason != ReasonBelowPrice {
			t.Errorf("got %+v, %v", a, err)
		}
		if s := x.Cost.edge.Stats(); s.Policies[0].Shadowed != 1 || s.Policies[0].Spent != 0 || s.Concurrency[0].InUse != 1 {
			t.Errorf("got %+v, want a slot in use and no cost", s)
		}
		if a, err := x.Admit(w.ctx, Request{}); err != nil || a.Allowed || a.Shadow || a.Binding != RateAxis {
			t.Errorf("over the rate limit: got %+v, %v", a, err)
		}
	})
}

func TestAdmitRejectsInvalidPrices(t *testing.T) {
	l := new(Limiter)
	for _, x := range []Axes{
		{Rate: l, Prices: bidprice.Prices{Rate: 1}},
		{Cost: new(Edge).Limiter("\xff"), Prices: bidprice.Prices{Rate: 1}},
		{Cost: l, Prices: bidprice.Prices{Rate: -1}},
		{Cost: l, Prices: bidprice.Prices{Cost: math.NaN()}},
		{Cost: l, Prices: bidprice.Prices{Slot: math.Inf(1)}},
	} {
		if a, err := x.Admit(t.Context(), Request{}); a.Allowed || !errors.Is(err, ErrInvalid) || x.Validate() == nil {
			t.Errorf("%+v: got %+v, %v", x.Prices, a, err)
		}
	}
}
