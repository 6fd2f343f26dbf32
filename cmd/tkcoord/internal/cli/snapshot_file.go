package cli

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/server/backup"
	"github.com/tkcoord/tkcoord/transport"
	"google.golang.org/grpc"
)

func errExists(path string) error {
	return hint(fmt.Errorf("%s exists already", path), "--overwrite replaces it")
}

// A downloadedSnapshot is a snapshot that is still in a hidden temporary file.
type downloadedSnapshot struct {
	file backup.PartialFile
	head transport.BackupHeader
	size int64
}

// downloadTimeout bounds the total duration of a download, even one that makes progress.
const downloadTimeout = 24 * time.Hour

// errStalled means that the node stopped sending data.
var errStalled = errors.New("no answer in time")

// downloadSnapshot receives a snapshot into a temporary file in a directory, and verifies it by
// restoring the state from that file. The caller must discard the file of the result.
func downloadSnapshot(ctx context.Context, c *client, dir string) (_ *downloadedSnapshot, err error) {
	file, err := backup.CreatePartial(dir)
	if err != nil {
		return nil, err
	}
	s, f := &downloadedSnapshot{file: file}, file.File
	defer func() {
		if err != nil {
			file.Discard()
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
	return s, nil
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
