package service

import (
	"bufio"
	"cmp"
	"context"
	"io"
	"time"

	"google.golang.org/grpc"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/server/internal/incoming"
	"github.com/tkcoord/tkcoord/server/internal/rpcerr"
)

// snapshotChunkBytes is the maximum amount of data in one SaveSnapshotResponse.
const snapshotChunkBytes = 64 << 10

// SaveSnapshot streams a snapshot of this node's state, after the node has caught up with the leader.
func (a *Admin) SaveSnapshot(_ *tkcoordv1.SaveSnapshotRequest, stream grpc.ServerStreamingServer[tkcoordv1.SaveSnapshotResponse]) error {
	ctx := stream.Context()
	err := a.writeSnapshot(ctx, chunkWriter{stream})
	if ctx.Err() != nil { // The caller has disconnected.
		return rpcerr.Status(ctx.Err(), "", a.log)
	}
	return a.router.Status(err)
}

// writeSnapshot serves one caller at a time, because each keeps a frozen copy of the state in memory.
func (a *Admin) writeSnapshot(ctx context.Context, w io.Writer) error {
	select {
	case a.saving <- struct{}{}:
		defer func() { <-a.saving }()
	case <-ctx.Done():
		return ctx.Err()
	}
	b, err := a.node.Backup(ctx)
	if err != nil {
		return err
	}
	defer b.Release()
	out := bufio.NewWriterSize(w, snapshotChunkBytes)
	size, err := b.WriteTo(out)
	if err == nil {
		err = out.Flush()
	}
	a.audit.Record(ctx, Change{Action: changeSnapshot, Target: a.node.ID()}, err)
	if err := cmp.Or(ctx.Err(), err); err != nil {
		return err
	}
	a.node.RecordBackup(time.Now())
	a.log.Info("snapshot saved", "index", b.Header.Index, "bytes", size, "caller", incoming.CallerOf(ctx))
	return nil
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
