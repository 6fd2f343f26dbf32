package edge

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/concurrency"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/internal/testing/testenv"
	"github.com/tkcoord/tkcoord/policy"
)

// metering returns a meter policy with the given budget of tokens per window.
func metering(name string, budget escrow.Credits, length time.Duration) policy.Policy {
	p := perWindow(name, budget, length)
	p.Overdraft = true
	return p
}

// meter returns a meter of policy p at a new edge, which leases blocks unless size is 0.
func (b *bubble) meter(size int64, change ...func(*Config)) *Meter {
	b.t.Helper()
	e := b.edge(change...)
	m := e.Meter("p")
	if size == 0 {
		return m
	}
	if err := m.SetBatch(Batch{Size: size, ReturnIdle: time.Second}); err != nil {
		b.t.Fatal(err)
	}
	return m
}

func (b *bubble) take(m *Meter, key string, n int64) Decision {
	b.t.Helper()
	d, err := m.Check(b.t.Context(), key, n)
	if err != nil {
		b.t.Fatalf("Check(%q, %d): %v", key, n, err)
	}
	return d
}

// TestMeterStopsAtTheBoundary tests that the check that crosses the budget is admitted in full,
// and that later checks are denied until the window ends.
func TestMeterStopsAtTheBoundary(t *testing.T) {
	inBubble(t, func(t *testing.T, b *bubble) {
		m := b.meter(0)
		if _, known := m.Remaining("k"); known {
			t.Error("Remaining of a key that nobody knows")
		}
		for i, tt := range []struct {
			n         int64
			allowed   bool
			remaining int64
		}{{6, true, 4}, {0, true, 3}, {9, true, 0}, {1, false, 0}, {1, false, 0}} {
			d := b.take(m, "k", tt.n)
			if d.Allowed != tt.allowed || d.Remaining != tt.remaining || d.Limit != 10 || d.Allowed == (d.RetryAfter > 0) ||
				d.ResetAfter <= 0 {
				t.Errorf("check %d: %+v, want allowed %v, %d remaining", i, d, tt.allowed, tt.remaining)
			}
			if left, known := m.Remaining("k"); left != tt.remaining || !known {
				t.Errorf("after check %d: Remaining = %d, %v", i, left, known)
			}
		}
		if n := b.count("k"); n != 4 {
			t.Errorf("%d requests to the cluster, want the second denial from memory", n)
		}
		if d := b.take(m, "other", 1); !d.Allowed {
			t.Errorf("another key: %+v", d)
		}
		b.nextWindow(time.Minute)
		if left, _ := m.Remaining("k"); left != 10 {
			t.Errorf("Remaining = %d in a new window", left)
		}
		if d := b.take(m, "k", 1); !d.Allowed || d.Remaining != 9 {
			t.Errorf("in a new window: %+v", d)
		}
	}, metering("p", 10, time.Minute))
}

// TestMeterLeases tests that most checks of a busy key are local, that the tokens that another edge holds
// are recalled before a check is denied, and that the check that crosses the budget is admitted in full.
func TestMeterLeases(t *testing.T) {
	for _, block := range []int64{0, 500} {
		inBubble(t, func(t *testing.T, b *bubble) {
			one, two := b.meter(block), b.meter(block, withID("edge-2"))
			local := 0
			for i := range int64(400) {
				d := b.take(one, "k", 10)
				if left, _ := one.Remaining("k"); !d.Allowed || d.Limit != 10_000 || d.Remaining != 9990-10*i || left != d.Remaining {
					t.Fatalf("blocks of %d, check %d: %+v, and Remaining = %d", block, i, d, left)
				}
				if d.Source == FromCredits {
					local++
				}
				b.settle() // Remaining is exact only if no exchange overlaps with a check that the cluster decides.
			}
			admitted := int64(4000)
			for b.take(two, "k", 7).Allowed {
				admitted += 7
			}
			if d := b.take(one, "k", 1); admitted != 10_006 || local < 350 || d.Allowed || d.Reason != ReasonLimit {
				t.Errorf("blocks of %d: %d of 10000 tokens admitted, %d of 400 checks local, and then %+v", block, admitted, local, d)
			}
		}, metering("p", 10_000, time.Minute))
	}
}

// TestMeterReturnsBlocks checks that the unused part of a block is returned when the key is idle
// and at Close, and that the used part stays counted.
func TestMeterReturnsBlocks(t *testing.T) {
	inBubble(t, func(t *testing.T, b *bubble) {
		m := b.meter(100)
		b.take(m, "k", 3)
		b.settle()
		if n := b.served("k"); n != 103 {
			t.Errorf("%d counted, want a block", n)
		}
		time.Sleep(3 * time.Second)
		if n := b.served("k"); n != 3 {
			t.Errorf("%d counted of an idle key, want 3", n)
		}
		b.take(m, "k", 5)
		if err := m.edge.Close(); err != nil {
			t.Fatal(err)
		}
		if n := b.served("k"); n != 8 {
			t.Errorf("%d counted after Close, want 8", n)
		}
		if d, err := m.Check(t.Context(), "k", 1); !errors.Is(err, ErrClosed) || d.Allowed {
			t.Errorf("after Close: %+v, %v", d, err)
		}
	}, metering("p", 1000, time.Hour))
}

// TestMeterOvershoot checks that several processes with blocks together exceed the budget of a
// window by less than the cost of one check.
func TestMeterOvershoot(t *testing.T) {
	for seed := range testenv.Seeds(12) {
		t.Run(fmt.Sprint("seed=", seed), func(t *testing.T) {
			inBubble(t, func(t *testing.T, b *bubble) {
				r := rand.New(rand.NewPCG(seed, 3))
				processes, size, largest := 1+r.IntN(4), r.Int64N(20), 1+r.Int64N(8)
				var mu sync.Mutex
				admitted := map[int64]int64{}
				var work sync.WaitGroup
				stop := time.Now().Add(5 * time.Second)
				for i := range processes {
					m := b.meter(size, func(c *Config) { c.EdgeID = fmt.Sprint("edge-", i) })
					for range 3 {
						own := rand.New(rand.NewPCG(r.Uint64(), 4))
						work.Go(func() {
							for time.Now().Before(stop) {
								n := 1 + own.Int64N(largest)
								start := time.Now()
								d, err := m.Check(t.Context(), "k", n)
								if err != nil {
									t.Error(err)
									return
								}
								if d.Allowed && start.Unix() == time.Now().Unix() {
									mu.Lock()
									admitted[start.Unix()] += n
									mu.Unlock()
								}
								time.Sleep(time.Duration(own.IntN(10_000)) * time.Microsecond)
							}
						})
					}
				}
				work.Wait()
				full := 0
				for at, n := range admitted {
					if n > 200+largest-1 {
						t.Errorf("%d processes, blocks of %d, checks to %d: %d admitted of 200 in second %d",
							processes, size, largest, n, at)
					}
					if n >= 150 {
						full++
					}
				}
				if full < 3 {
					t.Errorf("%v: the budget was hardly used", admitted)
				}
			}, metering("p", 200, time.Second))
		})
	}
}

// TestMeterErrors checks the error for each kind of failure, and what happens to the tokens.
func TestMeterErrors(t *testing.T) {
	slots := policy.Policy{
		Name: "slots", Kind: policy.Concurrency, Concurrency: concurrency.DefaultConfig(),
	}
	unknownOutcome := wire.Error(codes.Unavailable, "", reason.OutcomeUnknown, nil)
	for _, tt := range []struct {
		name   string
		policy string
		key    string
		n      int64
		down   error
		want   error
		// covered is true if the fail policy applies to the error.
		covered bool
		// asked is true if the check is retried.
		asked bool
	}{
		{"no leader", "p", "k", 1, errDown, ErrUnavailable, true, true},
		{"it may have been counted", "p", "k", 1, unknownOutcome, ErrUnavailable, true, true},
		{"unknown policy", "q", "k", 1, nil, ErrUnknownPolicy, false, false},
		{"a concurrency limit", "slots", "k", 1, nil, ErrUnsupported, false, false},
		{"too many tokens", "p", "k", 1 << 60, nil, ErrInvalid, false, false},
		{"another refusal", "p", "k", 1, status.Error(codes.Internal, "broken"), ErrRefused, false, false},
		{"a bound", "p", "k", 1, status.Error(codes.ResourceExhausted, "full"), ErrExhausted, false, false},
		{"a policy without a name", "", "k", 1, nil, ErrInvalid, false, false},
	} {
		for _, fail := range []Fail{FailClosed, FailOpen} {
			t.Run(fmt.Sprint(tt.name, " ", fail), func(t *testing.T) {
				inBubble(t, func(t *testing.T, b *bubble) {
					e := b.edge(func(c *Config) { c.Fail = fail })
					b.SetFailure(tt.down)
					m := e.Meter(tt.policy)
					d, err := m.Check(t.Context(), tt.key, tt.n)
					if !errors.Is(err, tt.want) || d.Allowed != (tt.covered && fail == FailOpen) {
						t.Errorf("%+v, %v, want %v", d, err, tt.want)
					}
					if n := b.count(tt.key); (n > 1) != tt.asked {
						t.Errorf("asked %d times", n)
					}
					b.SetFailure(nil)
					time.Sleep(2 * time.Second)
					if !tt.covered {
						return
					}
					want := int64(9)
					if fail == FailOpen {
						want = 8 // The tokens that the fail policy admitted are counted now.
					}
					if d := b.take(m, tt.key, 1); !d.Allowed || d.Remaining != want {
						t.Errorf("afterwards: %+v, want %d remaining", d, want)
					}
				}, metering("p", 10, time.Hour), slots)
			})
		}
	}
}

// Concurrent checks of one key travel together.
func TestConcurrentMeterChecksShareBatches(t *testing.T) {
	inBubble(t, func(t *testing.T, b *bubble) {
		m := b.meter(0)
		b.take(m, "k", 1)
		var work sync.WaitGroup
		start := time.Now()
		for range 98 {
			work.Go(func() { b.take(m, "k", 1) })
		}
		work.Wait()
		if took := time.Since(start); took > 2*b.rtt || b.served("k") != 99 {
			t.Errorf("98 checks took %v, and %d of 99 tokens are counted", took, b.served("k"))
		}
	}, metering("p", 100, time.Hour))
}

// TestMeterCountsWhatTheFailPolicyPassed checks that tokens are counted even if the fail policy
// admitted them during an RPC that did not include them.
func TestMeterCountsWhatTheFailPolicyPassed(t *testing.T) {
	inBubble(t, func(t *testing.T, b *bubble) {
		m := b.meter(0, func(c *Config) { c.Fail, c.AttemptTimeout = FailOpen, time.Minute })
		hold := make(chan struct{})
		serveBatches(m.edge, func(ctx context.Context, req *tkcoordv1.DecideRequest) (*tkcoordv1.DecideResponse, error) {
			<-hold
			return b.decide(context.WithoutCancel(ctx), req)
		})
		var work sync.WaitGroup
		work.Go(func() { b.take(m, "k", 1) })
		synctest.Wait()
		b.SetFailure(errDown)
		m.edge.probeCluster()
		time.Sleep(4 * time.Second)
		if d, err := m.Check(t.Context(), "k", 3); !errors.Is(err, ErrUnavailable) || !d.Allowed {
			t.Errorf("%+v, %v", d, err)
		}
		b.SetFailure(nil)
		time.Sleep(2 * time.Second)
		close(hold)
		work.Wait()
		if d := b.take(m, "k", 1); d.Remaining != 5 {
			t.Errorf("%+v, want 1, 3 and 1 of 10 counted", d)
		}
	}, metering("p", 10, time.Hour))
}

// The tokens that the fail policy has admitted are counted although the budget is used up by then, or else Flush says so.
func TestFlushCountsTokensOrFails(t *testing.T) {
	p := metering("p", 10, time.Hour)
	p.MaxKeys, p.OnMaxKeys = 1, policy.Deny
	inBubble(t, func(t *testing.T, b *bubble) {
		m := b.meter(0, func(c *Config) { c.Fail = FailOpen })
		b.take(m, "k", 1)
		b.SetFailure(errDown)
		for _, key := range []string{"k", "k", "without room"} {
			if d, err := m.Check(t.Context(), key, 4); !errors.Is(err, ErrUnavailable) || !d.Allowed {
				t.Errorf("%+v, %v", d, err)
			}
		}
		b.SetFailure(nil)
		b.take(b.meter(0), "k", 9)
		time.Sleep(time.Minute)
		for range 2 {
			if err := m.Flush(t.Context()); !errors.Is(err, ErrNotCounted) || m.keys["k"].pending != 0 {
				t.Errorf("Flush: %v, with %d pending tokens of the key that has room", err, m.keys["k"].pending)
			}
		}
		if d := b.take(m, "without room", 1); d.Reason != ReasonTooManyKeys {
			t.Errorf("a later check of the key without room: %+v", d)
		}
		m.edge.Abandon() // Close would report the tokens again.
	}, p)
}

// TestMeterRemembersAnUnknownOutcome: once an attempt may have been counted, the check keeps its place in its batch, even if
// all later attempts certainly had no effect.
func TestMeterRemembersAnUnknownOutcome(t *testing.T) {
	notLeader, _ := status.New(codes.Unavailable, "").WithDetails(&errdetails.ErrorInfo{Reason: reason.NotLeader, Domain: reason.Domain})
	inBubble(t, func(t *testing.T, b *bubble) {
		m := b.meter(0, func(c *Config) { c.Fail = FailOpen })
		b.take(m, "other", 1) // The sequence gets its epoch.
		counted := false
		serveBatches(m.edge, func(ctx context.Context, req *tkcoordv1.DecideRequest) (*tkcoordv1.DecideResponse, error) {
			if counted {
				return nil, notLeader.Err()
			}
			counted = true
			_, _ = b.decide(ctx, req)
			return nil, errLost
		})
		for _, n := range []int64{30, 2} { // The second check sends the first one again.
			if d, err := m.Check(t.Context(), "k", n); !d.Allowed || !errors.Is(err, ErrUnavailable) {
				t.Fatalf("check of %d: %+v, %v, want an admission by the fail policy", n, d, err)
			}
			time.Sleep(time.Second)
		}
		serveBatches(m.edge, b.decide)
		time.Sleep(time.Second)
		if d := b.take(m, "k", 1); d.Remaining != 67 {
			t.Errorf("%d of 100 remain, want 67: 30, 2 and 1 are each counted once", d.Remaining)
		}
	}, metering("p", 100, time.Hour))
}

// TestMeterNoticesLargerBudget checks that a raised budget is noticed within a second, even if the notice is lost.
func TestMeterNoticesLargerBudget(t *testing.T) {
	inBubble(t, func(t *testing.T, b *bubble) {
		m := b.meter(0)
		b.take(m, "k", 10)
		b.take(m, "k", 1)
		b.SetFailure(errDown)
		b.apply(t, fsm.Policies{Put: []policy.Policy{metering("p", 20, time.Hour)}})
		synctest.Wait()
		b.SetFailure(nil)
		if d := b.take(m, "k", 1); d.Allowed || d.Source != FromRefusal {
			t.Errorf("at once: %+v", d)
		}
		time.Sleep(time.Second)
		if d := b.take(m, "k", 1); !d.Allowed || d.Remaining != 9 {
			t.Errorf("after a second: %+v", d)
		}
	}, metering("p", 10, time.Hour))
}

// TestMeterKeysAreBounded checks that a key without pending tokens is evicted, and that a check does
// not fail for lack of room.
func TestMeterKeysAreBounded(t *testing.T) {
	inBubble(t, func(t *testing.T, b *bubble) {
		m := b.meter(0, func(c *Config) { c.MaxKeys, c.Fail = 2, FailOpen })
		b.take(m, "b", 1)
		b.SetFailure(errDown)
		for _, key := range []string{"a", "c"} {
			if d, err := m.Check(t.Context(), key, 1); !errors.Is(err, ErrUnavailable) || !d.Allowed {
				t.Errorf("%s: %+v, %v", key, d, err)
			}
		}
		if len(m.keys) != 2 || m.keys["b"] != nil {
			t.Errorf("%d keys", len(m.keys))
		}
		if d, err := m.Check(t.Context(), "d", 1); !errors.Is(err, ErrUnavailable) || !d.Allowed || len(m.keys) != 2 {
			t.Errorf("%+v, %v", d, err)
		}
	}, metering("p", 1000, time.Hour))
}

func TestMeterShadow(t *testing.T) {
	inBubble(t, func(t *testing.T, b *bubble) {
		m := b.meter(0, func(c *Config) { c.Shadow = true })
		b.take(m, "k", 3)
		for range 2 {
			if d := b.take(m, "k", 1); !d.Allowed || !d.Shadow {
				t.Errorf("%+v", d)
			}
		}
	}, metering("p", 3, time.Hour))
}

// BenchmarkMeter: one iteration is one check from a block.
func BenchmarkMeter(b *testing.B) {
	e := stocked(b, []string{"k"}).edge
	serveBatches(e, failBatches(errDown))
	m := e.Meter("p")
	if err := m.SetBatch(Batch{Size: 100}); err != nil {
		b.Fatal(err)
	}
	b.ReportAllocs()
	for b.Loop() {
		if d, err := m.Check(b.Context(), "k", 1); err != nil || !d.Allowed {
			b.Fatal(d, err)
		}
	}
}
