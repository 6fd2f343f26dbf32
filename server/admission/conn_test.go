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
	// refusal is the last error of the tap handle.
	refusal error
	// err is the error that ended the reading.
	err error
}

func (r *floodedReader) run(g *Gate, d time.Duration) {
	conn := g.NewConn(floodedSocket{})
	conn.Drain = func() { r.drained.Store(true) }
	ctx := peer.NewContext(context.Background(), &peer.Peer{LocalAddr: conn.LocalAddr()})
	handle := g.Tap(func(context.Context, string) (Priority, bool) { return Normal, true }, func(context.Context) string { return "shop" })
	buffer := make([]byte, 32<<10)
	for end := time.Now().Add(d); r.err == nil && time.Now().Before(end); r.reads.Add(1) {
		_, r.err = conn.Read(buffer)
		for range 10 {
			_, err := handle(ctx, &tap.Info{})
			r.refusal = cmp.Or(err, r.refusal)
		}
	}
}

func TestFloodingConnectionIsPacedAndClosedWhileRaftIsLate(t *testing.T) {
	runNode(t, func(t *testing.T, n *testNode) {
		n.stall.Store(int64(2 * maxSchedulingDelay))
		n.commitDelay.Store(int64(2 * maxLateness))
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

// The pacer acts only if the process stalls, and that makes renewals or Raft late. It lets go when they are punctual again,
// although the flood and the stalls go on.
func TestPacerActsOnlyWhileRenewalsOrRaftAreLate(t *testing.T) {
	const shortStall = 3 * maxSchedulingDelay
	for name, c := range map[string]struct {
		stall, commitDelay, renewalTime time.Duration
		paces                           bool
	}{
		"a flood alone":                  {},
		"short stalls":                   {stall: shortStall, commitDelay: maxLateness / 2, renewalTime: maxLateness / 2},
		"entries that are a little late": {stall: shortStall, commitDelay: maxLateness},
		"a slow disk":                    {commitDelay: 3 * maxLateness, renewalTime: 3 * maxLateness},
		"stalls and late entries":        {stall: shortStall, commitDelay: 2 * maxLateness, paces: true},
		"stalls and late renewals":       {stall: shortStall, renewalTime: 3 * maxLateness, paces: true},
		"long stalls":                    {stall: maxLateness, paces: true},
	} {
		t.Run(name, func(t *testing.T) {
			runNode(t, func(t *testing.T, n *testNode) {
				const duration = 3 * time.Second
				n.stall.Store(int64(c.stall))
				n.commitDelay.Store(int64(c.commitDelay))
				var r floodedReader
				n.running.Go(func() { r.run(n.Gate, 2*duration) })
				for begin := time.Now(); time.Since(begin) < duration-c.renewalTime; time.Sleep(100 * time.Millisecond) {
					ticket, err := n.Enter(t.Context(), renewal("search"))
					if err != nil {
						t.Fatal(err)
					}
					time.AfterFunc(c.renewalTime, ticket.Done)
				}
				time.Sleep(c.renewalTime)
				if reads, all := r.reads.Load(), duration.Milliseconds(); (n.Linger() > 0) != c.paces || (reads < all-1) != c.paces {
					t.Errorf("%d of %d reads, and Linger is %v; want pacing: %v", reads, all, n.Linger(), c.paces)
				}
				n.stall.Store(int64(min(c.stall, shortStall)))
				n.commitDelay.Store(0)
				time.Sleep(c.stall + pacingMemory + 2*shortStall) // The timer that is running has the old stall.
				before := r.reads.Load()
				time.Sleep(time.Second)
				if reads := r.reads.Load() - before; reads < 999 || n.Linger() != 0 {
					t.Errorf("after the delays have ended: %d of 1000 reads, and Linger is %v", reads, n.Linger())
				}
			})
		})
	}
}

// Under a lasting flood, the pacer keeps a process with a ration of processor time from stalling for long, and lets it use
// most of the ration. It finds that rate from above and from below.
func TestPacerConverges(t *testing.T) {
	const ration = 50_000.0 // in weight per second
	const settled, end = 10 * time.Second, 40 * time.Second
	for _, usage := range []float64{ration / 2, ration * 10} {
		p, begin := pacer{usage: usage}, time.Unix(0, 0)
		stalled, longestStall, spent := maxLateness, time.Duration(0), 0.0
		for now := begin; now.Sub(begin) < end; {
			now = now.Add(tickInterval + stalled)
			work := 0.0
			if p.tick(now, tickInterval+stalled, stalled, 0, true) {
				work = max(0, p.admitCredit)
			} else if !p.active {
				work = ration * (tickInterval + maxLateness).Seconds()
			}
			p.chargeAdmission(work, p.active)
			// The process stalls until its ration has paid for the work.
			stalled = max(0, time.Duration(work/ration*float64(time.Second))-2*tickInterval)
			if now.Sub(begin) > settled {
				longestStall, spent = max(longestStall, stalled), spent+work
			}
		}
		if used := spent / ration / (end - settled).Seconds(); longestStall > maxLateness/2 || used < 0.6 {
			t.Errorf("from %.0f/s: stalled for up to %v, and used %.2f of the ration", usage, longestStall, used)
		}
	}
}
