package store

import (
	"errors"
	"fmt"
	"log/slog"

	"github.com/hashicorp/raft"
)

// A node reads its whole log when it starts, so that damage is reported before the node votes or
// acknowledges anything. Raft itself would panic at an entry that it cannot read.

// readEntry reads an entry that the log must have. Every error is a *DamagedEntryError if log is
// checksummed.
func readEntry(log raft.LogStore, index uint64) (*raft.Log, error) {
	var l raft.Log
	err := log.GetLog(index, &l)
	if errors.Is(err, raft.ErrLogNotFound) {
		err = &DamagedEntryError{index, errors.New("the entry is missing")}
	}
	return &l, err
}

// logBounds returns the first and the last index of a log, which are 0 if it is empty, and the
// index of the newest snapshot, which is 0 if there is none.
func logBounds(log raft.LogStore, snapshots raft.SnapshotStore) (first, last, covered uint64, err error) {
	first, firstErr := log.FirstIndex()
	last, lastErr := log.LastIndex()
	metas, listErr := snapshots.List()
	if len(metas) > 0 {
		covered = metas[0].Index
	}
	return first, last, covered, errors.Join(firstErr, lastErr, listErr)
}

// dropDamagedPrefix deletes the log up to the last damaged entry that the newest snapshot covers.
// The node needs such entries only for lagging followers, and can send them the snapshot instead.
func dropDamagedPrefix(d Disk, logger *slog.Logger) error {
	first, last, covered, err := logBounds(d.Log, d.Snapshots)
	if err != nil || first == 0 {
		return err
	}
	for i := min(covered, last); i >= first; i-- {
		if _, err := readEntry(d.Log, i); err != nil {
			if !newestSnapshotIsIntact(d.Snapshots) {
				return nil // A recovery from an older snapshot needs the entries before the damaged one.
			}
			logger.Warn("deleting the log up to a damaged entry that the snapshot covers; check the disk", "err", err)
			return d.Log.DeleteRange(first, i)
		}
	}
	return nil
}

// newestSnapshotIsIntact reports whether the newest snapshot opens, which verifies its checksums.
func newestSnapshotIsIntact(snapshots raft.SnapshotStore) bool {
	metas, err := snapshots.List()
	if err != nil || len(metas) == 0 {
		return false
	}
	_, state, err := snapshots.Open(metas[0].ID)
	return err == nil && state.Close() == nil
}

// VerifyLog returns a *DamagedEntryError for the first entry after the newest snapshot that is
// damaged or missing. That includes entries that are missing from the end of the log.
func (s *Store) VerifyLog() error {
	_, last, covered, err := s.Bounds()
	for i := covered + 1; i <= last && err == nil; i++ {
		_, err = s.ReadEntry(i)
	}
	return err
}

// VerifyComplete returns ErrIncomplete if entries are missing between the newest snapshot and the
// start of the log. That happens if the snapshot directory is not mounted or was cleared.
func (s *Store) VerifyComplete() error {
	first, _, covered, err := logBounds(s.Log, s.Snapshots)
	if err != nil {
		return err
	}
	if first > covered+1 {
		return fmt.Errorf("%w: the log begins at entry %d, and the snapshot before it is gone", ErrIncomplete, first)
	}
	return nil
}

// Bounds returns the first and the last index of the log, which are 0 if it is empty, and the index
// of the newest snapshot, which is 0 if there is none. If the log has lost its end, and the snapshot
// does not cover the loss, last is the index at which the log should end.
func (s *Store) Bounds() (first, last, snapshot uint64, err error) {
	first, last, snapshot, err = logBounds(s.file, s.Snapshots)
	if mark := s.watermarkIndex(); mark > snapshot {
		last = max(last, mark)
	}
	return first, last, snapshot, err
}

func (s *Store) watermarkIndex() uint64 {
	if s.watermark == nil {
		return 0
	}
	return s.watermark()
}

// ReadEntry reads an entry that the log must have. Every error is a [*DamagedEntryError]. Unlike a
// read from s.Log, a failed ReadEntry does not stop the store, so a recovery can read on past a
// damaged entry.
func (s *Store) ReadEntry(index uint64) (*raft.Log, error) {
	l, err := readEntry(s.file, index)
	if err == nil {
		return l, nil
	}
	if last, lastErr := s.file.LastIndex(); lastErr == nil && last < index && index <= s.watermarkIndex() {
		err = &DamagedEntryError{index, fmt.Errorf("the end of the log is lost: this node had stored entries up to %d", s.watermarkIndex())}
	}
	return l, err
}
