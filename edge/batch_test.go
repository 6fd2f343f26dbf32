package edge

import (
	"errors"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/policy"
)

// batched returns the limiter of policy p with a batch.
func (b *bubble) batched(e *Edge, batch Batch) *Limiter {
	b.t.Helper()
	l := e.Limiter("p")
	if err := l.SetBatch(batch); err != nil {
		b.t.Fatal(err)
	}
	return l
}

// TestBatchCountsDown checks that Decision.Held counts down from the batch size regardless of
// demand, and that the last batch is the remainder of the budget. The numbers are those of the
// ThrottleKit contract for a federated limit.
func TestBatchCountsDown(t *testing.T) {
	for _, tt := range []struct {
		name  string
		limit int64
		size  int64
		costs []int64
		// want has Decision.Held after each request, or -1 for a denial.
		want []int64
	}{
		{"limit below the batch", 5, 16, []int64{1, 1, 1, 1, 1, 1}, []int64{4, 3, 2, 1, 0, -1}},
		{"batch after batch, then the rest", 10, 4, []int64{1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1}, []int64{3, 2, 1, 0, 3, 2, 1, 0, 1, 0, -1}},
		{"a batch comes on top of what is held", 100, 10, []int64{7, 5, 8}, []int64{3, 8, 0}},
		{"a cost above the batch size is requested in full", 100, 10, []int64{25, 1, 30}, []int64{0, 9, 9}},
		{"a denial keeps what it gathered", 10, 4, []int64{3, 8, 7, 1}, []int64{1, -1, 0, -1}},
		{"one at a time", 3, 1, []int64{1, 1, 1, 1}, []int64{0, 0, 0, -1}},
	} {
		t.Run(tt.name, func(t *testing.T) {
			inBubble(t, func(t *testing.T, b *bubble) {
				l := b.batched(b.edge(), Batch{Size: tt.size})
				var got []int64
				for _, n := range tt.costs {
					d := b.check(l, "k", n)
					if !d.Allowed {
						d.Held = -1
					}
					got = append(got, d.Held)
				}
				if !slices.Equal(got, tt.want) {
					t.Errorf("held %v, want %v", got, tt.want)
				}
			}, perWindow("p", escrow.Credits(tt.limit), time.Minute))
		})
	}
}

// TestBatchAsksOnDemandOnly checks that with a LowWater of 0 a key never prefetches, not even at
// the start of a window or under high demand.
func TestBatchAsksOnDemandOnly(t *testing.T) {
	inBubble(t, func(t *testing.T, b *bubble) {
		l := b.batched(b.edge(), Batch{Size: 10})
		for range 3 { // windows
			for i := range 30 {
				if d := b.check(l, "k", 1); !d.Allowed || d.Held != int64(9-i%10) {
					t.Fatalf("check %d: %+v", i, d)
				}
			}
			if s := b.budget("p", "k"); s.Outstanding != 30 {
				t.Errorf("%d are out, want 30", s.Outstanding)
			}
			b.nextWindow(time.Second)
		}
		if n := b.count("k"); n != 9 {
			t.Errorf("%d requests to the cluster for 3 times 30 credits in batches of 10", n)
		}
	}, perWindow("p", 1000, time.Second))
}

// TestBatchStays checks that a slowly used key returns none of its batch, and that a new window
// starts with a new batch even if the key was unused for longer than its lease.
func TestBatchStays(t *testing.T) {
	inBubble(t, func(t *testing.T, b *bubble) {
		l := b.batched(b.edge(), Batch{Size: 100})
		for i := range int64(20) {
			if d := b.check(l, "k", 1); d.Held != 99-i {
				t.Fatalf("check %d: holds %d, want %d", i, d.Held, 99-i)
			}
			time.Sleep(4 * time.Second)
		}
		time.Sleep(31 * time.Second) // the lease ends, then the window
		b.nextWindow(2 * time.Minute)
		if d := b.check(l, "k", 1); d.Held != 99 {
			t.Errorf("holds %d in the next window, want 99", d.Held)
		}
	}, perWindow("p", 1000, 2*time.Minute))
}

// nextWindow sleeps until just after the next multiple of length.
func (b *bubble) nextWindow(length time.Duration) {
	now := time.Now()
	time.Sleep(now.Truncate(length).Add(length).Sub(now) + b.rtt)
	synctest.Wait()
}

// TestLowWater checks that new credits arrive before the last one is spent, and at most one batch
// at a time.
func TestLowWater(t *testing.T) {
	inBubble(t, func(t *testing.T, b *bubble) {
		l := b.batched(b.edge(), Batch{Size: 10, LowWater: 3})
		want := []int64{9, 8, 7, 6, 5, 4, 3, 12, 11, 10, 9, 8, 7, 6, 5, 4, 3, 12}
		for i, held := range want {
			start := time.Now()
			d := b.check(l, "k", 1)
			if d.Held != held || i > 0 && time.Since(start) != 0 {
				t.Fatalf("check %d: holds %d after %v, want %d at once", i, d.Held, time.Since(start), held)
			}
			time.Sleep(5 * b.rtt)
		}
		for b.check(l, "k", 1).Allowed {
			time.Sleep(5 * b.rtt)
		}
		if s := b.budget("p", "k"); s.Outstanding != s.Peak {
			t.Errorf("%+v, want all of it out", s)
		}
		if n := b.count("k"); n > 8 {
			t.Errorf("%d requests to the cluster about 60 credits in batches of 10", n)
		}
	}, perWindow("p", 60, time.Hour))
}

// TestBatchIdle checks that an idle key returns its credits if ReturnIdle is set, and otherwise
// keeps them, even beyond the TTL of their lease.
func TestBatchIdle(t *testing.T) {
	for _, tt := range []struct {
		name       string
		returnIdle time.Duration
		// out is the outstanding credits while the key is idle, and held is the credits held after
		// the next check.
		out, held int64
	}{
		{"kept", 0, 10, 5},
		{"returned", 2 * time.Second, 2, 9},
		{"returned at once", 1, 2, 9},
	} {
		t.Run(tt.name, func(t *testing.T) {
			inBubble(t, func(t *testing.T, b *bubble) {
				l := b.batched(b.edge(), Batch{Size: 10, ReturnIdle: tt.returnIdle})
				b.check(l, "k", 2)
				time.Sleep(100 * time.Millisecond)
				if tt.returnIdle != 1 {
					b.check(l, "k", 1)
					b.check(l, "k", 1)
					tt.out = max(tt.out, 4)
				}
				time.Sleep(40 * time.Second) // the lease lasts half a minute
				synctest.Wait()
				if s := b.budget("p", "k"); s.Outstanding != escrow.Credits(tt.out) || s.Used != s.Holders[0].Used || s.Used == 0 {
					t.Errorf("%+v while idle, want %d out and the use reported", s, tt.out)
				}
				before := b.count("k")
				if d := b.check(l, "k", 1); !d.Allowed || d.Held != tt.held {
					t.Errorf("%+v after the rest, want %d held", d, tt.held)
				}
				time.Sleep(30 * time.Minute)
				synctest.Wait()
				if n := b.count("k") - before; n > 3 {
					t.Errorf("%d requests to the cluster about an idle key", n)
				}
			}, perWindow("p", 1000, 2*time.Hour))
		})
	}
}

// TestBatchCoalesces checks that waiting checks share one lease request that covers all of them,
// and that no two of them see the same Held.
func TestBatchCoalesces(t *testing.T) {
	inBubble(t, func(t *testing.T, b *bubble) {
		l := b.batched(b.edge(), Batch{Size: 10})
		release := b.block()
		var told [65]int64
		var wg sync.WaitGroup
		for i := range told {
			wg.Go(func() {
				d, err := l.Check(t.Context(), "k", 1)
				if err != nil || !d.Allowed {
					t.Errorf("check %d: %+v, %v", i, d, err)
				}
				told[i] = d.Held
			})
			if i == 0 {
				// The first check's lease request is in flight, so the others wait for the next
				// one.
				synctest.Wait()
			}
		}
		synctest.Wait()
		release()
		wg.Wait()
		if n := b.count("k"); n != 2 {
			t.Errorf("%d requests to the cluster, want one for the first check and one for 64 that waited", n)
		}
		if s := b.budget("p", "k"); s.Outstanding != 10+64 {
			t.Errorf("%d are out, want a batch and 64", s.Outstanding)
		}
		slices.Sort(told[1:])
		for i, held := range told[1:] { // 9 of the first batch are left over
			if told[0] != 9 || held != int64(9+i) {
				t.Fatalf("left by the first check and by the others: %d, want 9, and 9 to 72 each once", told)
			}
		}
	}, perWindow("p", 1000, time.Minute))
}

// TestBatchChanges checks that a changed Batch takes effect with the next lease request.
func TestBatchChanges(t *testing.T) {
	inBubble(t, func(t *testing.T, b *bubble) {
		e := b.edge()
		l := b.batched(e, Batch{Size: 10})
		b.check(l, "k", 1)
		b.batched(e, Batch{Size: 3})
		for _, held := range []int64{8, 7, 6, 5, 4, 3, 2, 1, 0, 2, 1, 0, 2} {
			if d := b.check(l, "k", 1); d.Held != held {
				t.Fatalf("holds %d, want %d", d.Held, held)
			}
		}
	}, perWindow("p", 1000, time.Minute))
}

// TestBatchReturnsSurplus checks that the edge returns the credits that it collected for a request
// that was too large for the budget.
func TestBatchReturnsSurplus(t *testing.T) {
	inBubble(t, func(t *testing.T, b *bubble) {
		first, second := b.edge(), b.edge(func(c *Config) { c.EdgeID = "edge-2" })
		b.check(b.batched(second, Batch{Size: 1}), "k", 1)
		l := b.batched(first, Batch{Size: 10})
		if d := b.check(l, "k", 100); d.Allowed {
			t.Fatalf("%+v, 101 of 100", d)
		}
		time.Sleep(time.Second)
		if s := b.budget("p", "k"); s.Outstanding != 11 {
			t.Errorf("%d are out, want 1 and a batch", s.Outstanding)
		}
	}, perWindow("p", 100, time.Minute))
}

func TestBatchValidate(t *testing.T) {
	l := newEdge(quietConfig()).Limiter("p")
	for _, b := range []Batch{
		{}, {Size: -1}, {Size: int64(escrow.MaxCredits) + 1}, {Size: 1, LowWater: -1}, {Size: 1, LowWater: 1 << 60},
		{Size: 1, EOQ: EOQ{OrderCost: 1}}, {Size: 1, EOQ: EOQ{OrderCost: 1e300, StrandPenalty: 1}}, {Size: 1, EOQ: EOQ{Predicted: true}},
		{Size: 1, ReturnIdle: -1}, {Size: 1, ReturnIdle: maxReturnIdle + 1},
	} {
		if err := l.SetBatch(b); !errors.Is(err, ErrInvalid) || l.batch.Load() != nil {
			t.Errorf("SetBatch(%+v) = %v", b, err)
		}
	}
	if err := l.SetBatch(Batch{Size: int64(escrow.MaxCredits), LowWater: int64(escrow.MaxCredits), ReturnIdle: maxReturnIdle}); err != nil {
		t.Error(err)
	}
}

// TestBatchFollowsTheLimit checks that requests are denied once the limit is lowered below the
// outstanding credits, and that a raised limit is noticed within a second.
func TestBatchFollowsTheLimit(t *testing.T) {
	inBubble(t, func(t *testing.T, b *bubble) {
		l := b.batched(b.edge(), Batch{Size: 4})
		for range 10 {
			b.check(l, "k", 1)
		}
		if d := b.check(l, "k", 1); d.Allowed || d.RetryAfter <= 0 || d.RetryAfter > time.Hour {
			t.Fatalf("%+v over the limit", d)
		}
		b.apply(t, fsm.Policies{Put: []policy.Policy{perWindow("p", 20, time.Hour)}})
		time.Sleep(time.Second)
		if d := b.check(l, "k", 1); !d.Allowed || d.Held != 3 || d.Limit != 20 {
			t.Errorf("%+v under the higher limit", d)
		}
	}, perWindow("p", 10, time.Hour))
}

// TestBatchKeepsTheSession checks that an edge keeps its session alive while an idle key holds
// credits.
func TestBatchKeepsTheSession(t *testing.T) {
	inBubble(t, func(t *testing.T, b *bubble) {
		e := b.edge()
		l := b.batched(e, Batch{Size: 10})
		for i := range int64(5) {
			if d := b.check(l, "k", 1); d.Held != 9-i {
				t.Fatalf("check %d: %+v, want %d held", i, d, 9-i)
			}
			time.Sleep(time.Hour)
			for range 64 {
				b.apply(t, fsm.Digest{}) // Apply an entry, so that the state machine expires idle sessions.
			}
		}
		if s := e.Stats(); s.SessionsEnded != 0 || s.Exchanges > 5*60/2+20 {
			t.Errorf("%+v, want no session ended and an exchange each two minutes or so", s)
		}
	}, perWindow("p", 100, 24*time.Hour))
}

// TestBatchShrinksWhenScarce: a key that is seldom used leaves a scarce budget to the edge that needs it.
func TestBatchShrinksWhenScarce(t *testing.T) {
	for _, shrink := range []bool{false, true} {
		inBubble(t, func(t *testing.T, b *bubble) {
			batch := Batch{Size: 16, shrinkWhenScarce: shrink}
			hot, cold := b.batched(b.edge(), batch), b.batched(b.edge(func(c *Config) { c.EdgeID = "cold" }), batch)
			admitted := 0
			for range 3 {
				b.nextWindow(10 * time.Second)
				admitted = 0
				for i := range 150 {
					l := hot
					time.Sleep(60 * time.Millisecond)
					if i == 50 {
						l = cold
					}
					if b.check(l, "k", 1).Allowed {
						admitted++
					}
				}
			}
			if shrink != (admitted >= 99) {
				t.Errorf("shrinkWhenScarce %t: %d of 100 were admitted", shrink, admitted)
			}
		}, perWindow("p", 100, 10*time.Second))
	}
}
