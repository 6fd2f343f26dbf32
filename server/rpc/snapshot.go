package rpc

import (
	"bufio"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"google.golang.org/grpc"
)

// snapshotChunkBytes is the maximum amount of data in one SaveSnapshotResponse.
const snapshotChunkBytes = 64 << 10

// SaveSnapshot streams a snapshot of this node's state, after the node has caught up with the
// leader. It serves one caller at a time, because each stream keeps a frozen copy of the state in
// memory.
func (a *Admin) SaveSnapshot(_ *tkcoordv1.SaveSnapshotRequest, stream grpc.ServerStreamingServer[tkcoordv1.SaveSnapshotResponse]) error {
	ctx := stream.Context()
	select {
	case a.saving <- struct{}{}:
		defer func() { <-a.saving }()
	case <-ctx.Done():
		return toStatus(ctx.Err(), "", a.log)
	}
	b, err := a.node.Backup(ctx)
	if err != nil {
		return toStatus(err, leaderAddress(a.node), a.log)
	}
	defer b.Release()
	out := bufio.NewWriterSize(chunkWriter{stream}, snapshotChunkBytes)
	n, err := b.WriteTo(out)
	if err == nil {
		err = out.Flush()
	}
	a.audit.Record(ctx, Change{Action: changeSnapshot, Target: a.node.ID()}, err)
	if ctx.Err() != nil { // The caller has disconnected.
		return toStatus(ctx.Err(), "", a.log)
	}
	if err != nil {
		return toStatus(err, "", a.log)
	}
	a.node.RecordBackup()
	a.log.Info("snapshot saved", "index", b.Header.Index, "bytes", n, "caller", CallerOf(ctx))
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
