package store

import (
	"bytes"
	"errors"
	"io"
	"math/rand/v2"
	"os"
	"testing"
	"time"

	"github.com/hashicorp/raft"
)

// A watchedFile notes how large it was at each sync, which fails with err.
type watchedFile struct {
	*os.File
	err   error
	sizes []int64
}

func (f *watchedFile) Sync() error {
	info, err := f.Stat()
	f.sizes = append(f.sizes, info.Size())
	return errors.Join(err, f.err, f.File.Sync())
}

// snapshotIn begins a snapshot in a new store and returns its file, too.
func snapshotIn(t *testing.T) (raft.SnapshotStore, raft.SnapshotSink, *watchedFile) {
	disk, err := OpenFiles(DefaultConfig(t.TempDir(), time.Second))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { disk.Log.Close() })
	_, trans := raft.NewInmemTransport("")
	sink, err := disk.Snapshots.Create(1, 7, 2, raft.Configuration{}, 1, trans)
	if err != nil {
		t.Fatal(err)
	}
	s := sink.(*snapshotFile)
	f := &watchedFile{File: s.file.(*os.File)}
	s.file = f
	return disk.Snapshots, sink, f
}

// TestSnapshotInPieces: the disk never has much of a snapshot to write at once.
func TestSnapshotInPieces(t *testing.T) {
	snapshots, sink, f := snapshotIn(t)
	want := make([]byte, 5*syncPiece)
	_, _ = rand.NewChaCha8([32]byte{}).Read(want) // never fails
	const write = 100 << 10
	for rest := want; len(rest) > 0; rest = rest[min(write, len(rest)):] {
		if _, err := sink.Write(rest[:min(write, len(rest))]); err != nil {
			t.Fatal(err)
		}
	}
	if err := sink.Close(); err != nil {
		t.Fatal(err)
	}
	before := int64(0)
	for _, size := range append(f.sizes, int64(len(want))) {
		if size-before > syncPiece+write {
			t.Errorf("%d bytes were synced at once, of %v", size-before, f.sizes)
		}
		before = size
	}
	_, r, err := snapshots.Open(sink.ID())
	if err != nil {
		t.Fatal(err)
	}
	defer r.Close()
	if got, err := io.ReadAll(r); err != nil || !bytes.Equal(got, want) {
		t.Errorf("read %d bytes that are not those written, %v", len(got), err)
	}
}

// A snapshot fails if any of its syncs fails, even if a later sync succeeds.
func TestSnapshotNotSynced(t *testing.T) {
	snapshots, sink, f := snapshotIn(t)
	f.err = errors.New("refused")
	if _, err := sink.Write(make([]byte, syncPiece)); !errors.Is(err, f.err) {
		t.Errorf("Write = %v, want %v", err, f.err)
	}
	if err := sink.Cancel(); err != nil {
		t.Fatal(err)
	}
	if all, err := snapshots.List(); err != nil || len(all) > 0 {
		t.Errorf("List = %v, %v, want none", all, err)
	}
}
