package admission

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/internal/capacity"
)

// A testNode is a gate in front of one first-come, first-served worker for each priority, on virtual time.
type testNode struct {
	*Gate
	logged   strings.Builder
	progress atomic.Uint64
	// stall is added to each interval of the gate's timer, in nanoseconds.
	stall atomic.Int64
	// commitDelay is the result of Config.CommitDelay, in nanoseconds.
	commitDelay atomic.Int64
	running     sync.WaitGroup

	mu sync.Mutex // guards busyUntil
	// busyUntil is when each worker will have finished the calls that it has.
	busyUntil [len(Priorities)]time.Time
}

// capacityPerSecond is how many calls of CallWeight a worker of a testNode serves.
const capacityPerSecond = 1000

func runNode(t *testing.T, test func(*testing.T, *testNode)) {
	synctest.Test(t, func(t *testing.T) {
		n := &testNode{}
		log := slog.New(slog.NewTextHandler(&n.logged, nil))
		bounds := capacity.NewMonitor(log)
		n.Gate = NewGate(Config{
			MaxDelay: DefaultMaxDelay, Bytes: bounds.NewPool("request_bytes", DefaultMaxBytes), Progress: n.progress.Load,
			CommitDelay: func() time.Duration { return time.Duration(n.commitDelay.Load()) },
			Backlogged:  n.isBacklogged, Observe: func(Priority, time.Duration) {}, Log: log,
		})
		n.afterFunc = func(d time.Duration, f func()) *time.Timer { return time.AfterFunc(d+time.Duration(n.stall.Load()), f) }
		test(t, n)
		n.running.Wait()
		time.Sleep(time.Minute)
		n.Gate.mu.Lock()
		defer n.Gate.mu.Unlock()
		for _, p := range Priorities {
			if l := &n.lanes[p]; len(l.flows)+len(l.regular)+len(l.excess)+l.inProgress+l.waiting != 0 {
				t.Errorf("the idle lane %v is not empty: %+v", p, l)
			}
		}
		if used := bounds.Pools()[0].Used; used != 0 || n.ticking {
			t.Errorf("the idle gate holds %d bytes, and its timer runs: %v", used, n.ticking)
		}
	})
}

func (n *testNode) isBacklogged(p Priority) bool {
	n.mu.Lock()
	defer n.mu.Unlock()
	return time.Until(n.busyUntil[p]) > 20*time.Millisecond
}

// occupy gives a worker work for the duration d, and returns when that work will be done.
func (n *testNode) occupy(p Priority, d time.Duration) time.Time {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.busyUntil[p] = time.Now().Add(max(0, time.Until(n.busyUntil[p])) + d)
	return n.busyUntil[p]
}

// A tally counts the outcomes of a caller's calls.
type tally struct {
	mu                     sync.Mutex
	served, shed, timedOut int
	slowest                time.Duration
}

// call makes one call in the background.
func (n *testNode) call(req Request, timeout time.Duration, into *tally) {
	n.running.Go(func() {
		begin := time.Now()
		ctx, cancel := context.WithTimeout(context.Background(), timeout)
		defer cancel()
		ticket, err := n.Enter(ctx, req)
		if err == nil {
			time.Sleep(time.Until(n.occupy(req.Priority, time.Duration(req.Weight)*time.Second/(capacityPerSecond*CallWeight))))
			n.progress.Add(1)
			ticket.Done()
			err = ctx.Err()
		}
		into.mu.Lock()
		defer into.mu.Unlock()
		switch {
		case err == nil:
			into.served, into.slowest = into.served+1, max(into.slowest, time.Since(begin))
		case errors.Is(err, ErrOverloaded):
			into.shed++
		default:
			into.timedOut++
		}
	})
}

// offer sends calls at a constant rate for the duration d, in the background.
func (n *testNode) offer(req Request, perSecond int, d, timeout time.Duration) *tally {
	into := new(tally)
	n.running.Go(func() {
		for end := time.Now().Add(d); time.Now().Before(end); time.Sleep(time.Second / time.Duration(perSecond)) {
			n.call(req, timeout, into)
		}
	})
	return into
}

func check(caller string) Request { return Request{Caller: caller, Weight: CallWeight} }

func renewal(caller string) Request {
	return Request{Caller: caller, Priority: High, Weight: CallWeight}
}

func (y *tally) wantAllServed(t *testing.T, what string, within time.Duration) {
	t.Helper()
	if y.served == 0 || y.shed+y.timedOut > 0 || y.slowest > within {
		t.Errorf("%s: %+v, want all calls served within %v", what, y, within)
	}
}

func TestFloodIsShedAndOthersAreServed(t *testing.T) {
	for name, c := range map[string]struct {
		times   int
		timeout time.Duration
	}{
		"three times":     {3, 2 * time.Second},
		"ten times":       {10, 2 * time.Second},
		"short deadlines": {3, 250 * time.Millisecond},
	} {
		t.Run(name, func(t *testing.T) {
			runNode(t, func(t *testing.T, n *testNode) {
				const seconds = 4
				flood := n.offer(check("shop"), c.times*capacityPerSecond, seconds*time.Second, c.timeout)
				light := n.offer(check("search"), 20, seconds*time.Second, time.Second)
				own := n.offer(renewal("shop"), 20, seconds*time.Second, time.Second)
				time.Sleep(seconds * time.Second)
				if !n.Overloaded() {
					t.Error("Overloaded is false during the flood")
				}
				time.Sleep(500 * time.Millisecond)
				after := n.offer(check("shop"), capacityPerSecond/2, time.Second, time.Second)
				n.running.Wait()

				if flood.served < seconds*capacityPerSecond*7/10 || flood.shed < flood.timedOut {
					t.Errorf("the flood: %+v, want the capacity used and the rest shed", flood)
				}
				light.wantAllServed(t, "the light caller", 200*time.Millisecond)
				own.wantAllServed(t, "the flooder's renewals", 2*time.Millisecond)
				after.wantAllServed(t, "after the flood", 10*time.Millisecond)
				if got := n.Stats(Normal).Shed; got != int64(flood.shed) {
					t.Errorf("Stats counts %d shed calls, want %d", got, flood.shed)
				}
				if log := n.logged.String(); strings.Count(log, "shedding") != 1 || !strings.Contains(log, "caller=shop") {
					t.Errorf("the log is %q, want one line that names the flooder", log)
				}
			})
		})
	}
}

// After a stall, a light caller has a longer queue than a flooder, whose calls are refused on arrival. The light
// caller must not be taken for the cause of the overload.
func TestStallDuringFloodShedsNoLightCaller(t *testing.T) {
	runNode(t, func(t *testing.T, n *testNode) {
		n.offer(check("shop"), 3*capacityPerSecond, 5*time.Second, 2*time.Second)
		time.Sleep(2 * time.Second)
		n.stall.Store(int64(2 * maxSchedulingDelay))
		n.occupy(Normal, 1500*time.Millisecond)
		light := n.offer(check("search"), 500, 100*time.Millisecond, 3*time.Second)
		n.running.Wait()
		light.wantAllServed(t, "the light caller", 2*time.Second)
	})
}

// A caller who sends in bursts and gives up quickly never has a standing queue.
func TestImpatientBurstsAreShed(t *testing.T) {
	runNode(t, func(t *testing.T, n *testNode) {
		var flood tally
		for range 10 {
			for range capacityPerSecond {
				n.call(check("shop"), 200*time.Millisecond, &flood)
			}
			time.Sleep(300 * time.Millisecond)
		}
		n.running.Wait()
		if flood.shed < 4*flood.timedOut {
			t.Errorf("the flood: %+v, want the excess shed and not timed out", &flood)
		}
	})
}

func TestFloodsShareTheCapacityByWeight(t *testing.T) {
	for _, p := range Priorities {
		runNode(t, func(t *testing.T, n *testNode) {
			const factor = 50
			small := n.offer(Request{Caller: "small", Priority: p, Weight: CallWeight}, capacityPerSecond, 5*time.Second, 2*time.Second)
			large := n.offer(Request{Caller: "large", Priority: p, Weight: factor * CallWeight}, 200, 5*time.Second, 2*time.Second)
			light := n.offer(Request{Caller: "light", Priority: p, Weight: CallWeight}, 10, 5*time.Second, 2*time.Second)
			n.running.Wait()
			if ratio := float64(large.served*factor) / float64(small.served); ratio < 0.7 || ratio > 1.4 {
				t.Errorf("priority %v: served %d small calls and %d large ones, want about equal weights", p, small.served, large.served)
			}
			light.wantAllServed(t, "the light caller", 250*time.Millisecond)
		})
	}
}

func TestNothingIsShedBelowCapacity(t *testing.T) {
	for name, disturb := range map[string]func(*testNode, *tally){
		"a burst": func(n *testNode, y *tally) {
			for range capacityPerSecond * 7 / 10 {
				n.call(check("shop"), time.Minute, y)
			}
		},
		"the log stalls": func(n *testNode, _ *tally) { n.occupy(Normal, 3*time.Second) },
		"a busy machine": func(n *testNode, y *tally) {
			n.stall.Store(int64(80 * time.Millisecond))
			for range 500 {
				n.call(check("shop"), time.Minute, y)
			}
		},
	} {
		t.Run(name, func(t *testing.T) {
			runNode(t, func(t *testing.T, n *testNode) {
				y := n.offer(check("shop"), capacityPerSecond/5, 6*time.Second, time.Minute)
				time.Sleep(time.Second)
				disturb(n, y)
				n.running.Wait()
				y.wantAllServed(t, "the caller", 4*time.Second)
			})
		})
	}
}

// Calls that take long without using the processor, as on a slow disk, need a high limit.
func TestLimitFollowsTheSchedulingDelay(t *testing.T) {
	runNode(t, func(t *testing.T, n *testNode) {
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		for range 1000 {
			n.running.Go(func() {
				if ticket, err := n.Enter(ctx, check("shop")); err == nil {
					<-ctx.Done()
					ticket.Done()
				}
			})
		}
		time.Sleep(200 * time.Millisecond)
		if s := n.Stats(Normal); s.Waiting != 0 {
			t.Errorf("with punctual timers: %+v, want all calls admitted", s)
		}
		n.stall.Store(int64(2 * maxSchedulingDelay))
		time.Sleep(time.Second)
		if s := n.Stats(Normal); s.Limit != minLimit {
			t.Errorf("with late timers: %+v, want the lowest limit", s)
		}
	})
}

// fill admits calls of the caller until the next one has to wait, and returns all tickets.
func fill(t *testing.T, n *testNode, caller string) (admitted []*Ticket, queued *Ticket) {
	for {
		ticket, err := n.Enqueue(t.Context(), check(caller))
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(ticket.Done)
		if ticket.Queued() {
			return admitted, ticket
		}
		admitted = append(admitted, ticket)
	}
}

// A large call has the lane of a stalling node to itself, apart from the few calls of light callers.
func TestLightCallersPassLargeCalls(t *testing.T) {
	runNode(t, func(t *testing.T, n *testNode) {
		n.stall.Store(int64(2 * maxSchedulingDelay))
		enqueue := func(req Request) (isQueued bool) {
			ticket, err := n.Enqueue(t.Context(), req)
			if err != nil {
				t.Fatal(err)
			}
			time.AfterFunc(time.Second/2, ticket.Done)
			return ticket.Queued()
		}
		large := Request{Caller: "shop", Weight: 4096}
		if enqueue(large) || !enqueue(large) {
			t.Error("want the first large call admitted, and the second one queued")
		}
		large.Priority = High
		for range 2 {
			if enqueue(large) {
				t.Error("a large renewal has closed its lane")
			}
		}
		admitted := 0
		for !enqueue(check(fmt.Sprint("caller", admitted))) {
			admitted++
		}
		if want := minLimit / CallWeight; admitted != want {
			t.Errorf("%d light callers were admitted, want %d", admitted, want)
		}
	})
}

func TestCallerWhoLeftIsNotAdmitted(t *testing.T) {
	runNode(t, func(t *testing.T, n *testNode) {
		ctx, leave := context.WithCancel(t.Context())
		admitted, queued := fill(t, n, "shop")
		leave()
		// A yielded call makes room, which the queued call gets although its caller has left.
		admitted[0].Yield()
		if s := n.Stats(Normal); s.Waiting != 0 {
			t.Errorf("after Yield: %+v, want no waiting call", s)
		}
		if err := queued.Wait(ctx); !errors.Is(err, context.Canceled) {
			t.Errorf("Wait = %v, want context.Canceled", err)
		}
		for _, ticket := range admitted {
			ticket.Done()
		}
		if _, err := n.Enter(ctx, check("shop")); !errors.Is(err, context.Canceled) {
			t.Errorf("Enter at an idle gate = %v, want context.Canceled", err)
		}
	})
}

func TestBytesAreDividedAmongCallersAndPriorities(t *testing.T) {
	runNode(t, func(t *testing.T, n *testNode) {
		large := func(req Request) Request {
			req.Bytes = 1 << 20
			return req
		}
		held := 0
		for ; held < 1000; held++ {
			ticket, err := n.Enter(t.Context(), large(check("shop")))
			if errors.Is(err, ErrOverloaded) {
				break
			}
			defer ticket.Done()
			ticket.Yield()
		}
		if held<<20 > DefaultMaxBytes/2 {
			t.Errorf("one caller holds %d requests of 1 MiB", held)
		}
		for _, req := range []Request{check("search"), renewal("shop")} {
			ticket, err := n.Enter(t.Context(), large(req))
			if err != nil {
				t.Errorf("Enter(%+v) = %v", req, err)
			}
			ticket.Done()
		}
	})
}

func TestWeigh(t *testing.T) {
	encode := func(m proto.Message) []byte {
		b, err := proto.Marshal(m)
		if err != nil {
			t.Fatal(err)
		}
		return b
	}
	for _, c := range []struct {
		name    string
		request []byte
		want    int
	}{
		{"empty", nil, CallWeight},
		{"check", encode(&throttlekitv1.CheckRequest{Policy: "p", Key: "k", Cost: 5}), CallWeight + 2},
		{"empty keys", encode(&throttlekitv1.CheckManyRequest{Keys: make([]string, 4096)}), CallWeight + 4096 + 64},
		{"long key", encode(&throttlekitv1.CheckRequest{Key: strings.Repeat("k", 1<<20)}), CallWeight + 1 + 8192},
		{"malformed", []byte{0x0a, 0x00, 0x0a, 0x7f}, CallWeight + 1},
	} {
		if got := Weigh(c.request); got != c.want {
			t.Errorf("%s: Weigh = %d, want %d", c.name, got, c.want)
		}
	}
}
