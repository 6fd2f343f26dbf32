package store

import (
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"runtime/debug"
	"strings"
	"time"

	"github.com/hashicorp/raft"
	raftboltdb "github.com/hashicorp/raft-boltdb/v2"
	"go.etcd.io/bbolt"
	bolterrors "go.etcd.io/bbolt/errors"

	"github.com/tkcoord/tkcoord/internal/mutant"
	"github.com/tkcoord/tkcoord/transport/internal/hraft"
)

// Config says where a node keeps its log, its vote and its snapshots, and
// how slow the disk may be.
type Config struct {
	// Dir is the node's data directory. It is created if it does not exist. Only
	// one process at a time may have it open.
	Dir string

	// Retain is how many snapshots are kept, at least 1. Raft uses an older one
	// only if the newest cannot be read and the log continues from it.
	Retain int

	// Cache is how many of the newest entries are kept in memory, at least 1. The
	// leader reads every entry once per follower, from the file if it is not in
	// the cache. The cache may take Cache times the size of the largest entry: 128
	// entries of 512 KiB are 64 MiB.
	Cache int

	// Deadline is how long one write may take before the node stops. While the
	// leader's disk hangs nothing can be granted, and followers do not notice:
	// such an outage lasts for Deadline and an election. But a volume in a cloud
	// may pause for a second or two, for all nodes at once if they share it. A
	// Deadline below that makes each pause a restart of the cluster.
	Deadline time.Duration

	// Fatal is called once, when the node cannot go on: the store failed, or raft
	// has to read it again. It should end the process, since raft panics without
	// its stable store. Any goroutine may call it.
	Fatal func(error)

	// Observe is called after each write, also a failed one, with how long it
	// took. op is OpStoreLogs, OpDeleteRange or OpSet. It may be nil.
	Observe func(op string, took time.Duration)

	// Delay is called before each write, within its deadline, and may be nil.
	// The fault suite makes disks slow with it.
	Delay func(op string)

	// Open opens the files of the stores. It is OpenFiles, except in tests that
	// keep them in memory.
	Open func(Config) (Disk, error)

	Log *slog.Logger
}

// A Disk holds the files of one node's stores.
type Disk struct {
	Log       LogFile
	Snapshots raft.SnapshotStore
}

// A LogFile holds a log and a vote. After a crash every write that returned is
// there, and one that was interrupted is there as a whole or not at all.
type LogFile interface {
	raft.LogStore
	raft.StableStore
	Close() error
}

// DefaultConfig suits a local disk, and a raft with the given election
// timeout. Deadline is twice that, and at least 5 s for volumes that pause.
func DefaultConfig(dir string, election time.Duration) Config {
	return Config{
		Dir:      dir,
		Retain:   3,
		Cache:    128,
		Deadline: max(2*election, 5*time.Second),
		Fatal:    func(error) {},
		Open:     OpenFiles,
		Log:      slog.New(slog.DiscardHandler),
	}
}

// Validate reports all problems at once.
func (c Config) Validate() error {
	var errs []error
	for _, p := range []struct {
		wrong bool
		text  string
	}{
		{c.Dir == "", "no data directory"},
		{c.Retain < 1, "at least one snapshot must be retained"},
		{c.Cache < 1, "at least one entry must be cached"},
		{c.Deadline <= 0, "the write deadline must be positive"},
		{c.Fatal == nil, "nobody to report a failed store to"},
		{c.Open == nil, "nothing to build the stores on"},
		{c.Log == nil, "no logger"},
	} {
		if p.wrong {
			errs = append(errs, errors.New(p.text))
		}
	}
	return errors.Join(errs...)
}

// A Store holds what raft keeps on disk. A call of raft passes through these
// layers: boundary, a cache of the newest entries, chunkedLog, failStop,
// checksums, the file.
type Store struct {
	Log       raft.LogStore
	Stable    raft.StableStore
	Snapshots raft.SnapshotStore

	file LogFile
	stop *failStop
}

// openTimeout is how long another process may hold the file; bbolt would wait
// for ever, which looks like a node that hangs.
const openTimeout = 2 * time.Second

// Open opens the stores in c.Dir, or creates them. Close undoes it. It
// fails with fsm.ErrOldFormat or fsm.ErrNewFormat, and changes nothing, if
// another version of the program wrote them and this one does not read that.
// It fails with ErrDamaged if the term and the vote cannot be read. Damaged
// entries after the newest snapshot are reported by VerifyLog.
func Open(c Config) (*Store, error) {
	if err := c.Validate(); err != nil {
		return nil, fmt.Errorf("store config: %w", err)
	}
	disk, err := c.Open(c)
	if err != nil {
		return nil, err
	}
	file, err := withChecksums(disk.Log)
	if err != nil {
		return nil, errors.Join(err, disk.Log.Close())
	}
	disk.Log = file
	if err := checkFormats(disk); err != nil {
		return nil, errors.Join(err, disk.Log.Close())
	}
	if err := dropDamagedPrefix(disk, c.Log); err != nil {
		return nil, errors.Join(err, disk.Log.Close())
	}
	s := &Store{file: disk.Log, stop: &failStop{
		store: disk.Log, deadline: c.Deadline, fatal: c.Fatal, observe: c.Observe, delay: c.Delay, now: time.Now,
	}}
	if err := s.assemble(c, disk.Snapshots); err != nil {
		return nil, errors.Join(err, s.Close())
	}
	return s, nil
}

// LogFileName is the name of the file in Config.Dir that holds the log and the vote.
const LogFileName = "raft.db"

// OpenFiles opens the files in c.Dir. It is Config.Open of a real node.
func OpenFiles(c Config) (Disk, error) {
	if err := os.MkdirAll(c.Dir, 0o700); err != nil {
		return Disk{}, err
	}
	dir := filepath.Join(c.Dir, "snapshots") // as raft names it
	if err := removeUnfinished(dir); err != nil {
		return Disk{}, fmt.Errorf("remove unfinished snapshots: %w", err)
	}
	snaps, err := raft.NewFileSnapshotStoreWithLogger(c.Dir, c.Retain, hraft.NewLogger(c.Log))
	if err != nil {
		return Disk{}, fmt.Errorf("open snapshots: %w", err)
	}
	bolt, err := openBolt(filepath.Join(c.Dir, LogFileName))
	if err != nil {
		return Disk{}, fmt.Errorf("open log: %w", err)
	}
	return Disk{Log: bolt, Snapshots: snapshotFiles{snaps, dir}}, nil
}

func (s *Store) assemble(c Config, snaps raft.SnapshotStore) error {
	cached, err := raft.NewLogCache(c.Cache, chunkedLog{s.stop, deleteChunk})
	if err != nil {
		return err
	}
	s.Stable = s.stop
	s.Log, s.Snapshots, err = newBoundary(cached, snaps, func(err error) { _ = s.stop.fail("boundary", err) })
	return err
}

// ErrIncomplete: a part of the data directory is missing, or belongs to another
// node.
var ErrIncomplete = errors.New("the data directory is incomplete")

// ResetAdvice ends the messages about a data directory from which a node cannot start.
const ResetAdvice = "if it cannot be had back, clear the data directory: the node then joins as a new server"

// ErrDamaged: what the disk returns is not what was written. The log cannot be used.
var ErrDamaged = errors.New("the log is damaged")

// openBolt opens the file that holds the log and the vote. It fails with ErrDamaged if its pages
// do not fit together. bbolt panics then, with the file open and locked until the process ends.
//
// The freelist stays in memory. Written with each commit, it makes appends an
// order of magnitude slower once a compaction has freed half of the file; read
// at start it costs a scan of the file, and no safety. The file itself never
// shrinks.
func openBolt(path string) (_ *raftboltdb.BoltStore, err error) {
	defer debug.SetPanicOnFault(debug.SetPanicOnFault(true)) // a file that was cut is a fault of the memory
	defer func() {
		if p := recover(); p != nil {
			err = fmt.Errorf("%w: %v", ErrDamaged, p)
		}
		if errors.Is(err, bolterrors.ErrInvalid) || errors.Is(err, bolterrors.ErrChecksum) ||
			errors.Is(err, bolterrors.ErrVersionMismatch) {
			err = fmt.Errorf("%w: %w", ErrDamaged, err)
		}
	}()
	if err := verifyBoltKeys(path); err != nil {
		return nil, err
	}
	return raftboltdb.New(raftboltdb.Options{
		Path: path,
		BoltOptions: &bbolt.Options{
			NoFreelistSync: true,
			FreelistType:   bbolt.FreelistMapType,
			Timeout:        openTimeout,
		},
		NoSync:                  mutant.Active(mutant.NoSync),
		MsgpackUseNewTimeFormat: true, // both formats are read, this one is smaller
	})
}

// removeUnfinished deletes snapshots that a crash interrupted; raft leaves them
// where they are, each as large as a whole one.
func removeUnfinished(dir string) error {
	entries, err := os.ReadDir(dir)
	if err != nil && !errors.Is(err, os.ErrNotExist) {
		return err
	}
	for _, e := range entries {
		if e.IsDir() && strings.HasSuffix(e.Name(), ".tmp") {
			if err := os.RemoveAll(filepath.Join(dir, e.Name())); err != nil {
				return err
			}
		}
	}
	return nil
}

// Close closes the file. Shut raft down before; reads that it still makes for
// its metrics fail without harm. If a write hangs the file stays open, since
// closing it would hang as well.
func (s *Store) Close() error {
	if !s.stop.close() {
		return s.stop.failed()
	}
	return s.file.Close()
}

// ReadValue returns what the store has under a key, "" if nothing.
func ReadValue(stable raft.StableStore, key []byte) (string, error) {
	v, err := stable.Get(key)
	if err != nil && !isKeyNotFound(err) {
		return "", err
	}
	return string(v), nil
}
