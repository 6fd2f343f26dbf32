package backup

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"time"

	"github.com/tkcoord/tkcoord/transport"
)

// partialSuffix is the suffix of the files that are still being written.
const partialSuffix = ".partial"

// A PartialFile is a hidden temporary file, which gets its final name once it is complete.
type PartialFile struct{ *os.File }

// CreatePartial creates an empty PartialFile in a directory. The caller must call Discard on the result.
func CreatePartial(dir string) (PartialFile, error) {
	f, err := os.CreateTemp(dir, ".tkcoord.*"+partialSuffix)
	return PartialFile{f}, err
}

// Publish syncs and closes the file, and atomically gives it the name path. Unless overwrite is true, it fails with fs.ErrExist if
// that file exists.
func (f PartialFile) Publish(path string, overwrite bool) error {
	if err := errors.Join(f.Sync(), f.Close()); err != nil {
		return err
	}
	if !overwrite {
		if os.Link(f.Name(), path) == nil { // NB: Unlike Rename, Link never replaces a file.
			return syncDirectory(filepath.Dir(path))
		}
		if _, err := os.Lstat(path); err == nil { // Otherwise the file system does not support hard links.
			return &fs.PathError{Op: "create", Path: path, Err: fs.ErrExist}
		}
	}
	if err := os.Rename(f.Name(), path); err != nil {
		return err
	}
	return syncDirectory(filepath.Dir(path))
}

// PublishSnapshot publishes a snapshot with the given header in its directory, under a name with the current time, and returns its path.
func (f PartialFile) PublishSnapshot(h *transport.BackupHeader) (string, error) {
	name := fmt.Sprintf("%s-%s%s", h.Cluster, time.Now().UTC().Format("20060102T150405.000Z"), snapshotSuffix)
	path := filepath.Join(filepath.Dir(f.Name()), name)
	return path, f.Publish(path, false)
}

// Discard closes the file, and removes its temporary name.
func (f PartialFile) Discard() {
	_ = f.Close()
	_ = os.Remove(f.Name()) // This fails if Publish has renamed the file.
}

// syncDirectory makes a new directory entry durable, on systems that can sync directories.
func syncDirectory(dir string) error {
	d, err := os.Open(dir)
	if err != nil {
		return err
	}
	_ = d.Sync() // Windows and some network file systems do not support this.
	return d.Close()
}
