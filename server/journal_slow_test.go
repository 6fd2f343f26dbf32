//go:build slow

package server_test

import (
	"cmp"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/internal/health"
	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
	"github.com/tkcoord/tkcoord/internal/testing/testenv"
	"github.com/tkcoord/tkcoord/server"
	"github.com/tkcoord/tkcoord/server/journal"
)

// A journalDisk holds the journal of one node. While it is full, writes fail.
type journalDisk struct {
	mu     sync.Mutex
	text   strings.Builder
	isFull bool
}

func (d *journalDisk) Write(b []byte) (int, error) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.isFull {
		return 0, syscall.ENOSPC
	}
	return d.text.Write(b)
}

func (d *journalDisk) setFull(isFull bool) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.isFull = isFull
}

func (d *journalDisk) lines() []string {
	d.mu.Lock()
	defer d.mu.Unlock()
	return slices.Collect(strings.Lines(d.text.String()))
}

// A bookkeeper sends random calls, and keeps its own books of their results.
type bookkeeper struct {
	*testing.T
	edge   *edge.Edge
	random *rand.Rand
	// books has the top-ups minus the usage of each policy and key. What a balance pays for an allowance counts under the allowance.
	books map[[2]string]int64
	calls int
}

// retry repeats a call until it succeeds. The call must be safe to repeat.
func (b *bookkeeper) retry(call func() error) {
	b.Helper()
	for attempt := 0; ; attempt++ {
		err := call()
		if err == nil {
			return
		}
		if attempt == 20 {
			b.Fatal(err)
		}
		time.Sleep(500 * time.Millisecond)
	}
}

// sendCalls sends n random calls.
func (b *bookkeeper) sendCalls(n int) {
	b.Helper()
	for range n {
		b.calls++
		policy := []string{"credits", "reports", "tokens"}[b.random.IntN(3)]
		key, amount := fmt.Sprint("customer-", b.random.IntN(4)), 1+b.random.Int64N(40)
		b.books[[2]string{policy, key}] += b.sendCall(policy, key, amount)
		time.Sleep(20 * time.Millisecond)
	}
}

// sendCall sends one random call, and returns how many units the key has gained by it.
func (b *bookkeeper) sendCall(policy, key string, amount int64) (gained int64) {
	b.Helper()
	ctx, keys, reference := b.Context(), b.edge.Keys(), fmt.Sprint("call-", b.calls)
	kind := b.random.IntN(8)
	if policy == "tokens" && kind < 2 { // The allowance gets no top-ups, so that it draws on the balance.
		kind = 7
	}
	switch kind {
	case 0, 1:
		for range 2 { // The second call is a repeat.
			b.retry(func() error {
				_, err := keys.TopUpWith(ctx, policy, key, 3*amount, edge.TopUpOptions{Reference: reference})
				return err
			})
		}
		if kind == 0 || amount > 10 {
			return 3 * amount
		}
		b.retry(func() error {
			_, err := keys.RevokeTopUp(ctx, policy, key, reference)
			return err
		})
	case 2:
		b.retry(func() error {
			refund, err := keys.Refund(ctx, policy, key, amount, edge.RefundOptions{Reference: reference, Now: true})
			gained = refund.Amount
			return err
		})
	case 3, 4:
		r, err := b.edge.Limiter(policy).Reserve(ctx, key, amount, edge.ReserveOptions{TTL: time.Minute})
		switch cost := b.random.Int64N(50); {
		case err != nil:
			b.Fatal(err)
		case !r.Allowed:
		case kind == 3:
			return -amount // The reservation expires.
		default:
			b.retry(func() error { return r.Settle(ctx, cost) })
			return -cost
		}
	default:
		d, err := b.edge.Limiter(policy).Check(ctx, key, amount)
		if err != nil {
			b.Fatal(err)
		}
		if d.Allowed {
			return -amount
		}
	}
	return gained
}

func TestJournalAddsUpToTheBooksOfClients(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		disks := make(map[string]*journalDisk)
		c := testcluster.NewCluster(t, journalPolicies, testcluster.WithNodes(3), testcluster.WithServerConfig(func(cfg *server.Config) {
			disks[cfg.Node.ID] = new(journalDisk)
			cfg.Journal = journal.Config{Stream: disks[cfg.Node.ID], QueueBytes: 20_000}
			cfg.Node.SnapshotThreshold, cfg.Node.SnapshotInterval, cfg.Node.TrailingLogs = 16, time.Second, 8
		}))
		b := &bookkeeper{T: t, edge: c.NewEdge(), random: testenv.Rand(1), books: make(map[[2]string]int64)}
		b.sendCalls(50)

		for range 2 { // The killed leader misses so many entries that it installs a snapshot.
			leader := c.Leader()
			leader.Kill()
			c.Leader()
			b.sendCalls(150)
			leader.Start()
			b.sendCalls(20)
		}

		n1, n2, n3 := c.Nodes[0], c.Nodes[1], c.Nodes[2]
		disks["n1"].setFull(true)
		b.sendCalls(200)
		if report := n1.Server().Services().Health(); !report.Has(health.JournalFailed) {
			t.Errorf("with a full disk, the node reports %v", report)
		}
		disks["n1"].setFull(false)
		time.Sleep(2 * time.Second)

		disks["n2"].setFull(true) // The node crashes with lines in its queue, which a snapshot covers.
		b.sendCalls(40)
		time.Sleep(3 * time.Second)
		n2.Kill()
		disks["n2"].setFull(false)
		n2.Start()

		n3.Kill()
		c.AddNode()
		b.sendCalls(100)
		time.Sleep(2 * time.Minute)

		var all []string
		for _, d := range disks {
			all = append(all, d.lines()...)
		}
		slices.Sort(all)
		lines := parseJournal(t, slices.Compact(all))
		wantBooks(t, lines, b.books)
		for name, d := range disks {
			wantGapsNamed(t, name, parseJournal(t, d.lines()), lines, name != "n3")
		}
		for _, want := range [][2]string{{"n1", "overflow"}, {"n2", "snapshot"}, {"n4", "snapshot"}} {
			if !slices.ContainsFunc(lines, func(l journal.Line) bool { return l.Node == want[0] && string(l.Reason) == want[1] }) {
				t.Errorf("node %s has no gap with the reason %s", want[0], want[1])
			}
		}
	})
}

// wantBooks checks the sorted lines of all nodes. Each must follow from the earlier ones, and their sums must equal books.
func wantBooks(t *testing.T, lines []journal.Line, books map[[2]string]int64) {
	t.Helper()
	sums, byRequestedPolicy, open := make(map[[2]string]int64), make(map[[2]string]int64), make(map[string]bool)
	for i, l := range lines {
		if l.Change == nil {
			continue
		}
		if i > 0 && l.ID == lines[i-1].ID {
			t.Errorf("two different lines have the ID %s", l.ID)
		}
		id := [2]string{l.Policy, l.Key}
		sums[id] += l.Amount
		byRequestedPolicy[[2]string{cmp.Or(l.DrawnBy, l.Policy), l.Key}] += l.Amount
		if sums[id] != l.ToppedUp-l.Used {
			t.Fatalf("the lines up to %s add up to %d, and its totals are %+v", l.ID, sums[id], l.Change)
		}
		open[l.Reservation] = l.Kind == "reserve"
	}
	if !maps.Equal(byRequestedPolicy, books) || maps.Equal(sums, books) {
		t.Errorf("the journal adds up to %v, and the books to %v; some draws must have happened", byRequestedPolicy, books)
	}
	if slices.Contains(slices.Collect(maps.Values(open)), true) {
		t.Errorf("some reservations have no line for their end: %v", open)
	}
}

// wantGapsNamed checks that a node has each of all lines, or a gap around it. A node that no longer runs lacks the last lines.
func wantGapsNamed(t *testing.T, node string, own, all []journal.Line, isRunning bool) {
	t.Helper()
	for _, l := range all {
		if !isRunning && l.ID > own[len(own)-1].ID {
			return
		}
		accountsFor := func(x journal.Line) bool { return x.ID == l.ID || (x.From <= l.ID && l.ID <= x.To) }
		if l.Kind != journal.KindGap && !slices.ContainsFunc(own, accountsFor) {
			t.Fatalf("node %s has neither the line %s nor a gap around it", node, l.ID)
		}
	}
}
