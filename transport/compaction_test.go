package transport

import (
	"errors"
	"fmt"
	"math"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"github.com/tkcoord/tkcoord/fsm"
)

const mib = 1 << 20

func TestLogLimits(t *testing.T) {
	cfg := DefaultNodeConfig()
	for _, tc := range []struct {
		name         string
		state, spare int64
		want         logLimits
	}{
		{"small state", mib, math.MaxInt64, logLimits{32 * mib, 128 * mib, 64 * mib, 128 * mib}},
		{"large state", 300 * mib, 10_000 * mib, logLimits{300 * mib, 1200 * mib, 64 * mib, 1200 * mib}},
		{"small disk", 300 * mib, 81 * mib, logLimits{20 * mib, 80 * mib, 20 * mib, 40 * mib}},
		{"disk short of space", mib, -5 * mib, logLimits{mib, 4 * mib, 0, 0}},
	} {
		if got := newLogLimits(&cfg, tc.state, tc.spare); got != tc.want {
			t.Errorf("%s: limits %+v, want %+v", tc.name, got, tc.want)
		}
	}
}

// newCompactingNodes starts a cluster that takes a snapshot after each mebibyte and keeps trailing
// bytes of the log. The number of entries never causes a snapshot.
func newCompactingNodes(t *testing.T, n int, trailing int64) (*testNodes, testDisks) {
	disks := testDisks{}
	return newTestNodes(t, n, func(cfg *NodeConfig) {
		disks.install(cfg)
		cfg.SnapshotBytes, cfg.TrailingBytes, cfg.SnapshotInterval = mib, trailing, time.Hour
	}, weekly), disks
}

func TestLogIsBoundedInBytes(t *testing.T) {
	t.Parallel()
	c, _ := newCompactingNodes(t, 1, mib)
	n := c.ready()
	c.growBy(10*mib, func() {
		if size := n.Status().LogBytes; size > 5*mib+fsm.MaxEntryBytes {
			t.Fatalf("the log has %d bytes, want at most 1 MiB before the snapshot, 4 MiB after it, and one entry", size)
		}
	})
	if size := n.Status().LogBytes; size < mib/2 {
		t.Errorf("the log has %d bytes, want most of the trailing mebibyte", size)
	}
}

// A node that restarts with a long log compacts it without further load.
func TestLogIsCompactedAfterRestart(t *testing.T) {
	t.Parallel()
	c := newTestNodes(t, 1, nil)
	n := c.ready()
	c.growBy(6*mib, nil)
	n.halt()
	n.cfg.SnapshotBytes, n.cfg.TrailingBytes = mib, mib
	n.start()
	eventually(t, "the log is compacted", func() bool { return n.compactor.trimmedFor.Load() > 0 && n.Status().LogBytes <= 2*mib })
}

// The threshold follows the size of the state, also after a restart.
func TestLargeStateRaisesThreshold(t *testing.T) {
	t.Parallel()
	c := newTestNodes(t, 1, func(cfg *NodeConfig) { cfg.SnapshotBytes = 1 }, weekly)
	n := c.ready()
	isRaised := func() bool { return n.compactor.limits(DiskStatus{}).threshold > 1 }
	eventually(t, "a snapshot raises the threshold", isRaised)
	n.halt()
	n.start()
	if !isRaised() {
		t.Error("the restored state does not raise the threshold")
	}
}

// If entries arrive faster than a snapshot is written, the leader refuses new work first, then
// renewals, and never an operator's command.
func TestLeaderWaitsForSlowSnapshot(t *testing.T) {
	t.Parallel()
	c, disks := newCompactingNodes(t, 1, 0)
	n := c.ready()
	release := disks[n.cfg.ID].delaySnapshots(t)
	var err error
	for i := 0; err == nil && i < 20; i++ {
		err = c.grow()
	}
	if size := n.Status().LogBytes; !errors.Is(err, ErrOverloaded) || size < 3*mib || size > 3*mib+fsm.MaxEntryBytes {
		t.Fatalf("a check at %d bytes: %v, want ErrOverloaded from 3 MiB on", size, err)
	}
	renew := &fsm.Heartbeat{}
	for i := range fsm.MaxLeaseIDs {
		renew.LeaseIDs = append(renew.LeaseIDs, fmt.Sprintf("%032d", i))
	}
	err = nil
	for err == nil && n.Status().LogBytes < 5*mib {
		_, err = n.Propose(t.Context(), renew)
	}
	if size := n.Status().LogBytes; !errors.Is(err, ErrOverloaded) || size < 4*mib {
		t.Fatalf("a renewal at %d bytes: %v, want ErrOverloaded from 4 MiB on", size, err)
	}
	c.must(fsm.Policies{Delete: []string{weekly.Name}})
	release()
	c.growBy(1, nil)
}

// A follower whose snapshot is slow lags instead of letting its log grow, and the others go on.
func TestFollowerWaitsForSlowSnapshot(t *testing.T) {
	t.Parallel()
	c, disks := newCompactingNodes(t, 3, 16*mib)
	slow := c.followers(c.ready())[0]
	release := disks[slow.cfg.ID].delaySnapshots(t)
	c.growBy(3*mib, nil)
	c.awaitApplied(slow)
	c.growBy(mib+mib/2, nil)
	eventually(t, "the follower reaches its limit", func() bool { return slow.compactor.checkBacklog(DiskStatus{}).least == essential })
	last := slow.raft.LastIndex()
	c.growBy(2*mib, nil)
	if got := slow.raft.LastIndex(); got != last {
		t.Errorf("the follower appended the entries up to %d, want none after %d", got, last)
	}
	release()
	c.awaitApplied(slow)
}

// The leader keeps the entries that follow a snapshot while a follower installs it.
func TestLogIsKeptForFollowerThatInstallsSnapshot(t *testing.T) {
	t.Parallel()
	c, disks := newCompactingNodes(t, 3, 0)
	leader := c.ready()
	away := c.followers(leader)[0]
	away.halt()
	behind := leader.raft.LastIndex()
	growPast := func(index uint64) {
		for leader.compactor.trimmedFor.Load() <= index {
			c.growBy(1, nil)
			eventually(t, "no snapshot is due", func() bool { return !leader.compactor.isSnapshotDue(false) })
		}
	}
	growPast(behind)
	disk := disks[away.cfg.ID]
	release := disk.delaySnapshots(t)
	away.start()
	eventually(t, "the follower receives a snapshot", func() bool { return disk.waiting.Load() > 0 })
	sent := leader.compactor.snapshot.Load().Index
	growPast(sent)
	if first, _, _, err := leader.stores.Bounds(); err != nil || first == 0 || first > sent+1 {
		t.Errorf("the leader's log begins at %d (%v), but the follower needs entry %d", first, err, sent+1)
	}
	release()
	c.awaitApplied(away)
	eventually(t, "the entries are trimmed", func() bool {
		first, _, _, _ := leader.stores.Bounds()
		return first > sent+1
	})
}

func TestSkipCovered(t *testing.T) {
	snapshot := &raft.SnapshotMeta{Index: 10, Term: 3}
	for _, tc := range []struct {
		name                    string
		term, prev, last        uint64
		wantPrev, wantRemaining uint64
	}{
		{"after the snapshot", 3, 10, 12, 10, 2},
		{"across its end", 4, 7, 12, 10, 2},
		{"within it", 3, 5, 8, 10, 0},
		{"from a deposed leader", 2, 7, 12, 7, 5},
	} {
		req := &raft.AppendEntriesRequest{Term: tc.term, PrevLogEntry: tc.prev, PrevLogTerm: 1}
		for i := tc.prev + 1; i <= tc.last; i++ {
			req.Entries = append(req.Entries, &raft.Log{Index: i})
		}
		skipCovered(req, snapshot)
		if req.PrevLogEntry != tc.wantPrev || uint64(len(req.Entries)) != tc.wantRemaining ||
			(req.PrevLogTerm == snapshot.Term) != (tc.wantPrev != tc.prev) ||
			len(req.Entries) > 0 && req.Entries[0].Index != tc.wantPrev+1 {
			t.Errorf("%s: %d entries after (%d, %d), want %d after %d",
				tc.name, len(req.Entries), req.PrevLogEntry, req.PrevLogTerm, tc.wantRemaining, tc.wantPrev)
		}
	}
}

func TestThresholdInEntriesGrowsWithTheState(t *testing.T) {
	t.Parallel()
	c := newTestNodes(t, 1, func(cfg *NodeConfig) { cfg.SnapshotThreshold, cfg.SnapshotInterval = 8, time.Hour }, weekly)
	n := c.ready()
	for range 4 * n.cfg.SnapshotThreshold {
		c.must(fsm.Sweep{})
	}
	if !n.compactor.isSnapshotDue(true) {
		t.Error("no snapshot of a small state is due")
	}
	n.replica.stateSize.Store(1 << 40)
	if n.compactor.isSnapshotDue(true) {
		t.Error("a snapshot of a large state is due after a few small entries")
	}
	n.replica.stateSize.Store(4 * mib)
	if !n.compactor.isSnapshotDue(true) {
		t.Error("no snapshot is due although the entries have reached the threshold for each MiB of the state")
	}
}
