package transport

import (
	"errors"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/transport/internal/rafttest"
	"github.com/tkcoord/tkcoord/transport/store"
)

// A panic in the state machine halts the replica with the index of the entry, and the state is not
// written to a snapshot afterwards.
func TestPanicInApplyNamesTheEntry(t *testing.T) {
	var fatalErr error
	r := NewReplica(quiet, NewClusterClock(SystemClocks()), 1, func(err error) { fatalErr = err })
	r.machine = new(fsm.Machine) // it has no tables
	var b fsm.Batch
	b.Add(fsm.Bootstrap{ClusterID: "c", Settings: fsm.DefaultSettings(), Policies: []policy.Policy{weekly}})
	r.Apply(&raft.Log{Index: 77, Data: b.Finish(1, 1)})
	halt, ok := errors.AsType[*HaltError](fatalErr)
	if !ok || halt.Index != 77 || !strings.Contains(fatalErr.Error(), "entry 77: panic") ||
		!strings.Contains(halt.Stack, "fsm.(*Machine)") {
		t.Fatalf("the node was stopped with %#v, want a panic at entry 77 with its stack", fatalErr)
	}
	if _, err := r.Snapshot(); !errors.Is(err, fsm.ErrHalt) {
		t.Errorf("Snapshot = %v, want ErrHalt", err)
	}
}

// A recovery can stop before any entry that the node still has, also a damaged one, and the new
// cluster goes on above all discarded entries.
func TestOpenOfflineStoreStopsBefore(t *testing.T) {
	t.Parallel()
	c := newTestNodes(t, 1, func(cfg *NodeConfig) { cfg.TrailingLogs = 0 }, weekly)
	n := c.ready()
	add := func(name string) uint64 {
		p := weekly
		p.Name = name
		return c.must(fsm.Policies{Put: []policy.Policy{p}}).Index
	}
	compacted := add("second")
	if err := n.raft.Snapshot().Error(); err != nil {
		t.Fatal(err)
	}
	eventually(t, "the log is trimmed", func() bool { return n.compactor.trimmedFor.Load() >= compacted })
	third, fourth := add("third"), add("fourth")
	c.stop()
	dir := n.cfg.DataDir
	damageEntry(t, dir, fourth)

	for stopBefore, want := range map[uint64]error{0: store.ErrDamaged, fourth + 1: store.ErrDamaged, compacted: ErrCannotStop} {
		if _, err := OpenOfflineStore(dir, stopBefore, quiet); !errors.Is(err, want) {
			t.Fatalf("stopping before %d: %v, want %v", stopBefore, err, want)
		}
	}
	for _, tc := range []struct {
		stopBefore uint64
		policies   int
		halts      error
	}{{third, 2, nil}, {fourth, 3, store.ErrDamaged}} {
		r, err := OpenOfflineStore(dir, tc.stopBefore, quiet)
		if err != nil {
			t.Fatal(err)
		}
		if _, all := r.Machine.Policies(); len(all) != tc.policies || r.LastIndex < fourth {
			t.Errorf("before %d: %d policies, last index %d; want %d and at least %d",
				tc.stopBefore, len(all), r.LastIndex, tc.policies, fourth)
		}
		if err := r.ReplayThrough(tc.stopBefore); !errors.Is(err, tc.halts) {
			t.Errorf("ReplayThrough(%d) = %v, want %v", tc.stopBefore, err, tc.halts)
		}
		if tc.halts != nil {
			wall := n.Wall()
			err = errors.Join(ApplyRecovery(r.Machine, r.LastIndex, fsm.Recover{Generation: r.Machine.NextGeneration(wall), To: wall}),
				r.Recover())
		}
		if err := errors.Join(err, r.Close()); err != nil {
			t.Fatal(err)
		}
	}
	n.start()
	if index := add("fifth"); index <= fourth {
		t.Errorf("the new cluster wrote entry %d, want one above %d", index, fourth)
	}
}

// A node with a damaged entry that it needs does not start.
func TestNodeRefusesADamagedEntry(t *testing.T) {
	t.Parallel()
	n, dir := stoppedSingleNode(t)
	damageEntry(t, dir, 2)
	n.cfg.RaftListener = listenAgain(t, n.cfg.RaftAddress)
	_, err := OpenNode(n.cfg)
	if damaged, ok := errors.AsType[*store.DamagedEntryError](err); !ok || damaged.Index != 2 {
		t.Errorf("OpenNode = %v, want entry 2 to be damaged", err)
	}
}

// A flipped bit in the term inside a command must not make the entry look void.
func TestDamagedEntryIsNotVoid(t *testing.T) {
	entry := (&fsm.Batch{Term: 2}).Finish(1, 1)
	entry[1] ^= 1
	r, _ := newTestReplica()
	r.Apply(&raft.Log{Index: 1, Term: 2, Data: entry})
	if !errors.Is(r.Halted(), fsm.ErrHalt) {
		t.Errorf("Halted = %v, want ErrHalt", r.Halted())
	}
}

// damageEntry flips a bit in an entry of the stopped node whose data directory is dir.
func damageEntry(t *testing.T, dir string, index uint64) {
	t.Helper()
	disk, err := store.OpenFiles(store.DefaultConfig(filepath.Join(dir, raftDirectory), time.Second))
	if err != nil {
		t.Fatal(err)
	}
	rafttest.DamageEntry(t, disk.Log, index)
}
