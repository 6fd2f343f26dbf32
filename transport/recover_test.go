package transport

import (
	"bytes"
	"errors"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/health"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
	"github.com/tkcoord/tkcoord/transport/store"
)

var weekly = policy.Policy{
	Name: "weekly", Strategy: strategy.FixedWindow, Limit: 100, MaxKeys: 10,
	Cadence: escrow.Cadence{Kind: escrow.Fixed, Period: 7 * 86_400_000},
}

var quiet = slog.New(slog.DiscardHandler)

// recoverNow recovers a stopped node as an operator would.
func recoverNow(t *testing.T, dir string) {
	t.Helper()
	r, err := OpenOfflineStore(dir, 0, quiet)
	if err != nil {
		t.Fatal(err)
	}
	wall := clock.Millis(time.Now().UnixMilli())
	if err := ApplyRecovery(r.Machine, r.LastIndex, fsm.Recover{Generation: r.Machine.NextGeneration(wall), To: wall}); err != nil {
		t.Fatal(err)
	}
	if err := errors.Join(r.Recover(), r.Close()); err != nil {
		t.Fatal(err)
	}
}

// Two of three nodes are lost, and the third is recovered with all its state. The two then return
// with their old disks, as a majority of the old cluster. They must detect the recovery, tell the
// operator what to do, serve no requests, and hold no elections, also after a restart.
// With empty disks they can join.
func TestRecoverFromOneNode(t *testing.T) {
	t.Parallel()
	c := newTestNodes(t, 3, nil, weekly)
	c.ready()
	n := c.nodes[0]
	if _, err := OpenOfflineStore(n.cfg.DataDir, 0, quiet); !errors.Is(err, ErrNodeRunning) {
		t.Errorf("a node that runs: %v, want ErrRuns", err)
	}
	c.stop()
	recoverNow(t, n.cfg.DataDir)
	n.start()
	eventually(t, "the survivor serves alone", func() bool { return n.CheckJoined() == nil })
	n.replica.Query(func(m *fsm.Machine) {
		if _, all := m.Policies(); len(all) != 1 || m.Generation() < 2 {
			t.Errorf("%d policies in generation %d, want 1 in a later one", len(all), m.Generation())
		}
	})

	old := c.nodes[1:]
	for _, o := range old {
		o.start()
	}
	for _, o := range old {
		eventually(t, o.cfg.ID+" learns of the recovery", func() bool { return o.supersededBy.Load() != nil })
		if err := o.Serving(); err == nil || !strings.Contains(err.Error(), "clear its data directory") {
			t.Errorf("Serving of %s = %v, want an error that says what to do", o.cfg.ID, err)
		}
		wantRetired(t, o)
		o.halt()
		offline, err := OpenOfflineStore(o.cfg.DataDir, 0, quiet)
		if err != nil {
			t.Fatal(err)
		}
		if err := offline.Close(); err != nil || offline.SupersededBy < 2 {
			t.Errorf("offline, %s is superseded by generation %d, %v; want a later one", o.cfg.ID, offline.SupersededBy, err)
		}
		o.start()
		wantRetired(t, o)
	}
	if members := n.members.Configuration().Servers; len(members) != 1 {
		t.Errorf("members %v, want the survivor alone", members)
	}
	for _, o := range old {
		o.halt()
		if err := os.RemoveAll(o.cfg.DataDir); err != nil {
			t.Fatal(err)
		}
		o.start()
	}
	c.ready()
	if r := c.compare(); !r.Equal || len(r.Nodes) != 3 {
		t.Errorf("digests %+v, want three equal ones", r)
	}
}

// An operator runs the same recovery on two stopped nodes. Only the one that was recovered last may go on serving.
func TestRecoverTwoNodes(t *testing.T) {
	t.Parallel()
	c := newTestNodes(t, 3, nil, weekly)
	c.ready()
	c.stop()
	first, last := c.nodes[0], c.nodes[1]
	recoverNow(t, first.cfg.DataDir)
	time.Sleep(2 * time.Millisecond) // A generation is a time in ms.
	recoverNow(t, last.cfg.DataDir)
	first.start()
	eventually(t, "the first node serves alone", func() bool { return first.CheckJoined() == nil })
	last.start()
	wantRetired(t, first)
	eventually(t, "the last node serves alone", func() bool { return last.CheckJoined() == nil })
}

// wantRetired waits until a superseded node has shut Raft down and closed its ports, and checks its health.
func wantRetired(t *testing.T, n *testNode) {
	t.Helper()
	eventually(t, n.cfg.ID+" has shut Raft down", func() bool { return n.raft.State() == raft.Shutdown && len(n.conns.open()) == 0 })
	for _, address := range []string{n.cfg.RaftAddress, n.cfg.Gossip.Bind} {
		eventually(t, n.cfg.ID+" has closed "+address, func() bool {
			conn, err := net.Dial("tcp", address)
			if err == nil {
				conn.Close()
			}
			return err != nil
		})
	}
	if report := health.Derive(new(n.HealthFacts())); !report.Has(health.Superseded) {
		t.Errorf("%s reports %v, want the cause %s", n.cfg.ID, report, health.Superseded)
	}
}

// stoppedSingleNode returns a stopped node that was a single-node cluster.
func stoppedSingleNode(t *testing.T) (*testNode, string) {
	t.Helper()
	c := newTestNodes(t, 1, nil, weekly)
	n := c.ready()
	c.stop()
	return n, n.cfg.DataDir
}

// copyOf copies a data directory.
func copyOf(t *testing.T, dir string) string {
	t.Helper()
	to := filepath.Join(t.TempDir(), "data")
	if err := os.CopyFS(to, os.DirFS(dir)); err != nil {
		t.Fatal(err)
	}
	return to
}

// errPower interrupts a recovery to simulate a crash.
var errPower = errors.New("the power is gone")

// A dyingStore is a snapshot store that fails partway through a write.
type dyingStore struct {
	raft.SnapshotStore
	raft.LogStore
	writes int
}

type dyingSink struct {
	raft.SnapshotSink
	of *dyingStore
}

func (d *dyingStore) Create(
	v raft.SnapshotVersion, index, term uint64, c raft.Configuration, ci uint64, t raft.Transport,
) (raft.SnapshotSink, error) {
	sink, err := d.SnapshotStore.Create(v, index, term, c, ci, t)
	return dyingSink{sink, d}, err
}

func (s dyingSink) Write(b []byte) (int, error) {
	s.of.writes--
	if s.of.writes < 0 {
		return 0, errPower
	}
	return s.SnapshotSink.Write(b)
}

// Cancel leaves the partial snapshot on disk, as a crash does.
func (s dyingSink) Cancel() error { return nil }

// Whatever a crash interrupts, the node has its old state or the new one.
func TestRecoverIsOneStep(t *testing.T) {
	t.Parallel()
	_, dir := stoppedSingleNode(t)
	look := func(dir string) (generation, last uint64) {
		t.Helper()
		r, err := OpenOfflineStore(dir, 0, quiet)
		if err != nil {
			t.Fatal(err)
		}
		defer r.Close()
		return r.Machine.Generation(), r.LastIndex
	}
	_, before := look(dir)
	t.Run("before the snapshot is complete", func(t *testing.T) {
		dir := copyOf(t, dir)
		r, err := OpenOfflineStore(dir, 0, quiet)
		if err != nil {
			t.Fatal(err)
		}
		if err := ApplyRecovery(r.Machine, r.LastIndex, fsm.Recover{Generation: 5}); err != nil {
			t.Fatal(err)
		}
		r.stores.Snapshots = &dyingStore{SnapshotStore: r.stores.Snapshots}
		if err := r.Recover(); !errors.Is(err, errPower) {
			t.Fatalf("Recover = %v, want %v", err, errPower)
		}
		r.Close()
		if g, last := look(dir); g != 1 || last != before {
			t.Errorf("generation %d up to entry %d, want 1 up to %d", g, last, before)
		}
	})
	t.Run("before the old log is deleted", func(t *testing.T) {
		dir, old := copyOf(t, dir), copyOf(t, dir)
		recoverNow(t, dir)
		snapshots := filepath.Join(raftDirectory, "snapshots")
		err := errors.Join(os.RemoveAll(filepath.Join(old, snapshots)),
			os.Rename(filepath.Join(dir, snapshots), filepath.Join(old, snapshots)))
		if err != nil {
			t.Fatal(err)
		}
		if g, last := look(old); g < 2 || last <= before {
			t.Errorf("generation %d up to entry %d, want the new one", g, last)
		}
	})
}

// A cluster has lost all its disks. Its backup is restored as a new cluster, which other nodes
// join.
func TestRestoreBackup(t *testing.T) {
	t.Parallel()
	c := newTestNodes(t, 2, nil, weekly)
	b, err := c.ready().Backup(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	var file bytes.Buffer
	if n, err := b.WriteTo(&file); err != nil || n != int64(file.Len()) {
		t.Fatalf("WriteTo = %d, %v, and wrote %d bytes", n, err, file.Len())
	}
	c.stop()
	head, m, err := ReadBackup(bytes.NewReader(file.Bytes()))
	if err != nil || head.Cluster != "test" || len(head.Members) != 2 || head.Index != m.Index() {
		t.Fatalf("ReadBackup = %+v, %v", head, err)
	}
	if err := ApplyRecovery(m, head.Index, fsm.Recover{Generation: 7, To: clock.Millis(time.Now().UnixMilli())}); err != nil {
		t.Fatal(err)
	}
	n := c.nodes[0]
	if err := RestoreBackup(n.cfg.DataDir, n.cfg.ID, m, quiet); !errors.Is(err, ErrInUse) {
		t.Errorf("into the data of a node: %v, want ErrInUse", err)
	}
	for _, n := range c.nodes {
		if err := os.RemoveAll(n.cfg.DataDir); err != nil {
			t.Fatal(err)
		}
	}
	if err := RestoreBackup(n.cfg.DataDir, n.cfg.ID, m, quiet); err != nil {
		t.Fatal(err)
	}
	for _, n := range c.nodes {
		n.start()
	}
	c.ready()
	if r := c.compare(); !r.Equal || len(r.Nodes) != 2 {
		t.Errorf("digests %+v, want two equal ones", r)
	}
}

// Any byte that is wrong or missing in a backup is noticed.
func TestDamagedBackup(t *testing.T) {
	m := fsm.New()
	var first fsm.Batch
	first.Add(fsm.Bootstrap{ClusterID: "c", Settings: fsm.DefaultSettings(), Policies: []policy.Policy{weekly}})
	if _, err := m.Apply(1, first.Finish(5, 1), false); err != nil {
		t.Fatal(err)
	}
	var out bytes.Buffer
	b := &Backup{BackupHeader{Version: backupVersion, ClusterID: "c"}, snapshotWriter{view: m.Freeze(), log: quiet}}
	if _, err := b.WriteTo(&out); err != nil {
		t.Fatal(err)
	}
	whole := out.Bytes()
	if _, _, err := ReadBackup(bytes.NewReader(whole)); err != nil {
		t.Fatal(err)
	}
	for i := range whole {
		damaged := bytes.Clone(whole)
		damaged[i] ^= 0x10
		for what, file := range map[string][]byte{"damaged": damaged, "cut short": whole[:i]} {
			if _, _, err := ReadBackup(bytes.NewReader(file)); !errors.Is(err, ErrBackup) {
				t.Fatalf("%s at byte %d: ReadBackup = %v, want ErrBackup", what, i, err)
			}
		}
	}
}

// A snapshot with a flipped bit is not used. A node without any other state tells the operator what
// to do, and cannot be recovered.
func TestDamagedSnapshot(t *testing.T) {
	t.Parallel()
	n, dir := stoppedSingleNode(t)
	recoverNow(t, dir) // from now on there is a snapshot and no log
	found, err := filepath.Glob(filepath.Join(dir, raftDirectory, "snapshots", "*", "state.bin"))
	if err != nil || len(found) != 1 {
		t.Fatalf("snapshots %v, %v", found, err)
	}
	state, err := os.ReadFile(found[0])
	if err != nil {
		t.Fatal(err)
	}
	state[len(state)/2] ^= 1
	if err := os.WriteFile(found[0], state, 0o600); err != nil {
		t.Fatal(err)
	}
	if _, err := OpenOfflineStore(dir, 0, quiet); err == nil {
		t.Error("a damaged snapshot can be recovered")
	}
	n.cfg.RaftListener = listenAgain(t, n.cfg.RaftAddress)
	if _, err := OpenNode(n.cfg); !errors.Is(err, store.ErrIncomplete) {
		t.Errorf("OpenNode = %v, want ErrIncomplete", err)
	}
}
