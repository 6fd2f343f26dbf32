package edge

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/internal/testing/fakecluster"
	"github.com/tkcoord/tkcoord/internal/testing/testenv"
	"github.com/tkcoord/tkcoord/policy"
)

// A decideFunc serves one request of a Decide stream and returns the first response. An error ends the stream.
type decideFunc func(context.Context, *tkcoordv1.DecideRequest) (*tkcoordv1.DecideResponse, error)

// funcNodes is a decideNodes whose streams call a decideFunc for each request, concurrently.
type funcNodes struct {
	decide  atomic.Pointer[decideFunc]
	streams atomic.Int64
}

// serveBatches makes f serve the batches of e from now on.
func serveBatches(e *Edge, f decideFunc) {
	if e.decider == nil {
		e.decider = newDecider(e, new(funcNodes))
	}
	e.decider.nodes.(*funcNodes).decide.Store(&f)
}

func failBatches(err error) decideFunc {
	return func(context.Context, *tkcoordv1.DecideRequest) (*tkcoordv1.DecideResponse, error) { return nil, err }
}

func (*funcNodes) address() string                                                  { return "node" }
func (*funcNodes) endSequence(context.Context, *tkcoordv1.EndSequenceRequest) error { return nil }
func (*funcNodes) recordFailure(string, error)                                      {}

// undo refuses each undo, so that the tests of this package see what the attempts themselves have charged.
func (*funcNodes) undo(context.Context, *tkcoordv1.UndoRequest) (*tkcoordv1.UndoResponse, error) {
	return nil, status.Error(codes.Unimplemented, "the test's node cannot undo")
}

func (n *funcNodes) openDecide(ctx context.Context, _ string) (decideClient, error) {
	n.streams.Add(1)
	return &funcStream{nodes: n, ctx: ctx, responses: make(chan funcResponse)}, nil
}

type funcStream struct {
	nodes     *funcNodes
	ctx       context.Context
	responses chan funcResponse
}

type funcResponse struct {
	res *tkcoordv1.DecideResponse
	err error
}

func (s *funcStream) Send(req *tkcoordv1.DecideRequest) error {
	respond := func(res *tkcoordv1.DecideResponse, err error) {
		select {
		case s.responses <- funcResponse{res, err}:
		case <-s.ctx.Done():
		}
	}
	first := make(chan struct{})
	later := func(res *tkcoordv1.DecideResponse) {
		<-first
		respond(res, nil)
	}
	go func() {
		defer close(first)
		respond((*s.nodes.decide.Load())(context.WithValue(s.ctx, laterKey{}, later), req))
	}()
	return nil
}

// laterKey is the context key of the function with which a decideFunc sends further responses.
type laterKey struct{}

func (s *funcStream) Recv() (*tkcoordv1.DecideResponse, error) {
	select {
	case r := <-s.responses:
		return r.res, r.err
	case <-s.ctx.Done():
		return nil, status.FromContextError(s.ctx.Err()).Err()
	}
}

// decide is a decideFunc that reaches the cluster, with the network's delay and losses.
func (b *bubble) decide(ctx context.Context, req *tkcoordv1.DecideRequest) (*tkcoordv1.DecideResponse, error) {
	b.calls.Add(1)
	defer b.calls.Done()
	b.awaitRelease(ctx)
	time.Sleep(b.rtt / 2)
	defer time.Sleep(b.rtt / 2)
	if len(req.Header.Epochs) > 0 || b.hasFailure(ctx) { // The request that only fetches the epoch is not counted.
		for _, item := range req.Items {
			b.countRequest(item.Charge.Parts[0].Key)
		}
	}
	later, _ := ctx.Value(laterKey{}).(func(*tkcoordv1.DecideResponse))
	res, err := b.Decide(ctx, req, later)
	if err == nil && b.loses() {
		return nil, errLost
	}
	return res, err
}

// hasFailure reports whether the cluster fails all requests.
func (b *bubble) hasFailure(ctx context.Context) bool {
	_, err := b.Test(ctx, fsm.NewCheck("missing", 1, "k"))
	return status.Code(err) != codes.NotFound
}

// charged returns how many units of a key the cluster has charged under a policy from smooth, whose
// period is so long that nothing is replenished.
func (b *bubble) charged(name, key string) int64 {
	b.t.Helper()
	var limit, left int64
	b.Query(func(m *fsm.Machine) {
		f, err := m.Forecast(name, key, 1, policy.Requested{}, m.Now())
		d, _ := m.Peek(name, key, policy.Requested{}, m.Now())
		if err != nil {
			b.t.Fatal(err)
		}
		limit, left = d.Limit, f.SpendableNow
	})
	return limit - left
}

const year = 365 * 24 * time.Hour

// warm returns an edge whose sequence has its epoch, and the limiter of policy p.
func (b *bubble) warm(change ...func(*Config)) (*Edge, *Limiter) {
	e := b.edge(change...)
	b.check(e.Limiter("p"), "warm", 1)
	return e, e.Limiter("p")
}

// TestConcurrentChecksShareBatches also checks that the cluster's state does not grow with the number of
// checks.
func TestConcurrentChecksShareBatches(t *testing.T) {
	inBubble(t, func(t *testing.T, b *bubble) {
		e, _ := b.warm()
		var batches atomic.Int64
		serveBatches(e, func(ctx context.Context, req *tkcoordv1.DecideRequest) (*tkcoordv1.DecideResponse, error) {
			batches.Add(1)
			return b.decide(ctx, req)
		})
		var work sync.WaitGroup
		for i := range 32 {
			work.Go(func() {
				for range 25 {
					b.check(e.Limiter([]string{"p", "q"}[i%2]), fmt.Sprint("k", i), 1)
					b.take(e.Meter("tokens"), fmt.Sprint("k", i), 1)
				}
			})
		}
		work.Wait()
		// A caller waits for at most two batches for each of its 50 requests.
		if n, streams := batches.Load(), e.decider.nodes.(*funcNodes).streams.Load(); n > 104 || streams != 1 {
			t.Errorf("1600 requests took %d batches on %d streams, want at most 104 on one", n, streams)
		}
		if sequences, weight := b.Machine().Sequences(); sequences != 1 || weight > 8+1+32 {
			t.Errorf("the cluster keeps %d sequences of weight %d, want one with the last batch", sequences, weight)
		}
	}, smooth("p", 1000, year), smooth("q", 1000, year), metering("tokens", 1000, time.Hour))
}

func TestLoneCheckTakesOneRoundTrip(t *testing.T) {
	inBubble(t, func(t *testing.T, b *bubble) {
		_, l := b.warm()
		for range 3 {
			start := time.Now()
			b.check(l, "k", 1)
			if took := time.Since(start); took != b.rtt {
				t.Errorf("a check took %v, want %v", took, b.rtt)
			}
		}
	}, smooth("p", 1000, year))
}

// TestAdmittedEqualsCharged loses, delays and duplicates messages, and restarts the cluster. The
// duplicates arrive up to an hour late, when the cluster has forgotten the sequence.
func TestAdmittedEqualsCharged(t *testing.T) {
	for seed := range testenv.Seeds(4) {
		inBubble(t, func(t *testing.T, b *bubble) {
			e, l := b.warm(func(c *Config) { c.UnavailableAfter = 20 * time.Second })
			var mu sync.Mutex // guards random
			random := rand.New(rand.NewPCG(seed, 9))
			serveBatches(e, func(ctx context.Context, req *tkcoordv1.DecideRequest) (*tkcoordv1.DecideResponse, error) {
				mu.Lock()
				fault, late := random.IntN(12), time.Duration(1<<random.IntN(23))*time.Millisecond
				mu.Unlock()
				b.calls.Go(func() {
					time.Sleep(late)
					_, _ = b.Decide(context.Background(), req, nil)
				})
				if fault == 0 {
					return nil, errLost
				}
				res, err := b.decide(ctx, req)
				switch fault {
				case 1:
					return nil, cmp.Or(b.Restart(), errLost)
				case 2:
					<-ctx.Done()
					return nil, errLost
				case 3:
					time.Sleep(100 * time.Millisecond)
				}
				return res, err
			})
			var work sync.WaitGroup
			for range 8 {
				work.Go(func() {
					for range 25 {
						if d, err := l.Check(t.Context(), "k", 1); err != nil || !d.Allowed {
							t.Errorf("Check = %+v, %v", d, err)
						}
					}
				})
			}
			work.Wait()
			for range 128 { // Log entries make the cluster sweep the idle sequence.
				time.Sleep(time.Minute)
				b.apply(t, fsm.Digest{})
			}
			if got := b.charged("p", "k"); got != 200 {
				t.Errorf("seed %d: 200 checks were admitted, and %d charged", seed, got)
			}
			if d := b.check(l, "k", 1); !d.Allowed || d.Remaining != 799 {
				t.Errorf("seed %d: the first check after the sequence has expired: %+v, want 799 remaining", seed, d)
			}
		}, smooth("p", 1000, year))
	}
}

// TestSlowBatchHoldsUpNoOther lets one batch take 150 ms and then die, before or after the cluster has
// executed it. Later batches commit meanwhile, and the retry is still charged once.
func TestSlowBatchHoldsUpNoOther(t *testing.T) {
	for _, executed := range []bool{false, true} {
		inBubble(t, func(t *testing.T, b *bubble) {
			e, l := b.warm()
			serveBatches(e, func(ctx context.Context, req *tkcoordv1.DecideRequest) (*tkcoordv1.DecideResponse, error) {
				if req.Retry || req.Items[0].Charge.Parts[0].Key != "slow" {
					return b.decide(ctx, req)
				}
				if executed {
					_, _ = b.decide(ctx, req)
				}
				time.Sleep(150 * time.Millisecond)
				return nil, errLost
			})
			var slow sync.WaitGroup
			slow.Go(func() { b.check(l, "slow", 1) })
			synctest.Wait()
			for range 10 {
				start := time.Now()
				b.check(l, "fast", 1)
				if took := time.Since(start); took > b.rtt+time.Duration(maxBatchDelay) {
					t.Errorf("a check behind the slow one took %v", took)
				}
			}
			slow.Wait()
			if slow, fast := b.charged("p", "slow"), b.charged("p", "fast"); slow != 1 || fast != 10 {
				t.Errorf("executed = %v: %d slow and %d fast checks were charged, want 1 and 10", executed, slow, fast)
			}
		}, smooth("p", 1000, year))
	}
}

func TestCallerThatLeftIsNotCharged(t *testing.T) {
	inBubble(t, func(t *testing.T, b *bubble) {
		e, l := b.warm()
		var first sync.WaitGroup
		first.Go(func() { b.check(l, "first", 1) })
		synctest.Wait()
		for _, timeout := range []time.Duration{0, b.rtt / 4} { // Both end while the first batch is in flight.
			ctx, cancel := context.WithTimeout(t.Context(), timeout)
			_, checkErr := l.Check(ctx, "k", 1)
			_, meterErr := e.Meter("tokens").Check(ctx, "k", 1)
			cancel()
			if !errors.Is(checkErr, context.DeadlineExceeded) || !errors.Is(meterErr, context.DeadlineExceeded) {
				t.Errorf("with a timeout of %v: %v and %v", timeout, checkErr, meterErr)
			}
		}
		first.Wait()
		time.Sleep(time.Second)
		if checks, tokens := b.charged("p", "k"), b.served("k"); checks+tokens != 0 {
			t.Errorf("%d checks and %d tokens were charged, want none", checks, tokens)
		}
	}, smooth("p", 1000, year), metering("tokens", 1000, time.Hour))
}

// TestClonedEdgeGetsItsOwnDecisions gives two edges the same sequence, as cloning a virtual machine does.
func TestClonedEdgeGetsItsOwnDecisions(t *testing.T) {
	inBubble(t, func(t *testing.T, b *bubble) {
		original, l := b.warm()
		clone := b.edge(func(c *Config) { c.EdgeID = "clone" })
		clone.decider.sequences = []*sequence{new(*original.decider.sequences[0])}
		clone.decider.lastNumber = original.decider.lastNumber
		for range 5 {
			b.check(l, "k", 1)
			b.check(clone.Limiter("p"), "k", 1)
		}
		if got := b.charged("p", "k"); got != 10 {
			t.Errorf("10 checks were admitted, and %d charged", got)
		}
	}, smooth("p", 1000, year))
}

// TestEndOfWorkingStreamIsRetried ends a stream as a node does whose caller's token has been replaced.
// Only a new stream that is refused too fails the check.
func TestEndOfWorkingStreamIsRetried(t *testing.T) {
	inBubble(t, func(t *testing.T, b *bubble) {
		e, l := b.warm(func(c *Config) { c.UnavailableAfter = time.Nanosecond })
		expired := status.Error(codes.Unauthenticated, "the token is unknown")
		serveBatches(e, func(ctx context.Context, req *tkcoordv1.DecideRequest) (*tkcoordv1.DecideResponse, error) {
			if !req.Retry {
				return nil, expired
			}
			return b.decide(ctx, req)
		})
		b.check(l, "k", 1)
		serveBatches(e, failBatches(expired))
		if d, err := l.Check(t.Context(), "k", 1); d.Allowed || !errors.Is(err, ErrRefused) {
			t.Errorf("Check = %+v, %v, want ErrRefused", d, err)
		}
	}, smooth("p", 1000, year))
}

// shed returns the response of a node that refuses a whole request with err.
func shed(req *tkcoordv1.DecideRequest, err error) *tkcoordv1.DecideResponse {
	return &tkcoordv1.DecideResponse{Number: req.Header.Number, Nonce: req.Header.Nonce, Status: fakecluster.EncodeStatus(err)}
}

// TestStreamBacksOffWhenOverloaded checks that no batch follows a shed one before the node's hint has
// passed, however many callers arrive, and that the callers get the fail policy in time.
func TestStreamBacksOffWhenOverloaded(t *testing.T) {
	inBubble(t, func(t *testing.T, b *bubble) {
		e, l := b.warm(func(c *Config) { c.Fail = FailOpen })
		var times attemptTimes
		serveBatches(e, func(_ context.Context, req *tkcoordv1.DecideRequest) (*tkcoordv1.DecideResponse, error) {
			times.record()
			return shed(req, errShed), nil
		})
		var work sync.WaitGroup
		for range 300 {
			work.Go(func() {
				start := time.Now()
				d, err := l.Check(t.Context(), "k", 1)
				if took := time.Since(start); !errors.Is(err, ErrOverloaded) || !errors.Is(err, ErrUnavailable) || d.Source != FromFail ||
					took > e.cfg.UnavailableAfter+e.cfg.AttemptTimeout {
					t.Errorf("Check = %+v, %v after %v", d, err, took)
				}
			})
			time.Sleep(10 * time.Millisecond)
		}
		work.Wait()
		times.expectBackoff(t)
		serveBatches(e, b.decide)
		time.Sleep(shedHint + maxBackoff)
		if d := b.check(l, "k", 1); d.Remaining != 999 || e.decider.nodes.(*funcNodes).streams.Load() != 1 {
			t.Errorf("after the overload: %+v, want the first charge, on the same stream", d)
		}
	}, smooth("p", 1000, year))
}

// A cluster without disk space gets fewer batches than there are callers, and the fail policy decides.
func TestStreamBacksOffWithoutSpace(t *testing.T) {
	inBubble(t, func(t *testing.T, b *bubble) {
		e, l := b.warm(func(c *Config) { c.Fail = FailOpen })
		var batches atomic.Int64
		serveBatches(e, func(_ context.Context, req *tkcoordv1.DecideRequest) (*tkcoordv1.DecideResponse, error) {
			batches.Add(1)
			return shed(req, wire.Error(codes.Unavailable, "not enough disk space", reason.NoSpace, nil)), nil
		})
		const callers = 1000
		var work sync.WaitGroup
		for range callers {
			work.Go(func() {
				if d, err := l.Check(t.Context(), "k", 1); !errors.Is(err, ErrUnavailable) || d.Source != FromFail {
					t.Errorf("Check = %+v, %v; want the fail policy", d, err)
				}
			})
			time.Sleep(10 * time.Millisecond)
		}
		work.Wait()
		if n := batches.Load(); n > callers/5 {
			t.Errorf("%d callers sent %d batches, want at most a fifth as many", callers, n)
		}
	}, smooth("p", 1000, year))
}

// attemptTimes collects the times at which requests reach a node.
type attemptTimes struct {
	mu  sync.Mutex
	all []time.Time
}

func (a *attemptTimes) record() {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.all = append(a.all, time.Now())
}

// expectBackoff checks that there were several pauses, each at least shedHint, and not all alike. Requests
// at the same instant count as one.
func (a *attemptTimes) expectBackoff(t *testing.T) {
	t.Helper()
	a.mu.Lock()
	defer a.mu.Unlock()
	var pauses []time.Duration
	all := slices.CompactFunc(a.all, time.Time.Equal)
	for i := 1; i < len(all); i++ {
		pauses = append(pauses, all[i].Sub(all[i-1]))
	}
	if len(pauses) < 2 || slices.Min(pauses) < shedHint || slices.Min(pauses) == slices.Max(pauses) {
		t.Errorf("the pauses were %v, want random ones of at least %v", pauses, shedHint)
	}
}

// A region has used up the time of an attempt, so that the rest is too short for the root.
func TestAttemptWithTooLittleTimeIsRetried(t *testing.T) {
	inDeadlineBubble(t, func(t *testing.T, b *bubble, e *Edge) {
		serveBatches(e, func(_ context.Context, req *tkcoordv1.DecideRequest) (*tkcoordv1.DecideResponse, error) {
			serveBatches(e, b.decide)
			refusal, err := proto.Marshal(status.Convert(wire.Error(codes.Unavailable, "", reason.DeadlineTooShort, nil)).Proto())
			results := []*tkcoordv1.BatchResult{{Status: refusal}}
			return &tkcoordv1.DecideResponse{Number: req.Header.Number, Nonce: req.Header.Nonce, Results: results}, err
		})
		if d, err := e.Limiter("window").Check(t.Context(), "k", 1); !d.Allowed || err != nil {
			t.Errorf("Check = %+v, %v, want an admission", d, err)
		}
	})
}
