package cli

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/edge"
)

// scarceLimit is the limit of a window that lasts for the whole test. It is exhausted quickly.
const scarceLimit = 600

func recoveredPolicies() string {
	return fmt.Sprintf(`version: 2
policies:
  tight: {strategy: fixedWindow, limit: %d, period: 500ms}
  scarce: {limit: %d, period: 1d, anchor: %[3]d}
  ample: {limit: 1000000, period: 1d, anchor: %[3]d}
`, tightLimit, scarceLimit, time.Now().Add(-time.Hour).UnixMilli()%86_400_000)
}

// All nodes crash while edges request more than their limits, and two disks are lost. The third
// node is recovered twice, first for safety and then for service. Counted at each admission, no
// window exceeds its limit before the second recovery. Budgets with short windows serve again soon.
// A budget whose window lasts for the whole test serves again only with the choice of service.
func TestRecoveredUnderLoad(t *testing.T) {
	if !*long {
		t.Skip("takes about 20 s: run with -long")
	}
	c := startChildren(t, []string{"a", "b", "c"}, recoveredPolicies(), "--max-lease-ttl", "2s", "--session-idle", "5s")
	count := newAdmissions()
	work, stop := context.WithCancel(t.Context())
	defer stop()
	var running sync.WaitGroup
	for i := range 3 {
		e := openEdge(t, c, fmt.Sprintf("edge-%d", i), count, edge.DefaultConfig())
		running.Go(func() { overload(work, e, "tenant", count) })
		running.Go(func() { spendSlowly(work, e) })
	}
	for _, choice := range []string{"safety", "service"} {
		before := count.sum("ample")
		if choice == "safety" {
			within(t, "something is used of the long windows", func() bool { return count.sum("ample") > 100 && count.sum("scarce") > 100 })
		}
		survivor := c.nodes[0]
		for _, n := range c.nodes {
			n.kill()
		}
		if choice == "service" {
			count.check(t)
		}
		data := filepath.Join(c.dir, survivor.name)
		r := tkcoord(t, "operator", "recover", "--data", data, "--replaces-generation", generationOf(t, data), "--choose", choice, "--yes")
		r.wants(t, exitDone, "")
		if !strings.Contains(r.stdout, "scarce  denies for") {
			t.Errorf("recover says\n%s", r.stdout)
		}
		for _, n := range c.nodes {
			if n != survivor {
				if err := os.RemoveAll(filepath.Join(c.dir, n.name)); err != nil {
					t.Fatal(err)
				}
			}
			n.start()
		}
		c.waitReady(t)
		seen := count.windows()
		within(t, "short windows serve again", func() bool { return count.windows() > seen+2 })
		if choice == "service" {
			within(t, "long windows serve again", func() bool { return count.sum("ample") > before+100 })
		}
		t.Logf("%s: %d used of one long window, %d of the other", choice, count.sum("scarce"), count.sum("ample"))
	}
	stop()
	running.Wait()
	if n := count.sum("scarce"); n > 2*scarceLimit { // The survivor may lack the last grants.
		t.Errorf("%d admitted in the long window, the limit is %d", n, scarceLimit)
	}
}

func (a *admissions) sum(policy string) int64 {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.sums[policy]
}

// spendSlowly keeps spending a few credits of the long windows.
func spendSlowly(ctx context.Context, e *edge.Edge) {
	scarce, ample := e.Limiter("scarce"), e.Limiter("ample")
	t := time.NewTicker(20 * time.Millisecond)
	defer t.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case <-t.C:
			scarce.TryAllow("tenant", 3)
			ample.TryAllow("tenant", 1)
		}
	}
}
