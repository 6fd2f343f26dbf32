package raftlog

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"time"

	"github.com/hashicorp/raft"

	"github.com/tkcoord/tkcoord/transport/store"
)

// Where a node keeps its log and snapshots below its data directory.
const (
	storeFile    = "raft/" + store.BoltFileName
	segmentsDir  = "raft/" + store.SegmentsDirName
	snapshotsDir = "raft/snapshots"
)

// openTimeout is how long a node that is stopping may still hold its store.
const openTimeout = 5 * time.Second

// ReadNode reads the log of a stopped node from its data directory. A node that
// never wrote one has an empty log. A damaged entry is an error.
func ReadNode(node, data string) (_ NodeLog, err error) {
	n := NodeLog{Node: node}
	path := filepath.Join(data, storeFile)
	if _, err := os.Stat(path); errors.Is(err, os.ErrNotExist) {
		return n, nil
	}
	disk, err := store.OpenFiles(store.DefaultConfig(filepath.Dir(path), time.Second))
	if err != nil {
		return n, fmt.Errorf("open the log of %s: %w", node, err)
	}
	defer func() { err = errors.Join(err, disk.Log.Close()) }()
	s := store.ChecksummedLog(disk.Log)
	first, err := s.FirstIndex()
	if err != nil {
		return n, fmt.Errorf("log of %s: %w", node, err)
	}
	last, err := s.LastIndex()
	if err != nil {
		return n, fmt.Errorf("log of %s: %w", node, err)
	}
	if mark := disk.Watermark(); 0 < last && max(last, newestSnapshotIndex(data)) < mark {
		return n, fmt.Errorf("log of %s: %w: it ends at entry %d instead of %d", node, store.ErrDamaged, last, mark)
	}
	for i := first; 0 < i && i <= last; i++ {
		var l raft.Log
		err := s.GetLog(i, &l)
		if errors.Is(err, raft.ErrLogNotFound) {
			err = fmt.Errorf("%w: %w", store.ErrDamaged, err) // a log has no holes, unless a key was damaged
		}
		if err != nil {
			return n, fmt.Errorf("entry %d of %s: %w", i, node, err)
		}
		n.Entries = append(n.Entries, entryOf(&l))
	}
	return n, nil
}

func entryOf(l *raft.Log) Entry {
	e := Entry{Index: l.Index, Term: l.Term, Type: l.Type}
	if !l.AppendedAt.IsZero() {
		e.Wall = l.AppendedAt.UnixNano()
	}
	if e.IsCommand() {
		e.Data = l.Data
	}
	return e
}
