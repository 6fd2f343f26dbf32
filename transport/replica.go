package transport

import (
	"errors"
	"fmt"
	"io"
	"log/slog"
	"math"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/raft"
	"github.com/klauspost/compress/zstd"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/transport/internal/hraft"
)

// A Replica is this node's copy of the state machine. It implements raft.FSM as a thin adapter that
// applies entries, updates the cluster clock, and notifies subscribers of changes.
type Replica struct {
	log        *slog.Logger
	clock      *ClusterClock
	proposerID uint64      // id that this process's Proposer writes into its entries
	fatal      func(error) // called when the node must stop
	journal    Journal     // nil if the node has none
	timed      bool        // record when this process's entries are applied; set before the first Apply

	mu          sync.RWMutex // Apply, Restore and Freeze write; queries read
	machine     *fsm.Machine
	initialized bool          // the state machine has a cluster id
	changed     chan struct{} // closed and replaced when policies, alarms, digests or audit records change
	// changes lists the last keptChanges policy changes, newest last.
	changes        []policyChange
	digests        []StateDigest // newest last
	runningDigests int           // the number of digests that are being computed
	times          [keptTimes]applyTimes

	// These fields are atomic because every request reads them, and must not wait for mu while an
	// entry is applied.
	clusterVersion atomic.Uint32          // copy of the state machine's cluster version
	notice         atomic.Pointer[Notice] // replaced at each change
	halted         atomic.Pointer[error]  // why the replica stopped applying entries, or nil

	stateSize atomic.Int64 // uncompressed size in bytes of the snapshot that was last written or restored
	hurry     atomic.Bool  // views do not pause, because the log is waiting for a snapshot
	// waitingViews counts the calls of AwaitRoomForView that wait. Views do not pause meanwhile.
	waitingViews atomic.Int32

	lastChange atomic.Uint64 // index of the last applied entry that was not fsm.Outcome.Routine
	// entriesApplied counts the entries that this process has applied. Unlike the applied index, it does not
	// jump when a snapshot is installed.
	entriesApplied    atomic.Uint64
	lastRestoredAudit atomic.Uint64         // number of the last audit record in the snapshot restored at startup
	agent             atomic.Pointer[Agent] // nil unless the node has a parent

	// waiters holds the queues of the requests that wait for recalls at this node. mu guards it.
	waiters    map[fsm.BudgetID][]*Waiter
	tickets    ticketWatchers
	mailboxes  mailboxes
	keyChanges KeyChangeLog
	// expediteCommit makes the followers learn at once that an entry is committed, if this node is the
	// leader. It must not block. It may be nil, and is set before the first Apply.
	expediteCommit func(index uint64)
	applied        hraft.AppliedIndex
	hashing        sync.WaitGroup
	// pausing is a lock that serializes calls of pause. It is a channel because the virtual time of
	// testing/synctest does not advance while a goroutine waits for a mutex.
	pausing chan struct{}
	closing chan struct{} // closed by StopPacing
}

// A Notice is a copy of the parts of the state that rarely change. It must not be modified.
type Notice struct {
	ClusterID     string // "" until the cluster is initialized
	Recovery      fsm.Recovery
	PolicyVersion uint64
	Rates         clock.Rates // clock rate bounds that holders must assume
	Alarms        []fsm.RaisedAlarm
}

// A policyChange lists the names of the policies that changed in one policy version.
type policyChange struct {
	version uint64
	names   []string
}

// A StateDigest is the digest of this replica's state after an entry.
type StateDigest struct {
	Index  uint64
	Digest string
}

// keptChanges and keptDigests are the numbers of recent policy changes and digests that a Replica
// retains for ChangedSince and DigestAt.
const (
	keptChanges = 64
	keptDigests = 8
)

// NewReplica returns an empty replica. fatal is called once if the log contains an entry that this
// release cannot apply, and must then exit the process. ownID is the id of this process's Proposer:
// the replica builds results only for entries with that id.
func NewReplica(log *slog.Logger, c *ClusterClock, ownID uint64, fatal func(error)) *Replica {
	r := &Replica{
		log:        log,
		clock:      c,
		proposerID: ownID,
		fatal:      fatal,
		machine:    fsm.New(),
		changed:    make(chan struct{}),
		pausing:    make(chan struct{}, 1),
		closing:    make(chan struct{}),
	}
	r.waiters = make(map[fsm.BudgetID][]*Waiter)
	r.notifyChanged()
	return r
}

// errVoid is the result of an entry that Raft appended in a later term than the one in which it was
// proposed. Such an entry is not applied.
var errVoid = errors.New("leadership was lost and regained before raft took the entry")

// Apply implements raft.FSM. It returns an fsm.Outcome, errVoid, or the error with which the
// replica has halted.
func (r *Replica) Apply(l *raft.Log) any {
	if fsm.IsVoid(l.Data, l.Term) {
		r.applied.Advance(l.Index)
		return errVoid
	}
	isOwn := fsm.Proposer(l.Data) == r.proposerID
	t := applyTimes{index: l.Index}
	if isOwn && r.timed {
		t.begun = time.Now()
	}
	r.mu.Lock()
	if err := r.Halted(); err != nil {
		r.mu.Unlock()
		return err
	}
	out, err := applyEntry(r.machine, l, isOwn)
	if err != nil {
		r.halted.Store(&err)
		r.mu.Unlock()
		r.fatal(fmt.Errorf("apply: %w", err))
		return err
	}
	r.announce(out)
	if r.journal != nil {
		r.journal.Append(r.machine.JournalPosition(), out.Now, out.Journal)
	}
	if !out.Routine {
		r.lastChange.Store(l.Index)
	}
	if isOwn && r.timed {
		t.ended = time.Now()
		r.times[l.Index%keptTimes] = t
	}
	r.mu.Unlock()
	r.clock.RecordApplied(out.Now)
	if a := r.agent.Load(); a != nil && isOwn && len(out.Demands) > 0 {
		(*a).RecordDemand(out.Now, out.Demands)
	}
	r.entriesApplied.Add(1)
	r.applied.Advance(l.Index)
	return out
}

// announce notifies subscribers of the outcome of an entry, and starts a digest if the entry
// requested one. r.mu must be held.
func (r *Replica) announce(out fsm.Outcome) {
	r.clusterVersion.Store(uint32(r.machine.ClusterVersion()))
	initialized := r.machine.ClusterID() != "" && !r.initialized
	if initialized {
		r.initialized = true
		r.clock.SetRates(r.machine.Settings().Rates)
	}
	if len(out.ChangedPolicies) > 0 {
		r.changes = append(r.changes, policyChange{r.machine.PolicyVersion(), out.ChangedPolicies})
		if len(r.changes) > keptChanges {
			r.changes = slices.Delete(r.changes, 0, 1)
		}
	}
	if out.DigestDue {
		r.startDigest()
	}
	if len(out.ChangedKeys) > 0 {
		r.announceKeyChanges(out.ChangedKeys)
	}
	if len(out.Pushes)+len(out.Recalls) > 0 {
		r.mailboxes.deliver(out.Pushes, out.Recalls)
	}
	for _, budget := range out.Wakeups {
		r.wakeWaiters(budget)
	}
	// A holder may get its notices from a follower, and a request may wait at one.
	if len(out.ChangedKeys)+len(out.Recalls)+len(out.Wakeups)+len(out.ServedTickets) > 0 && r.expediteCommit != nil {
		r.expediteCommit(r.machine.Index())
	}
	for _, id := range out.ServedTickets {
		r.tickets.wakeTicket(id)
	}
	if out.WakesAllTickets {
		r.tickets.wakeAll()
	}
	if initialized || len(out.ChangedPolicies) > 0 || out.AlarmsChanged || out.Audited {
		r.notifyChanged()
	}
}

// notifyChanged replaces the Notice and wakes the callers of Changed. r.mu must be held once r is
// shared.
func (r *Replica) notifyChanged() {
	m := r.machine
	r.notice.Store(&Notice{
		ClusterID:     m.ClusterID(),
		Recovery:      m.Recovery(),
		PolicyVersion: m.PolicyVersion(),
		Rates:         m.Rates(),
		Alarms:        m.Alarms(),
	})
	close(r.changed)
	r.changed = make(chan struct{})
}

// startDigest hashes the current state in the background, while later entries are applied. r.mu
// must be held.
//
// A replica that replays its log or catches up can reach the next request for a digest long before it has finished the previous
// one. It omits that digest if it lacks the memory for another view.
func (r *Replica) startDigest() {
	if r.runningDigests > 0 && !r.machine.HasRoomForView() {
		return
	}
	r.runningDigests++
	view := r.freeze()
	r.hashing.Go(func() {
		d := StateDigest{view.Index(), view.Digest()}
		r.mu.Lock()
		defer r.mu.Unlock()
		view.Release()
		r.runningDigests--
		r.digests = append(r.digests, d)
		if len(r.digests) > keptDigests {
			r.digests = slices.Delete(r.digests, 0, 1)
		}
		r.notifyChanged()
	})
}

// DigestAt returns the digest of the state at a log index. It returns false if that digest has not
// been computed yet or is no longer retained.
func (r *Replica) DigestAt(index uint64) (string, bool) {
	r.mu.RLock()
	defer r.mu.RUnlock()
	for _, d := range r.digests {
		if d.Index == index {
			return d.Digest, true
		}
	}
	return "", false
}

// Changed returns a channel that is closed when policies, alarms, digests, audit records or the
// cluster's identity change after this call, or when a snapshot is restored.
func (r *Replica) Changed() <-chan struct{} {
	r.mu.RLock()
	defer r.mu.RUnlock()
	return r.changed
}

// ChangedSince returns the current policy version and the names of the policies that changed after
// version. known is false if the replica no longer retains all of those changes.
func (r *Replica) ChangedSince(version uint64) (now uint64, names []string, known bool) {
	r.mu.RLock()
	defer r.mu.RUnlock()
	now = r.machine.PolicyVersion()
	if version == now {
		return now, nil, true
	}
	known = len(r.changes) > 0 && r.changes[0].version <= version+1
	if !known {
		return now, nil, false
	}
	for _, c := range r.changes {
		if c.version > version {
			names = append(names, c.names...)
		}
	}
	slices.Sort(names)
	return now, slices.Compact(names), true
}

// Query calls f with the state machine, and blocks the application of entries until f returns. f
// must be quick, must not modify the machine, and must not retain references into it.
func (r *Replica) Query(f func(*fsm.Machine)) {
	r.mu.RLock()
	defer r.mu.RUnlock()
	f(r.machine)
}

// Freeze returns an immutable view of the current state, in constant time. The caller must pass the
// view to Release when it is done.
func (r *Replica) Freeze() *fsm.View {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.freeze()
}

// Release frees a view that Freeze returned; see fsm.View.Release.
func (r *Replica) Release(v *fsm.View) {
	r.mu.Lock()
	defer r.mu.Unlock()
	v.Release()
}

// freeze returns a view that pauses regularly while it is written or hashed. r.mu must be held.
func (r *Replica) freeze() *fsm.View {
	v := r.machine.Freeze()
	v.Pause = r.pause
	return v
}

// viewPause is the pause after each piece of a view that is written or hashed.
//
// Without pauses, a large state delays all exchanges far more than its CPU usage suggests. The Go
// runtime polls the network when a processor is idle, and otherwise only every 10 ms. If one of two
// processors is hashing and the other is waiting for the disk, each step of an exchange takes those
// 10 ms.
const viewPause = time.Millisecond

// pause sleeps for viewPause, unless the node is closing or in a hurry. Concurrent views pause one
// after another, so that together they use about as much CPU as one view.
func (r *Replica) pause() {
	if r.hurry.Load() || r.waitingViews.Load() > 0 {
		return
	}
	r.pausing <- struct{}{}
	defer func() { <-r.pausing }()
	select {
	case <-r.closing:
	case <-time.After(viewPause):
	}
}

// Snapshot implements raft.FSM. Raft calls it between two entries, and then runs Persist
// concurrently with Apply. It fails after a halt, because the state may then contain a partly
// applied entry.
func (r *Replica) Snapshot() (raft.FSMSnapshot, error) {
	if err := r.Halted(); err != nil {
		return nil, err
	}
	if r.journal != nil {
		r.journal.Checkpoint()
	}
	return &snapshotWriter{view: r.Freeze(), log: r.log, replica: r}, nil
}

// Restore implements raft.FSM. It replaces the state only if the whole snapshot
// could be read and its checksum is right.
func (r *Replica) Restore(in io.ReadCloser) (err error) {
	defer func() { err = errors.Join(err, in.Close()) }()
	m, size, err := readStateAndSize(in)
	if err != nil {
		return fmt.Errorf("restore: %w", err)
	}
	r.stateSize.Store(size)
	r.mu.Lock()
	if r.machine.Index() == 0 {
		r.lastRestoredAudit.Store(m.Audits(math.MaxUint64-1, nil).Last)
	}
	r.machine = m
	if r.journal != nil {
		m.EnableJournal()
		r.journal.SkipTo(m)
	}
	r.clusterVersion.Store(uint32(m.ClusterVersion()))
	r.initialized = m.ClusterID() != ""
	r.clock.SetRates(m.Settings().Rates)
	r.changes = nil
	r.notifyChanged()
	r.tickets.wakeAll()
	r.mailboxes.noteMissedRecalls()
	r.keyChanges.AddLoss()
	r.mu.Unlock()
	r.clock.RecordApplied(m.Now())
	r.applied.Advance(m.Index())
	r.log.Info("restored from snapshot", "index", m.Index(), "clock", int64(m.Now()))
	return nil
}

// ClusterVersion returns the cluster version as of the last applied entry, or 0 if the cluster is
// not initialized.
func (r *Replica) ClusterVersion() fsm.Format { return fsm.Format(r.clusterVersion.Load()) }

// StopPacing removes the pauses from digests and snapshots, so that those in progress finish
// quickly. Call it once, before Raft shuts down.
func (r *Replica) StopPacing() { close(r.closing) }

// Close waits for the digests that are being computed.
func (r *Replica) Close() { r.hashing.Wait() }

// Halted returns why the replica stopped applying, or nil.
func (r *Replica) Halted() error {
	if err := r.halted.Load(); err != nil {
		return *err
	}
	return nil
}

// Notice returns the rarely changing parts of the state, as of the last applied entry. It never
// blocks.
func (r *Replica) Notice() *Notice { return r.notice.Load() }

// Clock returns the state machine's clock: the newest applied stamp.
func (r *Replica) Clock() (now clock.Millis) {
	r.Query(func(m *fsm.Machine) { now = m.Now() })
	return now
}

// A snapshotWriter implements raft.FSMSnapshot by writing a frozen view of the state.
type snapshotWriter struct {
	view    *fsm.View
	log     *slog.Logger
	replica *Replica // releases the view; nil if Release is never called
}

// Persist implements raft.FSMSnapshot.
func (p *snapshotWriter) Persist(sink raft.SnapshotSink) error {
	n, err := p.writeCompressed(sink)
	if err != nil {
		return errors.Join(fmt.Errorf("persist snapshot %s: %w", sink.ID(), err), sink.Cancel())
	}
	if err := sink.Close(); err != nil {
		return fmt.Errorf("persist snapshot %s: %w", sink.ID(), err)
	}
	if p.replica != nil {
		p.replica.stateSize.Store(n)
	}
	p.log.Info("snapshot written", "index", p.view.Index(), "bytes", n)
	return nil
}

// zstdWindowSize is the zstd window size in bytes, which also bounds the block size. Records
// resemble their neighbours, so a larger window would gain little, but it would take megabytes of
// memory and occupy the processor for a millisecond at a time.
const zstdWindowSize = 16 << 10

// writeCompressed writes the view to w, compressed with zstd, and returns the uncompressed size.
func (p *snapshotWriter) writeCompressed(w io.Writer) (int64, error) {
	z, err := zstd.NewWriter(w, zstd.WithEncoderLevel(zstd.SpeedFastest), zstd.WithEncoderConcurrency(1),
		zstd.WithWindowSize(zstdWindowSize))
	if err != nil {
		return 0, err
	}
	n, err := p.view.WriteTo(z)
	return n, errors.Join(err, z.Close())
}

// Release implements raft.FSMSnapshot.
func (p *snapshotWriter) Release() { p.replica.Release(p.view) }
