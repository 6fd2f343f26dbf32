package transport

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/raft"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/policy"
)

// A fullDisk takes a snapshot of at most room bytes.
type fullDisk struct {
	bytes.Buffer
	room      int
	cancelled bool
	closed    bool
}

func (d *fullDisk) Write(b []byte) (int, error) {
	if d.Len()+len(b) > d.room {
		return 0, errors.New("no space left on device")
	}
	return d.Buffer.Write(b)
}

func (d *fullDisk) ID() string    { return "s" }
func (d *fullDisk) Cancel() error { d.cancelled = true; return nil }
func (d *fullDisk) Close() error  { d.closed = true; return nil }

func newTestReplica() (*Replica, *ClusterClock) {
	c := NewClusterClock(SystemClocks())
	return NewReplica(slog.New(slog.DiscardHandler), c, 1, func(error) {}), c
}

// persisted returns the snapshot of a cluster with one policy, and its clock.
func persisted(t *testing.T) (*fullDisk, clock.Millis) {
	t.Helper()
	const bootstrapAt = 4_000_000_000_000 // beyond every wall clock
	from, _ := newTestReplica()
	var b fsm.Batch
	b.Add(fsm.Bootstrap{ClusterID: "c", Settings: fsm.DefaultSettings()})
	b.Add(fsm.Policies{Put: []policy.Policy{testPolicy}})
	if out, ok := from.Apply(&raft.Log{Index: 7, Data: b.Finish(bootstrapAt, 1)}).(fsm.Outcome); !ok || out.Now != bootstrapAt {
		t.Fatalf("applied: %+v", out)
	}
	snap, err := from.Snapshot()
	if err != nil {
		t.Fatal(err)
	}
	disk := &fullDisk{room: 1 << 20}
	if err := snap.Persist(disk); err != nil || !disk.closed {
		t.Fatalf("Persist = %v, closed %v", err, disk.closed)
	}
	return disk, bootstrapAt
}

// A node that receives its state as a snapshot applies no entry. Callers that wait for an entry,
// for policy changes or for the cluster identity must still be woken, and the node's clock must
// continue from the snapshot's.
func TestRestoreIsNoticed(t *testing.T) {
	disk, bootstrapAt := persisted(t)
	synctest.Test(t, func(t *testing.T) {
		r, c := newTestReplica()
		changed, waited := r.Changed(), make(chan error, 1)
		go func() { waited <- r.applied.Wait(t.Context(), 7) }()
		synctest.Wait()
		if err := r.Restore(io.NopCloser(&disk.Buffer)); err != nil {
			t.Fatal(err)
		}
		select {
		case <-changed:
		default:
			t.Error("a waiter for a change was not woken")
		}
		if err := <-waited; err != nil {
			t.Errorf("waiting for an entry returns %v", err)
		}
		if now := c.Now(); now < bootstrapAt {
			t.Errorf("the cluster clock shows %d, want at least %d", now, bootstrapAt)
		}
		if _, _, known := r.ChangedSince(0); known {
			t.Error("it claims to know what changed before the snapshot")
		}
	})
}

// A snapshot that does not fit on the disk is cancelled, wherever the disk fills up. Otherwise Raft
// would delete entries that the partial snapshot lacks.
func TestPersistOnAFullDisk(t *testing.T) {
	whole, _ := persisted(t)
	r, _ := newTestReplica()
	if err := r.Restore(io.NopCloser(bytes.NewReader(whole.Bytes()))); err != nil {
		t.Fatal(err)
	}
	snap, err := r.Snapshot()
	if err != nil {
		t.Fatal(err)
	}
	for room := range whole.Len() {
		disk := &fullDisk{room: room}
		if err := snap.Persist(disk); err == nil || !disk.cancelled || disk.closed {
			t.Fatalf("with room for %d of %d bytes: %v, cancelled %v, closed %v", room, whole.Len(), err, disk.cancelled, disk.closed)
		}
	}
}

// Hashing a large state pauses after each piece, until the node closes.
func TestLargeStatesArePaced(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r, _ := newTestReplica()
		large := testPolicy
		large.MaxKeys = 4000
		var b fsm.Batch
		b.Add(fsm.Bootstrap{ClusterID: "c", Settings: fsm.DefaultSettings(), Policies: []policy.Policy{large}})
		x := &fsm.Exchange{EdgeID: "e", Incarnation: 1, Seq: 1}
		for i := range large.MaxKeys { // some 100 KiB
			x.Leases = append(x.Leases, fsm.LeaseRequest{Policy: large.Name, Key: fmt.Sprintf("key %d", i), Need: 1, Want: 1})
		}
		b.Add(x)
		r.Apply(&raft.Log{Index: 1, Data: b.Finish(1, 1)})
		digest := func(index uint64) (string, time.Duration) {
			var b fsm.Batch
			b.Add(fsm.Digest{})
			begin := time.Now()
			r.Apply(&raft.Log{Index: index, Data: b.Finish(1, 1)})
			r.Close()
			d, _ := r.DigestAt(index)
			return d, time.Since(begin)
		}
		if d, took := digest(2); d == "" || took < 5*viewPause {
			t.Errorf("the digest %q took %v, without pauses", d, took)
		}
		r.StopPacing()
		if d, took := digest(3); d == "" || took > 0 {
			t.Errorf("the digest %q took %v, with pauses, while the node closes", d, took)
		}
	})
}
