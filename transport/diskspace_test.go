package transport

import (
	"errors"
	"strings"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/fsm"
)

// With the default reserve, these amounts of available space give each level. A disk that another
// program has filled has only the reserve file, which is lowSpace.
const (
	lowSpace  = 24 * mib
	fullSpace = 11 * mib
	noSpace   = 2 * mib // too little for any append
)

func TestQuorumLevel(t *testing.T) {
	for _, tc := range []struct {
		name   string
		voters int
		own    DiskLevel
		others []DiskLevel
		want   DiskLevel
	}{
		{"single node", 1, DiskLow, nil, DiskLow},
		{"one follower", 3, DiskOK, []DiskLevel{DiskFull, DiskOK}, DiskOK},
		{"only the leader", 3, DiskFull, []DiskLevel{DiskOK, DiskOK}, DiskOK},
		{"both followers", 3, DiskOK, []DiskLevel{DiskFull, DiskLow}, DiskLow},
		{"one follower, and the other is down", 3, DiskOK, []DiskLevel{DiskFull}, DiskFull},
		{"both followers are down", 3, DiskOK, nil, DiskOK},
		{"two of five", 5, DiskOK, []DiskLevel{DiskFull, DiskFull, DiskOK, DiskOK}, DiskOK},
	} {
		if got := (&voterDisks{tc.voters, tc.others}).quorumLevel(tc.own); got != tc.want {
			t.Errorf("%s: level %d, want %d", tc.name, got, tc.want)
		}
	}
}

// newDiskNodes starts a cluster whose free space the test sets. It fails the test if a node stops.
func newDiskNodes(t *testing.T, n int) (*testNodes, testDisks) {
	disks := testDisks{}
	c := newTestNodes(t, n, func(cfg *NodeConfig) {
		disks.install(cfg)
		cfg.SnapshotInterval = 20 * time.Millisecond
		cfg.Fatal = func(err error) { t.Errorf("node %s stops: %v", cfg.ID, err) }
	}, weekly)
	return c, disks
}

// awaitDiskAlarm waits until the leader's alarm about the disk of n is raised or cleared.
func (c *testNodes) awaitDiskAlarm(n *testNode, raised bool) {
	c.t.Helper()
	eventually(c.t, "the alarm of "+n.cfg.ID+" changes", func() bool { return c.leader().hasAlarm(AlarmDiskSpace, string(n.id)) == raised })
}

func TestFollowerWithoutSpaceLags(t *testing.T) {
	t.Parallel()
	c, disks := newDiskNodes(t, 3)
	full := c.followers(c.ready())[0]
	disks[full.cfg.ID].available.Store(noSpace)
	c.awaitDiskAlarm(full, true)
	last := full.raft.LastIndex()
	c.growBy(mib, nil)
	if got := full.raft.LastIndex(); got > last+1 { // one append may have been in progress
		t.Errorf("the follower appended the entries up to %d, want none after %d", got, last+1)
	}
	if !strings.Contains(full.out.String(), `level=ERROR msg="disk space is low"`) {
		t.Error("the follower did not log its lack of space")
	}
	disks[full.cfg.ID].available.Store(plenty)
	c.awaitDiskAlarm(full, false)
	c.awaitApplied(full)
}

func TestLeaderShortOfSpaceTransfers(t *testing.T) {
	t.Parallel()
	c, disks := newDiskNodes(t, 3)
	first := c.ready()
	others := c.followers(first)
	disks[first.cfg.ID].available.Store(lowSpace)
	eventually(t, "another node leads", func() bool { return c.leader() != first })
	c.awaitDiskAlarm(first, true)
	c.growBy(1, nil)

	// Now a majority is short, and the only voter with room has to refuse new work.
	disks[others[0].cfg.ID].available.Store(lowSpace)
	c.awaitDiskAlarm(others[0], true)
	eventually(t, "the voter with room leads", func() bool { return c.leader() == others[1] })
	var refusal error
	eventually(t, "the new leader learns that a majority is short of space", func() bool {
		_, refusal = c.propose(largeCheck())
		return refusal != nil
	})
	if !errors.Is(refusal, ErrNoSpace) {
		t.Errorf("a check while a majority is short of space: %v, want ErrNoSpace", refusal)
	}
	c.must(session("edge"))

	disks[first.cfg.ID].available.Store(plenty)
	eventually(t, "the leader learns that a majority has room", func() bool {
		_, refusal = c.propose(largeCheck())
		return !errors.Is(refusal, ErrNoSpace)
	})
	c.growBy(1, nil)
}

func TestNodeShortOfSpace(t *testing.T) {
	t.Parallel()
	c, disks := newDiskNodes(t, 1)
	n := c.ready()
	available := &disks[n.cfg.ID].available
	c.growBy(3*mib, nil)

	available.Store(lowSpace)
	if err := c.grow(); !errors.Is(err, ErrNoSpace) {
		t.Errorf("a check on a low disk: %v, want ErrNoSpace", err)
	}
	c.must(session("edge"))
	c.awaitDiskAlarm(n, true)
	eventually(t, "the node frees its log", func() bool { return n.Status().LogBytes < minThreshold })

	available.Store(fullSpace)
	n.halt()
	n.start()
	if _, err := c.propose(session("another edge")); !errors.Is(err, ErrNoSpace) {
		t.Errorf("an exchange on a full disk: %v, want ErrNoSpace", err)
	}
	c.must(fsm.Policies{Delete: []string{weekly.Name}})

	available.Store(n.disk.status().Needed + mib)
	if level := n.disk.status().Level; level != DiskLow {
		t.Errorf("level %d just above the need, want DiskLow until there is a margin", level)
	}
	available.Store(plenty)
	c.awaitDiskAlarm(n, false)
	c.growBy(1, nil)
}
