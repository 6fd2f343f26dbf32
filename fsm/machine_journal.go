package fsm

import (
	"cmp"
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/internal/bound"
	"github.com/tkcoord/tkcoord/policy"
)

// The journal has a line for each change of a count under a policy for which policy.Policy.IsJournaled is true. It is not
// part of the state: a machine on which EnableJournal was called derives the lines while it applies an entry, and all such replicas
// derive the same lines.
//
// A line is the difference between two readings of a key's totals. The ledger engine calls journalRecorder.watch whenever it is about
// to change a key's counts. An operation names its cause with journalRecorder.begin, and calls journalRecorder.flush when it is
// complete, as Apply does after each command. The lines therefore add up to the state, whatever the operation has done. The sweep
// watches nothing, because replicas sweep in different orders.

// A JournalKind says what has caused a line of the journal. Readers of the journal rely on its values.
type JournalKind string

// These kinds of line describe a change of one key's count in one window.
const (
	JournalCharge   JournalKind = "charge"
	JournalIncurred JournalKind = "incurred"
	JournalReserve  JournalKind = "reserve"
	JournalSettle   JournalKind = "settle"
	JournalCancel   JournalKind = "cancel"
	JournalExpire   JournalKind = "expire"
	JournalTopUp    JournalKind = "topup"
	JournalRevoke   JournalKind = "revoke"
	JournalRefund   JournalKind = "refund"
	JournalUndo     JournalKind = "undo"
	JournalReset    JournalKind = "reset"
	// JournalReport is usage that a holder or a home reports, from before the policy was journaled.
	JournalReport JournalKind = "report"
)

// These kinds of line concern all keys of a policy.
const (
	// JournalEnable and JournalDisable mark from when and until when a policy's counts have lines.
	JournalEnable  JournalKind = "enable"
	JournalDisable JournalKind = "disable"
	// JournalForget is like JournalDisable, for a change of policies that has also forgotten the counts.
	JournalForget JournalKind = "forget"
	// JournalReleaseAssumed marks a ReleaseAssumed. It changes no totals, because those include no assumed units.
	JournalReleaseAssumed JournalKind = "release-assumed"
)

// adjustmentKinds has the kind of the lines of each AdjustKey.
var adjustmentKinds = [...]JournalKind{TopUp: JournalTopUp, Reset: JournalReset, Refund: JournalRefund, RevokeTopUp: JournalRevoke}

// A JournalLine is one line of the journal. It is identified by the JournalPosition of its entry and its index in Outcome.Journal.
type JournalLine struct {
	JournalCause
	// Policy may be the name of a further window or of a fallback, such as api@day. Counter is policy.Policy.Counter.
	Policy, Counter string
	// HasKey is false if the line concerns all keys of the policy. The remaining fields are then zero.
	HasKey bool
	Key    string
	// Amount is by how much ToppedUp minus Used has changed, so it is negative for a charge.
	Amount escrow.Credits
	// FromBalance is by how much Drawn has changed.
	FromBalance escrow.Credits
	// WindowTotals are the totals after the change.
	WindowTotals
}

// A JournalCause describes the operation that has changed a count.
type JournalCause struct {
	Kind JournalKind
	// Caller is the caller of the command or, for an expiry, of the reservation. It is empty if the caller is anonymous.
	Caller bound.Owner
	// Reference is AdjustKey.Reference, and Reservation is the ID of a reservation. Both may be empty.
	Reference, Reservation string
	// DrawnBy names the policy for which a balance has paid, or has got units back. It is empty in all other lines.
	DrawnBy string
}

// WindowTotals are the totals of one key in one window, which may have ended.
type WindowTotals struct {
	// Window is the start of the window's ledger, which tells the windows of a key apart and never changes. WindowEnd may move, and is
	// escrow.NoEnd if the window never ends. Both are on the cluster clock.
	Window, WindowEnd clock.Millis
	// Used is what the limit has paid, and Drawn is what a balance has paid. Both include the estimates of open reservations.
	Used, Drawn, ToppedUp escrow.Credits
}

// A JournalPosition identifies a log entry among those of all clusters.
type JournalPosition struct {
	ClusterID         string
	Generation, Index uint64
}

// EnableJournal makes Apply fill in Outcome.Journal. It has no effect on the state.
func (m *Machine) EnableJournal() {
	m.journal = journalRecorder{m: m, indexes: make(map[watchedID]int)}
}

// JournalPosition returns the position of the last applied entry.
func (m *Machine) JournalPosition() JournalPosition {
	return JournalPosition{m.clusterID, m.recovery.Generation, m.index}
}

// RecoveredFrom returns the position of the last entry that the state had before the latest recovery. Later entries of the lost
// cluster are missing from the state. The generation is 0 if the cluster was never recovered.
func (m *Machine) RecoveredFrom() JournalPosition {
	return JournalPosition{m.clusterID, m.recoveredGeneration, m.recoveredIndex}
}

// A journalRecorder derives the lines of the journal. The zero value derives none.
type journalRecorder struct {
	m *Machine
	// cause describes the current operation, or is zero. Its DrawnBy is the operation's own policy.
	cause JournalCause
	// watched lists the keys that the current operation may have changed, and indexes has the index of each.
	watched []watchedKey
	indexes map[watchedID]int
	// totals holds the earlier totals of the watched keys.
	totals []WindowTotals
}

// A watchedID identifies the counts of one key.
type watchedID struct {
	count uint32 // policyState.id
	key   string
}

// A watchedKey is a key whose counts may have changed.
type watchedKey struct {
	watchedID
	policy string
	before []WindowTotals
	// heldWindow is the countID.window of a reservation that ends, or 0. That window gets a line even if its totals stay the same.
	heldWindow clock.Millis
}

func (j *journalRecorder) isEnabled() bool { return j.m != nil }

// watch notes the totals of a key whose counts under p are about to change.
func (j *journalRecorder) watch(p *policyState, key []byte) {
	if j.isEnabled() {
		j.watchWindow(p, key, 0)
	}
}

// watchWindow implements watch. If heldWindow is not 0, it becomes watchedKey.heldWindow.
func (j *journalRecorder) watchWindow(p *policyState, key []byte, heldWindow clock.Millis) {
	if !p.writesJournal() {
		return
	}
	id := watchedID{p.id, string(key)}
	i, isWatched := j.indexes[id]
	if !isWatched {
		i = len(j.watched)
		j.indexes[id] = i
		first := len(j.totals)
		j.totals = j.m.ledgers.appendTotals(j.totals, p, key)
		j.watched = append(j.watched, watchedKey{watchedID: id, policy: p.Name, before: j.totals[first:]})
	}
	j.watched[i].heldWindow = cmp.Or(heldWindow, j.watched[i].heldWindow)
}

// writesJournal reports whether this cluster has lines for the counts of p, which may be nil.
func (p *policyState) writesJournal() bool { return p.isLive() && !p.inherited && p.IsJournaled() }

// begin completes the current operation, and starts one with the given cause.
func (j *journalRecorder) begin(cause JournalCause) {
	j.flush()
	j.cause = cause
}

// flush completes the current operation. It adds a line for each window whose totals have changed since its key was watched.
func (j *journalRecorder) flush() {
	for i := range j.watched {
		w := &j.watched[i]
		delete(j.indexes, w.watchedID)
		if p := j.m.lookUpPolicy([]byte(w.policy)); p.writesJournal() && p.id == w.count {
			j.addLinesOfKey(p, w)
		}
	}
	if j.isEnabled() {
		j.cause, j.watched, j.totals = JournalCause{}, j.watched[:0], j.totals[:0]
	}
}

// addLinesOfKey implements flush for one key, whose policy is p.
func (j *journalRecorder) addLinesOfKey(p *policyState, w *watchedKey) {
	cause := cmp.Or(j.cause, JournalCause{Kind: JournalReport, Caller: j.m.bounds.currentCaller()})
	if !p.IsBalance() || cause.DrawnBy == p.Name {
		cause.DrawnBy = ""
	}
	var buf [4]WindowTotals
	for _, after := range j.m.ledgers.appendTotals(buf[:0], p, []byte(w.key)) {
		var before WindowTotals
		if i := slices.IndexFunc(w.before, func(t WindowTotals) bool { return t.Window == after.Window }); i >= 0 {
			before = w.before[i]
		}
		before.Window, before.WindowEnd = after.Window, after.WindowEnd
		if before == after && w.heldWindow != ledgerWindowID(after.Window) {
			continue
		}
		j.m.outcome.Journal = append(j.m.outcome.Journal, JournalLine{
			JournalCause: cause, Policy: p.Name, Counter: p.Counter, HasKey: true, Key: w.key,
			Amount: (after.ToppedUp - before.ToppedUp) - (after.Used - before.Used), FromBalance: after.Drawn - before.Drawn,
			WindowTotals: after,
		})
	}
}

// addPolicyLine adds a line that concerns all keys of a policy.
func (j *journalRecorder) addPolicyLine(kind JournalKind, p *policy.Policy) {
	cause := JournalCause{Kind: kind, Caller: j.m.bounds.currentCaller()}
	j.m.outcome.Journal = append(j.m.outcome.Journal, JournalLine{JournalCause: cause, Policy: p.Name, Counter: p.Counter})
}

// watchPolicies is called before the change c, which must include its derived policies. The caller must call the result after the
// change, to add the lines of the policies that have begun or ceased to be journaled, or have got other counts.
func (j *journalRecorder) watchPolicies(c Policies) (addLines func()) {
	if !j.isEnabled() {
		return func() {}
	}
	j.flush()
	var names []string
	for i := range c.Put {
		names = append(names, c.Put[i].Name)
	}
	names = append(names, c.Delete...)
	journaled := make(map[string]*policy.Policy)
	for _, name := range names {
		if p := j.m.lookUpPolicy([]byte(name)); p.writesJournal() {
			journaled[name] = new(p.Policy)
		}
	}
	return func() { j.addLinesOfPolicies(names, journaled) }
}

// addLinesOfPolicies implements watchPolicies after the change of the named policies. journaled has the earlier definitions of those
// that were journaled.
func (j *journalRecorder) addLinesOfPolicies(names []string, journaled map[string]*policy.Policy) {
	var pools map[poolKey][]string
	if len(journaled) > 0 {
		pools = j.m.listPools()
	}
	var enabled []*policy.Policy // Their lines come last, because a policy may take over the count of another one.
	for _, name := range names {
		before, p := journaled[name], j.m.lookUpPolicy([]byte(name))
		keepsCounts := before != nil && p.isLive() && !revokesWindows(before, &p.Policy)
		switch {
		case before == nil:
		case keepsCounts && p.writesJournal():
			continue
		case keepsCounts, len(pools[poolOf(before)]) > 0:
			j.addPolicyLine(JournalDisable, before)
		default:
			j.addPolicyLine(JournalForget, before)
		}
		if p.writesJournal() {
			enabled = append(enabled, &p.Policy)
		}
	}
	for _, p := range enabled {
		j.addPolicyLine(JournalEnable, p)
	}
}
