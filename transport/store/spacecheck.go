package store

import (
	"sync/atomic"

	"github.com/hashicorp/raft"
)

// As the disk fills, snapshots are refused first, then appends, and last the deletions that free
// space. Votes are never refused, because Raft panics if it cannot store one.
const (
	// snapshotKeeps and appendKeeps are the bytes that these writes leave for the more urgent ones.
	snapshotKeeps = 3 << 20
	appendKeeps   = 1 << 20
	// smallWrite is how many bytes are claimed for a vote, or for the metadata of a deletion.
	smallWrite = 128 << 10
)

// These are the bytes that one write may allocate in addition to its data. A segment grows in steps,
// and bbolt rewrites a page with up to four entries of the largest size.
const (
	walSlack  = growthStep + smallWrite
	boltSlack = 2<<20 + smallWrite
)

// ClaimAppend makes room for entries in the log, or fails with ErrNoSpace. Appending to Store.Log
// does the same, but a follower should refuse a request before Raft has changed anything for it.
func (s *Space) ClaimAppend(entries []*raft.Log) error {
	var size int64
	for _, e := range entries {
		size += entrySize(e)
	}
	return s.claimWrite(2*size, appendKeeps) // bbolt fills its pages only half
}

// ClaimSnapshot makes room for size bytes of a snapshot, or fails with ErrNoSpace. Writing to a
// snapshot of Store.Snapshots does the same.
func (s *Space) ClaimSnapshot(size int64) error { return s.claimWrite(size, snapshotKeeps) }

// claimWrite makes room for a write of size bytes, provided that MaxGrowth+keep bytes remain beside
// it. It releases no more of the reserve than the write can use, because a program that is filling
// the disk takes the rest.
func (s *Space) claimWrite(size, keep int64) error {
	return s.claim(size+s.slack, MaxGrowth-s.slack+keep)
}

// claimMetadata makes room for opening the log or deleting from it, which may write although they
// add no entries. If there is no room for the worst case, it settles for the usual one.
func (s *Space) claimMetadata() error {
	if s.claim(s.slack, 0) == nil {
		return nil
	}
	return s.claim(smallWrite, 0)
}

// A spaceCheckedLog is a log store that refuses an append with ErrNoSpace instead of letting it
// fail. A leader whose append is refused steps down.
type spaceCheckedLog struct {
	raft.LogStore
	space *Space
	// truncated is true if the last write deleted the end of the log. The append that replaces those
	// entries is never refused, because Raft would then remember a last entry that does not exist.
	truncated atomic.Bool
}

// StoreLog implements raft.LogStore, as do the methods below.
func (l *spaceCheckedLog) StoreLog(entry *raft.Log) error { return l.StoreLogs([]*raft.Log{entry}) }

func (l *spaceCheckedLog) StoreLogs(entries []*raft.Log) error {
	mustAppend := l.truncated.Swap(false)
	if err := l.space.ClaimAppend(entries); err != nil && !mustAppend {
		return err
	}
	return l.LogStore.StoreLogs(entries)
}

func (l *spaceCheckedLog) DeleteRange(low, high uint64) error {
	if last, err := l.LastIndex(); err == nil && high >= last {
		l.truncated.Store(true)
	}
	return l.LogStore.DeleteRange(low, high)
}

// A spaceCheckedStable is a stable store that takes the space for a write from the reserve file if it
// must. It attempts the write even without that space, because bbolt can usually reuse a page.
type spaceCheckedStable struct {
	raft.StableStore
	space *Space
}

// Set implements raft.StableStore, as does SetUint64.
func (s spaceCheckedStable) Set(key, value []byte) error {
	_ = s.space.claim(smallWrite+int64(len(value)), 0)
	return s.StableStore.Set(key, value)
}

func (s spaceCheckedStable) SetUint64(key []byte, value uint64) error {
	_ = s.space.claim(smallWrite, 0)
	return s.StableStore.SetUint64(key, value)
}

// spaceCheckedSnapshots is a snapshot store whose snapshots fail with ErrNoSpace before they take the
// space that the log needs.
type spaceCheckedSnapshots struct {
	raft.SnapshotStore
	space *Space
}

// Create implements raft.SnapshotStore.
func (s spaceCheckedSnapshots) Create(
	v raft.SnapshotVersion, index, term uint64, c raft.Configuration, ci uint64, t raft.Transport,
) (raft.SnapshotSink, error) {
	if err := s.space.ClaimSnapshot(0); err != nil {
		return nil, err
	}
	sink, err := s.SnapshotStore.Create(v, index, term, c, ci, t)
	if err != nil {
		return nil, err
	}
	return spaceCheckedSink{sink, s.space}, nil
}

// A spaceCheckedSink is a snapshot being written.
type spaceCheckedSink struct {
	raft.SnapshotSink
	space *Space
}

func (s spaceCheckedSink) Write(b []byte) (int, error) {
	if err := s.space.ClaimSnapshot(int64(len(b))); err != nil {
		return 0, err
	}
	return s.SnapshotSink.Write(b)
}
