package store

import (
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"time"

	"github.com/hashicorp/raft"
)

// Config specifies where a node stores its log, its vote and its snapshots, and how slow the disk
// may be.
type Config struct {
	// Dir is the directory of the log and the snapshots, which a node keeps inside its data
	// directory. It is created if it does not exist. Only one process at a time may have it open.
	Dir string

	// Backend stores the entries of a new log. A log that has had entries stays in its
	// backend. If Backend is "", an existing log keeps its backend, and a new one gets WAL.
	Backend Backend

	// SegmentSize is the size in bytes at which WAL begins a new file. Space is freed in whole files, so
	// up to that many bytes of deleted entries remain on disk. A new file costs three syncs.
	SegmentSize int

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
	// once. With a shorter Deadline, each such pause would restart the cluster. A write to the
	// stable store may take four times as long; see syncsPerSet.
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

	// beforeSync is called before each sync of a segment and each transaction of bbolt. Tests use it to
	// copy the files as a crash would leave them.
	beforeSync func()
}

// A Disk holds the files of one node's stores.
type Disk struct {
	Log       LogFile
	Snapshots raft.SnapshotStore

	// Watermark returns the index that the log or the newest snapshot must reach, because the entries up
	// to it were durably stored. Syncs implements Store.Syncs. Both are nil for a disk in memory.
	Watermark, Syncs func() uint64
	// Usage measures the file system that holds the files. If it is nil, space is not watched.
	Usage func() (Usage, error)

	inBolt bool // the entries are in the bbolt file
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
		Dir:         dir,
		Retain:      3,
		Cache:       128,
		SegmentSize: MaxGrowth,
		Deadline:    max(2*election, 5*time.Second),
		Fatal:       func(error) {},
		Open:        OpenFiles,
		Log:         slog.New(slog.DiscardHandler),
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
		{!slices.Contains([]Backend{"", WAL, BoltDB}, c.Backend), fmt.Sprintf("unknown log store %q", c.Backend)},
		{c.SegmentSize < 1 || c.SegmentSize > 1<<30, "the segment size must be between 1 byte and 1 GiB"},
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
	Sizes     *Sizes // of the entries in Log
	Space     *Space // of the file system

	file         LogFile
	stop         *failStop
	meter        speedMeter
	uncheckedLog raft.LogStore      // Log without its spaceCheckedLog
	snapshots    raft.SnapshotStore // Disk.Snapshots

	watermark, syncs func() uint64 // see Disk; may be nil
}

// Open opens or creates the stores in c.Dir. The caller must call Close.
//
// It fails with fsm.ErrOldFormat or fsm.ErrNewFormat, and leaves the log and the complete snapshots
// unchanged, if the stores are in a log format that this release cannot read. It fails with
// ErrDamaged if the term and the vote cannot be read. Damaged or lost entries after the newest snapshot
// are reported by VerifyLog.
func Open(c Config) (*Store, error) {
	if err := c.Validate(); err != nil {
		return nil, fmt.Errorf("store config: %w", err)
	}
	disk, err := c.Open(c)
	if err != nil {
		return nil, err
	}
	disk.Log = checksummedFile{ChecksummedLog(disk.Log), disk.Log, disk.Log}
	if err := checkFormats(disk); err != nil {
		return nil, errors.Join(err, disk.Log.Close())
	}
	if err := dropDamagedPrefix(disk, c.Log); err != nil {
		return nil, errors.Join(err, disk.Log.Close())
	}
	s := &Store{file: disk.Log, watermark: disk.Watermark, syncs: disk.Syncs, stop: &failStop{
		store: disk.Log, deadline: c.Deadline, fatal: c.Fatal, observe: c.Observe, delay: c.Delay, now: time.Now,
	}}
	s.Space, s.snapshots = newSpace(c.Dir, disk.Usage), disk.Snapshots
	if disk.inBolt {
		s.Space.slack = boltSlack
	}
	if err := s.assemble(c, disk.Snapshots); err != nil {
		return nil, errors.Join(err, s.Close())
	}
	return s, nil
}

func (s *Store) assemble(c Config, snaps raft.SnapshotStore) error {
	s.meter.LogStore = s.stop
	cached, err := raft.NewLogCache(c.Cache, chunkedLog{&s.meter, deleteChunk})
	if err != nil {
		return err
	}
	s.Sizes, err = measureLog(s.file)
	if err != nil {
		return err
	}
	s.uncheckedLog, snaps, err = newBoundary(sizedLog{cached, s.Sizes}, snaps, func(err error) { _ = s.stop.fail("boundary", err) })
	s.Log = &spaceCheckedLog{LogStore: s.uncheckedLog, space: s.Space}
	s.Stable, s.Snapshots = spaceCheckedStable{s.stop, s.Space}, spaceCheckedSnapshots{snaps, s.Space}
	return err
}

// ErrIncomplete means that a part of the data directory is missing or belongs to another node.
var ErrIncomplete = errors.New("the data directory is incomplete")

// ErrLocked means that another process has the data directory open.
var ErrLocked = errors.New("its file is locked")

// ResetAdvice is the advice for a member of a cluster that cannot use its data directory.
const ResetAdvice = "if it cannot be restored, clear the data directory: the node then joins as a new server"

// ErrDamaged means that the data on disk differs from what was written, so the log cannot be used.
var ErrDamaged = errors.New("the log is damaged")

// Syncs returns how often the log and the stable store have synced a file or a directory in order to
// write. It does not count the syncs of snapshots.
func (s *Store) Syncs() uint64 {
	if s.syncs == nil {
		return 0
	}
	return s.syncs()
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

// UndoPartialBootstrap resets the term if a crash or a full disk has interrupted raft.BootstrapCluster, which saves the term 1 before it
// writes the first entry. Raft would neither bootstrap such a store again nor elect a leader. No vote is forgotten, because the first
// election has the term 2. Raft must not be running.
func (s *Store) UndoPartialBootstrap() error {
	term, err := s.Stable.GetUint64([]byte(currentTermKey))
	if err != nil && !isKeyNotFound(err) {
		return err
	}
	if term != 1 {
		return nil
	}
	_, last, covered, err := logBounds(s.Log, s.Snapshots)
	if err != nil || last > 0 || covered > 0 {
		return err
	}
	return s.Stable.Set([]byte(currentTermKey), make([]byte, 8)) // SetUint64 refuses to lower the term.
}

// ReadValue returns the value of key in stable, or "" if the key does not exist.
func ReadValue(stable raft.StableStore, key []byte) (string, error) {
	v, err := stable.Get(key)
	if err != nil && !isKeyNotFound(err) {
		return "", err
	}
	return string(v), nil
}
