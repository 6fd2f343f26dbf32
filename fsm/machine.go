package fsm

import (
	"fmt"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/strategy"
)

// A Machine holds the replicated state. It is not safe for concurrent use,
// except for Peek and Forecast. Another goroutine may read a View, see Freeze,
// while the machine goes on.
//
// Invariant: now only grows, and each engine's check of its records finds
// nothing.
type Machine struct {
	state
	tables      []anyTable // the variable tables, for code that would form an initialization cycle with it
	keyedTables []sized    // the tables whose records count against MaxBudgets

	// Made from the state.
	names   map[uint32]string // policies by their ids, see policyState
	orphans map[uint32]int    // cells and meters whose id has no policy any more, by id

	// Of the entry in hand.
	format      Format  // which rules hold
	term        uint64  // of its leader
	wantResults bool    // results are
	outcome     Outcome // so far
	commands    reader  // that are left
	position    int     // of the command
	newKeys     int     // asked for, granted or not
	keyBuf      []byte  // key of the record in hand
	scratch     scratch
}

// state is everything that replicas agree on, and what the engines derive from it. A View has one too.
type state struct {
	clusterVersion  Format // the newest that may be in the log; 0 before Genesis
	index           uint64 // of the last applied entry
	now             clock.Millis
	clusterID       string // empty before Genesis
	recovery        Recovery
	settings        Settings
	nextHolder      escrow.HolderID
	nextPolicy      uint32
	policyVersion   uint64       // of the policies
	policyRemovedAt clock.Millis // when a policy was last forgotten, 0 if none was
	sweepCursor     uint32       // shard that the sweep visits next
	token           uint64       // the newest fencing token of permits, or generation of a share
	upgradeProbes   uint64       // commands that were carried out, see Trial
	alarms          []RaisedAlarm
	policies        *cow.Table[policyState] // by name
	engines
}

// scratch is memory that the machine uses again for each command.
type scratch struct {
	keys         [cow.PrefetchBatch]locatedKey
	parts        []stackPart
	ahead        reader              // see readAhead
	decisionSlab []strategy.Decision // not handed out yet
	result       Result              // that is not handed out

}

// Shards of the tables.
const (
	budgetShards = 4096 // also of cells and meters
	edgeShards   = 1024 // also of slots, tickets and answers
	policyShards = 256
	auditShards  = 64
)

// New returns a machine that waits for its Genesis.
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
	}
	m.listKeyedTables()
	return m
}

// listKeyedTables makes keyed. Call it after tables were opened.
func (m *Machine) listKeyedTables() {
	m.keyedTables = nil
	for _, t := range m.tables {
		if t.tableHooks().countsAsBudgets() {
			m.keyedTables = append(m.keyedTables, t.counter(&m.state))
		}
	}
}

// Now returns the cluster clock: the newest stamp applied.
func (m *Machine) Now() clock.Millis { return m.now }

// Index returns the index of the last applied entry.
func (m *Machine) Index() uint64 { return m.index }

// ClusterID returns the id of the cluster, "" before Genesis.
func (m *Machine) ClusterID() string { return m.clusterID }

// Settings returns the settings of Genesis; they are zero before it.
func (m *Machine) Settings() Settings { return m.settings }

// Apply executes the entry at index, which must be larger than that of the last
// one. Do not call it for an entry that is Void. Outcome has Results only if
// results is set: a follower does not need them. An error wraps ErrHalt and
// means that this replica must stop, since it would differ from the others if
// it went on: the entry is damaged, or of a format that this version does not
// read.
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
	m.index, m.format, m.term, m.wantResults, m.newKeys = index, h.format, h.term, results, 0
	r.inner = m.commands.inner
	m.outcome, m.commands = Outcome{Index: index}, r
	m.advanceClock(h.stamp)
	m.expireRecords()
	if results {
		m.outcome.Results = make([]Result, h.count)
	}
	res := &m.scratch.result
	ahead := 0 // commands that were read ahead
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
	m.sweep()
	m.outcome.Now = m.now
	return m.outcome, nil
}

// advanceClock moves the clock forward to an entry's stamp. An earlier stamp does
// not change it, so the clock never runs back.
func (m *Machine) advanceClock(stamp clock.Millis) { m.now = max(m.now, stamp) }

// runNextCommand executes the next command. An error means that the entry cannot be read.
// If the command is refused, that is in the Result.
func (m *Machine) runNextCommand(res *Result) error {
	c := m.commands.command()
	switch {
	case c == nil:
		return m.commands.err
	case m.clusterID == "" && c.kind != KindBootstrap:
		// Nothing precedes Genesis in a cluster's own log.
		return ErrNotInitialized
	}
	return c.run(m, &m.commands, res)
}
