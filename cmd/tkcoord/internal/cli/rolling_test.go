package cli

import (
	"context"
	"os"
	"slices"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/edge"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// longestGap bounds the time without new grants while nodes are restarted, get new disks, or fail
// to transfer leadership. On an idle machine the gap is a tenth of this.
const longestGap = 5 * time.Second

// An operator restarts all nodes one by one, and then gives each an empty disk, waiting only for
// /readyz in between. The cluster keeps serving and loses nothing. Then the operator transfers
// leadership to a suspended node and to a dead one. Both transfers fail, and clients are
// unaffected.
func TestRollingChanges(t *testing.T) {
	if !*long {
		t.Skip("takes about 10 s: run with -long")
	}
	t.Parallel() // it mostly waits
	c := startChildren(t, []string{"a", "b", "c"}, failoverPolicies(), "--max-lease-ttl", "2m", "--session-idle", "10m")
	admin := newAdmins(t, c)
	work, stop := context.WithCancel(t.Context())
	defer stop()
	var running sync.WaitGroup
	count := newAdmissions()
	e := openEdge(t, c, "edge", count, edge.DefaultConfig())
	w := newWitness(t, c)
	gap := newGap(w)
	running.Go(func() { overload(work, e, "tenant", count) })
	running.Go(func() { w.ask(work) })
	running.Go(func() { gap.watch(work) })

	for _, emptied := range []bool{false, true} {
		what := map[bool]string{false: "restarted", true: "with an empty disk"}[emptied]
		for _, n := range c.nodes {
			begin := time.Now()
			n.signal(syscall.SIGTERM)
			n.wait()
			if emptied {
				if err := os.RemoveAll(n.data()); err != nil {
					t.Fatal(err)
				}
			}
			n.start()
			within(t, n.name+" is ready, "+what, n.ready)
			t.Logf("%s %s: ready after %v", n.name, what, time.Since(begin).Round(time.Millisecond))
		}
		gap.check(t, "all nodes "+what)
	}

	leader := c.named(t, admin.leader(t))
	other := c.nodes[(slices.Index(c.nodes, leader)+1)%len(c.nodes)]
	for _, how := range []string{"hangs", "is dead"} {
		if how == "hangs" {
			other.signal(syscall.SIGSTOP)
		} else {
			other.kill()
		}
		for range 2 {
			_, err := admin.clients[leader.name].TransferLeadership(t.Context(), &tkcoordv1.TransferLeadershipRequest{NodeId: other.name})
			if status.Code(err) != codes.FailedPrecondition || reason.Of(err) != reason.TransferFailed {
				t.Errorf("transfer to a node that %s: %v", how, err)
			}
		}
		gap.check(t, "a transfer to a node that "+how)
	}
	other.start()
	c.waitReady(t)
	stop()
	running.Wait()
	if err := e.Close(); err != nil {
		t.Errorf("close the edge: %v", err)
	}
	count.check(t)
	w.check(t)
	admin.check(t, count)
}

// data returns the node's data directory.
func (c *child) data() string { return c.args[slices.Index(c.args, "--data")+1] }

// A gap measures the longest time in which a witness got no new grant.
type gap struct {
	w *witness

	mu      sync.Mutex // guards the fields below
	longest time.Duration
}

func newGap(w *witness) *gap { return &gap{w: w} }

func (g *gap) watch(ctx context.Context) {
	have, since := int64(0), time.Now()
	for ctx.Err() == nil {
		now := g.w.granted.Load()
		g.mu.Lock()
		g.longest = max(g.longest, time.Since(since))
		g.mu.Unlock()
		if now != have {
			have, since = now, time.Now()
		}
		time.Sleep(time.Millisecond)
	}
}

// check verifies the longest gap since the previous check.
func (g *gap) check(t *testing.T, after string) {
	t.Helper()
	g.mu.Lock()
	defer g.mu.Unlock()
	t.Logf("%s: nothing new was granted for at most %v", after, g.longest.Round(time.Millisecond))
	if *timed && g.longest > longestGap {
		t.Errorf("%s: nothing new was granted for %v", after, g.longest)
	}
	g.longest = 0
}
