package store

import (
	"errors"
	"fmt"
	"io/fs"
	"math"
	"os"
	"path/filepath"
	"sync"
	"testing"

	"github.com/hashicorp/raft"

	"github.com/tkcoord/tkcoord/transport/internal/rafttest"
)

func readFile(t testing.TB, path string) []byte {
	t.Helper()
	b, err := os.ReadFile(path)
	must(t, err)
	return b
}

func segmentPaths(t testing.TB, dir string) []string {
	t.Helper()
	paths, err := filepath.Glob(filepath.Join(dir, SegmentsDirName, "*.wal"))
	must(t, err)
	return paths
}

func newestSegment(t testing.TB, dir string) string {
	t.Helper()
	paths := segmentPaths(t, dir)
	return paths[len(paths)-1]
}

func filesOf(s *Store) *logFiles { return s.file.(checksummedFile).Closer.(*logFiles) }

// awaitRotation returns when raft-wal has begun the next segment, which it does in the background.
func awaitRotation(t testing.TB, s *Store) {
	t.Helper()
	if w := filesOf(s).wal; w != nil {
		must(t, w.DeleteRange(math.MaxUint64, math.MaxUint64))
	}
}

// appendEach appends the entries from first to last, one in each write.
func appendEach(t testing.TB, s *Store, first, last, term uint64) {
	t.Helper()
	for _, l := range rafttest.Entries(first, last, term) {
		must(t, s.Log.StoreLog(l))
	}
	awaitRotation(t, s)
}

// copyDir returns a copy of dir. While a store is open, that is what a killed process would leave.
func copyDir(t testing.TB, dir string) string {
	t.Helper()
	copied := t.TempDir()
	if err := os.CopyFS(copied, os.DirFS(dir)); err != nil {
		t.Error(err) // not Fatal, because this may be raft-wal's goroutine
	}
	return copied
}

// startError returns the error with which a node would refuse to start in dir.
func startError(dir string) error {
	s, err := Open(testConfig(dir, ""))
	if err != nil {
		return err
	}
	return errors.Join(s.VerifyComplete(), s.VerifyLog(), s.Close())
}

func TestSyncsPerAppend(t *testing.T) {
	forEachBackend(t, func(t *testing.T, backend Backend) {
		c := testConfig(t.TempDir(), backend)
		c.SegmentSize = 1 << 20
		s := openConfigured(t, c)
		want := map[Backend]uint64{WAL: 1, BoltDB: 2}[backend]
		for i := uint64(1); i < saveAfterEntries-3; i += 3 {
			entries := rafttest.Entries(i, i+2, 1)
			entries[0].Data = make([]byte, growthStep/8) // some appends make the file grow
			before := s.Syncs()
			must(t, s.Log.StoreLogs(entries))
			if got := s.Syncs() - before; got != want {
				t.Fatalf("the append of entry %d took %d syncs, want %d", i, got, want)
			}
		}
	})
}

// The configured backend applies until the log has entries, and the log is never taken for empty
// because it is in the other backend.
func TestBackendOfAnExistingLog(t *testing.T) {
	forEachBackend(t, func(t *testing.T, backend Backend) {
		dir, other := t.TempDir(), map[Backend]Backend{WAL: BoltDB, BoltDB: WAL}[backend]
		s := openConfigured(t, testConfig(dir, other)) // as after a restore from a backup
		must(t, s.Stable.SetUint64([]byte("CurrentTerm"), 7), s.Close())
		for i, configured := range []Backend{backend, other, ""} {
			s := openConfigured(t, testConfig(dir, configured))
			last, lastErr := s.Log.LastIndex()
			term, termErr := s.Stable.GetUint64([]byte("CurrentTerm"))
			must(t, lastErr, termErr, s.VerifyLog(), s.Log.StoreLogs(rafttest.Entries(last+1, last+1, 1)), s.Close())
			if inWAL := len(segmentPaths(t, dir)) > 0; last != uint64(i) || term != 7 || inWAL != (backend == WAL) {
				t.Fatalf("configured %q: last entry %d, term %d, in raft-wal: %v; want %d, 7, %v",
					configured, last, term, inWAL, i, backend == WAL)
			}
		}
	})
}

// A small log takes little space, only its owner can read it, and a compaction frees its space.
func TestSegmentFiles(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	c := testConfig(dir, WAL)
	c.SegmentSize = 1 << 20
	s := openConfigured(t, c)
	size := func() (total int64) {
		must(t, filepath.WalkDir(filepath.Join(dir, SegmentsDirName), func(path string, e fs.DirEntry, _ error) error {
			info, err := e.Info()
			if err == nil && info.Mode().Perm()&0o077 != 0 {
				err = fmt.Errorf("%s has the mode %v", path, info.Mode())
			}
			if err == nil && !e.IsDir() {
				total += info.Size()
			}
			return err
		}))
		return total
	}
	appendEach(t, s, 1, 1, 1)
	if got := size(); got != growthStep {
		t.Errorf("one entry takes %d bytes, want %d", got, growthStep)
	}
	for _, l := range rafttest.Entries(2, 20, 1) {
		l.Data = make([]byte, 300<<10)
		must(t, s.Log.StoreLog(l))
	}
	must(t, s.Log.DeleteRange(1, 19))
	if got, limit := size(), int64(c.SegmentSize+2*growthStep); got > limit {
		t.Errorf("after a compaction the log takes %d bytes, want at most %d", got, limit)
	}
}

// A leader reads old entries for a follower while a compaction deletes them. Such a read finds the
// entry or not, but never fails, which would stop the node.
func TestReadsDuringCompaction(t *testing.T) {
	t.Parallel()
	c := testConfig(t.TempDir(), WAL)
	c.Cache, c.SegmentSize = 1, 1
	s := openConfigured(t, c)
	const last = 20
	appendEach(t, s, 1, last, 1)
	var reader sync.WaitGroup
	reader.Go(func() {
		for i := uint64(1); i < last; {
			if err := s.Log.GetLog(i, new(raft.Log)); err != nil {
				i++ // the store reports any error but ErrLogNotFound to Fatal
			}
		}
	})
	for i := uint64(1); i < last; i++ {
		must(t, s.Log.DeleteRange(i, i))
	}
	reader.Wait()
}
