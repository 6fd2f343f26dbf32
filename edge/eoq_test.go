package edge

import (
	"slices"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/policy"
)

// sizes spreads the given number of requests evenly over each window. It returns the size of the
// first batch in each window that has requests, except the first such window.
func (b *bubble) sizes(l *Limiter, length time.Duration, requests ...int) (sizes []int64) {
	for _, n := range append(requests, 1) {
		for i := range n {
			b.check(l, "k", 1)
			if i == 0 {
				b.settle()
				sizes = append(sizes, policyStats(l.edge, "p").Held)
			}
			if n > 1 {
				time.Sleep(length * 95 / 100 / time.Duration(n))
			}
		}
		b.nextWindow(length)
	}
	return sizes[1:]
}

// TestEOQ checks that over several windows a key uses the same batch sizes as the contract's
// learner does for the same demand.
func TestEOQ(t *testing.T) {
	const length = 10 * time.Second
	prices := EOQ{OrderCost: 20, StrandPenalty: 1}
	for _, tt := range []struct {
		name     string
		batch    Batch
		limit    escrow.Credits
		requests []int
		want     []int64
	}{
		{"steady", Batch{Size: 1, EOQ: prices}, 1e6, slices.Repeat([]int{100}, 12), []int64{3, 4, 5, 6, 7, 8, 9, 10, 10, 11, 12, 13}},
		{"changing", Batch{Size: 4, EOQ: prices}, 1e6, []int{20, 5, 40, 13}, []int64{11, 11, 20, 20}},
		{"dear", Batch{Size: 30, EOQ: EOQ{OrderCost: 5, StrandPenalty: 50}}, 1e6, []int{20, 5, 40, 13}, []int64{11, 8, 6, 5}},
		{"idle windows teach nothing", Batch{Size: 1, EOQ: prices}, 1e6, []int{100, 0, 0, 0, 100}, []int64{3, 4}},
	} {
		t.Run(tt.name, func(t *testing.T) {
			inBubble(t, func(t *testing.T, b *bubble) {
				if got := b.sizes(b.batched(b.edge(), tt.batch), length, tt.requests...); !slices.Equal(got, tt.want) {
					t.Errorf("sizes %v after windows with %v requests, want %v", got, tt.requests, tt.want)
				}
			}, perWindow("p", tt.limit, length))
		})
	}
}

// TestEOQPredicted checks that the optimal batch size, 63, is found within a few windows if demand
// matches the forecast.
func TestEOQPredicted(t *testing.T) {
	const length = 10 * time.Second
	inBubble(t, func(t *testing.T, b *bubble) {
		l := b.batched(b.edge(), Batch{Size: 1, EOQ: EOQ{OrderCost: 20, StrandPenalty: 1, Predicted: true}})
		got := b.sizes(l, length, 100, 100, 100, 100)
		if last := got[len(got)-1]; last < 45 || last > 75 {
			t.Errorf("sizes %v with a demand of 100, want about 63 at the end", got)
		}
	}, perWindow("p", 1e6, length))
}

// learned is like perWindow, with a learned batch size.
func learned(limit escrow.Credits, length time.Duration, sizing policy.Sizing) policy.Policy {
	p := perWindow("p", limit, length)
	p.Leasing = policy.Leasing{
		ByNodes: true, Batch: 1, Sizing: sizing, OrderCost: policy.DefaultOrderCost, StrandPenalty: policy.DefaultStrandPenalty,
	}
	return p
}

// TestEOQOfThePolicy checks that an edge without SetBatch learns batch sizes exactly while the
// policy asks for it, and that SetBatch overrides the policy.
func TestEOQOfThePolicy(t *testing.T) {
	const length = 10 * time.Second
	inBubble(t, func(t *testing.T, b *bubble) {
		e := b.edge()
		l := e.Limiter("p")
		if got := b.sizes(l, length, 100, 100, 100); !slices.Equal(got, []int64{3, 4, 5}) {
			t.Errorf("sizes %v under a policy with eoq", got)
		}
		b.apply(t, fsm.Policies{Put: []policy.Policy{perWindow("p", 1e6, length)}})
		b.prime(l, "k")
		if got := l.batch.Load(); got != nil {
			t.Errorf("batch %+v under a policy without one", got)
		}

		b.apply(t, fsm.Policies{Put: []policy.Policy{learned(1e6, length, policy.PredictiveEOQ)}})
		b.nextWindow(length)
		b.earn(l, "k", 20)
		if got := l.batch.Load(); got == nil || got.EOQ != (EOQ{OrderCost: 20, StrandPenalty: 1, Predicted: true}) {
			t.Errorf("batch %+v under a policy with eoq-predicted", got)
		}
		b.batched(e, Batch{Size: 50})
		if got := b.sizes(l, length, 100, 100); !slices.Equal(got, []int64{50, 50}) {
			t.Errorf("sizes %v after SetBatch with 50", got)
		}
	}, learned(1e6, length, policy.EOQ))
}
