package transport

import (
	"runtime"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/policy"
)

// A snapshot that cannot be restored costs neither older snapshots nor log entries, and the node
// reports it until a later snapshot can be restored.
func TestUnrestorableSnapshotIsDiscarded(t *testing.T) {
	t.Parallel()
	c := newTestNodes(t, 1, func(cfg *NodeConfig) { cfg.TrailingLogs, cfg.SnapshotInterval = 1, 10*time.Millisecond })
	n := c.ready()
	bounds := func() (first, covered uint64) {
		first, _, covered, err := n.stores.Bounds()
		if err != nil {
			t.Fatal(err)
		}
		return first, covered
	}
	if err := n.raft.Snapshot().Error(); err != nil {
		t.Fatal(err)
	}
	trimmed := func() bool {
		_, covered := bounds()
		return n.compactor.trimmedFor.Load() == covered
	}
	eventually(t, "the log is trimmed", trimmed)
	first, covered := bounds()

	// No log leads to a state that cannot be restored, so an image puts one into the replica: a
	// session whose number was never assigned.
	setSession := func(exists bool) {
		n.replica.mu.Lock()
		defer n.replica.mu.Unlock()
		m := n.replica.machine
		img := &fsm.Image{Edges: []fsm.EdgeImage{{ID: "e"}}}
		_ = m.Save(img) // it fills in the image before it complains about the audit records
		img.Edges[0] = fsm.EdgeImage{ID: "e", Exists: exists, Incarnation: 1, Holder: 1 << 40, LastSeenAt: m.Now()}
		if err := m.Load(img); err != nil {
			t.Fatal(err)
		}
	}
	setSession(true)
	c.must(fsm.Digest{})
	if err := n.raft.Snapshot().Error(); err == nil || !strings.Contains(err.Error(), errUnrestorable.Error()) {
		t.Fatalf("Snapshot = %v, want %v", err, errUnrestorable)
	}
	if f, s := bounds(); f != first || s != covered {
		t.Errorf("the log begins at %d and the snapshot ends at %d, want %d and %d as before", f, s, first, covered)
	}
	if got := n.Status().Unrestorable; got != 1 {
		t.Errorf("%d snapshots are counted as unrestorable, want 1", got)
	}
	eventually(t, "the alarm is raised", func() bool { return n.hasAlarm(AlarmSnapshot, "") })

	setSession(false)
	c.must(fsm.Digest{})
	if err := n.raft.Snapshot().Error(); err != nil {
		t.Fatal(err)
	}
	eventually(t, "the log is trimmed", trimmed)
	if f, s := bounds(); f <= first || s <= covered {
		t.Errorf("the log begins at %d and the snapshot ends at %d, want more than %d and %d", f, s, first, covered)
	}
	eventually(t, "the alarm is cleared", func() bool { return !n.hasAlarm(AlarmSnapshot, "") })
}

// Taking and verifying a snapshot allocates far less than a second copy of the keys would.
func TestSnapshotDoesNotCopyTheKeys(t *testing.T) {
	const keys = 100_000
	file, err := policy.Parse("", []byte("policies: {p: {limit: 100000, period: year, leasing: {batch: 2}}}"))
	if err != nil {
		t.Fatal(err)
	}
	c := newTestNodes(t, 1, func(*NodeConfig) {}, file.Policies...)
	n := c.ready()
	// allocatedWith adds keys, and returns the bytes that the next snapshot allocates.
	allocatedWith := func(prefix string) int64 {
		for first := 0; first < keys; first += 1000 {
			x := &fsm.Exchange{EdgeID: prefix, Incarnation: 1, Seq: uint64(1 + first)}
			for i := range 1000 {
				x.Leases = append(x.Leases, fsm.LeaseRequest{Policy: "p", Key: prefix + strconv.Itoa(first+i), Need: 1, Want: 1})
			}
			c.must(x)
		}
		var before, after runtime.MemStats
		runtime.ReadMemStats(&before)
		if err := n.raft.Snapshot().Error(); err != nil {
			t.Fatal(err)
		}
		runtime.ReadMemStats(&after)
		return int64(after.TotalAlloc - before.TotalAlloc)
	}
	first, second := allocatedWith("a"), allocatedWith("b") // The difference excludes the compressor's buffers.
	if perKey := (second - first) / keys; perKey > 200 {
		t.Errorf("a snapshot allocates %d bytes for each key", perKey)
	}
}
