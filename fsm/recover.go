package fsm

import (
	"encoding/binary"
	"errors"
	"fmt"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/internal/mutant"
)

// Recover makes a new cluster from an older state of a lost cluster. That state comes from a backup or
// a surviving node. What the lost cluster granted after that state is forgotten, and edges may still
// spend it. So nothing is given out that could be in use: see seal, and docs/decisions/recovery.md.
//
// A tool executes it on a restored machine, and writes the result as the snapshot from
// which the new cluster begins. No node of the lost cluster may run any more.
//
//	m, err := fsm.Restore(backup)               // then apply the entries that a surviving log has
//	c := fsm.Recover{Generation: m.NextGeneration(wall), To: wall, Learn: learn}
//	index, entry := m.RecoveryEntry(c)          // panics unless c.Validate() is nil
//	out, err := m.Apply(index, entry, true)     // out.Results[0].Err is why it was refused
//	for _, r := range m.Reopens() { ... }       // for the operator
//	m.Freeze().WriteTo(snapshot)                // the raft snapshot at index
//
// wall is the wall clock in Unix ms. It may be before m.Now(): that is how a cluster
// clock that ran ahead is put right. If it is so by mistake, the lost cluster may have
// opened a window that the new one opens again, so show both to the operator.
type Recover struct {
	// Generation tells the new cluster from all that had this id before. It must be
	// larger than that of the state, and differ between two recoveries of one backup:
	// see NextGeneration.
	Generation uint64
	To         clock.Millis // where the cluster clock begins anew; it may be earlier than before
	// Learn reopens budgets after one longest lease, and not with their next window. What
	// edges report by then counts as used, and what the old state knew. The rest of a
	// limit may have been used by edges that were not heard, see Reopening.MaxUnreported.
	Learn     bool
	AuditNote AuditNote // who recovers it, for the audit record; zero for none
}

// MaxGeneration bounds generations, which are Unix ms: it is in the year 3084.
const MaxGeneration = 1 << 45

// ErrGeneration: the cluster was recovered, and this is not its generation. Either the
// caller knows it from before, or this node runs the cluster that was given up.
var ErrGeneration = errors.New("the cluster was recovered in between")

func (Recover) kind() Kind { return KindRecover }

// Validate reports the first field that is out of range.
func (c Recover) Validate() error {
	switch {
	case c.Generation < 2 || c.Generation > MaxGeneration:
		return fieldError("generation", c.Generation, "2 to %d", uint64(MaxGeneration))
	case c.To < 0 || c.To > clock.MaxInstant:
		return fieldError("to", c.To, "0 to %d", clock.MaxInstant)
	}
	return c.AuditNote.validateOptional()
}

var recoverCommand = newCommandSpec(KindRecover, func(r *reader) Recover {
	return Recover{Generation: r.count(MaxGeneration), To: r.millis(), Learn: r.bool(), AuditNote: r.auditNote()}
}, asCommand, (*Machine).applyRecover)

func (c Recover) append(b []byte) []byte {
	b = binary.AppendUvarint(b, c.Generation)
	b = binary.AppendUvarint(b, uint64(c.To))
	return appendAuditNote(appendBool(b, c.Learn), &c.AuditNote)
}

// Generation returns a number that grows with each recovery. It is 0 before Genesis, and 1 until the
// first recovery.
func (m *Machine) Generation() uint64 { return m.recovery.Generation }

// Recovery returns what the machine knows of its last recovery.
func (m *Machine) Recovery() Recovery { return m.recovery }

// Generation returns that of the view, see Machine.Generation.
func (v *View) Generation() uint64 { return v.recovery.Generation }

// NextGeneration returns the generation for a recovery at a wall clock.
func (m *Machine) NextGeneration(wall clock.Millis) uint64 {
	return max(m.recovery.Generation+1, uint64(max(0, wall)))
}

// RecoveryEntry returns the entry that recovers the machine, and at which index it belongs.
// That is above each index of the lost cluster, so that fencing tokens and sessions go on
// growing. A generation is a time in Unix ms. The index is at least 16 times the milliseconds from 2024
// to that time. No cluster writes entries that fast.
func (m *Machine) RecoveryEntry(c Recover) (index uint64, entry []byte) {
	const from2024 = 1_704_067_200_000
	b := Batch{Format: m.clusterVersion}
	b.Add(c)
	index = m.index + 1
	if c.Generation > from2024 {
		index = max(index, (c.Generation-from2024)*16)
	}
	return index, b.Finish(m.now, 1) // NB: not at To, which would end slots as if they had been held until then
}

// A Reopening says from when a policy gives anything out after a recovery.
type Reopening struct {
	Policy string
	At     clock.Millis // on the cluster clock; not after View.Now if it serves already
	// MaxUnreported is what edges may have used of each key beyond what is counted, if they do
	// not report it until At. It is 0 unless the recovery learns.
	MaxUnreported escrow.Credits
}

// A Recovery is what the machine knows of its last recovery.
type Recovery struct {
	Generation uint64
	Learn      bool
	At         clock.Millis // where the clock began anew; 0 if the cluster was never recovered
	// Began is At, moved by each step of the clock. So now − Began is the time that has
	// passed since then, and a lease that was out is over when that is longer.
	Began       clock.Millis
	FirstHolder escrow.HolderID // the first of this generation
}

func (s *state) appendRecovery(b []byte) []byte {
	r := &s.recovery
	b = binary.AppendUvarint(b, r.Generation)
	b = appendBool(b, r.Learn)
	b = binary.AppendUvarint(b, uint64(r.At))
	b = binary.AppendUvarint(b, uint64(r.Began))
	return binary.AppendUvarint(b, uint64(r.FirstHolder))
}

func (r *reader) recovery() Recovery {
	return Recovery{
		Generation:  r.count(MaxGeneration),
		Learn:       r.bool(),
		At:          r.millis(),
		Began:       r.millis(),
		FirstHolder: escrow.HolderID(r.uvarint()),
	}
}

// applyRecover begins a new generation. All that belongs to edges, requests and slots of the
// old one is dropped: it is sealed anyway, and its instants are of another clock.
func (m *Machine) applyRecover(c Recover) Result {
	if c.Generation <= m.recovery.Generation {
		return Result{Err: fmt.Errorf("generation: %d, this one is %d: %w", c.Generation, m.recovery.Generation, ErrGeneration)}
	}
	old, before := m.engines, m.now
	m.now, m.policyRemovedAt = c.To, 0
	m.token = max(m.token, uint64(before)*1000) + recoveryTokenGap
	m.nextHolder = max(m.nextHolder, escrow.HolderID(m.index<<positionBits)) // see RecoveryEntry
	m.recovery = Recovery{Generation: c.Generation, Learn: c.Learn, At: c.To, Began: c.To, FirstHolder: m.nextHolder}
	if mutant.Active(mutant.SealAged) {
		m.recovery.At, m.recovery.Began = before, before
	}
	m.policyVersion += recoveredVersions
	m.alarms = nil
	m.outcome.AlarmsChanged, m.outcome.Stepped = true, true
	clear(m.orphans)
	for _, t := range tables {
		if t == anyTable(&policyTable) || t == anyTable(&auditTable) {
			continue
		}
		if t.len(&m.state) > 0 {
			t.open(&m.state)
			m.listKeyedTables()
		}
		if remake := t.tableHooks().rebuild; remake != nil {
			remake(m)
		}
	}
	m.regions.applyRecovery()
	m.policies.EditAll(m.resetAfterRecovery)
	m.ledgers.recoverFrom(&old.ledgers, before)
	m.tokens.recoverFrom(&old.tokens)
	if c.AuditNote != (AuditNote{}) {
		m.audit.addRecord(&AuditRecord{AuditNote: c.AuditNote})
	}
	return Result{}
}

// recoveredVersions is by how much a recovery raises the version of the policies. Changes
// may have been forgotten, so a plan that was made before must not fit afterwards.
const recoveredVersions = 1000

// A GenerationError refuses an exchange of another generation. The edge then reports its
// last totals, if this cluster is newer, and starts over. It wraps ErrGeneration.
type GenerationError struct {
	Got, Current uint64
	Learns       bool // what the exchange says is counted
}

func (e *GenerationError) Error() string {
	return fmt.Sprintf("generation: got %d, this is %d: %v", e.Got, e.Current, ErrGeneration)
}

func (e *GenerationError) Unwrap() error { return ErrGeneration }

// CheckGeneration returns an error if the generation that an edge sent differs from the cluster's. 0 means
// unknown, and is accepted.
func (r *Recovery) CheckGeneration(generation uint64) *GenerationError {
	if generation == 0 || r.Generation == 0 || generation == r.Generation {
		return nil
	}
	return &GenerationError{generation, r.Generation, generation < r.Generation}
}
