package transport

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"strings"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/transport/store"
)

// ErrNotInspected means that InspectDirectory could not make its copy of a data directory.
var ErrNotInspected = errors.New("the log was not read")

// A DirectoryReport describes the log in a data directory. It is zero if there is no log.
type DirectoryReport struct {
	LastIndex uint64
	Clock     clock.Millis // the cluster clock at LastIndex
	// NotStandalone says why the node cannot run standalone. It is nil if the node can.
	NotStandalone error
}

// InspectDirectory returns the error that would keep the node with this name from starting in dir.
// It neither changes nor locks dir, so the node may be running or starting. If readLog is true, it
// also replays a temporary copy of the log, for which the node should be stopped.
func InspectDirectory(dir, name string, readLog bool) (DirectoryReport, error) {
	if err := checkWritable(nearestExisting(dir)); err != nil {
		return DirectoryReport{}, err
	}
	text, err := os.ReadFile(filepath.Join(dir, identityFile))
	if errors.Is(err, os.ErrNotExist) {
		if _, err := os.Stat(filepath.Join(dir, raftDirectory, store.BoltFileName)); err == nil {
			return DirectoryReport{}, fmt.Errorf("%s: %w: there is a log, and the file %s is missing",
				dir, store.ErrIncomplete, identityFile)
		}
		return DirectoryReport{}, nil
	}
	if err != nil {
		return DirectoryReport{}, err
	}
	if err := parseIdentity(string(text)).checkName(dir, name); err != nil || !readLog {
		return DirectoryReport{}, err
	}
	return replayCopy(dir)
}

// replayCopy opens a copy of a data directory, because opening the stores locks and repairs them.
func replayCopy(dir string) (_ DirectoryReport, err error) {
	temp, err := os.MkdirTemp("", "tkcoord-doctor-")
	if err != nil {
		return DirectoryReport{}, fmt.Errorf("%w: %w", ErrNotInspected, err)
	}
	defer func() { err = errors.Join(err, os.RemoveAll(temp)) }()
	if err := copyDataFiles(dir, temp); err != nil {
		return DirectoryReport{}, err
	}
	s, err := OpenOfflineStore(temp, 0, slog.New(slog.DiscardHandler))
	if err != nil {
		return DirectoryReport{}, renamedError{err, strings.ReplaceAll(err.Error(), temp, dir)}
	}
	return DirectoryReport{s.LastIndex, s.Machine.Now(), cmp.Or(checkAlone(s.id, s.conf), CheckNoParent(s.Machine))}, s.Close()
}

// A renamedError is an error about a copy, with a text that names the original.
type renamedError struct {
	error
	text string
}

func (e renamedError) Error() string { return e.text }
func (e renamedError) Unwrap() error { return e.error }

// copyDataFiles copies the identity and the stores in dir to the empty directory to. It fails if this
// user could not write one of the originals.
func copyDataFiles(dir, to string) error {
	return fs.WalkDir(os.DirFS(dir), ".", func(name string, entry fs.DirEntry, err error) error {
		from := filepath.Join(dir, name)
		top, _, _ := strings.Cut(name, "/")
		if name != "." && top != identityFile && top != raftDirectory || filepath.Base(name) == store.ReserveFileName {
			return nil // Such as lost+found, which only root may read.
		}
		if err := errors.Join(err, checkWritable(from)); err != nil {
			return err
		}
		if info, statErr := os.Stat(from); entry.IsDir() {
			err = os.MkdirAll(filepath.Join(to, name), 0o700)
		} else if statErr == nil && info.IsDir() { // A symbolic link puts the stores on another disk.
			err = os.CopyFS(filepath.Join(to, name), os.DirFS(from))
		} else {
			err = copyFile(from, filepath.Join(to, name))
		}
		if err != nil {
			return fmt.Errorf("%w: %w", ErrNotInspected, err)
		}
		return nil
	})
}

func copyFile(from, to string) error {
	source, err := os.Open(from)
	if err != nil {
		return err
	}
	defer source.Close()
	target, err := os.Create(to)
	if err != nil {
		return err
	}
	_, err = io.Copy(target, source)
	return errors.Join(err, target.Close())
}

// nearestExisting returns path or, if it does not exist, its closest ancestor that does.
func nearestExisting(path string) string {
	for {
		if _, err := os.Stat(path); !errors.Is(err, os.ErrNotExist) || filepath.Dir(path) == path {
			return path
		}
		path = filepath.Dir(path)
	}
}

// MeasureDisk returns how many bytes are available to a node with the data directory dir, including
// its reserve file, and how many it needs besides its snapshots. reserve is NodeConfig.DiskReserve.
// ok is false if the file system cannot be measured.
func MeasureDisk(dir string, reserve int64) (available, needed int64, ok bool) {
	stores := filepath.Join(dir, raftDirectory)
	usage, err := store.MeasureFileSystem(nearestExisting(stores))
	if info, err := os.Stat(filepath.Join(stores, store.ReserveFileName)); err == nil {
		usage.Free += info.Size()
	}
	return usage.Free, reserve + 2*store.MaxGrowth, err == nil
}
