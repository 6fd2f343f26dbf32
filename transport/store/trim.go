package store

import (
	"errors"
	"os"
	"path/filepath"
)

// Trim deletes the start of the log, up to and including the entry at index, which a snapshot must
// cover. It fails with ErrNoSpace if the disk has no room even to record the deletion.
func (s *Store) Trim(index uint64) error {
	first, err := s.uncheckedLog.FirstIndex()
	if err != nil || first == 0 || first > index {
		return err
	}
	if err := s.Space.claimMetadata(); err != nil {
		return err
	}
	return s.uncheckedLog.DeleteRange(first, index)
}

// RemoveSnapshotsBefore deletes the snapshots that end before the entry at index, although
// Config.Retain would keep them. It does nothing if the snapshots are not kept by OpenFiles.
func (s *Store) RemoveSnapshotsBefore(index uint64) error {
	files, ok := s.snapshots.(snapshotFiles)
	if !ok {
		return nil
	}
	metas, err := files.List()
	for _, m := range metas {
		if m.Index >= index {
			continue
		}
		// NB: renamed first, so that a crash leaves an unfinished snapshot and not a damaged one.
		path := filepath.Join(files.dir, m.ID)
		if renameErr := os.Rename(path, path+".tmp"); !errors.Is(renameErr, os.ErrNotExist) { // Raft may have deleted it
			err = errors.Join(err, renameErr, os.RemoveAll(path+".tmp"))
		}
	}
	return err
}
