package store

import (
	"encoding/binary"
	"errors"
	"os"
	"path/filepath"
	"testing"
	"testing/synctest"
	"time"
)

// wantDamagedEntry checks that a node refuses to start in dir because of the given entry, and that it
// still does at the next attempt.
func wantDamagedEntry(t *testing.T, dir string, index uint64) {
	t.Helper()
	for attempt := 1; attempt <= 2; attempt++ {
		err := startError(dir)
		if damaged, ok := errors.AsType[*DamagedEntryError](err); !ok || damaged.Index != index {
			t.Fatalf("start %d: %v, want entry %d to be damaged", attempt, err, index)
		}
	}
}

// damageNewestMetaPage makes bbolt fall back to its previous transaction.
func damageNewestMetaPage(t *testing.T, dir string) {
	t.Helper()
	const txidOffset = 64 // in a meta page
	path := filepath.Join(dir, BoltFileName)
	file, at := readFile(t, path), txidOffset
	if second := os.Getpagesize() + txidOffset; binary.LittleEndian.Uint64(file[second:]) > binary.LittleEndian.Uint64(file[at:]) {
		at = second
	}
	file[at] ^= 1
	must(t, os.WriteFile(path, file, 0o600))
}

// Whatever makes raft-wal open a shorter log is noticed, after a shutdown and after a kill.
func TestLostEndOfTheSegments(t *testing.T) {
	t.Parallel()
	c := testConfig(t.TempDir(), WAL)
	s := openConfigured(t, c)
	appendEach(t, s, 1, 14, 1)
	older := readFile(t, newestSegment(t, c.Dir))
	appendEach(t, s, 15, 15, 1)
	killed := copyDir(t, c.Dir)
	must(t, s.Close(), os.Remove(filepath.Join(c.Dir, WatermarkFileName))) // the bbolt file alone must do
	const newestBegins = 11
	for name, tt := range map[string]struct {
		damage       func(segment string) error
		firstMissing uint64
	}{
		"the last write is lost": {func(segment string) error { return os.WriteFile(segment, older, 0o600) }, 15},
		"the file is empty":      {func(segment string) error { return os.Truncate(segment, 0) }, newestBegins},
		"the file is missing":    {os.Remove, newestBegins},
		"all files are missing":  {func(segment string) error { return os.RemoveAll(filepath.Dir(segment)) }, 1},
	} {
		for end, dir := range map[string]string{"shutdown": c.Dir, "kill": killed} {
			t.Run(name+" after a "+end, func(t *testing.T) {
				dir := copyDir(t, dir)
				must(t, tt.damage(newestSegment(t, dir)))
				wantDamagedEntry(t, dir, tt.firstMissing)
			})
		}
	}
}

// A loss is harmless exactly if the snapshot covers it. The deletion of the rest of the log, which no
// longer connects to the snapshot, must not hide a loss that is not covered.
func TestLostEndAndSnapshot(t *testing.T) {
	t.Parallel()
	for _, compacted := range []uint64{0, 4} {
		for _, covered := range []uint64{5, 6} {
			c := testConfig(t.TempDir(), WAL)
			s := openConfigured(t, c)
			appendEach(t, s, 1, 2, 2)
			older := readFile(t, newestSegment(t, c.Dir))
			appendEach(t, s, 3, 6, 2)
			writeEmptySnapshot(t, s, covered)
			must(t, s.Log.DeleteRange(1, compacted), s.Close(), os.WriteFile(newestSegment(t, c.Dir), older, 0o600))
			if covered == 6 {
				checkRestart(t, c.Dir, 6)
			} else {
				wantDamagedEntry(t, c.Dir, 6)
			}
		}
	}
}

// A node does not need a full segment that its snapshot covers.
func TestLostOldSegment(t *testing.T) {
	t.Parallel()
	c := testConfig(t.TempDir(), WAL)
	s := openConfigured(t, c)
	appendEach(t, s, 1, 15, 2)
	writeEmptySnapshot(t, s, 12)
	must(t, s.Close(), os.Remove(segmentPaths(t, c.Dir)[0]))
	checkRestart(t, c.Dir, 15)
}

// With a damaged meta page, bbolt silently undoes its last transaction.
func TestBoltFallsBack(t *testing.T) {
	forEachBackend(t, func(t *testing.T, backend Backend) {
		c := testConfig(t.TempDir(), backend)
		s := openConfigured(t, c)
		must(t, s.Stable.SetUint64([]byte("CurrentTerm"), 1))
		appendEach(t, s, 1, 3, 1)
		if backend == BoltDB {
			dir := copyDir(t, c.Dir)
			damageNewestMetaPage(t, dir)
			wantDamagedEntry(t, dir, 3)
		}
		must(t, s.Stable.Set([]byte("LastVoteCand"), []byte("b")), s.Close())
		damageNewestMetaPage(t, c.Dir)
		if err := startError(c.Dir); !errors.Is(err, ErrDamaged) {
			t.Errorf("after the vote was undone: %v, want ErrDamaged", err)
		}
	})
}

// Segments are neither deleted nor ignored when the file that lists them is lost.
func TestSegmentsWithoutTheirList(t *testing.T) {
	t.Parallel()
	c := testConfig(t.TempDir(), WAL)
	s := openConfigured(t, c)
	appendEach(t, s, 1, 15, 1)
	must(t, s.Close(), os.Remove(filepath.Join(c.Dir, BoltFileName)), os.Remove(filepath.Join(c.Dir, WatermarkFileName)))
	if err := startError(c.Dir); !errors.Is(err, ErrIncomplete) || len(segmentPaths(t, c.Dir)) != 2 {
		t.Errorf("start: %v, with the segments %v; want ErrIncomplete and two segments", err, segmentPaths(t, c.Dir))
	}
}

// The durable watermark follows a busy log within a second and a quiet log within a minute, and is
// not written while the log does not change.
func TestWatermarkIsSaved(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := testConfig(t.TempDir(), WAL)
		c.SegmentSize = 1 << 20
		s := openConfigured(t, c)
		expectAfter := func(wait time.Duration, saved, syncs uint64) {
			t.Helper()
			before := s.Syncs()
			time.Sleep(wait)
			synctest.Wait()
			record, err := s.Stable.Get([]byte(watermarkKey))
			must(t, err)
			if got := decodeWatermark(record).index; got != saved || s.Syncs()-before != syncs {
				t.Fatalf("after %v: watermark %d and %d syncs, want %d and %d", wait, got, s.Syncs()-before, saved, syncs)
			}
		}
		appendEach(t, s, 1, 3, 1)
		expectAfter(59*time.Second, 0, 0)
		appendEach(t, s, 4, 4, 1)
		expectAfter(time.Second, 4, 2)
		expectAfter(time.Hour, 4, 0)
		appendEach(t, s, 5, 68, 1)
		expectAfter(time.Second/2, 4, 0)
		appendEach(t, s, 69, 70, 1)
		expectAfter(time.Second/2, 70, 2)
		expectAfter(time.Hour, 70, 0)
	})
}
