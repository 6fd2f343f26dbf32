package edge

import (
	"runtime/debug"
	"slices"
	"time"

	"github.com/tkcoord/tkcoord/clock"
)

// An Event describes one decision of an edge to [Config.OnDecision]. The receiver may keep it.
type Event struct {
	// Time is when the request was made, on the edge's estimate of the cluster clock. For
	// [Limiter.Wait], it is when the wait ended.
	Time time.Time
	// Duration is how long the call took, including any time that it waited.
	Duration  time.Duration
	Operation Operation
	// Parts has the request's charge under each policy. It has one element, unless the request is a
	// stack. A settlement has none.
	Parts []EventPart
	// Decision is the decision on the whole request, and Binding is the index of the part that it
	// belongs to; see [StackDecision]. The decision of a [Semaphore] or a settlement has only Allowed.
	Decision
	Binding int
	// Err is the error that the call returned, or that Allow would have returned if it were Check. It is
	// [ErrFull] for every request that [ConcurrencyLimiter.TryAcquire] rejects.
	Err error

	// ReservationID is the ID of the reservation that was made or settled, if there is one.
	ReservationID string
	// TTL is the ReserveOptions.TTL of a reservation.
	TTL time.Duration
	// Costs has the real costs of a settlement, as they were passed to [Edge.Settle].
	Costs []int64
}

// An EventPart is the charge of a request under one policy. Its fields are those of a [Part]. Key is
// the name that the cluster knows, which is shortened if the key has more than 80 bytes.
type EventPart struct {
	Policy, Key, Plan string
	Cost              int64
	Final             bool
}

// An Operation says which kind of call an [Event] describes.
type Operation string

const (
	// OpCheck is a call of Allow, TryAllow, Check, Wait or CheckAll, or the price, rate and cost axes of Admit.
	OpCheck Operation = "check"
	// OpMeter is a call of [Meter.Check].
	OpMeter Operation = "meter"
	// OpReserve is a call of Reserve or ReserveAll.
	OpReserve Operation = "reserve"
	// OpSettle is a settlement that the cluster has accepted.
	OpSettle Operation = "settle"
	// OpAcquire is a request to a [ConcurrencyLimiter] or a [Semaphore], or the concurrency axis of
	// Admit.
	OpAcquire Operation = "acquire"
)

// emit completes ev and passes it to Config.OnDecision, which must not be nil. The call began at
// start, and its request was last checked at checkedAt, both on the edge's clock.
func (e *Edge) emit(ev Event, start, checkedAt clock.Nanos) {
	defer func() {
		if v := recover(); v != nil && !e.hookPanicked.Swap(true) {
			e.log.Error("Config.OnDecision panicked; further panics are not logged", "panic", v, "stack", string(debug.Stack()))
		}
	}()
	ev.Time, ev.Duration = time.UnixMilli(int64(e.grid.clusterTime(checkedAt))), time.Duration(e.now()-start)
	e.onDecision(ev)
}

// singleEvent returns the event for a request under one policy. p.Key is a result of keyName.
func singleEvent(op Operation, p EventPart, d Decision, err error) Event {
	p.Cost = max(p.Cost, 1)
	return Event{Operation: op, Parts: []EventPart{p}, Decision: d, Err: err}
}

// emitCheck reports the decision on a request for n units of the key, which was made at start.
func (k *Key) emitCheck(start clock.Nanos, n int64, d Decision) {
	k.edge.emit(singleEvent(OpCheck, EventPart{Policy: k.limiter.policy, Key: k.name, Cost: n}, d, nil), start, start)
}

// event returns the event for a stack that has been decided.
func (s stack) event(op Operation) Event {
	binding := s.binding()
	ev := Event{Operation: op, Parts: make([]EventPart, len(s)), Decision: s.decision(binding), Binding: binding, Err: s.errorOf(binding)}
	for i := range s {
		c := &s[i]
		ev.Parts[i] = EventPart{Policy: c.Limiter.policy, Key: c.Key, Plan: c.Plan, Cost: c.Cost, Final: c.Final && op == OpReserve}
	}
	return ev
}

// emitAcquire reports the result of a request to the concurrency limiter, which was made at start.
func (l *ConcurrencyLimiter) emitAcquire(start clock.Nanos, key string, n int64, s Slot, err error) {
	d := l.decision(key, s, err)
	d.Shadow = err == nil && s.cell == nil
	l.edge.emit(singleEvent(OpAcquire, EventPart{Policy: l.policy, Key: keyName(key), Cost: n}, d, err), start, start)
}

// emitSettle reports a settlement that was requested at start.
func (e *Edge) emitSettle(start clock.Nanos, id string, costs []int64) {
	e.emit(Event{Operation: OpSettle, Decision: Decision{Allowed: true}, ReservationID: id, Costs: slices.Clone(costs)}, start, start)
}
