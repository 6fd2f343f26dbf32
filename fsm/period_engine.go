package fsm

import (
	"fmt"
	"iter"
	"maps"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
)

// periodEngine keeps what each key has used in its last two calendar windows. No decision depends on its records. The ledger engine
// hands it each ledger that has ended (ledger_period.go), and holders and homes complete the usage with their next reports.
//
// A record is never refused, and the keys of earlier months do not take the room of this month's, because a budget counts against the
// state budget together with its periods; see boundEngine.footprintOf.
type periodEngine struct {
	m *Machine // nil in a View

	table *cow.Table[storedPeriods] // by policy ID and key

	// counts is the number of records with each policy ID. It is derived from the table.
	counts map[uint32]int
}

func newPeriodEngine(m *Machine) periodEngine {
	return periodEngine{m: m, counts: make(map[uint32]int)}
}

// keepsPeriods reports whether the keys of a policy or window keep their usage in ended windows.
func (p *policyState) keepsPeriods() bool { return p.hasLedgers && p.Cadence.Kind.IsCalendar() }

// storedPeriods is a keyPeriods in its table.
type storedPeriods struct {
	keyPeriods
	policy uint32 // policyState.id
}

// periodTable describes the table of the keys' ended periods.
var periodTable = tableSpec[storedPeriods]{
	name: "previous period", record: recordPeriod, shards: budgetShards,
	table:  func(s *state) **cow.Table[storedPeriods] { return &s.periods.table },
	append: appendStoredPeriods, read: (*loader).storedPeriods, verifiesAlone: true,
	size:        (*storedPeriods).size,
	attribution: func(x *storedPeriods) attribution { return attributeToID(x.policy) },
	validate: func(m *Machine, key string, x *storedPeriods) error {
		if x.policy == 0 || x.policy >= m.nextPolicy {
			return fmt.Errorf("the previous period of %q belongs to policy %d, which is unknown", key[4:], x.policy)
		}
		return nil
	},
	expiresAt: func(m *Machine, x *storedPeriods) clock.Millis {
		if p := m.owner(x.policy); p != nil {
			return p.recordExpiry(x.keptUntil())
		}
		return 0
	},
	onRemove:         func(m *Machine, x *storedPeriods) { m.periods.uncount(x) },
	omittedFromImage: true,
	hooks: hooks{
		ignoredByIdle: true, rarelyExpires: true, expiresWithPolicy: true, survivesRecovery: true,
		rebuild: func(m *Machine) { m.periods.counts = m.periods.recount() },
		check: func(m *Machine) error {
			if want := m.periods.recount(); !maps.Equal(m.periods.counts, want) {
				return fmt.Errorf("the previous periods are counted as %v, and the records make %v", m.periods.counts, want)
			}
			return nil
		},
	},
}

func appendStoredPeriods(b []byte, key string, x *storedPeriods) []byte {
	return appendKeyPeriods(appendString(b, key), &x.keyPeriods)
}

func (l *loader) storedPeriods(r *reader) ([]byte, *storedPeriods) {
	key, id := l.idKey(r)
	return key, &storedPeriods{r.keyPeriods(), id}
}

// recount returns the value of e.counts that follows from the table.
func (e *periodEngine) recount() map[uint32]int {
	counts := make(map[uint32]int)
	for _, x := range cow.All(e.table) { // any order: the result is a map
		counts[x.policy]++
	}
	return counts
}

func (e *periodEngine) uncount(x *storedPeriods) {
	e.counts[x.policy]--
	if e.counts[x.policy] == 0 {
		delete(e.counts, x.policy)
	}
}

// count returns the number of records of a policy.
func (e *periodEngine) count(p *policyState) int { return e.counts[p.id] }

// keysOf yields the keys that have a record under a policy, in any order.
func (e *periodEngine) keysOf(p *policyState) iter.Seq[string] { return keysWithID(e.table, p.id) }

// collectKeys appends the keys that have a record to the lists of their policies.
func (e *periodEngine) collectKeys(into keyLists) { collectKeys(e.table, into) }

// find returns the stored periods of a key, which may have expired. It may run concurrently with itself.
func (e *periodEngine) find(p *policyState, key []byte) keyPeriods {
	var buf [4 + MaxKeyLen]byte
	if x := cow.Get(e.table, appendTableKey(buf[:0], p.id, key)); x != nil {
		return x.keyPeriods
	}
	return keyPeriods{}
}

// store replaces the periods of a key. If there are none, it empties the record and leaves its removal to the sweep, which may be
// the caller.
func (e *periodEngine) store(p *policyState, key []byte, h keyPeriods) {
	var buf [4 + MaxKeyLen]byte
	tableKey, expiresAt := appendTableKey(buf[:0], p.id, key), p.recordExpiry(h.keptUntil())
	if cow.Get(e.table, tableKey) == nil {
		if e.m.now >= expiresAt {
			return
		}
		e.counts[p.id]++
	}
	cow.PutAt(e.table, cow.Locate(e.table, tableKey), tableKey, &storedPeriods{h, p.id}, expiresAt)
}
