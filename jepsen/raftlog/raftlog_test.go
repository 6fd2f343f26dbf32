package raftlog

import (
	"errors"
	"os"
	"path/filepath"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/hashicorp/raft"
	"github.com/klauspost/compress/zstd"

	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/testing/testenv"
	"github.com/tkcoord/tkcoord/transport/store"
)

func entry(index, term uint64, data string) Entry {
	e := Entry{Index: index, Term: term, Wall: int64(index) * 1000}
	if data != "" {
		e.Data = []byte(data)
	}
	return e
}

func indexes(l *Log) []uint64 {
	var got []uint64
	for _, e := range l.Entries {
		got = append(got, e.Index)
	}
	return got
}

func TestMerge(t *testing.T) {
	a := NodeLog{"a", []Entry{entry(1, 1, "x"), entry(2, 1, "y"), entry(3, 2, "z"), entry(4, 2, "only here")}}
	b := NodeLog{"b", []Entry{entry(3, 2, "z"), entry(4, 3, "other"), entry(6, 3, "w")}}
	l := Merge([]NodeLog{a, b}, []Snapshot{{Index: 9}, {Index: 5}}, 3)
	if got := indexes(l); !slices.Equal(got, []uint64{1, 2, 3}) || len(l.Conflicts) != 0 {
		t.Errorf("up to 3 the log has %v, conflicts %v", got, l.Conflicts)
	}
	l = Merge([]NodeLog{b, a}, []Snapshot{{Index: 9}, {Index: 5}}, 8)
	if got := indexes(l); !slices.Equal(got, []uint64{1, 2, 3, 4, 6}) {
		t.Errorf("up to 8 the log has %v", got)
	}
	if len(l.Conflicts) != 1 {
		t.Errorf("conflicts are %v, want one about entry 4", l.Conflicts)
	}
	if got := l.Gaps(); !slices.Equal(got, []Gap{{5, 5}, {7, 8}}) {
		t.Errorf("Gaps() = %v", got)
	}
	if s, ok := l.Bridge(Gap{5, 5}); !ok || s.Index != 5 {
		t.Errorf("the gap at 5 is bridged by %v, %v", s, ok)
	}
	if s, ok := l.Bridge(Gap{7, 8}); !ok || s.Index != 9 {
		t.Errorf("the gap at 7 is bridged by %v, %v", s, ok)
	}
	if _, ok := l.Bridge(Gap{7, 10}); ok {
		t.Error("a gap beyond all snapshots is bridged")
	}
}

// writeNode returns the data directory of a node that has stored three entries, in two appends.
func writeNode(t *testing.T, backend store.Backend, at time.Time) string {
	t.Helper()
	dir := t.TempDir()
	c := store.DefaultConfig(filepath.Join(dir, "raft"), time.Hour)
	c.Backend = backend
	s, err := store.Open(c)
	if err != nil {
		t.Fatal(err)
	}
	err = errors.Join(s.Stable.SetUint64([]byte("CurrentTerm"), 3),
		s.Log.StoreLog(&raft.Log{Index: 1, Term: 2, Type: raft.LogCommand, Data: []byte("cmd"), AppendedAt: at}),
		s.Log.StoreLogs([]*raft.Log{
			{Index: 2, Term: 2, Type: raft.LogConfiguration, Data: []byte("servers")},
			{Index: 3, Term: 3, Type: raft.LogNoop},
		}), s.Close())
	if err != nil {
		t.Fatal(err)
	}
	return dir
}

// startError returns the error with which a node would refuse its log.
func startError(dir string) error {
	s, err := store.Open(store.DefaultConfig(filepath.Join(dir, "raft"), time.Hour))
	if err != nil {
		return err
	}
	return errors.Join(s.VerifyLog(), s.Close())
}

func TestReadNode(t *testing.T) {
	if n, err := ReadNode("a", t.TempDir()); err != nil || len(n.Entries) != 0 {
		t.Fatalf("a node that wrote nothing: %v, %v", n, err)
	}
	at := time.Unix(1_800_000_000, 123)
	want := []Entry{
		{Index: 1, Term: 2, Wall: at.UnixNano(), Data: []byte("cmd")},
		{Index: 2, Term: 2, Type: raft.LogConfiguration},
		{Index: 3, Term: 3, Type: raft.LogNoop},
	}
	for _, backend := range []store.Backend{store.WAL, store.BoltDB} {
		if n, err := ReadNode("a", writeNode(t, backend, at)); err != nil || !reflect.DeepEqual(n.Entries, want) {
			t.Errorf("%s: ReadNode() = %+v, %v", backend, n.Entries, err)
		}
	}
}

// The faults reach the files of either backend: a node refuses every flipped bit and every lost tail,
// and accepts every torn write.
func TestDamage(t *testing.T) {
	for _, backend := range []store.Backend{store.WAL, store.BoltDB} {
		rng := testenv.Rand(0)
		dir, inEntries := writeNode(t, backend, time.Unix(1_800_000_000, 123)), 0
		for range 100 {
			flipped, undo, err := FlipBit(dir, false, rng)
			if err != nil {
				t.Fatal(err)
			}
			if err := startError(dir); !errors.Is(err, store.ErrDamaged) {
				t.Errorf("%s: after flipping %s: %v, want ErrDamaged", backend, flipped, err)
			}
			if err := errors.Join(undo(), startError(dir)); err != nil {
				t.Fatal(err)
			}
			inEntries += strings.Count(flipped, "of entry")
		}
		if inEntries < 50 {
			t.Errorf("%s: %d of 100 bits were in entries, want most", backend, inEntries)
		}
		for i := range 6 {
			dir := writeNode(t, backend, time.Time{})
			if err := errors.Join(TearWrite(dir, rng), startError(dir)); err != nil {
				t.Errorf("%s: after a torn write: %v", backend, err)
			}
			dir = writeNode(t, backend, time.Time{})
			if err := errors.Join(LoseTail(dir, i%2 == 0, rng), startError(dir)); !errors.Is(err, store.ErrDamaged) {
				t.Errorf("%s: after losing the tail: %v, want ErrDamaged", backend, err)
			}
		}
	}
}

func TestSaveAndLoad(t *testing.T) {
	dir := t.TempDir()
	path := filepath.Join(dir, "log.zst")
	want := &Log{
		Committed: 9, Conflicts: []string{"entry 2"}, Entries: []Entry{
			entry(1, 1, "x"), entry(2, 1, ""), {Index: 3, Term: 1, Type: raft.LogNoop},
		},
	}
	if err := want.Save(path); err != nil {
		t.Fatal(err)
	}
	got, err := Load(path, filepath.Join(dir, "none"))
	if err != nil || !reflect.DeepEqual(got, want) {
		t.Errorf("Load() = %+v, %v", got, err)
	}
	data, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	for _, n := range []int{0, 3, len(data) - 5} {
		if err := os.WriteFile(path, data[:n], 0o600); err != nil {
			t.Fatal(err)
		}
		if l, err := Load(path, dir); err == nil {
			t.Errorf("the first %d bytes are taken for a log of %d entries", n, len(l.Entries))
		}
	}
}

func TestArchiveOutlivesReaping(t *testing.T) {
	data, into := t.TempDir(), filepath.Join(t.TempDir(), "archive")
	m := fsm.New()
	var b fsm.Batch
	b.Add(fsm.Bootstrap{ClusterID: "c", Settings: fsm.DefaultSettings()})
	if _, err := m.Apply(4, b.Finish(1000, 1), false); err != nil {
		t.Fatal(err)
	}
	snap := filepath.Join(data, snapshotsDir, "2-4-1000")
	if err := os.MkdirAll(snap, 0o755); err != nil {
		t.Fatal(err)
	}
	if err := os.Mkdir(snap+".tmp", 0o755); err != nil {
		t.Fatal(err)
	}
	f, err := os.Create(filepath.Join(snap, stateFile))
	if err != nil {
		t.Fatal(err)
	}
	z, err := zstd.NewWriter(f)
	if err != nil {
		t.Fatal(err)
	}
	if _, err := m.Freeze().WriteTo(z); err != nil {
		t.Fatal(err)
	}
	if err := z.Close(); err != nil {
		t.Fatal(err)
	}
	if err := f.Close(); err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(filepath.Join(snap, metaFile), []byte(`{"Version":1,"ID":"2-4-1000","Index":4,"Term":2,"CRC":"AAAA"}`),
		0o600); err != nil {
		t.Fatal(err)
	}
	a, err := NewArchive(into)
	if err != nil {
		t.Fatal(err)
	}
	for range 2 {
		if err := a.Collect("n1", data); err != nil {
			t.Fatal(err)
		}
	}
	if err := os.RemoveAll(data); err != nil {
		t.Fatal(err)
	}
	if err := a.Collect("n1", data); err != nil {
		t.Errorf("a node without snapshots: %v", err)
	}
	list, err := ReadArchive(into)
	if err != nil || len(list) != 1 || list[0].Node != "n1" || list[0].Index != 4 || list[0].Term != 2 {
		t.Fatalf("ReadArchive() = %+v, %v", list, err)
	}
	got, err := list[0].Restore()
	if err != nil || got.Freeze().Digest() != m.Freeze().Digest() {
		t.Errorf("the archived snapshot restores to another state: %v", err)
	}
}
