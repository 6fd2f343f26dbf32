package edge

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/concurrency"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/internal/testing/testenv"
	"github.com/tkcoord/tkcoord/policy"
)

// A concurrencyWorld runs real concurrency limiters and the real state machine on virtual time,
// together with a model of the resource that they protect.
type concurrencyWorld struct {
	*fleet
	t    *testing.T
	ctx  context.Context // ends with the test
	work sync.WaitGroup
	// edges maps each process's name to its *limitedProcess.
	edges sync.Map
	names atomic.Int64

	// copies returns the delays after which a message is delivered. The message may arrive never,
	// once or several times.
	copies func() []time.Duration

	mu             sync.Mutex // guards the rest
	inFlight, most int64
}

// A limitedProcess is one simulated process with a concurrency limiter.
type limitedProcess struct {
	*ConcurrencyLimiter
	// cut drops all messages to and from the process.
	cut    atomic.Bool
	served atomic.Int64
}

const oneWay = time.Millisecond

func inConcurrencyWorld(t *testing.T, p policy.Policy, test func(*testing.T, *concurrencyWorld)) {
	synctest.Test(t, func(t *testing.T) {
		ctx, stop := context.WithCancel(t.Context())
		w := &concurrencyWorld{fleet: newFleet(t, p), t: t, ctx: ctx, copies: func() []time.Duration { return []time.Duration{oneWay} }}
		w.Subscribe(func(_ []byte, out *fsm.Outcome) {
			for _, p := range out.Pushes {
				if l, ok := w.edges.Load(p.Edge); ok {
					to := l.(*limitedProcess)
					w.send(to, func() { to.edge.applyPushedShares(wire.PushesToProto([]fsm.SharePush{p})) })
				}
			}
		})
		defer func() {
			stop()
			w.work.Wait()
			for _, l := range w.edges.Range {
				l.(*limitedProcess).edge.Abandon()
			}
			time.Sleep(time.Minute) // Let the messages in flight arrive.
			w.Query(func(m *fsm.Machine) {
				if err := m.Check(); err != nil {
					t.Error(err)
				}
			})
		}()
		test(t, w)
	})
}

// adaptive returns a policy named db with an adaptive limit between the two bounds.
func adaptive(least, most int, by concurrency.Aggregate) policy.Policy {
	p := semaphore("db", least)
	p.Concurrency.MaxLimit, p.Concurrency.Aggregate = most, by
	return p
}

func (w *concurrencyWorld) send(l *limitedProcess, arrive func()) {
	if !l.cut.Load() {
		for _, after := range w.copies() {
			time.AfterFunc(after, arrive)
		}
	}
}

// join starts a process with a concurrency limiter of the policy db.
func (w *concurrencyWorld) join(o ConcurrencyOptions, settings ...func(*Config)) *limitedProcess {
	cfg := w.config("n1")
	cfg.EdgeID = fmt.Sprint("edge-", w.names.Add(1))
	for _, set := range settings {
		set(&cfg)
	}
	e, l := newEdge(cfg), &limitedProcess{}
	e.exchange = withValidation(func(ctx context.Context, req *tkcoordv1.ExchangeRequest) (res *tkcoordv1.ExchangeResponse, err error) {
		answers := make(chan func(), 16)
		w.send(l, func() {
			r, e := w.exchange(context.Background(), req)
			w.send(l, func() { answers <- func() { res, err = r, e } })
		})
		select {
		case take := <-answers:
			take()
			return res, err
		case <-ctx.Done():
			return nil, errDown
		}
	})
	var err error
	e.nodes, err = newNodePool(cfg)
	if err == nil {
		l.ConcurrencyLimiter, err = e.ConcurrencyLimiter("db", o)
	}
	if err != nil {
		w.t.Fatal(err)
	}
	w.edges.Store(cfg.EdgeID, l)
	e.start()
	<-e.contact.settled
	return l
}

// use adds n requests to the resource's load, and returns the new load.
func (w *concurrencyWorld) use(n int64) int64 {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.inFlight += n
	w.most = max(w.most, w.inFlight)
	return w.inFlight
}

// peak returns the highest in-flight count since the last call.
func (w *concurrencyWorld) peak() (most int64) {
	w.mu.Lock()
	defer w.mu.Unlock()
	most, w.most = w.most, w.inFlight
	return most
}

// load starts the given number of callers, each of which makes requests of size n in a loop. takes
// returns the duration of a request at a given load. Work that is fenced continues for almost as
// long as the protocol allows.
func (w *concurrencyWorld) load(l *limitedProcess, callers int, n int64, takes func(inFlight int64) time.Duration) {
	random := testenv.Rand(uint64(callers))
	for range callers {
		w.work.Go(func() {
			for w.ctx.Err() == nil && l.edge.stopped() == nil {
				s, err := l.Acquire(w.ctx, n)
				if err != nil {
					time.Sleep(randomDuration(random, 200*time.Millisecond))
					continue
				}
				l.served.Add(1)
				select {
				case <-time.After(takes(w.use(n))):
				case <-s.Context().Done():
					time.Sleep(740 * time.Millisecond)
				case <-w.ctx.Done():
				}
				w.use(-n)
				s.Release(OK)
			}
		})
	}
}

func always(d time.Duration) func(int64) time.Duration { return func(int64) time.Duration { return d } }

func upTo(d time.Duration) func(int64) time.Duration {
	random := testenv.Rand(uint64(d))
	return func(int64) time.Duration { return randomDuration(random, d) }
}

// occupancy returns the cluster's current view of a key.
func (w *concurrencyWorld) occupancy(key string) fsm.Occupancy {
	w.apply(w.t, fsm.Digest{}) // Advance the cluster clock, as the periodic entries of an idle leader do.
	o, err := w.freeze().OccupancyOf("db", key)
	if err != nil {
		w.t.Fatal(err)
	}
	return o
}

// must acquires one slot.
func (w *concurrencyWorld) must(l *limitedProcess, n int64) Slot {
	w.t.Helper()
	s, err := l.Acquire(w.ctx, n)
	if err != nil {
		w.t.Fatalf("Acquire(%d): %v", n, err)
	}
	return s
}
