package transport

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/hashicorp/raft"

	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/transport/store"
)

// A testDisk has a node's real files, but a test sets its free space and can delay its snapshots.
type testDisk struct {
	raft.SnapshotStore
	// available is the free space plus the size of the reserve file, in bytes.
	available atomic.Int64
	gate      sync.RWMutex // a snapshot is created only while nobody holds the write lock
	waiting   atomic.Int64 // snapshots that wait at the gate
}

const plenty = 1 << 40

// testDisks has the disk of each node of a test, by name.
type testDisks map[string]*testDisk

// install gives a node a testDisk with plenty of space.
func (all testDisks) install(cfg *NodeConfig) {
	d := &testDisk{}
	d.available.Store(plenty)
	all[cfg.ID] = d
	cfg.OpenDisk = func(c store.Config) (store.Disk, error) {
		disk, err := store.OpenFiles(c)
		d.SnapshotStore, disk.Snapshots = disk.Snapshots, d
		disk.Usage = func() (store.Usage, error) {
			free := d.available.Load()
			if info, err := os.Stat(filepath.Join(c.Dir, store.ReserveFileName)); err == nil {
				free -= info.Size()
			}
			return store.Usage{Free: max(free, 0), Size: plenty}, nil
		}
		return disk, err
	}
}

// Create implements raft.SnapshotStore.
func (d *testDisk) Create(
	v raft.SnapshotVersion, index, term uint64, c raft.Configuration, ci uint64, t raft.Transport,
) (raft.SnapshotSink, error) {
	d.waiting.Add(1)
	d.gate.RLock()
	defer d.gate.RUnlock()
	d.waiting.Add(-1)
	return d.SnapshotStore.Create(v, index, term, c, ci, t)
}

// delaySnapshots makes snapshots wait until release is called or the test ends.
func (d *testDisk) delaySnapshots(t *testing.T) (release func()) {
	d.gate.Lock()
	release = sync.OnceFunc(d.gate.Unlock)
	t.Cleanup(release)
	return release
}

// largeCheck returns a command of about 32 KB that leaves the state unchanged.
func largeCheck() fsm.Command {
	keys := make([]string, 1000)
	for i := range keys {
		keys[i] = fmt.Sprintf("%031d", i)
	}
	return fsm.NewCheck("unknown", 1, keys...)
}

// grow appends about 256 KB to the log through the current leader.
func (c *testNodes) grow() (err error) {
	check := largeCheck()
	for _, r := range c.leader().ProposeAll(c.t.Context(), requestsFor(check, check, check, check, check, check, check, check), 0) {
		err = errors.Join(err, r.Err)
	}
	return err
}

// growBy appends at least size bytes to the log. It calls check, if that is not nil, after each step.
func (c *testNodes) growBy(size int, check func()) {
	c.t.Helper()
	for ; size > 0; size -= 256_000 {
		if err := c.asLeader(func(*testNode) error { return c.grow() }); err != nil {
			c.t.Fatalf("the log does not grow: %v", err)
		}
		if check != nil {
			check()
		}
	}
}

// awaitApplied waits until n has applied a command that is proposed now.
func (c *testNodes) awaitApplied(n *testNode) {
	c.t.Helper()
	index := c.must(fsm.Digest{}).Index
	eventually(c.t, n.cfg.ID+" catches up", func() bool { return n.replica.applied.Load() >= index })
}
