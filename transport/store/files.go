package store

import (
	"cmp"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"sync"
	"sync/atomic"
	"syscall"

	"github.com/hashicorp/raft"

	"github.com/tkcoord/tkcoord/transport/internal/hraft"
)

// A Backend names a library that stores the entries of the log.
type Backend string

const (
	// WAL is hashicorp/raft-wal, which syncs once for each append. It is the default.
	WAL Backend = "wal"
	// BoltDB is hashicorp/raft-boltdb, which syncs twice for each append and never shrinks its file.
	BoltDB Backend = "boltdb"
)

// These are the names of the entries in Config.Dir.
const (
	// BoltFileName is the file with the vote, the watermark and the list of segments. With the backend
	// BoltDB it also holds the log. Its lock protects the whole directory.
	BoltFileName = "raft.db"
	// SegmentsDirName is the directory that holds the log with the backend WAL.
	SegmentsDirName = "wal"
	// WatermarkFileName is the file with the newest copy of the watermark.
	WatermarkFileName = "watermark"

	snapshotsDirName = "snapshots" // the name that Raft uses
)

// OpenFiles opens the files in c.Dir. It is Config.Open of a real node.
func OpenFiles(c Config) (Disk, error) {
	if err := os.MkdirAll(c.Dir, 0o700); err != nil {
		return Disk{}, err
	}
	usage := func() (Usage, error) { return MeasureFileSystem(c.Dir) }
	space := newSpace(c.Dir, usage)
	_ = space.claimMetadata() // without that space, opening the files may still succeed
	snaps, err := raft.NewFileSnapshotStoreWithLogger(c.Dir, c.Retain, hraft.NewLogger(c.Log))
	if err != nil {
		return Disk{}, fmt.Errorf("open snapshots: %w", err)
	}
	files, err := openLogFiles(c)
	if errors.Is(err, syscall.ENOSPC) && space.claim(MaxGrowth+appendKeeps, 0) == nil {
		files, err = openLogFiles(c) // with room for a copy of the last segment; see segmentFiler.RecoverTail
	}
	if err != nil {
		return Disk{}, fmt.Errorf("open log: %w", err)
	}
	// Remove unfinished snapshots only while holding the lock on the bbolt file. Without the lock, they
	// may belong to a running node.
	dir := filepath.Join(c.Dir, snapshotsDirName)
	if err := removeUnfinished(dir); err != nil {
		return Disk{}, errors.Join(fmt.Errorf("remove unfinished snapshots: %w", err), files.Close())
	}
	return Disk{
		Log:       files,
		Snapshots: snapshotFiles{snaps, dir},
		Watermark: files.values.watermarkIndex,
		Syncs:     files.syncs.count.Load,
		Usage:     usage,
		inBolt:    files.wal == nil,
	}, nil
}

// logFiles is the LogFile of a real node. It combines the entries in either backend with the values
// in the bbolt file, and moves the watermark with the end of the log.
type logFiles struct {
	raft.LogStore    // bolt or wal
	raft.StableStore // values

	bolt   boltFile
	wal    *walLog // nil with the backend BoltDB
	values *watermarkedValues
	syncs  syncCounter

	writing sync.Mutex // makes a change of the log and the change of the watermark one step
}

// A syncCounter counts the syncs of one node's logFiles.
type syncCounter struct {
	count  atomic.Uint64
	before func() // see Config.beforeSync
}

// add is called before n syncs that belong together.
func (c *syncCounter) add(n uint64) {
	if c.before != nil {
		c.before()
	}
	c.count.Add(n)
}

func openLogFiles(c Config) (_ *logFiles, err error) {
	f := &logFiles{syncs: syncCounter{before: c.beforeSync}}
	db, err := openBolt(filepath.Join(c.Dir, BoltFileName))
	if err != nil {
		return nil, err
	}
	f.bolt = boltFile{db, &f.syncs}
	defer func() {
		if err != nil {
			err = errors.Join(err, f.Close())
		}
	}()
	// The previous process may have ended between a write and its sync.
	if err := errors.Join(db.Sync(), syncDir(c.Dir)); err != nil {
		return nil, err
	}
	f.values, err = openWatermarkedValues(f.bolt, filepath.Join(c.Dir, WatermarkFileName))
	if err != nil {
		return nil, err
	}
	f.StableStore = f.values
	if err := f.openBackend(c); err != nil {
		return nil, err
	}
	// Raft acknowledges an entry that it finds in the log without writing it again.
	last, err := f.LastIndex()
	if err != nil {
		return nil, err
	}
	if ChecksummedLog(f).GetLog(last, new(raft.Log)) != nil {
		return f, nil // the log is empty, or last itself may be damaged
	}
	if err := f.values.raiseWatermark(last); err != nil {
		return nil, err
	}
	return f, nil
}

// openBackend opens the backend that holds the log. If no entry was stored yet, it switches to the
// configured backend.
func (f *logFiles) openBackend(c Config) error {
	dir := filepath.Join(c.Dir, SegmentsDirName)
	segments := segmentList{f.values}
	if err := segments.verifyFiles(dir); err != nil {
		return err
	}
	current, wanted := BoltDB, c.Backend
	f.LogStore = f.bolt
	if segments.exists() {
		current = WAL
		if err := f.openSegments(c, dir); err != nil {
			return err
		}
	}
	if f.values.isEmpty() {
		wanted = cmp.Or(wanted, WAL)
	}
	last, err := f.LastIndex()
	switch {
	case err != nil || wanted == "" || wanted == current:
		return err
	case last > 0 || f.values.watermarkIndex() > 0:
		c.Log.Warn("the data directory keeps its log store; to change it, replace the node with an empty data directory",
			"store", current, "configured", wanted)
		return nil
	case wanted == WAL:
		return f.openSegments(c, dir)
	}
	err = f.wal.Close()
	f.LogStore, f.wal = f.bolt, nil
	// NB: the files go first, because verifyFiles refuses segments that are not in the list.
	if err := errors.Join(err, os.RemoveAll(dir), syncDir(c.Dir)); err != nil {
		return err
	}
	return segments.remove()
}

func (f *logFiles) openSegments(c Config, dir string) error {
	filer := segmentFiler{dir: dir, fs: segmentFS{syncs: &f.syncs}, watermark: f.values.watermarkIndex()}
	log, err := openWAL(filer, segmentList{f.values}, c.SegmentSize, c.Log)
	if err != nil {
		return err
	}
	f.LogStore, f.wal = log, log
	return nil
}

// StoreLog implements raft.LogStore.
func (f *logFiles) StoreLog(l *raft.Log) error { return f.StoreLogs([]*raft.Log{l}) }

// StoreLogs implements raft.LogStore. The watermark rises once the entries are durable, and before
// Raft can acknowledge them.
func (f *logFiles) StoreLogs(logs []*raft.Log) error {
	f.writing.Lock()
	defer f.writing.Unlock()
	if err := f.LogStore.StoreLogs(logs); err != nil || len(logs) == 0 {
		return err
	}
	return f.values.raiseWatermark(logs[len(logs)-1].Index)
}

// DeleteRange implements raft.LogStore. If the range contains the watermark, the watermark is
// lowered first, so that no crash leaves it above the end of the log. A log that has lost its end
// does not reach the watermark, so deleting from such a log does not hide the loss.
func (f *logFiles) DeleteRange(low, high uint64) error {
	f.writing.Lock()
	defer f.writing.Unlock()
	first, err := f.FirstIndex()
	if err != nil {
		return err
	}
	if mark := f.values.watermarkIndex(); low <= mark && mark <= high {
		// The entries before the range remain in the log or in a snapshot.
		if err := f.values.lowerWatermark(max(low, first, 1) - 1); err != nil {
			return err
		}
	}
	return f.LogStore.DeleteRange(low, high)
}

// Close saves the watermark and closes the files. It may be called twice.
func (f *logFiles) Close() error {
	f.writing.Lock()
	defer f.writing.Unlock()
	var errs []error
	if f.wal != nil {
		errs = append(errs, f.wal.Close())
	}
	if f.values != nil {
		errs = append(errs, f.values.close())
	}
	return errors.Join(append(errs, f.bolt.Close())...)
}
