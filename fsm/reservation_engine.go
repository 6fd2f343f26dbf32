package fsm

import (
	"cmp"
	"encoding/binary"
	"encoding/hex"
	"errors"
	"fmt"
	"maps"
	"math"
	"slices"
	"strings"

	"github.com/cespare/xxhash/v2"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/internal/bound"
	"github.com/tkcoord/tkcoord/internal/deadline"
	"github.com/tkcoord/tkcoord/policy"
)

// reservationEngine keeps reservations: estimated costs that were set aside, and that a Settle corrects
// later. The units are counted by the engines of the parts' policies; see reservation_count.go. This engine
// knows which units belong to which reservation, and ends each reservation exactly once, by its settlement,
// its cancellation or its expiry. After an expiry, one settlement or cancellation can still correct the counts with windows.
type reservationEngine struct {
	m *Machine // nil in a View

	reservations *cow.Table[reservation] // by number, in big-endian order

	// The following fields are derived from reservations.

	// deadlines holds the number of every reservation, by reservation.deadline.
	deadlines expiryQueue[uint64]
	// reserved is the sum of the estimates that open reservations hold in each count.
	reserved map[countID]escrow.Credits
	// correctable is the same sum for the refundable claims of expired reservations.
	correctable map[countID]escrow.Credits
	// open counts the open reservations that have an estimate under each policy.
	open map[string]int
	// ended holds the numbers of each caller's ended reservations, in the same order. No heap is empty.
	ended map[bound.Owner]*deadline.Heap[clock.Millis, uint64]
}

func newReservationEngine(m *Machine) reservationEngine {
	return reservationEngine{
		m: m, deadlines: newExpiryQueue(cmp.Compare[uint64]), reserved: make(map[countID]escrow.Credits), open: make(map[string]int),
		ended: make(map[bound.Owner]*deadline.Heap[clock.Millis, uint64]), correctable: make(map[countID]escrow.Credits),
	}
}

// These constants bound the lifetime of a reservation, in ms.
const (
	MaxReservationTTL clock.Millis = 3_600_000
	// ReservationRetention is how long a reservation is remembered after it has ended, so that a
	// repeated Settle is recognized, and a late one can correct the estimates.
	ReservationRetention clock.Millis = 600_000
)

// A reservationState says whether and how a reservation has ended.
type reservationState uint8

const (
	reservationOpen reservationState = iota
	reservationSettled
	reservationExpired
	reservationCanceled
)

// A reservation is the record of one admitted Charge with ReservationTerms.
type reservation struct {
	// estimates has the cost of each part of the Charge, and final has one bit for each part that was
	// charged at once. Both stay after a settlement, and estimates then holds the settled costs.
	estimates []int64
	final     uint64
	// permits has one bit for each part under a concurrency limit. Those parts are final too.
	permits uint64
	// rules lists the Envoy rules of the parts, each once. It is nil once the reservation has ended.
	rules []reservingRule
	// charged has what each part was charged; see Settlement.Costs. An estimate counts as charged until it is corrected.
	charged []int64
	// correctedEnd is Settlement.CorrectedPeriodEnd.
	correctedEnd clock.Millis
	// claims lists the counts in which the reservation has set units aside. It is nil once the
	// reservation is settled or canceled. No slice is ever modified in place, so copies of the
	// record share them.
	claims []claim
	// owner is ReservationTerms.Owner, and caller is the caller against whose part of the maximum state size the record counts.
	owner  string
	caller bound.Owner
	nonce  [16]byte
	// deadline is when an open reservation expires, or when an ended one is forgotten, on the
	// cluster clock.
	deadline clock.Millis
	state    reservationState
	// hasExpired is true from the expiry on, also after a late settlement or cancellation.
	hasExpired bool
	// isRetained is true from reservationEngine.retain on, and so equals state != reservationOpen between commands.
	isRetained bool
}

// A claim is the estimate of one part of a reservation in one count. A part under a policy with several
// windows has a claim for each of them.
type claim struct {
	part      int // an index into reservation.estimates
	policy    string
	requested policy.Requested
	count     countID
	// refundable is false if the units are charged for good. That is so if they have saturated the pending units of an unlimited
	// key, and after the expiry unless they count in a window.
	refundable bool
	// isPaid is what policyState.isPaid returned at the reservation. isShadow is true if the part was in shadow mode.
	isPaid, isShadow bool
	// forgiven and rebases are those of the count's escrow.Adjustments at the expiry, and 0 before it.
	forgiven escrow.Credits
	rebases  uint32
}

// weight returns how much work it is to end the reservation.
func (r *reservation) weight() int { return max(1, len(r.claims), len(r.rules)) }

// isClosed reports whether the reservation was settled or canceled, so that its charges never change again.
func (r *reservation) isClosed() bool {
	return r.state == reservationSettled || r.state == reservationCanceled
}

// isFinal reports whether the part with index i has no estimate.
func (r *reservation) isFinal(i int) bool { return r.final&(1<<i) != 0 }

// hasPermits reports whether the part with index i is under a concurrency limit.
func (r *reservation) hasPermits(i int) bool { return r.permits&(1<<i) != 0 }

// attribution implements tableSpec.attribution.
func (r *reservation) attribution() attribution {
	if r.isRetained {
		return attribution{part: partEnded, caller: r.caller}
	}
	return attributeToCaller(r.caller)
}

// isFirstOfPolicy reports whether no earlier claim has the policy of the claim with index i.
func (r *reservation) isFirstOfPolicy(i int) bool {
	return !slices.ContainsFunc(r.claims[:i], func(cl claim) bool { return cl.policy == r.claims[i].policy })
}

// reservationTable describes the table of reservations. The engine removes the records itself.
var reservationTable = tableSpec[reservation]{
	name: "reservation", record: recordReservation, shards: edgeShards,
	table: func(s *state) **cow.Table[reservation] { return &s.reservations.reservations },
	append: func(b []byte, key string, r *reservation) []byte {
		b = append(append(append(b, key...), r.nonce[:]...), byte(r.state))
		b = appendCaller(appendString(appendNumbers(b, r.final, uint64(r.deadline)), r.owner), r.caller)
		b = appendList(b, r.estimates, func(b []byte, n *int64) []byte { return appendNumbers(b, *n) })
		b = appendBool(appendNumbers(appendNumbers(b, r.charged...), r.correctedEnd), r.hasExpired)
		b = appendStructs(appendNumbers(b, r.permits), r.rules, appendReservingRule)
		return appendStructs(b, r.claims, func(b []byte, cl *claim) []byte {
			b = appendRequested(appendString(appendNumbers(b, cl.part), cl.policy), cl.requested)
			b = appendNumbers(appendString(appendString(b, cl.count.table), cl.count.key), cl.count.window)
			b = appendBool(appendBool(appendBool(b, cl.refundable), cl.isPaid), cl.isShadow)
			return appendNumbers(b, uint64(cl.forgiven), uint64(cl.rebases))
		})
	},
	read: func(_ *loader, r *reader) ([]byte, *reservation) {
		key := r.fixed(8)
		x := &reservation{
			nonce: r.nonce(), state: reservationState(r.count(uint64(reservationCanceled))),
			final: r.uvarint(), deadline: clock.Millis(r.count(uint64(clock.MaxInstant + MaxReservationTTL))),
			owner: r.string(bound.MaxOwnerLen), caller: r.caller(),
			estimates: readList(r, MaxParts, func(r *reader) int64 { return int64(r.credits()) }),
		}
		for range x.estimates {
			x.charged = append(x.charged, int64(r.credits()))
		}
		x.correctedEnd = r.millis()
		x.hasExpired, x.isRetained = r.bool(), x.state != reservationOpen
		x.permits, x.rules = r.uvarint(), readStructs(r, MaxParts, (*reader).reservingRule)
		x.claims = readStructs(r, maxRecord, func(r *reader) claim {
			return claim{
				part: int(r.count(MaxParts)), policy: r.policyName(), requested: r.requested(),
				count:      countID{table: r.string(maxRecord), key: string(r.key()), window: r.millis()},
				refundable: r.bool(), isPaid: r.bool(), isShadow: r.bool(), forgiven: r.credits(), rebases: uint32(r.count(math.MaxUint32)),
			}
		})
		return key, x
	},
	validate: func(_ *Machine, key string, r *reservation) error {
		isOutOfRange := func(cl claim) bool { return cl.part >= len(r.estimates) }
		if len(r.estimates) == 0 || r.isClosed() && r.claims != nil || slices.ContainsFunc(r.claims, isOutOfRange) {
			return fmt.Errorf("reservation %x in state %d has %d parts and the claims %+v", key, r.state, len(r.estimates), r.claims)
		}
		return nil
	},
	size:           (*reservation).size,
	attribution:    (*reservation).attribution,
	onClockStep:    func(r *reservation, before, now clock.Millis) { r.deadline += now - before },
	encodedInImage: true,
	hooks: hooks{
		rebuild: func(m *Machine) { m.reservations.rebuild() },
		shift:   func(m *Machine, step clock.Millis) { m.reservations.shiftDeadlines(step) },
	},
}

func reservationKey(number uint64) []byte { return binary.BigEndian.AppendUint64(nil, number) }

// rebuild recomputes the derived state from the records.
func (e *reservationEngine) rebuild() {
	e.deadlines = newExpiryQueue(cmp.Compare[uint64])
	clear(e.reserved)
	clear(e.open)
	clear(e.correctable)
	clear(e.ended)
	for key, r := range cow.All(e.reservations) {
		e.schedule(binary.BigEndian.Uint64([]byte(key)), r)
		e.countClaims(r, 1)
	}
}

// schedule queues the deadline of a reservation that is new or has just ended.
func (e *reservationEngine) schedule(number uint64, r *reservation) {
	e.deadlines.set(number, r.deadline)
	if r.state == reservationOpen {
		return
	}
	if e.ended[r.caller] == nil {
		e.ended[r.caller] = &deadline.Heap[clock.Millis, uint64]{Compare: cmp.Compare[uint64]}
	}
	e.ended[r.caller].Push(r.deadline, number)
}

// shiftDeadlines postpones all queued deadlines by the length of a clock step.
func (e *reservationEngine) shiftDeadlines(step clock.Millis) {
	e.deadlines.shift(step)
	for _, ended := range e.ended { // any order: the heaps are independent
		ended.Shift(step)
	}
}

// countClaims adds the claims of r to the sums if sign is 1, and subtracts them if it is -1. They must be subtracted
// before each change of the state or the claims of r.
func (e *reservationEngine) countClaims(r *reservation, sign int) {
	for i, cl := range r.claims {
		if r.state == reservationOpen && r.isFirstOfPolicy(i) {
			addToSum(e.open, cl.policy, sign)
		}
		switch units := escrow.Credits(int64(sign) * r.estimates[cl.part]); {
		case !cl.refundable:
		case r.state == reservationOpen:
			addToSum(e.reserved, cl.count, units)
			addToSum(e.reserved, cl.count.ofAllKeys(), units)
		default:
			addToSum(e.correctable, cl.count, units)
		}
	}
}

// addToSum adds n to the sum of a key, and removes a sum that becomes 0.
func addToSum[K comparable, N int | escrow.Credits](sums map[K]N, key K, n N) {
	sums[key] += n
	if sums[key] == 0 {
		delete(sums, key)
	}
}

// clusterTag returns the first part of the IDs of a cluster's reservations. It tells a region that an ID
// belongs to another cluster.
func clusterTag(clusterID string) string {
	return hex.EncodeToString(binary.BigEndian.AppendUint32(nil, uint32(xxhash.Sum64String(clusterID))))
}

// IsForeignReservation reports whether id names a reservation of another cluster than the one with
// the given ID. It reports false if id is malformed or clusterID is empty.
func IsForeignReservation(id, clusterID string) bool {
	_, _, ok := parseReservationID(id)
	return ok && clusterID != "" && !strings.HasPrefix(id, clusterTag(clusterID))
}

// These are reasons for ErrUnknownReservation.
const (
	malformedID   = "this is not the form of a reservation's id"
	notRemembered = "it was never made, has ended long ago, or was lost in a recovery"
)

func unknownReservation(id, why string) error {
	return fmt.Errorf("id: %q: %w: %s", abbreviate(id), ErrUnknownReservation, why)
}

// idOf returns the ID by which clients name a reservation. Its random nonce cannot be guessed.
func (e *reservationEngine) idOf(number uint64, nonce [16]byte) string {
	return clusterTag(e.m.clusterID) + "-" + leaseID(number, nonce)
}

// parseOwnID returns the number and the nonce in the ID of one of this cluster's reservations. It fails with ErrForward if this
// cluster is a region and the ID belongs to another cluster, and otherwise with ErrUnknownReservation.
func (e *reservationEngine) parseOwnID(id string) (number uint64, nonce [16]byte, _ error) {
	number, nonce, ok := parseReservationID(id)
	switch isForeign := !strings.HasPrefix(id, clusterTag(e.m.clusterID)); {
	case !ok:
		return 0, nonce, unknownReservation(id, malformedID)
	case isForeign && e.m.regions.hasParent():
		return 0, nonce, fmt.Errorf("id: %w", ErrForward)
	case isForeign:
		return 0, nonce, unknownReservation(id, "it belongs to another cluster")
	}
	return number, nonce, nil
}

// lookUp returns the number and the record, for reading, of the reservation with the given ID. It has the errors of parseOwnID.
func (e *reservationEngine) lookUp(id string) (uint64, *reservation, error) {
	number, nonce, err := e.parseOwnID(id)
	if err != nil {
		return 0, nil, err
	}
	r := cow.Get(e.reservations, reservationKey(number))
	if r == nil || r.nonce != nonce {
		return 0, nil, unknownReservation(id, notRemembered)
	}
	return number, r, nil
}

// find is like lookUp, but returns the record for writing. It expires a reservation that is overdue.
func (e *reservationEngine) find(id string) (uint64, *reservation, error) {
	number, r, err := e.lookUp(id)
	if err != nil {
		return 0, nil, err
	}
	if r.state == reservationOpen && r.deadline <= e.m.now {
		e.expire(number, cow.Edit(e.reservations, reservationKey(number)))
	}
	r = cow.Edit(e.reservations, reservationKey(number))
	if r == nil || r.deadline <= e.m.now {
		return 0, nil, unknownReservation(id, notRemembered)
	}
	return number, r, nil
}

// nextExpiry returns the earliest deadline of a reservation, or clock.MaxInstant if there is none.
func (e *reservationEngine) nextExpiry() clock.Millis { return e.deadlines.next() }

// expireReservations charges the reservations that nobody has settled in time, and forgets those that ended long
// ago. It also expires the leases of pending units, because a charge after a later one would count from that later
// instant. It stops after about maxRecords parts of reservations and maxRecords leases.
func (e *reservationEngine) expireReservations(maxRecords int) {
	leases := maxRecords
	for maxRecords > 0 && e.deadlines.isDue(e.m.now) {
		number := e.deadlines.first()
		leases -= e.m.rates.expireLeases(e.deadlines.next(), leases)
		r := cow.Edit(e.reservations, reservationKey(number))
		maxRecords -= r.weight()
		if r.state == reservationOpen {
			e.expire(number, r)
		} else {
			e.forgetOldest(r.caller)
		}
	}
	e.m.rates.expireLeases(e.m.now, leases)
}

// expire charges the estimates of an open reservation at the instant of its expiry.
func (e *reservationEngine) expire(number uint64, r *reservation) {
	e.countClaims(r, -1)
	e.settleInJournal(JournalExpire, number, r, r.estimates, r.deadline)
	r.state, r.hasExpired, r.claims = reservationExpired, true, slices.Clone(r.claims)
	for i := range r.claims {
		p := e.m.editPolicy([]byte(r.claims[i].policy))
		e.markExpired(p, &r.claims[i])
		if p != nil && r.isFirstOfPolicy(i) {
			p.Counters.expiredReservations++
		}
	}
	e.recordOutcome(r)
	e.retain(number, r, r.deadline)
}

// closeWith settles or cancels an open or expired reservation, with one real cost for each part.
func (e *reservationEngine) closeWith(number uint64, r *reservation, state reservationState, costs []int64) *Settlement {
	e.countClaims(r, -1)
	kind := JournalSettle
	if state == reservationCanceled {
		kind = JournalCancel
	}
	e.recordOutcome(r)
	r.correctedEnd = 0 // The expiry may have set it.
	e.settleInJournal(kind, number, r, costs, e.m.now)
	s := &Settlement{Late: r.hasExpired, Canceled: state == reservationCanceled, Costs: r.charged, CorrectedPeriodEnd: r.correctedEnd}
	r.state, r.estimates, r.claims = state, costs, nil
	if r.hasExpired {
		e.countClaims(r, 1)
	} else {
		e.retain(number, r, e.m.now)
	}
	return s
}

// retain keeps the record of a reservation that has ended at the given instant for ReservationRetention. countClaims must have
// subtracted its claims. If the caller has no room for the record, it replaces the caller's oldest ended reservations. r is invalid
// afterwards.
func (e *reservationEngine) retain(number uint64, r *reservation, endedAt clock.Millis) {
	r.deadline = min(endedAt+ReservationRetention, clock.MaxInstant)
	missing := r.size("") - e.m.bounds.roomForEnded(r.caller, recordReservation)
	retained := *r
	retained.isRetained = true
	cow.Put(e.reservations, reservationKey(number), &retained) // The record now counts against another part of the maximum state size.
	e.countClaims(&retained, 1)
	e.schedule(number, &retained)
	for missing > 0 {
		missing -= e.forgetOldest(retained.caller)
	}
}

// forgetOldest removes the record of the caller's ended reservation with the earliest deadline, and returns its size.
func (e *reservationEngine) forgetOldest(caller bound.Owner) (bytes int) {
	_, number := e.ended[caller].Pop()
	if e.ended[caller].Len() == 0 {
		delete(e.ended, caller)
	}
	r := cow.Get(e.reservations, reservationKey(number))
	bytes = r.size("")
	e.countClaims(r, -1)
	e.deadlines.remove(number)
	cow.Delete(e.reservations, reservationKey(number))
	return bytes
}

// checkDerived returns an error if the derived state, or the reserved units of a pendingKey, do not
// match the records.
func (e *reservationEngine) checkDerived() error {
	want := newReservationEngine(e.m)
	want.reservations = e.reservations
	want.rebuild()
	var errs []error
	haveSameFirst := func(a, b *deadline.Heap[clock.Millis, uint64]) bool {
		atA, numberA := a.Peek()
		atB, numberB := b.Peek()
		return a.Len() == b.Len() && atA == atB && numberA == numberB
	}
	hasSameSums := maps.Equal(e.reserved, want.reserved) && maps.Equal(e.open, want.open) && maps.Equal(e.correctable, want.correctable)
	hasSameDeadlines := e.deadlines.heap.Len() == want.deadlines.heap.Len() && e.nextExpiry() == want.nextExpiry()
	if !hasSameSums || !hasSameDeadlines || !maps.EqualFunc(e.ended, want.ended, haveSameFirst) {
		errs = append(errs, errors.New("the sums or deadlines of reservations do not match their records"))
	}
	held := make(map[countID]escrow.Credits)
	for _, r := range cow.All(e.reservations) {
		for _, cl := range r.claims {
			p := e.m.lookUpPolicy([]byte(cl.policy))
			isPending := cl.refundable && cl.count.window == 0
			if isPending && p != nil && string(sketchID(p.statesID)) == cl.count.table {
				held[cl.count] += escrow.Credits(r.estimates[cl.part])
			}
		}
	}
	if pending := e.m.rates.reservedByKey(); !maps.Equal(pending, held) {
		errs = append(errs, fmt.Errorf("the pending keys have the reserved units %v, and the reservations hold %v", pending, held))
	}
	return errors.Join(errs...)
}
