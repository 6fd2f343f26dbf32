package fsm

import (
	"fmt"
	"iter"
	"maps"
	"math"
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
)

// periodEngine keeps what each key has used in its previous calendar window, until the next window ends. No decision depends on
// its records. The ledger engine hands it each ledger that has ended (ledger_period.go), and holders and homes complete the
// usage with their next reports.
//
// A record is never refused, and last month's keys do not take the room of this month's, because a budget counts against the state
// budget together with its period; see boundEngine.footprintOf.
type periodEngine struct {
	m *Machine // nil in a View

	table *cow.Table[storedPeriod] // by policy ID and key

	// counts is the number of records with each policy ID. It is derived from the table.
	counts map[uint32]int
}

func newPeriodEngine(m *Machine) periodEngine {
	return periodEngine{m: m, counts: make(map[uint32]int)}
}

// PeriodUsage is what a key has used in a calendar window that has ended. The zero PeriodUsage stands for none. All amounts are
// in [0, escrow.MaxCredits].
type PeriodUsage struct {
	// Window is on the cluster clock.
	escrow.Window
	// Used is what counted against the limit in the end, including the estimates of open reservations and costs beyond the limit.
	Used escrow.Credits
	// Unreported is how many more units holders may have admitted from their leases.
	Unreported escrow.Credits
	escrow.Adjustments
}

// isEmpty reports whether the key was neither used nor adjusted in the window.
func (u *PeriodUsage) isEmpty() bool { return *u == PeriodUsage{Window: u.Window} }

// A pastPeriod is what a cluster remembers of the time before a key's current window. It travels with a delegated key.
type pastPeriod struct {
	PeriodUsage
	// nextStart is the earliest start of the next period.
	nextStart clock.Millis
	// keptUntil is the end of the next period.
	keptUntil clock.Millis
}

// at returns the period as it is at now, which is zero if it is no longer the previous one. x may be nil.
func (x *pastPeriod) at(now clock.Millis) pastPeriod {
	if x == nil || now < x.nextStart || now >= x.keptUntil { // A recovery may have set the clock back.
		return pastPeriod{}
	}
	return *x
}

// keepsPeriods reports whether the keys of a policy or window keep their usage in the previous window.
func (p *policyState) keepsPeriods() bool { return p.hasLedgers && p.Cadence.Kind.IsCalendar() }

// newPastPeriod returns the period for u, the usage in a ledger that has ended. before is the key's period before that, or nil.
// A ledger may begin with the key's first request, so the period gets the start that the calendar gives it.
func (p *policyState) newPastPeriod(u PeriodUsage, before *pastPeriod) pastPeriod {
	opened := max(0, u.Start)
	u.Start = max(0, p.calendarWindow(opened).Start)
	if before != nil && before.nextStart <= opened {
		u.Start = max(u.Start, before.nextStart)
	}
	u.Used, u.Forgiven = min(u.Used, escrow.MaxCredits), min(u.Forgiven, escrow.MaxCredits)
	u.Unreported, u.Rebases = min(u.Unreported, escrow.MaxCredits), 0
	return pastPeriod{u, u.End, min(p.calendarWindow(u.End).End, clock.MaxInstant)}
}

// A storedPeriod is a pastPeriod in its table.
type storedPeriod struct {
	// awaited has the holders that have not reported since the window ended. It is never modified in place.
	awaited []awaitedHolder
	pastPeriod
	// ledgerStart is the start by which holders know the window.
	ledgerStart clock.Millis
	policy      uint32 // policyState.id
}

// An awaitedHolder is the account of a holder that may have spent credits of an ended window without reporting them.
type awaitedHolder struct {
	id escrow.HolderID
	escrow.Allotment
}

// periodTable describes the table of the keys' previous periods.
var periodTable = tableSpec[storedPeriod]{
	name: "previous period", record: recordPeriod, shards: budgetShards,
	table:  func(s *state) **cow.Table[storedPeriod] { return &s.periods.table },
	append: appendStoredPeriod, read: (*loader).storedPeriod, verifiesAlone: true,
	size:        (*storedPeriod).size,
	attribution: func(x *storedPeriod) attribution { return attributeToID(x.policy) },
	validate: func(m *Machine, key string, x *storedPeriod) error {
		if x.policy == 0 || x.policy >= m.nextPolicy {
			return fmt.Errorf("the previous period of %q belongs to policy %d, which is unknown", key[4:], x.policy)
		}
		return nil
	},
	expiresAt: func(m *Machine, x *storedPeriod) clock.Millis {
		if p := m.owner(x.policy); p != nil {
			return p.recordExpiry(x.keptUntil)
		}
		return 0
	},
	onRemove:         func(m *Machine, x *storedPeriod) { m.periods.uncount(x) },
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

func appendPastPeriod(b []byte, x *pastPeriod) []byte {
	b = appendNumbers(b, x.Start, x.End, x.nextStart, x.keptUntil)
	return appendEndOfFields(appendNumbers(b, x.Used, x.Unreported, x.ToppedUp, x.Forgiven))
}

func (r *reader) pastPeriod() (x pastPeriod) {
	x.Start, x.End, x.nextStart, x.keptUntil = r.millis(), r.millis(), r.millis(), r.millis()
	x.Used, x.Unreported, x.ToppedUp, x.Forgiven = r.credits(), r.credits(), r.credits(), r.credits()
	r.endOfFields()
	return x
}

func appendStoredPeriod(b []byte, key string, x *storedPeriod) []byte {
	b = appendNumbers(appendPastPeriod(appendString(b, key), &x.pastPeriod), x.ledgerStart)
	return appendStructs(b, x.awaited, func(b []byte, h *awaitedHolder) []byte {
		return appendNumbers(appendNumbers(b, h.id), h.Granted, h.Returned, h.Used)
	})
}

func (l *loader) storedPeriod(r *reader) ([]byte, *storedPeriod) {
	key, id := l.idKey(r)
	x := &storedPeriod{policy: id, pastPeriod: r.pastPeriod(), ledgerStart: r.millis()}
	x.awaited = readStructs(r, math.MaxInt32, func(r *reader) awaitedHolder {
		return awaitedHolder{escrow.HolderID(r.uvarint()), escrow.Allotment{Granted: r.credits(), Returned: r.credits(), Used: r.credits()}}
	})
	return key, x
}

// recount returns the value of e.counts that follows from the table.
func (e *periodEngine) recount() map[uint32]int {
	counts := make(map[uint32]int)
	for _, x := range cow.All(e.table) { // any order: the result is a map
		counts[x.policy]++
	}
	return counts
}

func (e *periodEngine) uncount(x *storedPeriod) {
	e.counts[x.policy]--
	if e.counts[x.policy] == 0 {
		delete(e.counts, x.policy)
	}
}

// count returns the number of records of a policy.
func (e *periodEngine) count(p *policyState) int { return e.counts[p.id] }

// keysOf yields the keys that have a record under a policy, in any order.
func (e *periodEngine) keysOf(p *policyState) iter.Seq[string] { return keysWithID(e.table, p.id) }

// find returns a copy of a key's record, which may have expired, or zero. It may run concurrently with itself.
func (e *periodEngine) find(p *policyState, key []byte) storedPeriod {
	var buf [4 + MaxKeyLen]byte
	if x := cow.Get(e.table, appendTableKey(buf[:0], p.id, key)); x != nil {
		return *x
	}
	return storedPeriod{}
}

// store replaces the record of a key. It does nothing if x has expired.
func (e *periodEngine) store(p *policyState, key []byte, x storedPeriod) {
	if e.m.now >= p.recordExpiry(x.keptUntil) {
		return
	}
	var buf [4 + MaxKeyLen]byte
	tableKey := appendTableKey(buf[:0], p.id, key)
	if cow.Get(e.table, tableKey) == nil {
		e.counts[p.id]++
	}
	x.policy = p.id
	cow.PutAt(e.table, cow.Locate(e.table, tableKey), tableKey, &x, p.recordExpiry(x.keptUntil))
}

// addReport adds the totals of a lease request for the ended window to the period, and reports whether they belong to it.
func (x *storedPeriod) addReport(a *locatedRequest) bool {
	i := slices.IndexFunc(x.awaited, func(h awaitedHolder) bool { return h.id == a.holder })
	if i < 0 || a.window != x.ledgerStart || a.checkTotals(x.awaited[i].Allotment, x.Window, false) != nil {
		return false
	}
	before := x.awaited[i].Allotment
	after := escrow.Allotment{Granted: before.Granted, Returned: max(before.Returned, a.returned), Used: max(before.Used, a.used)}
	passesCreditsOn := a.isRegion || a.isIrrevocable // Such a holder does not know yet how many credits were spent.
	if a.newest && !passesCreditsOn {
		after.Returned = after.Granted - after.Used
	}
	x.Used = min(x.Used+after.Used-before.Used, escrow.MaxCredits)
	x.Unreported = max(0, x.Unreported-before.Unspent()+after.Unspent())
	x.awaited = slices.Concat(x.awaited[:i], x.awaited[i+1:])
	if after.Unspent() > 0 {
		x.awaited = append(x.awaited, awaitedHolder{a.holder, after})
	}
	return true
}
