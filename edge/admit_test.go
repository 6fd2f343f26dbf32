package edge

import (
	"context"
	"errors"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/policy"
)

// A request that one axis denies is not charged to the other axes.
func TestAdmitTakesAllOrNothing(t *testing.T) {
	inGuardWorld(t, semaphore("db", 4), func(t *testing.T, w *guardWorld) {
		w.apply(t, fsm.Policies{Put: []policy.Policy{perWindow("cost", 100, time.Hour), perWindow("rate", 6, time.Hour)}})
		g := w.join(GuardOptions{})
		serveBatches(g.edge, func(ctx context.Context, req *tkcoordv1.DecideRequest) (*tkcoordv1.DecideResponse, error) {
			return w.Decide(ctx, req, nil)
		})
		x := Axes{Guard: g.Guard, Rate: g.edge.Limiter("rate"), Cost: g.edge.Limiter("cost")}
		admit := func(cost int64, binding Axis, inUse, requests, spent int64) Admission {
			t.Helper()
			time.Sleep(2 * time.Second) // Let the cached denials expire.
			a, err := x.Admit(w.ctx, Request{Key: "k", Cost: cost})
			s := g.edge.Stats()
			if err != nil || a.Binding != binding || a.Allowed != (binding == "") || !a.Allowed && a.RetryAfter == 0 ||
				s.Guards[0].InUse != inUse || s.Policies[1].Spent != requests || s.Policies[0].Spent != spent {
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

		x.Rate = g.edge.Limiter("typo")
		if a, err := x.Admit(w.ctx, Request{Key: "k"}); !errors.Is(err, ErrUnknownPolicy) || a.Binding != RateAxis || g.Stats().InUse != 3 {
			t.Errorf("%+v, %v", a, err)
		}
	})
}
