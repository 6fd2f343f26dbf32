package store

import (
	"bytes"
	"fmt"
	"os"
	"path/filepath"
	"testing"

	"github.com/hashicorp/raft"

	"github.com/tkcoord/tkcoord/transport/internal/rafttest"
)

// checkRestart starts from the files in dir, whose log or snapshot must reach the entry atLeast. The
// log must accept another entry, and end with that entry after the next start.
func checkRestart(t *testing.T, dir string, atLeast uint64) {
	t.Helper()
	s := openConfigured(t, testConfig(dir, ""))
	_, last, covered, err := s.Bounds()
	must(t, err, s.VerifyComplete(), s.VerifyLog())
	next := max(last, covered) + 1
	if next <= atLeast {
		t.Fatalf("the log ends at entry %d, want at least %d", next-1, atLeast)
	}
	must(t, s.Log.StoreLogs(rafttest.Entries(next, next, 9)), s.Close())
	s = openConfigured(t, testConfig(dir, ""))
	last, err = s.Log.LastIndex()
	must(t, err, s.VerifyLog(), s.Close())
	if last != next {
		t.Fatalf("after appending entry %d, the log ends at entry %d", next, last)
	}
}

// A crash at any step of any write raises no false alarm, loses no acknowledged entry, and leaves a
// log that can be continued. In a power cut, the copy of the watermark may also be as old as the last
// start, or any version since.
func TestCrashAtEveryStep(t *testing.T) { forEachBackend(t, testCrashAtEveryStep) }

func testCrashAtEveryStep(t *testing.T, backend Backend) {
	c := testConfig(t.TempDir(), backend)
	var images []string
	c.beforeSync = func() { images = append(images, copyDir(t, c.Dir)) }
	s := openConfigured(t, c)
	store := func(first, last, term uint64) func() error {
		return func() error { return s.Log.StoreLogs(rafttest.Entries(first, last, term)) }
	}
	remove := func(low, high uint64) func() error { return func() error { return s.Log.DeleteRange(low, high) } }
	snapshot := func(index uint64) func() error { return func() error { writeEmptySnapshot(t, s, index); return nil } }
	for _, step := range []struct {
		name    string
		do      func() error
		atLeast uint64 // the last entry that is acknowledged before the step and not deleted by it
	}{
		{"first append", store(1, 3, 1), 0},
		{"conflict at the first entry", remove(1, 3), 0},
		{"append that fills a segment", store(1, 15, 2), 0},
		{"append", store(16, 18, 2), 15},
		{"conflict in the newest segment", remove(18, 18), 17},
		{"conflict in an older segment", remove(12, 17), 11},
		{"append after a conflict", store(12, 14, 2), 11},
		{"vote", func() error { return s.Stable.Set([]byte("LastVoteCand"), []byte("b")) }, 14},
		{"compaction", func() error { writeEmptySnapshot(t, s, 12); return s.Log.DeleteRange(1, 12) }, 14},
		{"snapshot from the leader", snapshot(40), 14},
		{"append after the snapshot", store(41, 42, 2), 40},
	} {
		oldCopy := readFile(t, filepath.Join(c.Dir, WatermarkFileName))
		must(t, step.do())
		awaitRotation(t, s)
		c.beforeSync()
		for i, dir := range images {
			t.Run(fmt.Sprintf("%s %d", step.name, i), func(t *testing.T) {
				if i == len(images)-1 {
					must(t, os.WriteFile(filepath.Join(dir, WatermarkFileName), oldCopy, 0o600))
				}
				checkRestart(t, dir, step.atLeast)
			})
		}
		images = nil
	}
}

// A power cut during an append leaves any part of the write on disk. The append was not
// acknowledged, so the node must start, also if the append was about to seal its segment.
func TestTornAppend(t *testing.T) {
	t.Parallel()
	for name, last := range map[string]uint64{"ordinary": 6, "sealing": 14} {
		c := testConfig(t.TempDir(), WAL)
		var image string
		armed := false
		c.beforeSync = func() {
			if armed {
				armed, image = false, copyDir(t, c.Dir)
			}
		}
		s := openConfigured(t, c)
		appendEach(t, s, 1, 3, 1)
		old := readFile(t, newestSegment(t, c.Dir))
		armed = true
		must(t, s.Log.StoreLogs(rafttest.Entries(4, last, 1)))
		awaitRotation(t, s)
		written := readFile(t, newestSegment(t, image))
		begin, end := len(bytes.TrimRight(old, "\x00"))+7, len(bytes.TrimRight(written, "\x00"))+7
		begin, end = begin&^7, end&^7 // frames are aligned to 8 bytes
		middle := (begin + end) / 2 &^ 7
		for _, lost := range [][2]int{{begin, begin + 8}, {begin + 16, begin + 24}, {middle, end}, {end - 16, end - 8}, {end - 8, end}} {
			t.Run(fmt.Sprintf("%s without bytes %v", name, lost), func(t *testing.T) {
				dir, torn := copyDir(t, image), bytes.Clone(written)
				clear(torn[lost[0]:lost[1]])
				must(t, os.WriteFile(newestSegment(t, dir), torn, 0o600))
				checkRestart(t, dir, 3)
			})
		}
	}
}

// Entries that lie behind a hole in a segment were dropped, and must not return when an append of
// the same size fills the hole.
func TestDroppedEntriesStayDropped(t *testing.T) {
	t.Parallel()
	c := testConfig(t.TempDir(), WAL)
	s := openConfigured(t, c)
	appendEach(t, s, 1, 1, 1)
	dir := copyDir(t, c.Dir)
	hole := (len(bytes.TrimRight(readFile(t, newestSegment(t, dir)), "\x00")) + 7) &^ 7
	appendEach(t, s, 2, 3, 1)
	segment := readFile(t, newestSegment(t, c.Dir))
	clear(segment[hole : hole+8])
	must(t, os.WriteFile(newestSegment(t, dir), segment, 0o600))
	checkRestart(t, dir, 1)
}

// raft-wal's decoder panics at a number that overflows.
func TestEntryThatCannotBeDecoded(t *testing.T) {
	t.Parallel()
	c := testConfig(t.TempDir(), WAL)
	s := openConfigured(t, c)
	must(t, s.Log.StoreLog(&raft.Log{Index: 1, Term: 1, Data: make([]byte, 32)}), s.Log.StoreLogs(rafttest.Entries(2, 2, 1)), s.Close())
	segment := readFile(t, newestSegment(t, c.Dir))
	copy(segment[40:], bytes.Repeat([]byte{0xff}, 12)) // after the headers of the file and of the frame
	must(t, os.WriteFile(newestSegment(t, c.Dir), segment, 0o600))
	wantDamagedEntry(t, c.Dir, 1)
}
