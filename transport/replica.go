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

// A Replica is the state machine of this node as raft sees it: a thin adapter
// that applies entries, notes the cluster clock, and tells others what changed.
type Replica struct {
	log        *slog.Logger
	clock      *ClusterClock
	proposerID uint64      // proposer number of this process
	fatal      func(error) // the node must stop
	timed      bool        // the entries of this process; set before anything is applied

	mu          sync.RWMutex // Apply, Restore and Freeze write; queries read
	machine     *fsm.Machine
	initialized bool          // the cluster has its identity
	changed     chan struct{} // closed at the next change that subscribers care about
	changes     []policyChange
	served      chan struct{} // closed when a ticket next gets its permits
	digests     []StateDigest // newest last
	times       [keptTimes]applyTimes

	// For those who ask at each call and must not wait while an entry is applied.
	clusterVersion atomic.Uint32          // the machine's
	notice         atomic.Pointer[Notice] // of the last change
	halted         atomic.Pointer[error]  // why no entry is applied any more

	firstAudit atomic.Uint64         // see FirstAudit
	agent      atomic.Pointer[Agent] // nil unless the node has a parent

	recalls   chan fsm.Recall // see Recalls
	mailboxes mailboxes
	applied   hraft.AppliedIndex
	hashing   sync.WaitGroup
	pausing   chan struct{} // full during a pause; not a mutex, since virtual time stands while somebody waits for one
	closing   chan struct{} // closed when the node closes, see pause
}

// A Notice is what seldom changes in the state. It is for reading only.
type Notice struct {
	ClusterID     string // "" before the cluster has begun
	Recovery      fsm.Recovery
	PolicyVersion uint64
	Rates         clock.Rates // that holders must assume
	Alarms        []fsm.RaisedAlarm
}

// A policyChange names what one version of the policies changed.
type policyChange struct {
	version uint64
	names   []string
}

// A StateDigest is the digest of this replica's state after an entry.
type StateDigest struct {
	Index  uint64
	Digest string
}

// Kept for those who ask a little late.
const (
	keptChanges = 64
	keptDigests = 8
)

// NewReplica returns an empty replica. fatal is called once if the log holds an
// entry that this version cannot apply; the process must then end.
func NewReplica(log *slog.Logger, c *ClusterClock, ownID uint64, fatal func(error)) *Replica {
	r := &Replica{
		log:        log,
		clock:      c,
		proposerID: ownID,
		fatal:      fatal,
		machine:    fsm.New(),
		changed:    make(chan struct{}),
		served:     make(chan struct{}),
		pausing:    make(chan struct{}, 1),
		closing:    make(chan struct{}),
	}
	r.recalls = make(chan fsm.Recall, maxQueuedRecalls)
	r.notifyChanged()
	return r
}

// errVoid is the answer to an entry that raft put into the log in a later term
// than it was proposed in. It was not applied.
var errVoid = errors.New("leadership was lost and regained before raft took the entry")

// Apply implements raft.FSM. Its answer is an fsm.Outcome, errVoid, or another error
// when the replica has halted.
func (r *Replica) Apply(l *raft.Log) any {
	if fsm.IsVoid(l.Data, l.Term) {
		r.applied.Advance(l.Index)
		return errVoid
	}
	ownID := fsm.Proposer(l.Data) == r.proposerID
	t := applyTimes{index: l.Index}
	if ownID && r.timed {
		t.begun = time.Now()
	}
	r.mu.Lock()
	if err := r.Halted(); err != nil {
		r.mu.Unlock()
		return err
	}
	out, err := applyEntry(r.machine, l, ownID)
	if err != nil {
		r.halted.Store(&err)
		r.mu.Unlock()
		r.fatal(fmt.Errorf("apply: %w", err))
		return err
	}
	r.announce(out)
	if ownID && r.timed {
		t.ended = time.Now()
		r.times[l.Index%keptTimes] = t
	}
	r.mu.Unlock()
	r.clock.RecordApplied(out.Now)
	if a := r.agent.Load(); a != nil && ownID && len(out.Demands) > 0 {
		(*a).RecordDemand(out.Now, out.Demands)
	}
	r.applied.Advance(l.Index)
	return out
}

// announce wakes subscribers and starts a digest that is due. mu is held.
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
	if len(out.Pushes) > 0 {
		r.mailboxes.deliver(out.Pushes)
	}
	for _, recall := range out.Recalls {
		select {
		case r.recalls <- recall:
		default: // A request that waits for the credits repeats the recall.
		}
	}
	if out.TicketServed {
		r.notifyServed()
	}
	if initialized || len(out.ChangedPolicies) > 0 || out.AlarmsChanged || out.Audited {
		r.notifyChanged()
	}
}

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

func (r *Replica) notifyServed() {
	close(r.served)
	r.served = make(chan struct{})
}

// maxQueuedRecalls bounds the recalls that wait in the channel of Recalls.
const maxQueuedRecalls = 4096

// Recalls returns the channel with the recalls of the applied entries, for one receiver.
// Recalls are dropped while the channel is full.
func (r *Replica) Recalls() <-chan fsm.Recall { return r.recalls }

// Served returns a channel that is closed when a ticket gets its permits after this call.
func (r *Replica) Served() <-chan struct{} {
	r.mu.RLock()
	defer r.mu.RUnlock()
	return r.served
}

// startDigest hashes the state as it is now, beside later entries. mu is held.
func (r *Replica) startDigest() {
	view := r.freeze()
	r.hashing.Go(func() {
		d := StateDigest{view.Index(), view.Digest()}
		r.mu.Lock()
		defer r.mu.Unlock()
		view.Release()
		r.digests = append(r.digests, d)
		if len(r.digests) > keptDigests {
			r.digests = slices.Delete(r.digests, 0, 1)
		}
		r.notifyChanged()
	})
}

// DigestAt returns the digest computed at an index.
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

// Changed returns a channel that is closed when policies, alarms, digests, audit
// records or the cluster's identity change after this call.
func (r *Replica) Changed() <-chan struct{} {
	r.mu.RLock()
	defer r.mu.RUnlock()
	return r.changed
}

// ChangedSince returns the names of the policies that changed after a version,
// and the version now. If that is too long ago, known is false.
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

// Query calls f with the machine while nothing is applied. f may only read,
// must be quick, and must not keep the machine or parts of it.
func (r *Replica) Query(f func(*fsm.Machine)) {
	r.mu.RLock()
	defer r.mu.RUnlock()
	f(r.machine)
}

// Freeze returns a view of the state as it is now, in constant time. Call Release when it is read.
func (r *Replica) Freeze() *fsm.View {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.freeze()
}

// Release ends a view, see fsm.View.Release.
func (r *Replica) Release(v *fsm.View) {
	r.mu.Lock()
	defer r.mu.Unlock()
	v.Release()
}

// freeze returns a view that is written and hashed at leisure. mu is held.
func (r *Replica) freeze() *fsm.View {
	v := r.machine.Freeze()
	v.Pause = r.pause
	return v
}

// viewPause is the pause after each piece of a view that is written or hashed.
//
// Without pauses a large state delays all exchanges by much more than its share of the
// processors. The Go runtime looks for messages from the network when a processor is
// idle, and else only every 10 ms. If one of two processors hashes and the other waits
// for the disk, each step of an exchange takes that long.
const viewPause = time.Millisecond

// pause lets others have the processor, unless the node closes. Several views pause one after the other, so that together
// they take about as much of it as one.
func (r *Replica) pause() {
	r.pausing <- struct{}{}
	defer func() { <-r.pausing }()
	select {
	case <-r.closing:
	case <-time.After(viewPause):
	}
}

// Snapshot implements raft.FSM. Raft calls it between two entries; Persist then
// runs beside Apply. It fails after a halt, when the state may have half of an entry.
func (r *Replica) Snapshot() (raft.FSMSnapshot, error) {
	if err := r.Halted(); err != nil {
		return nil, err
	}
	return &snapshotWriter{view: r.Freeze(), log: r.log, replica: r}, nil
}

// Restore implements raft.FSM. It replaces the state only if the whole snapshot
// could be read and its checksum is right.
func (r *Replica) Restore(in io.ReadCloser) (err error) {
	defer func() { err = errors.Join(err, in.Close()) }()
	m, err := readState(in)
	if err != nil {
		return fmt.Errorf("restore: %w", err)
	}
	r.mu.Lock()
	if r.machine.Index() == 0 {
		r.firstAudit.Store(m.Audits(math.MaxUint64-1, nil).Last)
	}
	r.machine = m
	r.clusterVersion.Store(uint32(m.ClusterVersion()))
	r.initialized = m.ClusterID() != ""
	r.clock.SetRates(m.Settings().Rates)
	r.changes = nil
	r.notifyChanged()
	r.notifyServed()
	r.mu.Unlock()
	r.clock.RecordApplied(m.Now())
	r.applied.Advance(m.Index())
	r.log.Info("restored from snapshot", "index", m.Index(), "clock", int64(m.Now()))
	return nil
}

// ClusterVersion returns the level of the cluster as far as this replica has applied the log,
// 0 while there is no cluster.
func (r *Replica) ClusterVersion() fsm.Format { return fsm.Format(r.clusterVersion.Load()) }

// StopPacing makes digests and snapshots under way end soon: they pause no more. Call it
// once, before raft shuts down.
func (r *Replica) StopPacing() { close(r.closing) }

// Close waits for digests under way.
func (r *Replica) Close() { r.hashing.Wait() }

// Halted returns why the replica stopped applying, or nil.
func (r *Replica) Halted() error {
	if err := r.halted.Load(); err != nil {
		return *err
	}
	return nil
}

// Notice returns what was last applied of what it has.
func (r *Replica) Notice() *Notice { return r.notice.Load() }

// Clock returns the state machine's clock: the newest applied stamp.
func (r *Replica) Clock() (now clock.Millis) {
	r.Query(func(m *fsm.Machine) { now = m.Now() })
	return now
}

// A snapshotWriter streams one frozen view into a snapshot file.
type snapshotWriter struct {
	view    *fsm.View
	log     *slog.Logger
	replica *Replica // nil if the view is not to be released
}

// Persist implements raft.FSMSnapshot.
func (p *snapshotWriter) Persist(sink raft.SnapshotSink) error {
	if verified, ok := sink.(*verifiedSink); ok {
		verified.pause = p.view.Pause
	}
	n, err := p.writeCompressed(sink)
	if err != nil {
		return errors.Join(fmt.Errorf("persist snapshot %s: %w", sink.ID(), err), sink.Cancel())
	}
	if err := sink.Close(); err != nil {
		return fmt.Errorf("persist snapshot %s: %w", sink.ID(), err)
	}
	p.log.Info("snapshot written", "index", p.view.Index(), "bytes", n)
	return nil
}

// zstdWindowSize is the window of zstd in bytes, and so its block. Records resemble their neighbours, so a larger one
// gains little. It takes megabytes of memory, and the processor for a millisecond at a time.
const zstdWindowSize = 16 << 10

// writeCompressed returns the size before compression.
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
