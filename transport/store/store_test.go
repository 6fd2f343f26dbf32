package store

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"github.com/tkcoord/tkcoord/transport/internal/rafttest"
)

func openTestStores(t testing.TB, dir string) *Store {
	t.Helper()
	return openConfigured(t, DefaultConfig(dir, 250*time.Millisecond))
}

// testConfig returns a configuration whose segments hold about ten small entries.
func testConfig(dir string, backend Backend) Config {
	c := DefaultConfig(dir, time.Hour)
	c.Backend, c.SegmentSize = backend, 512
	return c
}

func forEachBackend(t *testing.T, test func(*testing.T, Backend)) {
	t.Parallel()
	for _, backend := range []Backend{WAL, BoltDB} {
		t.Run(string(backend), func(t *testing.T) {
			t.Parallel()
			test(t, backend)
		})
	}
}

func must(t testing.TB, errs ...error) {
	t.Helper()
	if err := errors.Join(errs...); err != nil {
		t.Fatal(err)
	}
}

func openConfigured(t testing.TB, c Config) *Store {
	t.Helper()
	c.Fatal = func(err error) { t.Errorf("fatal: %v", err) }
	s, err := Open(c)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := s.Close(); err != nil {
			t.Error(err)
		}
	})
	return s
}

func TestTermNeverDecreases(t *testing.T) {
	forEachBackend(t, func(t *testing.T, backend Backend) {
		c, key := testConfig(t.TempDir(), backend), []byte("CurrentTerm")
		fatal := make(chan error, 1)
		c.Fatal = func(err error) { fatal <- err }
		s, err := Open(c)
		must(t, err)
		must(t, s.Stable.SetUint64(key, 3), s.Stable.SetUint64(key, 3))
		if s.Stable.SetUint64(key, 2) == nil {
			t.Fatal("the store accepted an earlier term")
		}
		<-fatal
		must(t, s.Close())
		if term, err := openConfigured(t, c).Stable.GetUint64(key); term != 3 {
			t.Errorf("got the term %d and the error %v after a restart, want 3", term, err)
		}
	})
}

// What one process wrote, the next one reads.
func TestStoresReopen(t *testing.T) { forEachBackend(t, testStoresReopen) }

func testStoresReopen(t *testing.T, backend Backend) {
	dir := t.TempDir()
	s := openConfigured(t, testConfig(dir, backend))
	_, trans := raft.NewInmemTransport("")
	sink, err := s.Snapshots.Create(1, 40, 1, raft.Configuration{}, 1, trans)
	err = errors.Join(err, s.Log.StoreLogs(rafttest.Entries(1, 100, 1)), s.Stable.SetUint64([]byte("CurrentTerm"), 7))
	if err := errors.Join(err, sink.Close(), s.Log.DeleteRange(1, 40), s.Log.DeleteRange(91, 100)); err != nil {
		t.Fatal(err)
	}
	if _, err := s.Snapshots.Create(1, 50, 1, raft.Configuration{}, 1, trans); err != nil { // and then a crash
		t.Fatal(err)
	}
	if err := errors.Join(s.Close(), s.Close()); err != nil {
		t.Fatalf("close, twice: %v", err)
	}

	s = openTestStores(t, dir)
	first, err1 := s.Log.FirstIndex()
	last, err2 := s.Log.LastIndex()
	term, err3 := s.Stable.GetUint64([]byte("CurrentTerm"))
	if err := errors.Join(err1, err2, err3); err != nil || first != 41 || last != 90 || term != 7 {
		t.Errorf("log %d to %d, term %d, %v; want 41 to 90, term 7", first, last, term, err)
	}
	for i := uint64(41); i <= 90; i++ {
		var l raft.Log
		if err := s.Log.GetLog(i, &l); err != nil || string(l.Data) != fmt.Sprintf("%d/1", i) {
			t.Fatalf("GetLog(%d) = %q, %v", i, l.Data, err)
		}
	}
	if err := s.Log.GetLog(39, &raft.Log{}); !errors.Is(err, raft.ErrLogNotFound) {
		t.Errorf("GetLog of a deleted entry = %v, want ErrLogNotFound", err)
	}
	if err := s.Log.GetLog(40, &raft.Log{}); err != nil {
		t.Errorf("GetLog at the end of the snapshot = %v", err)
	}
	if left, _ := filepath.Glob(filepath.Join(dir, "snapshots", "*.tmp")); len(left) > 0 {
		t.Errorf("unfinished snapshots are left: %v", left)
	}
}

// A second process that opens the same directory fails quickly instead of waiting, and does not
// delete the snapshot that the first process is writing.
func TestStoresHeldByAnother(t *testing.T) {
	t.Parallel() // it mostly waits
	dir := t.TempDir()
	_, trans := raft.NewInmemTransport("")
	sink, err := openTestStores(t, dir).Snapshots.Create(1, 40, 1, raft.Configuration{}, 1, trans)
	if err != nil {
		t.Fatal(err)
	}
	c := DefaultConfig(dir, time.Second)
	if s, err := Open(c); err == nil {
		s.Close()
		t.Error("a data directory was opened twice")
	} else if !errors.Is(err, ErrLocked) {
		t.Errorf("Open = %v, want ErrLocked", err)
	}
	if err := sink.Close(); err != nil {
		t.Errorf("the first process could not finish its snapshot: %v", err)
	}
}

func TestStoreConfigValidate(t *testing.T) {
	if err := DefaultConfig("d", time.Second).Validate(); err != nil {
		t.Errorf("defaults: %v", err)
	}
	err := Config{}.Validate()
	if n := strings.Count(fmt.Sprint(err), "\n") + 1; n != 8 {
		t.Errorf("empty config has %d problems, want 8:\n%v", n, err)
	}
	for election, want := range map[time.Duration]time.Duration{
		250 * time.Millisecond: 5 * time.Second, 10 * time.Second: 20 * time.Second,
	} {
		if got := DefaultConfig("d", election).Deadline; got != want {
			t.Errorf("deadline for an election timeout of %v = %v, want %v", election, got, want)
		}
	}
}

// An error of the disk under the real store ends the node. The file is closed
// behind its back: every later operation fails.
func TestStoresFail(t *testing.T) {
	var mu sync.Mutex
	var fatalErrs []error
	c := DefaultConfig(t.TempDir(), time.Second)
	c.Fatal = func(err error) {
		mu.Lock()
		defer mu.Unlock()
		fatalErrs = append(fatalErrs, err)
	}
	s, err := Open(c)
	if err != nil {
		t.Fatal(err)
	}
	s.file.Close()
	for range 2 {
		if err := s.Log.DeleteRange(1, 2); !errors.Is(err, ErrFailed) {
			t.Errorf("DeleteRange = %v, want ErrStoreFailed", err)
		}
	}
	if len(fatalErrs) != 1 {
		t.Errorf("fatal was called with %v, want one reason", fatalErrs)
	}
	if err := s.Close(); err != nil {
		t.Errorf("Close = %v", err)
	}
}

// Raft refuses to start from an older snapshot if that means to forget entries.
func TestStoresDamagedSnapshot(t *testing.T) {
	for _, kept := range []bool{true, false} {
		t.Run(fmt.Sprintf("log kept %v", kept), func(t *testing.T) {
			dir := t.TempDir()
			s := openTestStores(t, dir)
			err := s.Log.StoreLogs(rafttest.Entries(1, 30, 1))
			_, trans := raft.NewInmemTransport("")
			for _, index := range []uint64{10, 20} {
				sink, e := s.Snapshots.Create(1, index, 1, raft.Configuration{}, 1, trans)
				_, w := sink.Write([]byte(`["x"]`))
				err = errors.Join(err, e, w, sink.Close())
			}
			if !kept {
				err = errors.Join(err, s.Log.DeleteRange(1, 20))
			}
			newest, _ := filepath.Glob(filepath.Join(dir, "snapshots", "1-20-*", "state.bin"))
			if err := errors.Join(err, os.WriteFile(newest[0], []byte(`["y"]`), 0o600)); err != nil {
				t.Fatal(err)
			}
			conf := rafttest.NewConfig(0)
			r, err := raft.NewRaft(&conf, &rafttest.FSM{}, s.Log, s.Stable, s.Snapshots, trans)
			if err == nil {
				r.Shutdown().Error()
			}
			if started := err == nil; started != kept {
				t.Errorf("NewRaft = %v, want it to start: %v", err, kept)
			}
		})
	}
}

// One iteration appends one batch of 64 entries of 128 bytes while a compaction
// deletes 100 000; max-ms is the longest append.
func BenchmarkAppendDuringCompaction(b *testing.B) {
	for name, chunk := range map[string]uint64{"at once": 1 << 62, "in pieces": deleteChunk} {
		b.Run(name, func(b *testing.B) {
			var worst time.Duration
			for b.Loop() {
				b.StopTimer()
				s := openConfigured(b, testConfig(b.TempDir(), BoltDB))
				l := chunkedLog{s.stop, chunk}
				data := make([]byte, 128)
				next := uint64(1)
				batch := func(n int) {
					var es []*raft.Log
					for range n {
						es = append(es, &raft.Log{Index: next, Term: 1, Data: data})
						next++
					}
					if err := l.StoreLogs(es); err != nil {
						b.Fatal(err)
					}
				}
				for range 20 {
					batch(5000)
				}
				b.StartTimer()
				done := make(chan error, 1)
				go func() { done <- l.DeleteRange(1, 99_000) }()
				for more := true; more; {
					start := time.Now()
					batch(64)
					worst = max(worst, time.Since(start))
					select {
					case err := <-done:
						if err != nil {
							b.Fatal(err)
						}
						more = false
					default:
					}
				}
				b.StopTimer()
				s.Close()
				b.StartTimer()
			}
			b.ReportMetric(float64(worst.Microseconds())/1000, "max-ms")
		})
	}
}

// A log whose pages were damaged is refused with a reason, and nothing panics.
func TestStoresDamagedLog(t *testing.T) {
	dir := t.TempDir()
	s := openConfigured(t, testConfig(dir, BoltDB))
	if err := errors.Join(s.Log.StoreLogs(rafttest.Entries(1, 3000, 1)), s.Close()); err != nil {
		t.Fatal(err)
	}
	whole, err := os.ReadFile(filepath.Join(dir, BoltFileName))
	if err != nil {
		t.Fatal(err)
	}
	page := os.Getpagesize()
	for name, damage := range map[string]func([]byte) []byte{
		"the first pages": func(b []byte) []byte { clear(b[:2*page]); return b },
		"all but them":    func(b []byte) []byte { clear(b[2*page:]); return b },
		"the end":         func(b []byte) []byte { return b[:4*page] },
	} {
		t.Run(name, func(t *testing.T) {
			dir := t.TempDir()
			if err := os.WriteFile(filepath.Join(dir, BoltFileName), damage(slices.Clone(whole)), 0o600); err != nil {
				t.Fatal(err)
			}
			s, err := Open(DefaultConfig(dir, time.Second))
			if !errors.Is(err, ErrDamaged) {
				t.Errorf("OpenStores = %v, want ErrDamaged", err)
			}
			if err == nil {
				s.Close()
			}
		})
	}
}

// If the log begins after entries that no snapshot covers, the data directory is incomplete.
func TestSnapshotsGone(t *testing.T) {
	for first, want := range map[uint64]error{1: nil, 5: ErrIncomplete} {
		log := raft.NewInmemStore()
		if err := log.StoreLog(&raft.Log{Index: first, Term: 1}); err != nil {
			t.Fatal(err)
		}
		if err := (&Store{Log: log, Snapshots: raft.NewInmemSnapshotStore()}).VerifyComplete(); !errors.Is(err, want) {
			t.Errorf("a log from entry %d on without a snapshot: %v, want %v", first, err, want)
		}
	}
}
