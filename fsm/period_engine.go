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

// periodEngine keeps what each key has used in its last two calendar windows. No decision depends on its records. The ledger engine
// hands it each ledger that has ended (ledger_period.go), and holders and homes complete the usage with their next reports.
//
// A record is never refused, and the keys of earlier months do not take the room of this month's, because a budget counts against the
// maximum state size together with its periods; see boundEngine.footprintOf.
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

// storedPeriods is a keyPeriods in its table. The periods are rarely read, and take a third of the memory when they are encoded.
type storedPeriods struct {
	encoded   string       // by appendKeyPeriods
	keptUntil clock.Millis // keyPeriods.keptUntil
	policy    uint32       // policyState.id
}

func newStoredPeriods(h keyPeriods, policyID uint32) *storedPeriods {
	var buf [periodEndsBytes + keptPeriods*endedPeriodBytes]byte
	return &storedPeriods{string(appendKeyPeriods(buf[:0], &h)), h.keptUntil(), policyID}
}

// decode returns the periods.
func (x *storedPeriods) decode() keyPeriods {
	r := reader{buf: []byte(x.encoded), format: NewestFormat}
	h := r.keyPeriods()
	if r.err != nil {
		panic(fmt.Sprintf("fsm: the stored periods %x are invalid: %v", x.encoded, r.err))
	}
	return h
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
			return p.recordExpiry(x.keptUntil)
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
	return append(appendString(b, key), x.encoded...)
}

func (l *loader) storedPeriods(r *reader) ([]byte, *storedPeriods) {
	key, id := l.idKey(r)
	return key, newStoredPeriods(r.keyPeriods(), id)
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
		return x.decode()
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
	cow.PutAt(e.table, cow.Locate(e.table, tableKey), tableKey, newStoredPeriods(h, p.id), expiresAt)
}

// keptPeriods is how many ended periods a key keeps. With only one, a period that ends early would displace its predecessor before
// a billing job has read it.
const keptPeriods = 2

// PeriodUsage is what a key has used in a calendar window that has ended. The zero PeriodUsage stands for none. All amounts are
// in [0, escrow.MaxCredits].
type PeriodUsage struct {
	// Window is on the cluster clock.
	escrow.Window
	// Used is what is known to have been admitted, including costs beyond the limit. It excludes what was forgiven.
	Used escrow.Credits
	// Assumed is how many more units may have been admitted, without anyone being left to report them. It includes released units.
	Assumed escrow.Credits
	// Unreported is how many more units holders may have admitted from their leases, and can still report.
	Unreported escrow.Credits
	escrow.Adjustments
}

// isEmpty reports whether the key was neither used nor adjusted in the window.
func (u *PeriodUsage) isEmpty() bool { return *u == PeriodUsage{Window: u.Window} }

// An endedPeriod is a PeriodUsage with what is needed to correct it. Its Used includes the estimates of open reservations.
type endedPeriod struct {
	PeriodUsage
	// ledgerStart is the start by which holders and reservations know the window.
	ledgerStart clock.Millis
	// awaited has the holders that have not reported since the window ended. It is never modified in place.
	awaited []awaitedHolder
	// allowance is the key's limit at the end of the period, with its top-ups. A balance pays for late costs beyond it.
	allowance escrow.Credits
	// fromBalance is nil if the window has drawn nothing. Its target is never modified.
	fromBalance *draws
}

func (x *endedPeriod) draws() draws {
	if x.fromBalance == nil {
		return draws{}
	}
	return *x.fromBalance
}

func (x *endedPeriod) setDraws(d draws) {
	if d != x.draws() {
		x.fromBalance = new(d)
	}
}

// An awaitedHolder is the account of a holder that may have spent credits without reporting them.
type awaitedHolder struct {
	id escrow.HolderID
	escrow.Allotment
	// assumed is the holder's latest LeaseRequest.Assumed.
	assumed escrow.Credits
}

// reportedCredits divides the credits that a lease request has newly accounted for.
type reportedCredits struct{ used, assumed, returned escrow.Credits }

// addReport raises the totals of h to those of its lease request a, unless they are impossible.
func (h *awaitedHolder) addReport(a *locatedRequest) (news reportedCredits) {
	if max(a.used, h.Used)+max(a.returned, h.Returned) > h.Granted {
		return news
	}
	spent := max(0, a.used-h.Used)
	news.assumed = min(max(0, a.assumed-h.assumed), spent)
	news.used, news.returned = spent-news.assumed, max(0, a.returned-h.Returned)
	h.Used, h.assumed, h.Returned = h.Used+spent, h.assumed+news.assumed, h.Returned+news.returned
	return news
}

// windowID returns what windowCounter.windowOf has returned while the period lasted.
func (x *endedPeriod) windowID() clock.Millis { return ledgerWindowID(x.ledgerStart) }

// A schedule returns the window of a key that contains the given instant.
type schedule func(clock.Millis) escrow.Window

// keyPeriods has the ended periods of a key. It travels with a delegated key. The zero value has none.
type keyPeriods struct {
	// ended has the period before the window that lasts until currentEnd, and then the period before that. An element is nil if the
	// key was not used in that period. Its target is never modified.
	ended [keptPeriods]*endedPeriod
	// nextEnd is the end of the window after the one that lasts until currentEnd.
	currentEnd, nextEnd clock.Millis
}

func (h *keyPeriods) isEmpty() bool { return h.ended == [keptPeriods]*endedPeriod{} }

// keptUntil returns the time from which h has no period.
func (h *keyPeriods) keptUntil() clock.Millis {
	if h.ended[0] == nil {
		return h.currentEnd
	}
	return h.nextEnd
}

// shiftedTo returns the periods as they are in the window that contains t.
func (h *keyPeriods) shiftedTo(t clock.Millis) keyPeriods {
	switch {
	case t >= h.keptUntil():
		return keyPeriods{}
	case t < h.currentEnd:
		return *h
	}
	return keyPeriods{[keptPeriods]*endedPeriod{nil, h.ended[0]}, h.nextEnd, h.nextEnd}
}

// at is like shiftedTo, but returns no periods if a recovery has set the clock back to before the end of one. h may be nil.
func (h *keyPeriods) at(now clock.Millis) keyPeriods {
	if h == nil || h.latestEnd() > now {
		return keyPeriods{}
	}
	return h.shiftedTo(now)
}

// latestEnd returns the end of the latest period, or 0 if there is none.
func (h *keyPeriods) latestEnd() clock.Millis {
	for _, x := range h.ended {
		if x != nil {
			return x.End
		}
	}
	return 0
}

// index returns the position of the first period for which matches is true, or -1.
func (h *keyPeriods) index(matches func(*endedPeriod) bool) int {
	return slices.IndexFunc(h.ended[:], func(x *endedPeriod) bool { return x != nil && matches(x) })
}

// edit replaces the period at position i by a copy, which it returns for writing.
func (h *keyPeriods) edit(i int) *endedPeriod {
	h.ended[i] = new(*h.ended[i])
	return h.ended[i]
}

// setCurrentEnd records when the key's current window ends.
func (h *keyPeriods) setCurrentEnd(end clock.Millis, windowAt schedule) {
	h.currentEnd, h.nextEnd = min(end, clock.MaxInstant), min(windowAt(end).End, clock.MaxInstant)
}

// with returns the periods after the window of x has ended. h may be nil. A ledger may begin with the key's first request, so the
// period gets the start that the schedule gives it.
func (h *keyPeriods) with(x endedPeriod, windowAt schedule) (after keyPeriods) {
	x.ledgerStart = max(0, x.Start)
	x.Start = min(max(0, windowAt(x.ledgerStart).Start), x.ledgerStart)
	if h != nil {
		after.ended[1] = h.shiftedTo(x.ledgerStart).ended[0]
		if end := h.latestEnd(); end <= x.ledgerStart {
			x.Start = max(x.Start, end)
		}
	}
	for _, n := range [...]*escrow.Credits{&x.Used, &x.Assumed, &x.Unreported, &x.Forgiven} {
		*n = min(*n, escrow.MaxCredits)
	}
	after.ended[0] = &x
	after.setCurrentEnd(windowAt(x.End).End, windowAt)
	return after
}

func appendKeyPeriods(b []byte, h *keyPeriods) []byte {
	b = appendNumbers(b, h.currentEnd, h.nextEnd)
	for _, x := range h.ended {
		b = appendBool(b, x != nil)
		if x != nil {
			b = appendEndedPeriod(b, x)
		}
	}
	return b
}

func (r *reader) keyPeriods() keyPeriods {
	h := keyPeriods{currentEnd: r.millis(), nextEnd: r.millis()}
	for i := range h.ended {
		if r.bool() {
			h.ended[i] = r.endedPeriod()
		}
	}
	return h
}

// tagPeriodDraws is the optional field that has endedPeriod.fromBalance.
const tagPeriodDraws fieldTag = 1

func appendEndedPeriod(b []byte, x *endedPeriod) []byte {
	b = appendNumbers(b, x.Start, x.End, x.ledgerStart)
	b = appendNumbers(appendNumbers(b, x.Used, x.Assumed, x.Unreported, x.ToppedUp, x.Forgiven), x.Rebases)
	b = appendNumbers(appendStructs(b, x.awaited, appendAwaitedHolder), x.allowance)
	return appendEndOfFields(appendDraws(b, tagPeriodDraws, x.draws()))
}

func (r *reader) endedPeriod() *endedPeriod {
	x := new(endedPeriod)
	x.Start, x.End, x.ledgerStart = r.millis(), r.millis(), r.millis()
	x.Used, x.Assumed, x.Unreported, x.ToppedUp, x.Forgiven = r.credits(), r.credits(), r.credits(), r.credits(), r.credits()
	x.Rebases, x.awaited = uint32(r.count(math.MaxUint32)), readStructs(r, math.MaxInt32, (*reader).awaitedHolder)
	x.allowance = r.credits()
	x.setDraws(r.draws(tagPeriodDraws))
	r.endOfFields()
	return x
}

func appendAwaitedHolder(b []byte, h *awaitedHolder) []byte {
	return appendNumbers(appendNumbers(b, h.id), h.Granted, h.Returned, h.Used, h.assumed)
}

func (r *reader) awaitedHolder() awaitedHolder {
	id := escrow.HolderID(r.uvarint())
	return awaitedHolder{id, escrow.Allotment{Granted: r.credits(), Returned: r.credits(), Used: r.credits()}, r.credits()}
}

// addReport adds the totals of a lease request for the period's window, if its holder is awaited and they are possible.
func (x *endedPeriod) addReport(a *locatedRequest) {
	i := slices.IndexFunc(x.awaited, func(h awaitedHolder) bool { return h.id == a.holder })
	if i < 0 {
		return
	}
	h := x.awaited[i]
	news := h.addReport(a)
	// A region passes its credits on, and so does not know yet how many of them were spent.
	if a.newest && !a.isRegion && h.Used == a.used {
		h.Returned = h.Granted - h.Used
	}
	x.Used, x.Assumed = min(x.Used+news.used, escrow.MaxCredits), min(x.Assumed+news.assumed, escrow.MaxCredits)
	x.Unreported = max(0, x.Unreported-x.awaited[i].Unspent()+h.Unspent())
	x.awaited = slices.Concat(x.awaited[:i], x.awaited[i+1:])
	if h.Unspent() > 0 {
		x.awaited = append(x.awaited, h)
	}
}

// shownUsage returns the usage of the period, in which the unreported credits of holders without a session count as assumed.
func (x *endedPeriod) shownUsage(hasSession func(escrow.HolderID) bool) PeriodUsage {
	u := x.PeriodUsage
	for _, h := range x.awaited {
		if !hasSession(h.id) {
			u.Assumed, u.Unreported = min(u.Assumed+h.Unspent(), escrow.MaxCredits), max(0, u.Unreported-h.Unspent())
		}
	}
	return u
}
