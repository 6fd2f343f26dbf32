package fsm

import (
	"encoding/binary"
	"errors"
	"fmt"
	"math"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
)

// Recover is the command that creates a new cluster from an older state of a lost cluster, taken
// from a backup or a surviving node. That state lacks the grants that the lost cluster made later,
// and edges may still be spending those credits. The new cluster therefore puts each policy on a
// recovery hold, and grants nothing that could still be in use. See recover_hold.go and
// docs/decisions/lifecycle.md.
//
// An offline tool applies the command to a restored machine, and writes the result as the new
// cluster's first snapshot. All nodes of the lost cluster must have been stopped. No replica
// applies the command, so it is the only one whose work grows with the state.
//
//	m, err := fsm.Restore(backup)           // then apply the entries of a surviving log
//	c := fsm.Recover{Generation: m.NextGeneration(wall), To: wall, Reopen: service}
//	index, entry := m.RecoveryEntry(c)      // panics unless c.Validate() is nil
//	out, err := m.Apply(index, entry, true) // a refusal is in out.Results[0].Err
//	for _, h := range m.Holds() { ... }     // show these to the operator
//	m.Freeze().WriteTo(snapshot)            // the Raft snapshot at index
//
// wall is the wall clock in Unix ms. It may be earlier than m.Now(), which corrects a cluster clock
// that ran ahead. If the wall clock is wrong instead, the new cluster may reopen a window that the
// lost cluster had already opened, so the tool should show both times to the operator.
type Recover struct {
	// Generation distinguishes the new cluster from all earlier clusters with the same ID. It must
	// be greater than the generation of the restored state, and must differ between two recoveries
	// from the same backup. Use NextGeneration to choose it.
	Generation uint64
	// To is the new value of the cluster clock, in Unix ms. It may be earlier than the clock of the
	// restored state.
	To clock.Millis
	// Reopen chooses service over safety: it has the effect of a Reopen command for all policies.
	Reopen bool
	// AuditNote says who recovered the cluster. If it is zero, no audit record is written.
	AuditNote AuditNote
}

// MaxGeneration is the largest generation. The generation of a recovered cluster is a Unix time in
// ms (see NextGeneration), and this one is in the year 3084.
const MaxGeneration = 1 << 45

// ErrGeneration means that a request's generation differs from the cluster's. Either the caller has
// not yet learned of a recovery, or this node still belongs to the cluster that the recovery
// replaced. A Recover whose generation is too low is also refused with it.
var ErrGeneration = errors.New("the cluster has been recovered since")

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
	return Recover{Generation: r.count(MaxGeneration), To: r.millis(), Reopen: r.bool(), AuditNote: r.auditNote()}
}, asCommand, (*Machine).applyRecover)

func (c Recover) append(b []byte) []byte {
	b = binary.AppendUvarint(b, c.Generation)
	b = binary.AppendUvarint(b, uint64(c.To))
	return appendAuditNote(appendBool(b, c.Reopen), &c.AuditNote)
}

// Generation returns the cluster's generation, which increases with each recovery. It is 0 before
// Bootstrap, and 1 until the first recovery.
func (m *Machine) Generation() uint64 { return m.recovery.Generation }

// Recovery describes the cluster's last recovery.
func (m *Machine) Recovery() Recovery { return m.recovery }

// Generation returns the cluster's generation at the time of the view, or 0 before Bootstrap.
func (v *View) Generation() uint64 { return v.recovery.Generation }

// NextGeneration returns the generation to use for a recovery at the given wall-clock time, in Unix
// ms.
func (m *Machine) NextGeneration(wall clock.Millis) uint64 {
	return max(m.recovery.Generation+1, uint64(max(0, wall)))
}

// RecoveryEntry returns the log entry for c, and the Raft index at which to apply it. The index is
// higher than any index that the lost cluster can have reached, so that fencing tokens and session
// IDs keep increasing. To ensure that, the index is at least 16 times the number of milliseconds
// from the start of 2024 to c.Generation, which is a Unix time in ms. No cluster writes 16 entries
// per millisecond.
func (m *Machine) RecoveryEntry(c Recover) (index uint64, entry []byte) {
	const from2024 = 1_704_067_200_000
	b := Batch{Format: m.clusterVersion}
	b.Add(c)
	index = m.index + 1
	if c.Generation > from2024 {
		index = max(index, (c.Generation-from2024)*16)
	}
	// NB: Do not stamp the entry with c.To. That would expire the slots as if they had been held
	// until then.
	return index, b.Finish(m.now, 1)
}

// A Reopening says when a policy starts to admit requests again after a recovery.
type Reopening struct {
	Policy string
	// At is on the cluster clock. If it is not later than Machine.Now, the policy already admits
	// requests.
	At clock.Millis
}

// A Recovery describes a cluster's last recovery.
type Recovery struct {
	// Generation is 0 before Bootstrap, 1 until the first recovery, and then the most recent
	// Recover.Generation.
	Generation uint64
	// Reopened is true if an operator has reopened all policies, including those that are created
	// later; see Reopen.All.
	Reopened bool
	// At is the value to which the recovery set the cluster clock, in Unix ms, or 0 if the cluster
	// was never recovered.
	At clock.Millis
	// Began is At plus the length of every later clock step, so that now − Began is the time since
	// the recovery on the cluster clock, without the time that steps skipped. A lease from the lost
	// cluster has expired once that time exceeds its TTL.
	Began clock.Millis
}

func (s *state) appendRecovery(b []byte) []byte {
	r := &s.recovery
	b = binary.AppendUvarint(b, r.Generation)
	b = appendBool(b, r.Reopened)
	b = binary.AppendUvarint(b, uint64(r.At))
	return binary.AppendUvarint(b, uint64(r.Began))
}

func (r *reader) recovery() Recovery {
	return Recovery{
		Generation: r.count(MaxGeneration),
		Reopened:   r.bool(),
		At:         r.millis(),
		Began:      r.millis(),
	}
}

// applyRecover starts a new generation. It keeps the secret, the policies, the key records, the
// references and the audit log, and drops the alarms, sessions, slots, stored responses and counts of
// keys, whose times refer to the old cluster clock. The engines then carry over the usage of the keys,
// from which a policy continues if it is reopened.
func (m *Machine) applyRecover(c Recover) Result {
	if c.Generation <= m.recovery.Generation {
		return Result{Err: fmt.Errorf("generation: %d, this one is %d: %w", c.Generation, m.recovery.Generation, ErrGeneration)}
	}
	// An earlier recovery may have set usage aside.
	m.rates.restoreShards(func(*policyState) bool { return true }, 0, budgetShards, math.MaxInt)
	m.ledgers.applyAllRevocations()
	m.beginAwaitingHomes(c.To)
	old, before := m.engines, m.now
	m.now, m.policyRemovedAt, m.gaps = c.To, 0, m.gaps.with(GapRecovery, before, c.To)
	// Skip the fencing tokens that the lost cluster may have issued after this state was taken.
	m.token = max(m.token, uint64(before)*1000) + recoveryTokenGap
	m.nextHolder = max(m.nextHolder, escrow.HolderID(m.index<<positionBits)) // see RecoveryEntry
	m.recoveredGeneration, m.recoveredIndex = m.recovery.Generation, m.previousIndex
	m.recovery = Recovery{Generation: c.Generation, At: c.To, Began: c.To}
	m.history.addVersion(recoveredVersions, nil, false)
	m.alarms = nil
	m.outcome.AlarmsChanged, m.outcome.Stepped = true, true
	clear(m.orphans)
	m.openTables(func(t anyTable) bool { return t.len(&m.state) > 0 && !t.tableHooks().survivesRecovery })
	for _, t := range tables {
		if rebuild := t.tableHooks().rebuild; rebuild != nil {
			rebuild(m)
		}
	}
	m.regions.applyRecovery()
	cow.EditAll(m.policies, func(p *policyState) { m.resetAfterRecovery(p) })
	m.ledgers.recoverFrom(&old.ledgers, before)
	m.keys.recoverReferences(func(key string, id ledgerID) ledgerID { return m.ledgers.successorOf(&old.ledgers, key, id) })
	m.rates.recoverFrom(&old.rates, before)
	m.fair.recoverFrom(&old, before)
	m.sketches.recoverFrom(&old.sketches, before)
	m.concurrency.recoverFrom(&old.concurrency, before)
	if c.Reopen {
		m.reopen(Reopen{All: true}, math.MaxInt)
	}
	if c.AuditNote != (AuditNote{}) {
		a := AuditRecord{AuditNote: c.AuditNote}
		m.audit.addRecord(&a)
		m.history.attribute(&a)
	}
	return Result{}
}

// recoveredVersions is added to the policy version in a recovery. The recovered state may lack
// recent policy changes, so a change that was previewed against the lost cluster must not match the
// version afterwards.
const recoveredVersions = 1000

// A GenerationError refuses an exchange from another generation. If the cluster's generation is the
// newer one, the edge starts a new session. The error wraps ErrGeneration.
type GenerationError struct {
	// Got is the generation that the edge sent, and Current is the cluster's.
	Got, Current uint64
}

func (e *GenerationError) Error() string {
	return fmt.Sprintf("generation: got %d, this is %d: %v", e.Got, e.Current, ErrGeneration)
}

func (e *GenerationError) Unwrap() error { return ErrGeneration }

// CheckGeneration returns an error if the generation that an edge sent differs from the cluster's.
// It returns nil if either generation is 0, which means unknown.
func (r *Recovery) CheckGeneration(generation uint64) *GenerationError {
	if generation == 0 || r.Generation == 0 || generation == r.Generation {
		return nil
	}
	return &GenerationError{generation, r.Generation}
}
