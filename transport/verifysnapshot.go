package transport

import (
	"bytes"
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
// Verifying needs memory for the compressed snapshot, but not for a second copy of the keys.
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
	return &verifiedSink{SnapshotSink: sink, store: s, index: index}, nil
}

// A verifiedSink is a snapshot being written.
type verifiedSink struct {
	raft.SnapshotSink
	store *verifiedSnapshots
	index uint64
	// pause is called between pieces of the verification, see fsm.View.Pause. It is nil for a
	// snapshot from the leader or of a recovery, which is verified at full speed.
	pause func()

	// written is a copy of all bytes written to the underlying sink, from which they cannot be read
	// back before the snapshot is complete.
	written bytes.Buffer
	closed  bool
	err     error // of the first Close
}

func (s *verifiedSink) Write(b []byte) (int, error) {
	n, err := s.SnapshotSink.Write(b)
	s.written.Write(b[:n])
	return n, err
}

// Close implements raft.SnapshotSink. A second call returns the result of the first.
func (s *verifiedSink) Close() error {
	if s.closed {
		return s.err
	}
	s.closed = true
	err := decompressState(&s.written, func(state io.Reader) error {
		if s.pause != nil {
			state = pacedReader{state, s.pause}
		}
		return fsm.Verify(state)
	})
	s.written = bytes.Buffer{}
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

// A pacedReader calls pause before each read, and reads at most pacedPiece bytes at once.
type pacedReader struct {
	io.Reader
	pause func()
}

// pacedPiece is about a millisecond of work for fsm.Verify.
const pacedPiece = 64 << 10

func (r pacedReader) Read(b []byte) (int, error) {
	r.pause()
	return r.Reader.Read(b[:min(len(b), pacedPiece)])
}
