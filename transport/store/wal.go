package store

import (
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"math"
	"os"
	"path/filepath"
	"sync"

	"github.com/hashicorp/raft"
	wal "github.com/hashicorp/raft-wal"
	"github.com/hashicorp/raft-wal/segment"
	"github.com/hashicorp/raft-wal/types"

	"github.com/tkcoord/tkcoord/transport/internal/hraft"
)

// A walLog is a log in raft-wal. It corrects how raft-wal reads entries that are deleted or damaged.
type walLog struct {
	// closing is held exclusively while raft-wal may close segments. A concurrent read could otherwise
	// find its file closed, which would stop the node.
	closing sync.RWMutex
	wal     *wal.WAL
}

// openWAL opens or creates the log. It fails with ErrDamaged if the newest segment's header is
// damaged.
func openWAL(filer segmentFiler, list segmentList, segmentSize int, log *slog.Logger) (*walLog, error) {
	if err := os.MkdirAll(filer.dir, 0o700); err != nil {
		return nil, err
	}
	if err := syncDir(filepath.Dir(filer.dir)); err != nil {
		return nil, err
	}
	filer.Filer = segment.NewFiler(filer.dir, filer.fs)
	w, err := wal.Open(filer.dir,
		wal.WithSegmentFiler(filer), wal.WithMetaStore(list), wal.WithSegmentSize(segmentSize), wal.WithLogger(hraft.NewLogger(log)))
	if errors.Is(err, wal.ErrCorrupt) {
		return nil, fmt.Errorf("%w: %w", ErrDamaged, err)
	}
	if err != nil {
		return nil, err
	}
	return &walLog{wal: w}, nil
}

// bounds returns the first and the last index, or zeros for an empty log. raft-wal reports a last
// index below the first if its only segment has lost all entries that were not yet deleted.
func (l *walLog) bounds() (first, last uint64, err error) {
	first, firstErr := l.wal.FirstIndex()
	last, lastErr := l.wal.LastIndex()
	if first == 0 || last < first {
		first, last = 0, 0
	}
	return first, last, errors.Join(firstErr, lastErr)
}

// FirstIndex implements raft.LogStore, as do the methods up to DeleteRange.
func (l *walLog) FirstIndex() (uint64, error) {
	l.closing.RLock()
	defer l.closing.RUnlock()
	first, _, err := l.bounds()
	return first, err
}

func (l *walLog) LastIndex() (uint64, error) {
	l.closing.RLock()
	defer l.closing.RUnlock()
	_, last, err := l.bounds()
	return last, err
}

func (l *walLog) GetLog(index uint64, out *raft.Log) (err error) {
	l.closing.RLock()
	defer l.closing.RUnlock()
	first, last, err := l.bounds()
	if err != nil {
		return err
	}
	if first == 0 || index < first || index > last {
		return raft.ErrLogNotFound // raft-wal would return a deleted entry that is still in the newest segment
	}
	defer func() {
		if p := recover(); p != nil { // raft-wal's decoder panics at a number that overflows
			err = fmt.Errorf("decode the entry: %v", p)
		}
	}()
	return l.wal.GetLog(index, out)
}

func (l *walLog) StoreLog(entry *raft.Log) error { return l.StoreLogs([]*raft.Log{entry}) }

func (l *walLog) StoreLogs(logs []*raft.Log) error {
	last, err := l.LastIndex()
	if err == nil && last == 0 {
		err = l.DeleteRange(0, math.MaxUint64-1) // does nothing, except in the case that bounds describes
	}
	if err != nil {
		return err
	}
	return l.wal.StoreLogs(logs)
}

func (l *walLog) DeleteRange(low, high uint64) error {
	l.closing.Lock()
	defer l.closing.Unlock()
	if last, err := l.wal.LastIndex(); err != nil || last == 0 {
		return err // raft-wal would replace the empty segment
	}
	return l.wal.DeleteRange(low, high)
}

// Close closes the segments. It may be called twice.
func (l *walLog) Close() error {
	l.closing.Lock()
	defer l.closing.Unlock()
	return l.wal.Close()
}

var segmentsKey = []byte("tkcoord/segments")

// A segmentList keeps raft-wal's list of segments among a node's values, where it has a checksum and
// changes together with the watermark. raft-wal's own store would be a second bbolt file without
// checksums, and raft-wal deletes all segments if that file is missing.
type segmentList struct{ *watermarkedValues }

// exists reports whether there is a list, which means that the log is in raft-wal.
func (s segmentList) exists() bool { return len(s.values.all()[string(segmentsKey)]) > 0 }

func (s segmentList) remove() error { return s.Set(segmentsKey, nil) }

// verifyFiles fails if dir has a segment that is newer than the list, which raft-wal would delete.
// A segment is listed before it is created, so such a file proves that the list has lost writes.
func (s segmentList) verifyFiles(dir string) error {
	state, err := s.Load(dir)
	if err != nil {
		return err
	}
	files, err := segment.NewFiler(dir, segmentFS{}).List()
	if err != nil && !errors.Is(err, os.ErrNotExist) {
		return fmt.Errorf("list the segments in %s: %w", dir, err)
	}
	for id := range files {
		if id >= state.NextSegmentID {
			return errLostValues(s.values)
		}
	}
	return nil
}

// Load implements types.MetaStore, as do the methods below.
func (s segmentList) Load(string) (state types.PersistentState, err error) {
	if s.exists() {
		err = json.Unmarshal(s.values.all()[string(segmentsKey)], &state)
	}
	return state, err
}

func (s segmentList) CommitState(state types.PersistentState) error {
	text, err := json.Marshal(state)
	if err != nil {
		return err
	}
	return s.Set(segmentsKey, text)
}

func (segmentList) GetStable([]byte) ([]byte, error) { return nil, errors.ErrUnsupported }
func (segmentList) SetStable(_, _ []byte) error      { return errors.ErrUnsupported }
func (segmentList) Close() error                     { return nil }
