package edge

import (
	"errors"
	"slices"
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

// TestBatchCountsDown checks that a key gets whole batches after its first request, however small its
// budget and its demand are, and that the last batch is the remainder of the budget.
func TestBatchCountsDown(t *testing.T) {
	for _, tt := range []struct {
		name        string
		limit, size int64
		costs       []int64
		// want has the credits that the key holds after each request, or -1 for a denial.
		want []int64
	}{
		{"limit below the batch", 5, 16, []int64{1, 1, 1, 1, 1, 1}, []int64{4, 3, 2, 1, 0, -1}},
		{"batch after batch, then the rest", 11, 4, slices.Repeat([]int64{1}, 12), []int64{4, 3, 2, 1, 4, 3, 2, 1, 2, 1, 0, -1}},
		{"a cost above the batch size is a strict check", 100, 10, []int64{1, 25, 1}, []int64{10, 10, 9}},
		{"one at a time", 3, 1, []int64{1, 1, 1, 1}, []int64{1, 1, 0, -1}},
	} {
		t.Run(tt.name, func(t *testing.T) {
			inBubble(t, func(t *testing.T, b *bubble) {
				l := b.batched(b.edge(), Batch{Size: tt.size})
				var got []int64
				for _, n := range tt.costs {
					allowed := b.check(l, "k", n).Allowed
					b.settle()
					got = append(got, policyStats(l.edge, "p").Held)
					if !allowed {
						got[len(got)-1] = -1
					}
				}
				if !slices.Equal(got, tt.want) {
					t.Errorf("held %v, want %v", got, tt.want)
				}
			}, perWindow("p", escrow.Credits(tt.limit), time.Minute))
		})
	}
}

// TestBatchStays checks that a slowly used key returns none of its batch, and that a new window
// starts with a new batch even if the key was unused for longer than its lease.
func TestBatchStays(t *testing.T) {
	inBubble(t, func(t *testing.T, b *bubble) {
		l := b.batched(b.edge(), Batch{Size: 100})
		b.prime(l, "k")
		for i := range int64(20) {
			if d := b.check(l, "k", 1); d.Held != 99-i {
				t.Fatalf("check %d: holds %d, want %d", i, d.Held, 99-i)
			}
			time.Sleep(4 * time.Second)
		}
		time.Sleep(31 * time.Second) // the lease ends, then the window
		b.nextWindow(2 * time.Minute)
		b.prime(l, "k")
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
		b.prime(l, "k")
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
		if n := b.count("k"); n > 11 {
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
		{"kept", 0, 11, 7},
		{"returned", 2 * time.Second, 3, 9},
	} {
		t.Run(tt.name, func(t *testing.T) {
			inBubble(t, func(t *testing.T, b *bubble) {
				l := b.batched(b.edge(), Batch{Size: 10, ReturnIdle: tt.returnIdle})
				b.prime(l, "k")
				b.check(l, "k", 2)
				time.Sleep(100 * time.Millisecond)
				time.Sleep(40 * time.Second) // the lease lasts half a minute
				synctest.Wait()
				if s := b.budget("p", "k"); s.Outstanding != escrow.Credits(tt.out) || s.Used != 3 {
					t.Errorf("%+v while idle, want %d out and the use reported", s, tt.out)
				}
				before := b.count("k")
				if tt.returnIdle != 0 {
					b.prime(l, "k")
				}
				if d := b.check(l, "k", 1); !d.Allowed || d.Held != tt.held {
					t.Errorf("%+v after the rest, want %d held", d, tt.held)
				}
				time.Sleep(30 * time.Minute)
				synctest.Wait()
				if n := b.count("k") - before; n > 4 {
					t.Errorf("%d requests to the cluster about an idle key", n)
				}
			}, perWindow("p", 1000, 2*time.Hour))
		})
	}
}

// TestBatchChanges checks that a changed Batch takes effect with the next lease request.
func TestBatchChanges(t *testing.T) {
	inBubble(t, func(t *testing.T, b *bubble) {
		e := b.edge()
		l := b.batched(e, Batch{Size: 10})
		b.prime(l, "k")
		b.batched(e, Batch{Size: 3})
		for _, held := range []int64{9, 8, 7, 6, 5, 4, 3, 2, 1, 0, 2, 1, 0, 2} {
			b.settle()
			if d := b.check(l, "k", 1); d.Held != held {
				t.Fatalf("holds %d, want %d", d.Held, held)
			}
		}
	}, perWindow("p", 1000, time.Minute))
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
		if d := b.check(l, "k", 1); !d.Allowed || d.Limit != 20 {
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
		b.prime(l, "k")
		for i := range 5 {
			b.prime(l, "k")
			if held := policyStats(e, "p").Held; held < 5 {
				t.Fatalf("check %d: %d held, want the rest of the batch", i, held)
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
