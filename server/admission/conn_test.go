package admission

import (
	"cmp"
	"context"
	"errors"
	"net"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"
	"google.golang.org/grpc/tap"

	"github.com/tkcoord/tkcoord/api/reason"
)

// A floodedSocket always has more data. Reading it takes a millisecond.
type floodedSocket struct{ net.Conn }

func (floodedSocket) LocalAddr() net.Addr  { return &net.TCPAddr{} }
func (floodedSocket) RemoteAddr() net.Addr { return &net.TCPAddr{} }

func (floodedSocket) Read(p []byte) (int, error) {
	time.Sleep(time.Millisecond)
	return len(p), nil
}

// A floodedReader reads a floodedSocket as gRPC would, and passes ten calls of one caller to the tap
// handle after each read. None of the calls enters the gate, like calls that are decided at once.
type floodedReader struct {
	reads   atomic.Int64
	drained atomic.Bool
	// timeout is that of the calls, or 0.
	timeout time.Duration
	// refusal and handlerRefusal are the last errors of the tap handle and of Call.AwaitRequest.
	refusal, handlerRefusal error
	// err is the error that ended the reading.
	err error
}

func (r *floodedReader) run(g *Gate, d time.Duration) {
	conn := g.NewConn(floodedSocket{})
	conn.Drain = func() { r.drained.Store(true) }
	ctx := peer.NewContext(context.Background(), &peer.Peer{LocalAddr: conn.LocalAddr()})
	if r.timeout > 0 {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, r.timeout)
		defer cancel()
	}
	handle := g.Tap(func(context.Context, string) (Priority, bool) { return Normal, true }, func(context.Context) string { return "shop" })
	buffer := make([]byte, 32<<10)
	for end := time.Now().Add(d); r.err == nil && time.Now().Before(end); r.reads.Add(1) {
		_, r.err = conn.Read(buffer)
		for range 10 {
			callCtx, err := handle(ctx, &tap.Info{})
			if err != nil {
				r.refusal = err
				continue
			}
			call := g.NewCall(callCtx, "shop", Normal)
			r.handlerRefusal = cmp.Or(call.AwaitRequest(), r.handlerRefusal)
			call.Finish()
		}
	}
}

func TestFloodingConnectionIsPacedAndClosedWhileTheProcessStalls(t *testing.T) {
	runNode(t, func(t *testing.T, n *testNode) {
		n.stall.Store(int64(2 * maxSchedulingDelay))
		var r floodedReader
		n.running.Go(func() { r.run(n.Gate, time.Minute) })
		time.Sleep(DefaultMaxDelay + 500*time.Millisecond)
		before := r.reads.Load()
		light := n.offer(check("search"), 20, time.Second, time.Second)
		time.Sleep(time.Second)
		if got := r.reads.Load() - before; got == 0 || got > 100 {
			t.Errorf("%d reads in a second, want some, but at most a tenth of the unpaced rate", got)
		}
		if !r.drained.Load() || n.Linger() == 0 {
			t.Errorf("the client was asked to reconnect: %v; Linger is %v", r.drained.Load(), n.Linger())
		}
		n.running.Wait()
		if !errors.Is(r.err, ErrOverloaded) {
			t.Errorf("reading ended with %v, want ErrOverloaded", r.err)
		}
		light.wantAllServed(t, "another caller", 2*time.Millisecond)
		if err := r.refusal; status.Code(err) != codes.ResourceExhausted || reason.Of(err) != reason.Overloaded ||
			reason.RetryDelay(err) == 0 {
			t.Errorf("the tap handle returned %v, want OVERLOADED with a retry delay", err)
		}
	})
}

// gRPC leaks the timer of a call that the tap handle refuses, so the handler refuses a call that has a long timeout.
func TestCallsWithLongTimeoutsAreShedByTheirHandlers(t *testing.T) {
	runNode(t, func(t *testing.T, n *testNode) {
		n.stall.Store(int64(2 * maxSchedulingDelay))
		r := floodedReader{timeout: time.Hour}
		r.run(n.Gate, time.Minute)
		if r.refusal != nil || reason.Of(r.handlerRefusal) != reason.Overloaded {
			t.Errorf("the tap handle returned %v and the handler %v, want OVERLOADED from the handler", r.refusal, r.handlerRefusal)
		}
	})
}

func TestConnectionIsNotPacedWithoutStalls(t *testing.T) {
	runNode(t, func(t *testing.T, n *testNode) {
		var r floodedReader
		r.run(n.Gate, 5*time.Second)
		if r.reads.Load() != 5000 || r.err != nil || r.drained.Load() || n.Linger() != 0 {
			t.Errorf("%d reads that ended with %v, want 5000 without any interference", r.reads.Load(), r.err)
		}
	})
}

// The pacer finds the rate at which a process with a ration of processor time stalls for the target
// part of the time, from above and from below.
func TestPacerConverges(t *testing.T) {
	const ration = 50_000.0 // in weight per second
	for _, usage := range []float64{ration / 10, ration * 10} {
		p, now := pacer{usage: usage}, time.Unix(0, 0)
		var overdraft, spent float64
		var stalledInAll time.Duration
		for begin := now; now.Sub(begin) < 40*time.Second; {
			// The process stalls until its ration has paid for the work above it.
			stalled := time.Duration(max(0, overdraft) / ration * float64(time.Second))
			if now.Equal(begin) {
				stalled = tickInterval
			}
			now = now.Add(tickInterval + stalled)
			p.lastStall = now
			overdraft = min(0, overdraft)
			if p.tick(now, tickInterval+stalled, stalled, true) && p.admitCredit > 0 {
				overdraft = p.admitCredit - ration*pulseInterval.Seconds()/2
				if now.Sub(begin) > 30*time.Second {
					spent += p.admitCredit
				}
				p.chargeAdmission(p.admitCredit, true)
			}
			if now.Sub(begin) > 30*time.Second {
				stalledInAll += stalled
			}
		}
		if part := stalledInAll.Seconds() / 10; part < targetStall-0.1 || part > targetStall+0.1 || spent < 10*ration/2 {
			t.Errorf("from %.0f/s: stalled for %.2f of the time, and did %.2f of the ration", usage, part, spent/10/ration)
		}
	}
}
