package transport

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"math"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/hashicorp/raft"
	"github.com/klauspost/compress/zstd"

	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/transport/internal/ident"
	"github.com/tkcoord/tkcoord/transport/store"
)

// An OfflineStore gives access to the data directory of a node that is not running. The caller must
// close it.
type OfflineStore struct {
	Node      string // node name
	Server    string // name/incarnation
	LastIndex uint64 // last index in the log, or in the newest snapshot
	LastTerm  uint64
	// StopBefore is the index of the first entry that was not applied to Machine, or 0 if all
	// entries were applied.
	StopBefore uint64
	Members    []BackupMember // servers in the node's latest Raft configuration
	// Endpoints maps the names of the other nodes to their last known gRPC addresses.
	Endpoints map[string]string
	// Machine is the state after all entries in the log before StopBefore, including entries that
	// the node did not know to be committed.
	Machine *fsm.Machine
	// SupersededBy is the generation of the cluster that was recovered without this node, or 0 if the
	// node has not met such a cluster.
	SupersededBy uint64

	dir    string
	id     raft.ServerID
	stores *store.Store
	conf   raft.Configuration
	log    *slog.Logger
}

var (
	// ErrNoNode means that the directory contains no node's data.
	ErrNoNode = errors.New("no node has its data there")
	// ErrNodeRunning means that the node, or another process, has the log open.
	ErrNodeRunning = errors.New("the node is running")
	// ErrInUse means that the directory for a new node already contains a node's data.
	ErrInUse = errors.New("it is not empty")
	// ErrCannotStop means that the entry before which a recovery should stop is not in the node's
	// log.
	ErrCannotStop = errors.New("cannot stop before that entry")
)

// OpenOfflineStore reads the data directory of a node that is not running. It makes only those
// changes that the next start of the node would make. It fails with ErrNoNode, ErrNodeRunning or
// store.ErrIncomplete, and with a *store.DamagedEntryError or a *HaltError at an entry that it
// cannot read or apply.
//
// If stopBefore is not 0, the entry with that index and all later ones are not applied.
// OpenOfflineStore fails with ErrCannotStop if the node lacks that entry or the state before it.
func OpenOfflineStore(dir string, stopBefore uint64, log *slog.Logger) (_ *OfflineStore, err error) {
	text, err := os.ReadFile(filepath.Join(dir, identityFile))
	if errors.Is(err, os.ErrNotExist) {
		return nil, fmt.Errorf("%s: %w", dir, ErrNoNode)
	}
	if err != nil {
		return nil, err
	}
	// NB: this is checked first, because opening a missing log would create it.
	if _, err := os.Stat(filepath.Join(dir, raftDirectory, store.BoltFileName)); errors.Is(err, os.ErrNotExist) {
		return nil, fmt.Errorf("%s: %w: %w", dir, store.ErrIncomplete, err)
	} else if err != nil {
		return nil, err
	}
	r := &OfflineStore{dir: dir, log: log, StopBefore: stopBefore}
	if err := r.open(); err != nil {
		return nil, err
	}
	defer func() {
		if err != nil {
			err = errors.Join(err, r.Close())
		}
	}()
	s := r.stores
	hasState, err := raft.HasExistingState(s.Log, s.Stable, s.Snapshots)
	if err != nil {
		return nil, fmt.Errorf("read the log: %w", err)
	}
	identity, err := openIdentity(dir, ident.NodeName(parseIdentity(string(text)).server), s.Stable, hasState)
	if err != nil {
		return nil, err
	}
	if err := s.VerifyComplete(); err != nil {
		return nil, fmt.Errorf("%s: %w", dir, err)
	}
	r.id, r.Server, r.Node = identity.server, string(identity.server), ident.NodeName(identity.server)
	if err := checkNotRecoveredSince(s.Snapshots, stopBefore); err != nil {
		return nil, err
	}
	p, err := replay(s, stopBefore)
	if err != nil {
		return nil, err
	}
	if stopBefore > p.index {
		return nil, fmt.Errorf("%w: the log ends at entry %d", ErrCannotStop, p.index)
	}
	successor, err := store.ReadValue(s.Stable, supersededKey)
	if err != nil {
		return nil, err
	}
	if ident.Supersedes(successor, clusterIdentity(p.machine)) {
		_, r.SupersededBy = ident.SplitCluster(successor)
	}
	r.Endpoints = readEndpoints(dir)
	r.Machine, r.conf, r.LastIndex, r.LastTerm, r.Members = p.machine, p.conf, p.index, p.term, backupMembers(p.conf)
	return r, nil
}

// checkNotRecoveredSince returns ErrCannotStop if the state before the entry stopBefore belongs to an
// earlier generation than the node's newest snapshot. A recovery leaves the older snapshots in place,
// so a repeated recovery would otherwise start from one of them.
func checkNotRecoveredSince(snaps raft.SnapshotStore, stopBefore uint64) error {
	metas, err := snaps.List() // newest first
	if err != nil || stopBefore == 0 || len(metas) == 0 || metas[0].Index < stopBefore {
		return err
	}
	// A snapshot that cannot be read counts as an empty state here. If replay needs it, replay reports the error.
	newest, _ := newestSnapshot(snaps, math.MaxUint64)
	generation := newest.machine.Generation()
	if generation <= 1 {
		return nil
	}
	if older, _ := newestSnapshot(snaps, stopBefore); older.machine.Generation() < generation {
		return fmt.Errorf("%w: the node has already been recovered, and has no state of its generation %d from before that entry",
			ErrCannotStop, generation)
	}
	return nil
}

// open opens the stores. It fails with ErrNodeRunning if another process has them open.
func (r *OfflineStore) open() (err error) {
	c := store.DefaultConfig(filepath.Join(r.dir, raftDirectory), time.Second)
	c.Log, c.Deadline = r.log, time.Hour // offline, a slow write harms no cluster
	r.stores, err = store.Open(c)
	if errors.Is(err, store.ErrLocked) {
		return fmt.Errorf("%w: another process has %s open", ErrNodeRunning, r.dir)
	}
	if err != nil {
		return errors.Join(err, chownToDirOwner(r.dir))
	}
	return nil
}

// ReplayThrough applies the log up to and including an entry to a separate copy of the state, and
// returns the *store.DamagedEntryError or *HaltError of the first entry that fails.
func (r *OfflineStore) ReplayThrough(index uint64) error {
	_, err := replay(r.stores, index+1)
	return err
}

// Close closes the stores and unlocks the data directory. Even reading may have created files, which
// Close gives to the owner of the directory.
func (r *OfflineStore) Close() error { return errors.Join(r.stores.Close(), chownToDirOwner(r.dir)) }

// A replayResult is the state after the last entry of a log.
type replayResult struct {
	index, term uint64 // of the last entry
	machine     *fsm.Machine
	conf        raft.Configuration
}

// replay rebuilds the state from the newest snapshot and the log entries after it. If stopBefore is
// not 0, the commands from that index on are not applied, but their entries still determine the
// last index, the last term and the Raft configuration.
func replay(s *store.Store, stopBefore uint64) (*replayResult, error) {
	stopBefore = cmp.Or(stopBefore, math.MaxUint64)
	first, last, covered, err := s.Bounds()
	if err != nil {
		return nil, err
	}
	p, err := newestSnapshot(s.Snapshots, stopBefore)
	if err != nil {
		return nil, err
	}
	if p.index == 0 && covered > 0 && first != 1 {
		return nil, fmt.Errorf("%w: the node has applied it, and keeps no state from before entry %d", ErrCannotStop, covered)
	}
	for i := p.index + 1; i <= last; i++ {
		l, err := s.ReadEntry(i)
		if err != nil && i < stopBefore {
			return nil, err
		}
		p.index, p.term = i, max(p.term, l.Term)
		switch {
		case err != nil:
		case l.Type == raft.LogConfiguration:
			p.conf = raft.DecodeConfiguration(l.Data)
		case l.Type == raft.LogCommand && i < stopBefore && !fsm.IsVoid(l.Data, l.Term):
			if _, err := applyEntry(p.machine, l, false); err != nil {
				return nil, err
			}
		}
	}
	return p, nil
}

// newestSnapshot restores the newest readable snapshot whose index is less than before. It returns
// an empty state if there is no snapshot with such an index, and an error if there are some but
// none can be read.
func newestSnapshot(snaps raft.SnapshotStore, before uint64) (*replayResult, error) {
	metas, err := snaps.List()
	if err != nil {
		return nil, err
	}
	metas = slices.DeleteFunc(metas, func(m *raft.SnapshotMeta) bool { return m.Index >= before })
	var errs []error
	for _, m := range metas {
		_, in, err := snaps.Open(m.ID)
		if err != nil {
			errs = append(errs, err)
			continue
		}
		state, err := readState(in)
		err = errors.Join(err, in.Close())
		if err == nil {
			return &replayResult{m.Index, m.Term, state, m.Configuration}, nil
		}
		errs = append(errs, fmt.Errorf("snapshot %s: %w", m.ID, err))
	}
	return &replayResult{machine: fsm.New()}, errors.Join(errs...)
}

// readState reads the state from a snapshot.
func readState(in io.Reader) (m *fsm.Machine, err error) {
	m, _, err = readStateAndSize(in)
	return m, err
}

// readStateAndSize is like readState, and also returns the uncompressed size of the state in bytes.
func readStateAndSize(in io.Reader) (m *fsm.Machine, size int64, err error) {
	counted := &countingWriter{w: io.Discard}
	err = decompressState(in, func(state io.Reader) (err error) {
		m, err = fsm.Restore(io.TeeReader(state, counted))
		return err
	})
	return m, counted.n, err
}

// decompressState calls read with the uncompressed state in a snapshot. It turns a panic of read into
// an error.
func decompressState(in io.Reader, read func(io.Reader) error) (err error) {
	defer func() {
		if p := recover(); p != nil {
			err = fmt.Errorf("%w: panic: %v", fsm.ErrSnapshot, p)
		}
	}()
	z, err := zstd.NewReader(in)
	if err != nil {
		return err
	}
	defer z.Close()
	return read(z)
}

func backupMembers(conf raft.Configuration) (all []BackupMember) {
	for _, s := range conf.Servers {
		all = append(all, BackupMember{ServerID: string(s.ID), RaftAddress: string(s.Address), Voter: s.Suffrage == raft.Voter})
	}
	slices.SortFunc(all, func(a, b BackupMember) int { return cmp.Compare(a.ServerID, b.ServerID) })
	return all
}
