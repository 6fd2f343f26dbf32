package store

import (
	"errors"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/hashicorp/raft"
)

// openOnSmallDisk opens a store on a file system where the free space and the reserve file together
// take *available bytes. A failure of the store fails the test.
func openOnSmallDisk(t *testing.T, available *int64) *Store {
	c := DefaultConfig(t.TempDir(), time.Minute)
	c.Fatal = func(err error) { t.Errorf("the store failed: %v", err) }
	c.Open = func(c Config) (Disk, error) {
		d, err := OpenFiles(c)
		d.Usage = func() (Usage, error) {
			free := *available
			if info, err := os.Stat(filepath.Join(c.Dir, ReserveFileName)); err == nil {
				free -= info.Size()
			}
			return Usage{Free: max(free, 0), Size: 1 << 30}, nil
		}
		return d, err
	}
	s, err := Open(c)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = s.Close() })
	return s
}

func TestFileSystemIsMeasured(t *testing.T) {
	if u, err := MeasureFileSystem(t.TempDir()); err != nil || u.Free <= 0 || u.Free > u.Size {
		t.Errorf("MeasureFileSystem = %+v, %v; want a part of the size to be free", u, err)
	}
}

// After another program has taken all free space, the reserve file gives up what a write needs.
func TestReserveOutlastsFullDisk(t *testing.T) {
	const reserve = 2 * MaxGrowth
	available := int64(1 << 30)
	s := openOnSmallDisk(t, &available)
	for _, step := range []struct {
		available int64
		min, max  int64 // size of the reserve file afterwards
	}{{1 << 30, reserve, reserve}, {reserve, reserve - walSlack - smallWrite, reserve - walSlack}, {1 << 30, reserve, reserve}} {
		available = step.available
		last, _ := s.Log.LastIndex()
		if err := errors.Join(s.Space.Reserve(reserve), s.Log.StoreLog(&raft.Log{Index: last + 1, Term: 1})); err != nil {
			t.Fatal(err)
		}
		if info, err := os.Stat(s.Space.path); err != nil || info.Size() < step.min || info.Size() > step.max {
			t.Fatalf("with %d bytes the reserve file is %v, %v; want %d to %d bytes", available, info, err, step.min, step.max)
		}
	}
}

// A program that is still writing takes whatever the reserve file gives up and an append does not use.
func TestReserveOutlastsGrowingFile(t *testing.T) {
	available := int64(1 << 30)
	s := openOnSmallDisk(t, &available)
	if err := s.Space.Reserve(3 * MaxGrowth); err != nil {
		t.Fatal(err)
	}
	for i := range uint64(20) {
		available = s.Space.reserved
		if err := s.Log.StoreLog(&raft.Log{Index: i + 1, Term: 1}); err != nil {
			t.Fatalf("entry %d: %v", i+1, err)
		}
	}
}

// As the disk fills, snapshots are refused first and then appends. No refusal fails the store.
func TestWritesAreRefusedWithoutSpace(t *testing.T) {
	available := int64(1 << 30)
	s := openOnSmallDisk(t, &available)
	store := func(index uint64) error { return s.Log.StoreLog(&raft.Log{Index: index, Term: 1}) }
	expect := func(what string, err, want error) {
		t.Helper()
		if !errors.Is(err, want) {
			t.Errorf("%s with %d bytes: %v, want %v", what, available, err, want)
		}
	}
	sink, err := s.Snapshots.Create(1, 1, 1, raft.Configuration{}, 1, nil)
	if err := errors.Join(err, store(1), store(2)); err != nil {
		t.Fatal(err)
	}

	available = MaxGrowth + snapshotKeeps
	_, err = sink.Write([]byte("state"))
	expect("snapshot", err, ErrNoSpace)
	expect("cancellation", sink.Cancel(), nil)
	expect("append", store(3), nil)

	available = MaxGrowth
	expect("append", store(4), ErrNoSpace)
	expect("vote", s.Stable.SetUint64([]byte("CurrentTerm"), 2), nil)
	expect("trim", s.Trim(1), nil)
	expect("append after a trim", store(4), ErrNoSpace)
	expect("truncation", s.Log.DeleteRange(3, 3), nil)
	expect("append after a truncation", store(3), nil)
	expect("next append", store(4), ErrNoSpace)

	available = 1 << 30
	expect("append", store(4), nil)
}

func TestRemoveSnapshotsBefore(t *testing.T) {
	available := int64(1 << 30)
	s := openOnSmallDisk(t, &available)
	for index := range uint64(3) {
		sink, err := s.Snapshots.Create(1, index+1, 1, raft.Configuration{}, 1, nil)
		if err != nil || sink.Close() != nil {
			t.Fatalf("snapshot %d was not written: %v", index+1, err)
		}
	}
	err := s.RemoveSnapshotsBefore(2)
	if left, _ := os.ReadDir(s.snapshots.(snapshotFiles).dir); err != nil || len(left) != 2 {
		t.Errorf("RemoveSnapshotsBefore(2) = %v and leaves %v, want the snapshots 2 and 3", err, left)
	}
}
