package store

import (
	"errors"
	"fmt"
	"sync"

	"github.com/hashicorp/raft"
)

// A lastEntry is the last entry of the log that a snapshot covers.
type lastEntry struct{ index, term uint64 }

// A boundary keeps a node's log and its newest snapshot consistent. The
// snapshot covers the entries up to index S, whose term is T.
//
// Invariant: the log is empty, or begins after S, or holds (S, T).
//
// hashicorp/raft does not keep this invariant. When it installs a snapshot over
// a log without (S, T), all newer entries and up to TrailingLogs older ones
// stay in the log. That has two consequences.
//
// First, the leader continues with an AppendEntries whose previous entry is (S,
// T). The follower looks for that only in its log, and refuses. So the leader
// sends the same snapshot again, tens of thousands of times
// (hashicorp/raft#697). Therefore the log store here knows entry S even if the
// log does not have it.
//
// Second, nobody notices entries below S that contradict the snapshot. If this
// node leads one day, it sends them to a follower that lags behind S, where
// they overwrite committed entries. Therefore entries up to S that do not lead
// to (S, T) are deleted when the snapshot is complete. Nothing is lost, since
// the snapshot covers them. Entries above S are left to raft, which may have
// acknowledged them.
type boundary struct {
	log raft.LogStore
	// wedged is called if Raft cannot continue without a restart; see connect.
	wedged func(error)

	mu     sync.Mutex // guards newest, and serializes calls of connect
	newest lastEntry  // zero if there is no snapshot
}

// newBoundary makes log consistent with the newest snapshot in snaps, and returns the stores to
// give to Raft. wedged is called if Raft cannot continue without a restart; see connect.
func newBoundary(log raft.LogStore, snaps raft.SnapshotStore, wedged func(error)) (boundaryLog, boundarySnapshots, error) {
	b := &boundary{log: log, wedged: func(error) {}}
	l, s := boundaryLog{log, b}, boundarySnapshots{snaps, b}
	metas, err := snaps.List()
	if err != nil {
		return l, s, fmt.Errorf("list snapshots: %w", err)
	}
	if len(metas) > 0 {
		if err := b.advance(lastEntry{metas[0].Index, metas[0].Term}); err != nil {
			return l, s, err
		}
	}
	b.wedged = wedged // NB: set last, because Raft has not read the log yet and cannot be wedged
	return l, s, nil
}

// advance records that a snapshot up to entry e is complete. Snapshots may complete out of order: a
// local snapshot that began earlier may finish after one from the leader was installed.
func (b *boundary) advance(e lastEntry) error {
	b.mu.Lock()
	defer b.mu.Unlock()
	if e.index < b.newest.index {
		return nil
	}
	if err := b.connect(e); err != nil {
		return fmt.Errorf("connect the log to the snapshot at %d: %w", e.index, err)
	}
	b.newest = e
	return nil
}

// connect establishes the invariant for the snapshot that ends with e.
//
// It cannot fully repair one case: a log that ends at exactly S with another term. Raft caches the
// index and term of the last entry in memory, prefers them to the snapshot's when the indexes are
// equal, and would refuse to continue from (S, T) until the leader's next snapshot. A restart makes
// Raft read them again, so connect calls b.wedged.
func (b *boundary) connect(e lastEntry) error {
	var at raft.Log
	err := b.log.GetLog(e.index, &at)
	if err != nil && !errors.Is(err, raft.ErrLogNotFound) {
		return err
	}
	found := err == nil
	if found && at.Term == e.term {
		return nil
	}
	first, err := b.log.FirstIndex()
	if err != nil {
		return err
	}
	last, err := b.log.LastIndex()
	if err != nil {
		return err
	}
	if first == 0 || first > e.index {
		return nil
	}
	if err := b.log.DeleteRange(first, min(last, e.index)); err != nil {
		return err
	}
	if found && last == e.index {
		b.wedged(fmt.Errorf("the last entry of the log, %d of term %d, is not the one of term %d that the snapshot ends with: "+
			"restart to forget it (hashicorp/raft#697)", e.index, at.Term, e.term))
	}
	return nil
}

func (b *boundary) last() lastEntry {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.newest
}

// BoundaryEntry is the type of the placeholder for the last entry of a snapshot. The placeholder
// has a term but no content, so it must not be mistaken for the real entry: Raft panics on a type
// that it does not know, and stream.Transport refuses to send it.
const BoundaryEntry raft.LogType = 255

// A boundaryLog is a log store that returns a BoundaryEntry for the last index of the newest
// snapshot if the log does not contain that entry.
type boundaryLog struct {
	raft.LogStore
	b *boundary
}

// GetLog implements raft.LogStore.
//
// It never returns a placeholder for entry 1. A leader that needs an entry also reads the previous
// one, and sends the snapshot if that is missing. Entry 1 has no previous entry, so the leader
// would try to send the placeholder itself.
func (l boundaryLog) GetLog(index uint64, out *raft.Log) error {
	err := l.LogStore.GetLog(index, out)
	if !errors.Is(err, raft.ErrLogNotFound) || index == 1 {
		return err
	}
	e := l.b.last()
	if index != e.index {
		return err
	}
	*out = raft.Log{Index: e.index, Term: e.term, Type: BoundaryEntry}
	return nil
}

// IsMonotonic implements raft.MonotonicLogStore. It returns false, although this log never has
// gaps. Otherwise Raft would delete the whole log after each snapshot that it installs, including
// entries that this node has acknowledged and on which the leader relies.
func (boundaryLog) IsMonotonic() bool { return false }

// boundarySnapshots is a snapshot store that tells its boundary about every
// snapshot that is completed.
type boundarySnapshots struct {
	raft.SnapshotStore
	b *boundary
}

// Create implements raft.SnapshotStore.
func (s boundarySnapshots) Create(
	v raft.SnapshotVersion, index, term uint64, c raft.Configuration, ci uint64, t raft.Transport,
) (raft.SnapshotSink, error) {
	sink, err := s.SnapshotStore.Create(v, index, term, c, ci, t)
	if err != nil {
		return nil, err
	}
	return &boundarySink{SnapshotSink: sink, b: s.b, last: lastEntry{index, term}}, nil
}

// List implements raft.SnapshotStore. Raft falls back to an older snapshot if the newest cannot be
// read, and assumes that the log continues from there. List omits older snapshots from which the
// log does not continue, because starting from one would lose entries that this node has
// acknowledged. Without a usable snapshot, Raft refuses to start.
func (s boundarySnapshots) List() ([]*raft.SnapshotMeta, error) {
	metas, err := s.SnapshotStore.List()
	if err != nil || len(metas) < 2 {
		return metas, err
	}
	first, err := s.b.log.FirstIndex()
	if err != nil {
		return nil, err
	}
	usable := metas[:1:1]
	for _, m := range metas[1:] {
		if 0 < first && first <= m.Index+1 {
			usable = append(usable, m)
		}
	}
	return usable, nil
}

// A boundarySink is a snapshot being written.
type boundarySink struct {
	raft.SnapshotSink
	b    *boundary
	last lastEntry

	ended bool // closed or cancelled
	err   error
}

// Close implements raft.SnapshotSink. A second call returns the result of the first, because both
// the FSM and Raft close the sink.
func (s *boundarySink) Close() error {
	if !s.ended {
		s.ended = true
		s.err = s.SnapshotSink.Close()
		if s.err == nil {
			s.err = s.b.advance(s.last)
		}
	}
	return s.err
}

// Cancel implements raft.SnapshotSink.
func (s *boundarySink) Cancel() error {
	s.ended = true
	return s.SnapshotSink.Cancel()
}
