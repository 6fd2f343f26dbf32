package transport

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"sync/atomic"

	"github.com/hashicorp/raft"

	"github.com/tkcoord/tkcoord/fsm"
)

// verifiedSnapshots is a snapshot store that completes a snapshot only after fsm.Verify has
// accepted it. Completing a snapshot deletes older snapshots and log entries, so one that cannot
// be restored would leave the node without any usable state. This holds for the node's own
// snapshots, for those from the leader, and for that of a recovery.
//
// A snapshot is verified while it is written, which needs memory neither for the snapshot nor for a second copy of the keys.
type verifiedSnapshots struct {
	raft.SnapshotStore
	log *slog.Logger

	failures atomic.Uint64         // snapshots that were discarded
	newest   atomic.Pointer[error] // result of the newest verification; nil before the first
}

// errUnrestorable is wrapped by the error of a snapshot that failed its verification.
var errUnrestorable = errors.New("the snapshot was discarded because it cannot be restored")

// Create implements raft.SnapshotStore.
func (s *verifiedSnapshots) Create(
	v raft.SnapshotVersion, index, term uint64, c raft.Configuration, ci uint64, t raft.Transport,
) (raft.SnapshotSink, error) {
	sink, err := s.SnapshotStore.Create(v, index, term, c, ci, t)
	if err != nil {
		return nil, err
	}
	written, verifier := io.Pipe()
	verified := &verifiedSink{SnapshotSink: sink, store: s, index: index, verifier: verifier, verdict: make(chan error, 1)}
	go func() { // The goroutine ends when the sink is closed or canceled.
		err := decompressState(written, fsm.Verify)
		_, _ = io.Copy(io.Discard, written) // The writer must not block if the verification has ended early.
		verified.verdict <- err
	}()
	return verified, nil
}

// A verifiedSink is a snapshot being written. The caller must call Close or Cancel.
type verifiedSink struct {
	raft.SnapshotSink
	store *verifiedSnapshots
	index uint64

	// verifier passes all bytes that were written to the underlying sink to fsm.Verify, whose result arrives on verdict.
	verifier *io.PipeWriter
	verdict  chan error
	closed   bool
	err      error // of the first Close
}

func (s *verifiedSink) Write(b []byte) (int, error) {
	n, err := s.SnapshotSink.Write(b)
	_, verifierErr := s.verifier.Write(b[:n])
	return n, cmp.Or(err, verifierErr)
}

// Cancel implements raft.SnapshotSink.
func (s *verifiedSink) Cancel() error {
	_ = s.verifier.Close() // Closing a pipe cannot fail.
	return s.SnapshotSink.Cancel()
}

// Close implements raft.SnapshotSink. A second call returns the result of the first.
func (s *verifiedSink) Close() error {
	if s.closed {
		return s.err
	}
	s.closed = true
	_ = s.verifier.Close() // Closing a pipe cannot fail.
	err := <-s.verdict
	s.store.newest.Store(&err)
	if err == nil {
		s.err = s.SnapshotSink.Close()
		return s.err
	}
	s.store.failures.Add(1)
	s.store.log.Error("a new snapshot cannot be restored and was discarded; the log is kept and grows", "index", s.index, "err", err)
	s.err = errors.Join(fmt.Errorf("%w: %w", errUnrestorable, err), s.Cancel())
	return s.err
}
