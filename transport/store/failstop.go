package store

import (
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/raft"
)

// These are the names of the write operations, as passed to Config.Observe and Config.Delay.
const (
	OpStoreLogs   = "store_logs"
	OpDeleteRange = "delete_range"
	OpSet         = "set"
)

// syncsPerSet is the factor by which the deadline of OpSet exceeds that of the other writes. Such a write has two syncs, and may
// wait for the two syncs of the watermark. With the usual deadline, a node whose appends are slow but in time would stop at
// the election that relieves it. The longer deadline costs no service, because a leader does not wait for these writes.
const syncsPerSet = 4

// ErrFailed means that the log or the stable store has failed, in this call or an earlier one. The
// process must be restarted.
var ErrFailed = errors.New("store failed")

// A store is the log and the stable store of one node in one file.
type store interface {
	raft.LogStore
	raft.StableStore
}

// A failStop stops the node when its store fails. It calls fatal once, at the first error or at the
// first write that takes longer than deadline. From then on, every call returns ErrFailed. A
// missing entry or key is not a failure.
//
// It is needed because Raft keeps running with a broken disk, which harms the cluster:
//
//   - A leader whose write hangs stays the leader, because other goroutines send its heartbeats.
//     Nothing commits, no follower starts an election, and Apply and VerifyLeader never return
//     (hashicorp/raft#503).
//   - A node that cannot write keeps winning elections (hashicorp/raft#614).
//   - A follower whose write fails after it has truncated its log remembers a last entry that no
//     longer exists, and a failed read of a committed entry panics.
//
// A timer enforces the deadline of writes. Reads have no deadline: bbolt reads mapped memory, and a
// page fault that never returns stops the whole process, including its timers. Only an external
// health check can detect that.
type failStop struct {
	store    store
	deadline time.Duration
	fatal    func(error)
	observe  func(op string, took time.Duration) // may be nil
	delay    func(op string)                     // may be nil
	now      func() time.Time

	once   sync.Once
	cause  atomic.Pointer[error] // the error that was passed to fatal
	closed atomic.Bool           // errors are no longer fatal, because Raft may still read while the file closes
	writes atomic.Int64          // number of writes in flight
}

// fail calls fatal at the first failure, and always returns the error of that first failure. After
// close, it only wraps err.
func (s *failStop) fail(op string, err error) error {
	if s.closed.Load() {
		return fmt.Errorf("%s after close: %w", op, err)
	}
	s.once.Do(func() {
		cause := fmt.Errorf("%w: %s: %w", ErrFailed, op, err)
		s.cause.Store(&cause)
		s.fatal(cause)
	})
	return s.failed()
}

// failed returns why the store failed, or nil.
func (s *failStop) failed() error {
	if cause := s.cause.Load(); cause != nil {
		return *cause
	}
	return nil
}

// write runs one write under the deadline. A write that completes after its deadline is still
// reported as failed, because the process is exiting and Raft must not rely on the write.
func (s *failStop) write(op string, f func() error) error {
	if err := s.failed(); err != nil {
		return err
	}
	s.writes.Add(1)
	defer s.writes.Add(-1)
	start := s.now()
	var done atomic.Bool
	watchdog := s.watch(op, &done)
	defer func() { // NB: deferred, because a test's disk simulates a crash by ending the goroutine
		done.Store(true)
		watchdog.Stop()
	}()
	if s.delay != nil {
		s.delay(op)
	}
	err := f()
	if s.observe != nil {
		s.observe(op, s.now().Sub(start))
	}
	if err != nil {
		return s.fail(op, err)
	}
	return s.failed()
}

// watch fails the store unless done is set within the deadline. If the timer fires much too late,
// the whole process was paused, for example in a stopped container or a migrated VM. That says
// nothing about the disk, so the write gets a new deadline.
func (s *failStop) watch(op string, done *atomic.Bool) *time.Timer {
	armed, deadline := s.now(), s.deadline
	if op == OpSet {
		deadline *= syncsPerSet
	}
	return time.AfterFunc(deadline, func() {
		late := s.now().Sub(armed) - deadline
		switch {
		case done.Load():
		case late > s.deadline/4:
			s.watch(op, done)
		default:
			_ = s.fail(op, fmt.Errorf("no answer within %v", deadline))
		}
	})
}

// read runs one read, and fails the store if the read returns an error for which notFound is false.
func (s *failStop) read(op string, f func() error, notFound func(error) bool) error {
	if err := s.failed(); err != nil {
		return err
	}
	err := f()
	if err == nil || notFound(err) {
		return err // NB: not wrapped, because Raft compares errors with == and by their text
	}
	return s.fail(op, err)
}

func never(error) bool { return false }

func isLogNotFound(err error) bool { return errors.Is(err, raft.ErrLogNotFound) }

// isKeyNotFound recognizes the error for a missing key by its text, as Raft does, because Raft's
// stores share no sentinel error.
func isKeyNotFound(err error) bool { return err.Error() == "not found" }

// FirstIndex implements raft.LogStore, as do the methods up to DeleteRange.
func (s *failStop) FirstIndex() (index uint64, err error) {
	err = s.read("first_index", func() (err error) { index, err = s.store.FirstIndex(); return err }, never)
	return index, err
}

func (s *failStop) LastIndex() (index uint64, err error) {
	err = s.read("last_index", func() (err error) { index, err = s.store.LastIndex(); return err }, never)
	return index, err
}

func (s *failStop) GetLog(index uint64, out *raft.Log) error {
	return s.read("get_log", func() error { return s.store.GetLog(index, out) }, isLogNotFound)
}

func (s *failStop) StoreLog(l *raft.Log) error { return s.StoreLogs([]*raft.Log{l}) }

func (s *failStop) StoreLogs(logs []*raft.Log) error {
	return s.write(OpStoreLogs, func() error { return s.store.StoreLogs(logs) })
}

func (s *failStop) DeleteRange(low, high uint64) error {
	return s.write(OpDeleteRange, func() error { return s.store.DeleteRange(low, high) })
}

// Set implements raft.StableStore, as do the methods below.
func (s *failStop) Set(key, value []byte) error {
	return s.write(OpSet, func() error { return s.store.Set(key, value) })
}

func (s *failStop) SetUint64(key []byte, value uint64) error {
	return s.write(OpSet, func() error { return s.store.SetUint64(key, value) })
}

func (s *failStop) Get(key []byte) (value []byte, err error) {
	err = s.read("get", func() (err error) { value, err = s.store.Get(key); return err }, isKeyNotFound)
	return value, err
}

func (s *failStop) GetUint64(key []byte) (value uint64, err error) {
	err = s.read("get", func() (err error) { value, err = s.store.GetUint64(key); return err }, isKeyNotFound)
	return value, err
}

// close makes later errors non-fatal. It returns false if a write is hanging. Closing the file
// would then hang too, so the file must stay open until the process exits.
func (s *failStop) close() bool {
	s.closed.Store(true)
	return s.failed() == nil || s.writes.Load() == 0
}
