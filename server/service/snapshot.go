package service

import (
	"bufio"
	"cmp"
	"context"
	"io"

	"google.golang.org/grpc"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/internal/security/access"
	"github.com/tkcoord/tkcoord/server/internal/incoming"
	"github.com/tkcoord/tkcoord/server/internal/rpcerr"
	"github.com/tkcoord/tkcoord/transport"
)

// snapshotChunkBytes is the maximum amount of data in one SaveSnapshotResponse.
const snapshotChunkBytes = 64 << 10

// SaveSnapshot streams a snapshot of this node's state, after the node has caught up with the leader.
func (a *Admin) SaveSnapshot(_ *tkcoordv1.SaveSnapshotRequest, stream grpc.ServerStreamingServer[tkcoordv1.SaveSnapshotResponse]) error {
	ctx := stream.Context()
	_, _, err := a.writeSnapshot(ctx, chunkWriter{stream})
	if ctx.Err() != nil { // The caller has disconnected.
		return rpcerr.Status(ctx.Err(), "", a.log)
	}
	return a.router.Status(err)
}

// WriteSnapshot writes what Admin.SaveSnapshot would stream to w, and returns the snapshot's header and its size in bytes.
func (s *Services) WriteSnapshot(ctx context.Context, w io.Writer) (transport.BackupHeader, int64, error) {
	return s.Admin.writeSnapshot(incoming.WithCaller(ctx, &incoming.Caller{Identity: access.Identity{Name: "scheduled backup"}}), w)
}

// SetBackupError records the result of the node's latest scheduled backup. The node reports an error as a condition.
func (s *Services) SetBackupError(err error) { s.backupErr.Store(&err) }

// writeSnapshot serves one caller at a time, because each keeps a frozen copy of the state in memory.
func (a *Admin) writeSnapshot(ctx context.Context, w io.Writer) (header transport.BackupHeader, size int64, _ error) {
	select {
	case a.saving <- struct{}{}:
		defer func() { <-a.saving }()
	case <-ctx.Done():
		return header, 0, ctx.Err()
	}
	b, err := a.node.Backup(ctx)
	if err != nil {
		return header, 0, err
	}
	defer b.Release()
	out := bufio.NewWriterSize(w, snapshotChunkBytes)
	size, err = b.WriteTo(out)
	if err == nil {
		err = out.Flush()
	}
	a.audit.Record(ctx, Change{Action: changeSnapshot, Target: a.node.ID()}, err)
	if err := cmp.Or(ctx.Err(), err); err != nil {
		return header, 0, err
	}
	a.node.RecordBackup()
	a.log.Info("snapshot saved", "index", b.Header.Index, "bytes", size, "caller", incoming.CallerOf(ctx))
	return b.Header, size, nil
}

// A chunkWriter sends the bytes that are written to it as messages of at most snapshotChunkBytes.
type chunkWriter struct {
	stream grpc.ServerStreamingServer[tkcoordv1.SaveSnapshotResponse]
}

func (p chunkWriter) Write(b []byte) (int, error) {
	for rest := b; len(rest) > 0; {
		n := min(len(rest), snapshotChunkBytes)
		if err := p.stream.Send(&tkcoordv1.SaveSnapshotResponse{Data: rest[:n]}); err != nil {
			return len(b) - len(rest), err
		}
		rest = rest[n:]
	}
	return len(b), nil
}
