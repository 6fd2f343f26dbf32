package store

import (
	"errors"
	"math"
	"os"
	"path/filepath"

	"github.com/hashicorp/raft-wal/segment"
	"github.com/hashicorp/raft-wal/types"
)

// A segmentFiler opens the segments of raft-wal. It handles two cases in which raft-wal's own filer
// leaves the log unusable.
type segmentFiler struct {
	*segment.Filer
	dir       string
	fs        segmentFS
	watermark uint64 // the index when the log was opened
}

// Open implements types.SegmentFiler. A full segment that is missing or has a damaged header is
// opened as one whose entries are all damaged, because the node may not need those entries.
func (f segmentFiler) Open(info types.SegmentInfo) (types.SegmentReader, error) {
	r, err := f.Filer.Open(info)
	if errors.Is(err, os.ErrNotExist) || errors.Is(err, types.ErrCorrupt) {
		return damagedSegment{err}, nil
	}
	return r, err
}

type damagedSegment struct{ err error }

func (s damagedSegment) GetLog(uint64) (*types.PooledBuffer, error) { return nil, s.err }
func (damagedSegment) Close() error                                 { return nil }

// RecoverTail implements types.SegmentFiler.
//
// raft-wal seals a segment in two steps: it appends an index to the file, and then lists the next
// segment. After a crash or a shutdown between the two, or in the middle of the first, it finds the
// index and refuses every append for ever. RecoverTail replaces such a segment by a copy without the
// index, unless entries are missing from it: a damaged file is left as it is.
func (f segmentFiler) RecoverTail(info types.SegmentInfo) (types.SegmentWriter, error) {
	info.MinIndex = info.BaseIndex // a copy needs the deleted entries too, and walLog hides them
	tail, err := f.Filer.RecoverTail(info)
	if err != nil {
		return nil, err
	}
	sealed, _, err := tail.Sealed()
	if err != nil || !sealed || max(tail.LastIndex(), info.BaseIndex-1) < f.watermark {
		return tail, err
	}
	if err := errors.Join(f.copyUnsealed(info, tail), tail.Close()); err != nil {
		return nil, err
	}
	path := filepath.Join(f.dir, segment.FileName(info))
	if err := os.Rename(path+copySuffix, path); err != nil {
		return nil, err
	}
	return f.Filer.RecoverTail(info) // syncs the directory
}

const copySuffix = ".tmp"

// copyUnsealed writes the entries of tail to a segment whose name ends with copySuffix.
func (f segmentFiler) copyUnsealed(info types.SegmentInfo, tail types.SegmentWriter) error {
	var entries []types.LogEntry
	for i := info.BaseIndex; i <= tail.LastIndex(); i++ {
		buf, err := tail.GetLog(i)
		if err != nil {
			return &DamagedEntryError{i, err}
		}
		entries = append(entries, types.LogEntry{Index: i, Data: append([]byte(nil), buf.Bs...)})
		_ = buf.Close() // returns the buffer to a pool
	}
	info.SizeLimit = math.MaxUint32 // so that the copy is not sealed
	w, err := segment.NewFiler(f.dir, segmentFS{syncs: f.fs.syncs, suffix: copySuffix}).Create(info)
	if err != nil {
		return err
	}
	return errors.Join(w.Append(entries), w.Close())
}

// segmentFS is the file system under raft-wal. Unlike raft-wal's own, it creates private files that
// grow with their content; see segmentFile.
type segmentFS struct {
	syncs  *syncCounter
	suffix string // added to the names of new files
}

// ListDir implements types.VFS, as do the methods up to OpenWriter.
func (segmentFS) ListDir(dir string) ([]string, error) {
	entries, err := os.ReadDir(dir)
	names := make([]string, len(entries))
	for i, e := range entries {
		names[i] = e.Name()
	}
	return names, err
}

func (fs segmentFS) Create(dir, name string, _ uint64) (types.WritableFile, error) {
	file, err := os.OpenFile(filepath.Join(dir, name+fs.suffix), os.O_RDWR|os.O_CREATE|os.O_TRUNC, 0o600)
	if err != nil {
		return nil, err
	}
	fs.syncs.add(1)
	if err := syncDir(dir); err != nil {
		return nil, errors.Join(err, file.Close())
	}
	return &segmentFile{File: file, syncs: fs.syncs}, nil
}

// Delete does not sync the directory, because raft-wal deletes a segment again if it reappears.
func (segmentFS) Delete(dir, name string) error {
	if err := os.Remove(filepath.Join(dir, name)); !errors.Is(err, os.ErrNotExist) {
		return err
	}
	return nil
}

func (segmentFS) OpenReader(dir, name string) (types.ReadableFile, error) {
	return os.Open(filepath.Join(dir, name))
}

// OpenWriter syncs the file and its name, because the previous process may have ended before it
// could. Raft takes every entry that it finds for durable.
func (fs segmentFS) OpenWriter(dir, name string) (types.WritableFile, error) {
	file, err := os.OpenFile(filepath.Join(dir, name), os.O_RDWR, 0)
	if err != nil {
		return nil, err
	}
	if err := errors.Join(file.Sync(), syncDir(dir)); err != nil {
		return nil, errors.Join(err, file.Close())
	}
	return &segmentFile{File: file, syncs: fs.syncs, reopened: true}, nil
}

const (
	// growthStep is how many bytes a segment grows at a time.
	growthStep = 256 << 10
	// zeroPage is how many zeros are written at a time. Linux would cache a longer write as one large
	// page, and some file systems would write all of that page at each append.
	zeroPage = 4 << 10
)

// A segmentFile is the segment to which raft-wal appends.
//
// The file is filled with zeros ahead of the appends. Most appends therefore change neither its size
// nor its extents, and their sync does not wait for the file system's journal. Space that is reserved
// with fallocate does not have that effect.
type segmentFile struct {
	*os.File
	syncs    *syncCounter
	size     int64 // unknown while reopened is true
	reopened bool  // the file is from an earlier process, and was not written since
}

// WriteAt appends b. raft-wal always writes at the end of the intact entries.
func (f *segmentFile) WriteAt(b []byte, offset int64) (int, error) {
	if f.reopened {
		// A torn write may have left pieces behind offset. raft-wal does not erase them, and after
		// another restart it would read them as if they followed b.
		if err := errors.Join(f.Truncate(offset), f.Sync()); err != nil {
			return 0, err
		}
		f.size, f.reopened = offset, false
	}
	n, err := f.File.WriteAt(b, offset)
	if end := offset + int64(n); err == nil && end > f.size {
		f.size = end
		err = f.fillStep()
	}
	return n, err
}

// fillStep extends the file with zeros to the next multiple of growthStep.
func (f *segmentFile) fillStep() error {
	zeros := make([]byte, zeroPage)
	for f.size%growthStep != 0 {
		n, err := f.File.WriteAt(zeros[f.size%zeroPage:], f.size)
		if err != nil {
			return err
		}
		f.size += int64(n)
	}
	return nil
}

// Sync makes the content and the size of the file durable.
func (f *segmentFile) Sync() error {
	f.syncs.add(1)
	return syncData(f.File)
}
