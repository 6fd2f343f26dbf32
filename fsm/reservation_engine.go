package fsm

import (
	"cmp"
	"encoding/binary"
	"encoding/hex"
	"fmt"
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
// knows which units belong to which reservation, and ends each reservation exactly once, by its settlement
// or by its expiry.
type reservationEngine struct {
	m *Machine // nil in a View

	reservations *cow.Table[reservation] // by number, in big-endian order

	// The following fields are derived from reservations.

	// deadlines holds the number of every reservation, by reservation.deadline.
	deadlines deadline.Heap[clock.Millis, uint64]
	handles   map[uint64]*deadline.Handle
	// reserved is the sum of the estimates that open reservations hold in each count.
	reserved map[countID]escrow.Credits
}

func newReservationEngine(m *Machine) reservationEngine {
	return reservationEngine{m: m, handles: make(map[uint64]*deadline.Handle), reserved: make(map[countID]escrow.Credits)}
}

// These constants bound the lifetime of a reservation, in ms.
const (
	MaxReservationTTL clock.Millis = 3_600_000
	// ReservationRetention is how long a reservation is remembered after it has ended, so that a repeated or
	// late Settle is recognized.
	ReservationRetention clock.Millis = 600_000
)

// A reservationState says whether and how a reservation has ended.
type reservationState uint8

const (
	reservationOpen reservationState = iota
	reservationSettled
	reservationExpired
)

// A reservation is the record of one allowed Reserve.
type reservation struct {
	// estimates has the cost of each part of the Reserve, and final has one bit for each part that was
	// charged at once. Both stay after a settlement, and estimates then holds the settled costs.
	estimates []int64
	final     uint64
	// holds lists the counts in which the reservation has set units aside. It is nil once the reservation has
	// ended. Neither slice is ever modified in place, so copies of the record share them.
	holds []hold
	// owner is Reserve.Owner, and caller is the caller against whose part of a bound the record counts.
	owner  string
	caller bound.Owner
	nonce  [16]byte
	// deadline is when an open reservation expires, or when an ended one is forgotten, on the cluster clock.
	deadline clock.Millis
	state    reservationState
}

// A hold is the estimate of one part of a reservation in one count. A part under a policy with several
// windows has a hold for each of them.
type hold struct {
	part      int // an index into reservation.estimates
	policy    string
	requested policy.Requested
	count     countID
	// refundable is false if the units could not be told apart from others, as in a sketch. They are charged.
	refundable bool
}

// boundOf returns the bound against which the record counts.
func (r *reservation) boundOf() boundID {
	if r.state == reservationOpen {
		return boundReservations
	}
	return boundEndedReservations
}

// reservationTable describes the table of reservations. The engine removes the records itself.
var reservationTable = tableSpec[reservation]{
	name: "reservation", record: recordReservation, shards: edgeShards,
	table: func(s *state) **cow.Table[reservation] { return &s.reservations.reservations },
	append: func(b []byte, key string, r *reservation) []byte {
		b = append(append(append(b, key...), r.nonce[:]...), byte(r.state))
		b = appendCaller(appendString(appendNumbers(b, r.final, uint64(r.deadline)), r.owner), r.caller)
		b = appendList(b, r.estimates, func(b []byte, n *int64) []byte { return appendNumbers(b, *n) })
		return appendList(b, r.holds, func(b []byte, h *hold) []byte {
			b = appendRequested(appendString(appendNumbers(b, h.part), h.policy), h.requested)
			b = appendNumbers(appendString(appendString(b, h.count.table), h.count.key), h.count.window)
			return appendBool(b, h.refundable)
		})
	},
	read: func(_ *loader, r *reader) ([]byte, *reservation) {
		key := r.fixed(8)
		return key, &reservation{
			nonce: r.nonce(), state: reservationState(r.count(uint64(reservationExpired))),
			final: r.uvarint(), deadline: r.millis(), owner: r.string(bound.MaxOwnerLen), caller: r.caller(),
			estimates: readList(r, MaxParts, func(r *reader) int64 { return int64(r.credits()) }),
			holds: readList(r, maxRecord, func(r *reader) hold {
				return hold{
					part: int(r.count(MaxParts)), policy: r.policyName(), requested: r.requested(),
					count:      countID{table: r.string(maxRecord), key: string(r.key()), window: r.millis()},
					refundable: r.bool(),
				}
			}),
		}
	},
	validate: func(_ *Machine, key string, r *reservation) error {
		isOutOfRange := func(h hold) bool { return h.part >= len(r.estimates) }
		if len(r.estimates) == 0 || r.state != reservationOpen && r.holds != nil || slices.ContainsFunc(r.holds, isOutOfRange) {
			return fmt.Errorf("reservation %x in state %d has %d parts and the holds %+v", key, r.state, len(r.estimates), r.holds)
		}
		return nil
	},
	charge: func(_ *Machine, r *reservation) charge { return charge{r.boundOf(), r.caller, 1} },
	onClockStep: func(r *reservation, before, now clock.Millis) {
		r.deadline = min(r.deadline+now-before, clock.MaxInstant)
	},
	hooks: hooks{rebuild: func(m *Machine) { m.reservations.rebuild() }},
}

func reservationKey(number uint64) []byte { return binary.BigEndian.AppendUint64(nil, number) }

// rebuild recomputes the derived state from the records.
func (e *reservationEngine) rebuild() {
	e.deadlines.Clear()
	clear(e.handles)
	clear(e.reserved)
	for key, r := range e.reservations.All() {
		e.schedule(binary.BigEndian.Uint64([]byte(key)), r.deadline)
		e.countHolds(r, 1)
	}
}

func (e *reservationEngine) schedule(number uint64, at clock.Millis) {
	if e.handles[number] == nil {
		e.handles[number] = new(deadline.Handle)
	}
	e.deadlines.Set(e.handles[number], at, number)
}

// countHolds adds the refundable holds of r to the sums if sign is 1, and subtracts them if it is -1.
func (e *reservationEngine) countHolds(r *reservation, sign escrow.Credits) {
	add := func(id countID, n escrow.Credits) {
		e.reserved[id] += n
		if e.reserved[id] == 0 {
			delete(e.reserved, id)
		}
	}
	for _, h := range r.holds {
		if h.refundable {
			add(h.count, sign*escrow.Credits(r.estimates[h.part]))
			add(h.count.ofAllKeys(), sign*escrow.Credits(r.estimates[h.part]))
		}
	}
}

// clusterTag returns the first part of the IDs of a cluster's reservations. It tells a region that an ID
// belongs to another cluster.
func clusterTag(clusterID string) string {
	return hex.EncodeToString(binary.BigEndian.AppendUint32(nil, uint32(xxhash.Sum64String(clusterID))))
}

// IsForeignReservation reports whether id names a reservation of another cluster than the one with the given
// ID. It reports false if id is malformed or clusterID is empty.
func IsForeignReservation(id, clusterID string) bool {
	tag, rest, _ := strings.Cut(id, "-")
	_, _, ok := parseLeaseID([]byte(rest))
	own := clusterTag(clusterID)
	return ok && clusterID != "" && len(tag) == len(own) && tag != own
}

const malformedID = "this is not the form of a reservation's id"

func unknownReservation(id, why string) error {
	return fmt.Errorf("id: %q: %w: %s", abbreviate(id), ErrUnknownReservation, why)
}

// idOf returns the ID by which clients name a reservation. Its random nonce cannot be guessed.
func (e *reservationEngine) idOf(number uint64, nonce [16]byte) string {
	return clusterTag(e.m.clusterID) + "-" + leaseID(number, nonce)
}

// find returns the number and the record, for writing, of the reservation with the given ID. It fails with
// ErrForward if this cluster is a region and the ID belongs to another cluster, and otherwise with
// ErrUnknownReservation.
func (e *reservationEngine) find(id, owner string) (uint64, *reservation, error) {
	unknown := func(why string) (uint64, *reservation, error) { return 0, nil, unknownReservation(id, why) }
	tag, rest, _ := strings.Cut(id, "-")
	number, nonce, ok := parseLeaseID([]byte(rest))
	switch own := clusterTag(e.m.clusterID); {
	case !ok || len(tag) != len(own):
		return unknown(malformedID)
	case tag != own && e.m.regions.hasParent():
		return 0, nil, fmt.Errorf("id: %w", ErrForward)
	case tag != own:
		return unknown("it belongs to another cluster")
	}
	r := e.reservations.Edit(reservationKey(number))
	switch {
	case r == nil || r.nonce != nonce:
		return unknown("it was never made, has ended long ago, or was lost in a recovery")
	case r.owner != owner:
		return unknown("it belongs to another caller")
	}
	return number, r, nil
}

// nextExpiry returns the earliest deadline of a reservation, or clock.MaxInstant if there is none.
func (e *reservationEngine) nextExpiry() clock.Millis {
	if e.deadlines.Len() == 0 {
		return clock.MaxInstant
	}
	at, _ := e.deadlines.Peek()
	return at
}

// expireReservations charges the reservations that nobody has settled in time, each at the instant of its
// expiry, and forgets those that ended long ago.
func (e *reservationEngine) expireReservations() {
	type dueReservation struct {
		at     clock.Millis
		number uint64
	}
	for e.deadlines.Due(e.m.now) {
		// The heap orders equal deadlines differently after a snapshot, and the order of charges can matter.
		var due []dueReservation
		for e.deadlines.Due(e.m.now) {
			at, number := e.deadlines.Pop()
			due = append(due, dueReservation{at, number})
		}
		slices.SortFunc(due, func(a, b dueReservation) int { return cmp.Or(cmp.Compare(a.at, b.at), cmp.Compare(a.number, b.number)) })
		for _, x := range due {
			if r := e.reservations.Edit(reservationKey(x.number)); r.state == reservationOpen {
				e.end(x.number, r, reservationExpired, r.estimates, x.at)
			} else {
				e.m.bounds.release(r.boundOf(), r.caller, 1)
				e.forget(x.number)
			}
		}
	}
}

// end ends the open reservation r at the instant at, with one real cost for each part. It keeps the record
// for ReservationRetention if the caller has room for it.
func (e *reservationEngine) end(number uint64, r *reservation, state reservationState, costs []int64, at clock.Millis) {
	e.countHolds(r, -1)
	for i := range r.holds {
		h := &r.holds[i]
		e.settleHold(h, escrow.Credits(r.estimates[h.part]), escrow.Credits(costs[h.part]), at, state == reservationExpired)
	}
	e.m.bounds.release(r.boundOf(), r.caller, 1)
	r.state, r.estimates, r.holds, r.deadline = state, costs, nil, min(at+ReservationRetention, clock.MaxInstant)
	if !e.m.bounds.ownerHasRoom(r.boundOf(), r.caller) {
		e.forget(number)
		return
	}
	e.m.bounds.add(charge{r.boundOf(), r.caller, 1})
	e.schedule(number, r.deadline)
}

// forget removes the record of a reservation that counts against no bound any more.
func (e *reservationEngine) forget(number uint64) {
	e.deadlines.Remove(e.handles[number])
	delete(e.handles, number)
	e.reservations.Delete(reservationKey(number))
}
