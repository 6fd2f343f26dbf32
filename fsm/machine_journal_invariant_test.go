package fsm

import (
	"fmt"
	"maps"
	"slices"

	"github.com/tkcoord/tkcoord/fsm/internal/cow"
)

// A journaledWindow identifies one window of one key.
type journaledWindow struct {
	watchedID
	window int64
}

// maxAuditedRecords bounds the states in which applyAndAudit checks the journal, because it reads all records.
const maxAuditedRecords = 100

// applyAndAudit is like Machine.Apply, but also fails unless the entry's lines of the journal explain how each journaled count has
// changed. The helpers of this package's tests call it, so a command that changes a count without a line fails in any of them.
func applyAndAudit(m *Machine, index uint64, entry []byte) (Outcome, error) {
	if m.policies.Len()+m.ledgers.budgets.Len()+m.periods.table.Len() > maxAuditedRecords {
		return m.Apply(index, entry, true)
	}
	m.EnableJournal()
	generation, books, counts := m.Generation(), readJournaledWindows(m), readJournaledCounts(m)
	revoked := findRevokedWindows(m, books)
	out, err := m.Apply(index, entry, true)
	if err != nil || m.Generation() != generation {
		return out, err
	}
	if err := auditJournal(m, books, counts, revoked, out.Journal); err != nil {
		return out, fmt.Errorf("entry %d has the journal %+v: %w", index, out.Journal, err)
	}
	return out, nil
}

// readJournaledCounts returns the ID of the count of each journaled policy.
func readJournaledCounts(m *Machine) map[string]uint32 {
	counts := make(map[string]uint32)
	for name, p := range cow.All(m.policies) {
		if p.writesJournal() {
			counts[name] = p.id
		}
	}
	return counts
}

// readJournaledWindows returns the totals of all keys under journaled policies.
func readJournaledWindows(m *Machine) map[journaledWindow]WindowTotals {
	all := make(map[journaledWindow]WindowTotals)
	for name := range readJournaledCounts(m) {
		p := m.lookUpPolicy([]byte(name))
		for _, key := range slices.AppendSeq(slices.Collect(m.ledgers.keysInUse(p)), m.periods.keysOf(p)) {
			for _, t := range m.ledgers.appendTotals(nil, p, []byte(key)) {
				all[journaledWindow{watchedID{p.id, key}, int64(t.Window)}] = t
			}
		}
	}
	return all
}

// findRevokedWindows reports for the windows of books whether a change of their policy has revoked them. Such a window ends before its
// WindowEnd if its holders return their leases.
func findRevokedWindows(m *Machine, books map[journaledWindow]WindowTotals) map[journaledWindow]bool {
	revoked := make(map[journaledWindow]bool)
	for id := range books {
		b := m.ledgers.budgetOf(m.owner(id.count), []byte(id.key))
		revoked[id] = b != nil && b.isRevoked() && int64(b.id().start) == id.window
	}
	return revoked
}

// auditJournal adds the lines of an entry to books, which has the totals from before the entry, and compares the result with m.
// earlier and revoked are the results of readJournaledCounts and findRevokedWindows before the entry.
func auditJournal(
	m *Machine, books map[journaledWindow]WindowTotals, earlier map[string]uint32, revoked map[journaledWindow]bool, lines []JournalLine,
) error {
	counts := readJournaledCounts(m)
	restarted := make(map[uint32]bool) // A line about all keys says that the totals of a count may start anew.
	marked := make(map[string]bool)
	for _, l := range lines {
		if !l.HasKey && l.Kind != JournalReleaseAssumed {
			restarted[earlier[l.Policy]], restarted[counts[l.Policy]], marked[l.Policy] = true, true, true
		}
	}
	for _, name := range slices.AppendSeq(slices.Collect(maps.Keys(counts)), maps.Keys(earlier)) {
		if counts[name] != earlier[name] && !marked[name] {
			return fmt.Errorf("policy %q has the count %d instead of %d, and no line says so", name, counts[name], earlier[name])
		}
	}
	for _, l := range lines {
		id := journaledWindow{watchedID{counts[l.Policy], l.Key}, int64(l.Window)}
		if restarted[id.count] || !l.HasKey {
			continue
		}
		if b := books[id]; b.ToppedUp-b.Used+l.Amount != l.ToppedUp-l.Used || b.Drawn+l.FromBalance != l.Drawn {
			return fmt.Errorf("the line %+v does not follow from %+v", l, b)
		}
		books[id] = l.WindowTotals
	}
	state := readJournaledWindows(m)
	for id, got := range state {
		want := books[id]
		want.Window, want.WindowEnd = got.Window, got.WindowEnd
		if got != want && !restarted[id.count] {
			return fmt.Errorf("%+v has the totals %+v, and the lines give %+v", id, got, want)
		}
	}
	for id, t := range books {
		_, exists := state[id]
		isUsed := t.Used+t.Drawn+t.ToppedUp != 0
		mayHaveEnded := t.WindowEnd <= m.now || revoked[id]
		if isLost := !exists && isUsed && !mayHaveEnded; isLost && !restarted[id.count] {
			return fmt.Errorf("%+v had the totals %+v, which are gone without a line", id, t)
		}
	}
	return nil
}
