package fsm

import (
	"fmt"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// A Machine holds the replicated state. It is not safe for concurrent use, except that Test and
// Forecast may run concurrently with each other. Another goroutine may read a View (see Freeze)
// while the machine applies entries.
//
// Invariant: CheckConsistency returns nil, and the cluster clock never decreases except in a
// recovery.
type Machine struct {
	state
	// tables holds the same specs as the package variable tables. Functions that a tableSpec refers
	// to must use this field, because using the variable would be an initialization cycle.
	tables []anyTable
	// keyedTables are the tables whose records are the counts of keys.
	keyedTables []sized

	// sweepsOnDemand is true for a machine from NewUnreplicated.
	sweepsOnDemand bool

	// The next three fields are derived from state.

	// names maps each ID that a policy owns (see policyState.ids) to the policy's name.
	names map[uint32]string
	// orphans counts the per-key state records whose ID no longer belongs to a policy, by ID.
	orphans map[uint32]int
	// mayBeReopening is false if no policy has isRestoring set.
	mayBeReopening bool

	// hasDeferredEdits is true if a table has edits that it has not applied to all records. Replicas may differ in it.
	hasDeferredEdits bool

	// The remaining fields are valid only while an entry is applied.

	// isApplying is false between entries.
	isApplying bool
	// visitedHolders counts the entry's visits of holders by policy ID; see mayVisitHolders.
	visitedHolders map[uint32]int
	// format is the entry's log format, which selects the rules for its commands.
	format Format
	// term is the Raft term of the leader that proposed the entry, from Batch.Term. It is 0 if the
	// proposer set none.
	term uint64
	// wantResults is true if the caller of Apply needs the results. Only the node that proposed the
	// entry does. During an Idempotent, a Sequenced or a RegionExchange it is true on every replica,
	// because their results affect the replicated state.
	wantResults bool
	// outcome accumulates the value that Apply returns.
	outcome Outcome
	// commands reads the commands of the entry that have not been executed yet.
	commands reader
	// position is the index of the current command within the entry.
	position int
	// newKeys is roughly the number of the entry's attempts to create a per-key record, whether or
	// not they succeeded. The sweep does more work when it is high.
	newKeys int
	// sweepEffort is EntriesPerSweep if the entry has a Sweep command, and otherwise 1, or 0 if
	// sweepsOnDemand is true.
	sweepEffort int
	// keyBuf is the buffer that Machine.tableKey returns.
	keyBuf  []byte
	scratch scratch
	journal journalRecorder
	// previousIndex is the index of the entry that was applied before this one.
	previousIndex uint64
}

// state is the replicated state, together with the data that the engines derive from it. A View
// holds a frozen copy.
type state struct {
	// clusterVersion is the newest format that may appear in the log, or 0 before Bootstrap.
	clusterVersion Format
	// index is the Raft index of the last applied entry.
	index uint64
	// now is the cluster clock, in Unix ms.
	now clock.Millis
	// clusterID is empty before Bootstrap.
	clusterID string
	secret    Secret
	recovery  Recovery
	settings  Settings
	// recoveredGeneration and recoveredIndex are those of the state from which the latest recovery has started, or 0.
	recoveredGeneration, recoveredIndex uint64
	// nextHolder is the holder ID for the next new session.
	nextHolder escrow.HolderID
	// nextPolicy is the next ID that Machine.newID assigns to a policy; see policyState.ids.
	nextPolicy uint32
	// policyVersion increases with every change to the policies, and with every recovery.
	policyVersion uint64
	// policyRemovedAt is when the sweep last removed a deleted policy, on the cluster clock. It is
	// 0 if the sweep has removed none since Bootstrap or the most recent recovery. The windows of a
	// newly created policy start no earlier, because it may reuse the removed policy's name.
	policyRemovedAt clock.Millis
	// sweepCursor is the shard that the sweep visits next.
	sweepCursor uint32
	review      review
	// holdsExtendedAt is when Machine.extendHoldsForHomes has last extended the recovery holds, on the cluster clock, or 0.
	holdsExtendedAt clock.Millis
	// token is at least the highest number that was issued as a permit's fencing token or as a
	// concurrency share's generation. Both come from this one counter, which a recovery advances.
	token uint64
	// signOuts lists the latest SignOut of each caller, oldest first. Views share the slice, so it is never modified.
	signOuts []signOut
	// gaps says when all policies may have missed usage; see policy_gaps.go.
	gaps     usageGaps
	alarms   []RaisedAlarm
	policies *cow.Table[policyState] // by name
	engines
}

// scratch is memory that the machine reuses between commands, to avoid allocations.
type scratch struct {
	charging     charging            // the current Charge; see Machine.newCharging
	ahead        reader              // the reader that readAhead uses
	decisionSlab []strategy.Decision // unused memory for allocDecisions
	result       Result              // receives results that the caller does not need

}

// The number of shards in each table.
const (
	budgetShards = 4096 // for budgets, rate states, accounts and escrows
	edgeShards   = 1024 // for sessions, stored responses and the concurrency engine's tables
	policyShards = 256
	auditShards  = 64
)

// New returns an uninitialized machine. The first command that it applies must be a Bootstrap.
func New() *Machine {
	m := &Machine{
		names:   make(map[uint32]string),
		orphans: make(map[uint32]int),
		tables:  tables[:],
		state:   state{nextHolder: 1, nextPolicy: 1},
	}
	m.engines = newEngines(m)
	for _, t := range tables {
		t.open(&m.state)
		t.reportSizes(&m.state, &m.bounds)
	}
	m.listKeyedTables()
	return m
}

// NewUnreplicated is like New, for a machine that is no replica and gets one request in each entry, as in a
// replay of recorded traffic. The sweep after each entry would take most of its time, so it sweeps only
// in proportion to new keys, and after a Sweep command.
func NewUnreplicated() *Machine {
	m := New()
	m.sweepsOnDemand = true
	return m
}

// listKeyedTables recomputes m.keyedTables. Call it whenever a table has been opened.
func (m *Machine) listKeyedTables() {
	m.keyedTables = nil
	for _, t := range m.tables {
		if t.tableHooks().hasCounts() {
			m.keyedTables = append(m.keyedTables, t.asSized(&m.state))
		}
	}
}

// Now returns the cluster clock as of the last applied entry, in Unix ms.
func (m *Machine) Now() clock.Millis { return m.now }

// Index returns the index of the last applied entry.
func (m *Machine) Index() uint64 { return m.index }

// ClusterID returns the cluster's ID, or "" before Bootstrap.
func (m *Machine) ClusterID() string { return m.clusterID }

// Settings returns the cluster's settings, or zero before Bootstrap.
func (m *Machine) Settings() Settings { return m.settings }

// Apply executes the log entry with the given Raft index, which must be greater than the index of
// the last applied entry. The caller must skip entries for which IsVoid returns true.
// Outcome.Results is filled in only if results is true; followers do not need it.
//
// Every error wraps ErrHalt. It means that the entry is corrupt, has an index that is not above
// Machine.Index, precedes Bootstrap, or has a format that this release cannot read or that is above
// the cluster version. The replica must then stop, because it would otherwise diverge from the
// others.
func (m *Machine) Apply(index uint64, entry []byte, results bool) (Outcome, error) {
	h, r, err := openEntry(entry)
	if err != nil {
		return Outcome{}, fmt.Errorf("%w: entry %d: %w", ErrHalt, index, err)
	}
	if index <= m.index {
		return Outcome{}, fmt.Errorf("%w: entry %d comes after %d", ErrHalt, index, m.index)
	}
	if err := m.checkClusterVersion(h, r); err != nil {
		return Outcome{}, fmt.Errorf("%w: entry %d: %w", ErrHalt, index, err)
	}
	m.previousIndex = m.index
	m.index, m.format, m.term, m.wantResults, m.newKeys = index, h.format, h.term, results, 0
	m.isApplying = true
	defer func() { m.isApplying = false }()
	m.visitedHolders = nil
	m.sweepEffort = 1
	if m.sweepsOnDemand {
		m.sweepEffort = 0
	}
	// Reuse the previous entry's inner reader, to avoid an allocation.
	r.inner = m.commands.inner
	m.outcome, m.commands = Outcome{Index: index, Routine: h.count > 0}, r
	m.advanceClock(h.stamp)
	for _, t := range tables {
		t.beginEntry(&m.state)
	}
	m.concurrency.beginEntry()
	m.expireRecords(h.count)
	m.continueReopening()
	m.continueHoldsForHomes()
	m.bounds.measure()
	if results {
		m.outcome.Results = make([]Result, h.count)
	}
	res := &m.scratch.result
	ahead := 0 // the position at which to call readAhead again
	for m.position = range h.count {
		if m.position == ahead {
			ahead += m.readAhead(h.count - ahead)
		}
		if results {
			res = &m.outcome.Results[m.position]
		} else {
			*res = Result{}
		}
		if err := m.runNextCommand(res); err != nil {
			return Outcome{}, fmt.Errorf("%w: entry %d: %w", ErrHalt, index, err)
		}
	}
	if left := len(m.commands.buf); left > 0 {
		return Outcome{}, fmt.Errorf("%w: entry %d: %d bytes follow its last command", ErrHalt, index, left)
	}
	m.reviewDelegations()
	m.journal.flush()
	m.sweep(m.sweepEffort)
	m.bounds.measure()
	m.hasDeferredEdits = false
	for _, t := range tables {
		m.hasDeferredEdits = t.endEntry(&m.state, m.workPerEntry()) || m.hasDeferredEdits
	}
	m.outcome.Now = m.now
	return m.outcome, nil
}

// advanceClock moves the cluster clock forward to stamp. It ignores an earlier stamp, so that the
// clock never goes backwards.
func (m *Machine) advanceClock(stamp clock.Millis) { m.now = max(m.now, stamp) }

// runNextCommand decodes and executes the entry's next command. It returns an error only if the
// entry is invalid. A refusal is reported in res.Err.
func (m *Machine) runNextCommand(res *Result) error {
	c := m.commands.command()
	switch {
	case c == nil:
		return m.commands.err
	case m.clusterID == "" && c.kind != KindBootstrap:
		// A valid log begins with Bootstrap.
		return ErrNotInitialized
	}
	if c.kind != KindSweep && c.kind != KindDigest {
		m.outcome.Routine = false
	}
	err := c.run(m, &m.commands, res)
	m.journal.flush()
	res.Reached = m.bounds.endCommand()
	return err
}

// readAhead prefetches the records that the entry's next commands will need. It prefetches nothing
// if the state is small or few commands remain. left is the number of the entry's commands that
// have not been executed yet. It returns how many commands to execute before calling it again.
func (m *Machine) readAhead(left int) (commands int) {
	if left < 4 || m.countKeyStates()+m.sessions.count()+m.idempotency.count() <= cow.PrefetchThreshold {
		return left
	}
	r := &m.scratch.ahead
	*r = m.commands
	for commands < min(left, cow.PrefetchBatch) {
		commands++
		if !m.expectCommand(r) {
			break
		}
	}
	for _, t := range tables {
		t.prefetch(&m.state)
	}
	return max(commands, cow.PrefetchBatch/4)
}

// expectCommand reads the next command and notes which records it will need (see
// commandSpec.expect). It reports whether it read the whole command, so that reading ahead can
// continue.
func (m *Machine) expectCommand(r *reader) bool {
	c := r.command()
	return c != nil && c.expect != nil && c.expect(m, r)
}
