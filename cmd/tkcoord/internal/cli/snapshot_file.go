package cli

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/transport"
	"google.golang.org/grpc"
)

func errExists(path string) error {
	return hint(fmt.Errorf("%s exists already", path), "--overwrite replaces it")
}

// A partialSnapshot is a snapshot that is still in a hidden temporary file.
type partialSnapshot struct {
	file *os.File
	head transport.BackupHeader
	size int64
}

// partialSuffix is the suffix of snapshot files that are still being written.
const partialSuffix = ".partial"

// newPartialSnapshot creates an empty temporary file in the directory of path. The caller must call discard on the result.
func newPartialSnapshot(path string) (*partialSnapshot, error) {
	f, err := os.CreateTemp(filepath.Dir(path), "."+filepath.Base(path)+".*"+partialSuffix)
	if err != nil {
		return nil, err
	}
	return &partialSnapshot{file: f}, nil
}

// downloadTimeout bounds the total duration of a download, even one that makes progress.
const downloadTimeout = 24 * time.Hour

// errStalled means that the node stopped sending data.
var errStalled = errors.New("no answer in time")

// downloadSnapshot receives a snapshot into a temporary file in the directory of path, and verifies
// it by restoring the state from that file. The caller must call discard on the result.
func downloadSnapshot(ctx context.Context, c *client, path string) (_ *partialSnapshot, err error) {
	s, err := newPartialSnapshot(path)
	if err != nil {
		return nil, err
	}
	f := s.file
	defer func() {
		if err != nil {
			s.discard()
		}
	}()
	s.size, err = receiveSnapshot(ctx, c, f)
	if err != nil {
		return nil, err
	}
	if err := seekStart(f); err != nil {
		return nil, err
	}
	s.head, _, err = transport.ReadBackup(f)
	if errors.Is(err, fsm.ErrNewFormat) {
		return nil, hint(errors.New("the cluster is newer than this program, which cannot verify its snapshot"), "upgrade tkcoord here")
	}
	if err != nil {
		return nil, hint(fmt.Errorf("the received snapshot is %w", err), "nothing was saved, and no older file was deleted")
	}
	return s, f.Sync()
}

// receiveSnapshot writes a snapshot of the cluster to f. If a node fails during the transfer, the
// download starts over at the next node. The client's timeout applies to each chunk.
func receiveSnapshot(ctx context.Context, c *client, f *os.File) (size int64, err error) {
	idleTimeout := c.timeout
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	stalled := time.AfterFunc(idleTimeout, func() { cancel(errStalled) })
	defer stalled.Stop()
	long := &client{addrs: c.addrs, timeout: downloadTimeout, creds: c.creds, token: c.token, conns: make(map[string]*nodeConn)}
	defer func() { err = errors.Join(err, long.Close()) }()
	size, err = callCluster(ctx, long, retrySafe, func(ctx context.Context, conn grpc.ClientConnInterface) (int64, error) {
		if err := errors.Join(f.Truncate(0), seekStart(f)); err != nil {
			return 0, err
		}
		stream, err := tkcoordv1.NewAdminClient(conn).SaveSnapshot(ctx, &tkcoordv1.SaveSnapshotRequest{})
		if err != nil {
			return 0, err
		}
		n := int64(0)
		for {
			chunk, err := stream.Recv()
			if errors.Is(err, io.EOF) {
				return n, nil
			}
			if err != nil {
				return n, err
			}
			stalled.Reset(idleTimeout)
			w, err := f.Write(chunk.Data)
			n += int64(w)
			if err != nil {
				return n, err
			}
		}
	})
	if err != nil && errors.Is(context.Cause(ctx), errStalled) && errors.Is(err, errInterrupted) {
		err = hint(fmt.Errorf("no node sent anything for %v", idleTimeout), "try a longer --timeout")
	}
	return size, err
}

func seekStart(f *os.File) error {
	_, err := f.Seek(0, io.SeekStart)
	return err
}

// publish atomically gives the file its final name, path. Unless overwrite is set, it fails if that
// file exists.
func (s *partialSnapshot) publish(path string, overwrite bool) error {
	if err := s.file.Close(); err != nil {
		return err
	}
	if !overwrite {
		err := os.Link(s.file.Name(), path) // NB: unlike Rename, Link never replaces a file.
		if errors.Is(err, fs.ErrExist) {
			return errExists(path)
		}
		if err == nil {
			return syncDirectory(filepath.Dir(path))
		}
		if _, err := os.Lstat(path); err == nil { // the file system does not support hard links
			return errExists(path)
		}
	}
	if err := os.Rename(s.file.Name(), path); err != nil {
		return err
	}
	return syncDirectory(filepath.Dir(path))
}

// discard closes and removes the temporary file.
func (s *partialSnapshot) discard() {
	_ = s.file.Close()
	_ = os.Remove(s.file.Name()) // fails if publish has renamed the file
}

// syncDirectory makes a new directory entry durable, on systems that can sync directories.
func syncDirectory(dir string) error {
	d, err := os.Open(dir)
	if err != nil {
		return err
	}
	_ = d.Sync() // not supported on Windows and some network file systems
	return d.Close()
}
