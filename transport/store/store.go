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

// Config specifies where a node stores its log, its vote and its snapshots, and how slow the disk
// may be.
type Config struct {
	// Dir is the directory of the log file and the snapshots, which a node keeps inside its data
	// directory. It is created if it does not exist. Only one process at a time may have it open.
	Dir string

	// Retain is how many snapshots are kept, at least 1. Raft uses an older one
	// only if the newest cannot be read and the log continues from it.
	Retain int

	// Cache is how many of the newest entries are kept in memory, at least 1. The
	// leader reads every entry once per follower, from the file if it is not in
	// the cache. The cache may take Cache times the size of the largest entry: 128
	// entries of 512 KiB are 64 MiB.
	Cache int

	// Deadline is how long one write may take before the node stops. While the leader's disk hangs,
	// nothing can be granted and the followers do not notice, so such an outage lasts for Deadline
	// plus an election. But a cloud volume may pause for a second or two, possibly on all nodes at
	// once. With a shorter Deadline, each such pause would restart the cluster.
	Deadline time.Duration

	// Fatal is called once, from any goroutine, when the node cannot continue, because the store
	// has failed or because Raft must reload it. Fatal should exit the process, since Raft panics
	// without its stable store.
	Fatal func(error)

	// Observe is called after each write, even a failed one, with the duration of the write. op is
	// OpStoreLogs, OpDeleteRange or OpSet. Observe may be nil.
	Observe func(op string, took time.Duration)

	// Delay is called before each write, and counts towards the write's deadline. The fault suite
	// uses it to simulate slow disks. It may be nil.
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

// A LogFile holds a log and a vote. Writes must be durable and atomic: after a crash, every write
// that returned is present, and an interrupted write is either complete or absent.
type LogFile interface {
	raft.LogStore
	raft.StableStore
	Close() error
}

// DefaultConfig returns settings for a local disk and the given Raft election timeout. Deadline is
// twice that timeout, but at least 5 s, to tolerate volumes that pause.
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

// Validate returns an error that lists every invalid setting, or nil.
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
		{c.Fatal == nil, "no Fatal function"},
		{c.Open == nil, "no Open function"},
		{c.Log == nil, "no logger"},
	} {
		if p.wrong {
			errs = append(errs, errors.New(p.text))
		}
	}
	return errors.Join(errs...)
}

// A Store holds Raft's persistent state. The package comment lists the layers between its fields
// and the files.
type Store struct {
	Log       raft.LogStore
	Stable    raft.StableStore
	Snapshots raft.SnapshotStore

	file LogFile
	stop *failStop
}

// openTimeout is how long Open waits for another process to unlock the log file. By default bbolt
// would wait forever, and the node would appear to hang.
const openTimeout = 2 * time.Second

// Open opens or creates the stores in c.Dir. The caller must call Close.
//
// It fails with fsm.ErrOldFormat or fsm.ErrNewFormat, and leaves the log and the complete snapshots
// unchanged, if the stores are in a log format that this release cannot read. It fails with
// ErrDamaged if the term and the vote cannot be read. Damaged entries after the newest snapshot are
// reported by VerifyLog.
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
	snaps, err := raft.NewFileSnapshotStoreWithLogger(c.Dir, c.Retain, hraft.NewLogger(c.Log))
	if err != nil {
		return Disk{}, fmt.Errorf("open snapshots: %w", err)
	}
	bolt, err := openBolt(filepath.Join(c.Dir, LogFileName))
	if err != nil {
		return Disk{}, fmt.Errorf("open log: %w", err)
	}
	// Remove unfinished snapshots only while holding the lock on the log file. Without the lock, they
	// may belong to a running node.
	dir := filepath.Join(c.Dir, "snapshots") // the name that Raft uses
	if err := removeUnfinished(dir); err != nil {
		return Disk{}, errors.Join(fmt.Errorf("remove unfinished snapshots: %w", err), bolt.Close())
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

// ErrIncomplete means that a part of the data directory is missing or belongs to another node.
var ErrIncomplete = errors.New("the data directory is incomplete")

// ResetAdvice is appended to error messages about a data directory from which a node cannot start.
const ResetAdvice = "if it cannot be restored, clear the data directory: the node then joins as a new server"

// ErrDamaged means that the data on disk differs from what was written, so the log cannot be used.
var ErrDamaged = errors.New("the log is damaged")

// openBolt opens the file that holds the log and the vote. It fails with ErrDamaged if the file's
// pages are inconsistent. bbolt panics in that case, and the file stays open and locked until the
// process exits.
//
// The freelist is kept only in memory. Writing it with each commit would make appends an order of
// magnitude slower once a compaction has freed half of the file. Rebuilding it at startup costs a
// scan of the file, and is just as safe. The file never shrinks.
func openBolt(path string) (_ *raftboltdb.BoltStore, err error) {
	// Reading a truncated file through its memory mapping causes a fault, which this turns into a panic.
	defer debug.SetPanicOnFault(debug.SetPanicOnFault(true))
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

// removeUnfinished deletes snapshots that a crash interrupted. Raft never deletes them, and each
// may be as large as a complete snapshot.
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

// Close closes the log file. Shut Raft down first. Reads that Raft still makes for its metrics then
// fail harmlessly. If a write is hanging, the file stays open, because closing it would hang as
// well.
func (s *Store) Close() error {
	if !s.stop.close() {
		return s.stop.failed()
	}
	return s.file.Close()
}

// ReadValue returns the value of key in stable, or "" if the key does not exist.
func ReadValue(stable raft.StableStore, key []byte) (string, error) {
	v, err := stable.Get(key)
	if err != nil && !isKeyNotFound(err) {
		return "", err
	}
	return string(v), nil
}
