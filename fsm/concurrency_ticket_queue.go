package fsm

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/concurrency/share"
	"github.com/tkcoord/tkcoord/internal/deadline"
)

// queues are made from the tickets: who is next, and which tickets end next.
type queues struct {
	gates map[uint32]*gate // by the id of the guard
	// ends says when to check whether a ticket has expired. A renewal does not move its entry, so
	// the heap differs between replicas that restored different snapshots. Its order must therefore
	// have no effect on the state.
	ends deadline.Heap[clock.Millis, ticketEnd]
}

// A gate has the tickets of one guard.
type gate struct {
	held  int64 // permits of all keys
	lines map[string]*line
}

// A line has the tickets of one key.
type line struct {
	held   int64    // permits
	newest TicketID // that got permits last
	queue  waitList // tickets that wait
	wanted int64    // permits for which they wait
}

// waiting returns for how many permits the next ticket waits, and all tickets do. l may be nil.
func (l *line) waiting() (next, all int64) {
	if l == nil || l.queue.len == 0 {
		return 0, 0
	}
	return l.queue.first().n, l.wanted
}

// turn returns the entry of a waiting ticket in its waitList.
func (t *ticket) turn(id TicketID) turn { return turn{t.place, id, t.n} }

// line returns the line of a key, nil if it has no tickets.
func (q *queues) line(guard uint32, key string) *line {
	if g := q.gates[guard]; g != nil {
		return g.lines[key]
	}
	return nil
}

// held returns the permits of all keys that tickets hold.
func (q *queues) held(guard uint32) int64 {
	if g := q.gates[guard]; g != nil {
		return g.held
	}
	return 0
}

// enter adds a ticket: to the end of its queue if it waits.
func (q *queues) enter(id TicketID, t *ticket) {
	g := q.gates[t.guard]
	if g == nil {
		g = &gate{lines: make(map[string]*line)}
		q.gates[t.guard] = g
	}
	l := g.lines[t.key]
	if l == nil {
		l = &line{}
		g.lines[t.key] = l
	}
	if t.token != 0 {
		g.held, l.held, l.newest = g.held+t.n, l.held+t.n, id
		return
	}
	l.queue.push(t.turn(id))
	l.wanted += t.n
}

// leave removes a ticket.
func (q *queues) leave(id TicketID, t *ticket) {
	g := q.gates[t.guard]
	l := g.lines[t.key]
	if t.token != 0 {
		g.held, l.held = g.held-t.n, l.held-t.n
	} else {
		l.queue.remove(t.turn(id))
		l.wanted -= t.n
	}
	if l.held == 0 && l.queue.len == 0 {
		delete(g.lines, t.key)
	}
	if len(g.lines) == 0 {
		delete(q.gates, t.guard)
	}
}

// permitsAvailable reports whether n permits of a key can be had now. Nobody overtakes those who wait.
func (e *concurrencyEngine) permitsAvailable(p *policyState, key string, n int64) bool {
	l := e.queues.line(p.guard.id, key)
	return (l == nil || l.queue.len == 0) && n <= e.freePermits(p, key)
}

// freePermits returns how many permits of a key nobody has. Slots, tickets and shares draw on one limit.
func (e *concurrencyEngine) freePermits(p *policyState, key string) (n int64) {
	c := e.editCeiling(p, key)
	if c == nil {
		return p.concurrencyLimit(nil, e.m.now) - e.heldPermits(p, key)
	}
	e.changeCeiling(c, func(t *share.Env) { n = c.AvailableSlots(t) })
	return n
}

// heldPermits returns how many slots and permits count against the limit of a key.
func (e *concurrencyEngine) heldPermits(p *policyState, key string) int64 {
	if !p.Guard.PerKey {
		return p.guard.inflight + e.queues.held(p.guard.id)
	}
	if l := e.queues.line(p.guard.id, key); l != nil {
		return p.guard.inflight + l.held
	}
	return p.guard.inflight
}

// serveQueue gives permits to those who wait for a key, in their order. One for whom there are too
// few holds up those behind, or it would wait for ever.
func (e *concurrencyEngine) serveQueue(p *policyState, key string) {
	for l := e.queues.line(p.guard.id, key); l != nil && l.queue.len > 0 && !p.guard.retired; {
		next := l.queue.first()
		if next.n > e.freePermits(p, key) {
			return
		}
		t := e.tickets.Edit(next.id[:])
		e.queues.leave(next.id, t)
		t.token = e.nextToken()
		e.queues.enter(next.id, t)
		l = e.queues.line(p.guard.id, key) // NB: it may be a new one
		e.m.out.Served = true
	}
	e.editCeiling(p, key) // which gives edges what is free now
}

// serveNext is serveQueue after a ticket or a slot of a guard is gone, which may be gone, too.
func (e *concurrencyEngine) serveNext(guard uint32, key string) {
	p := e.m.owner(guard)
	if p == nil || p.guard == nil || p.guard.id != guard || p.guard.retired {
		return
	}
	if !p.Guard.PerKey {
		key = ""
	}
	e.serveQueue(p, key)
}

// serveAllQueues serves all keys of a policy, after its ceiling may have grown.
func (e *concurrencyEngine) serveAllQueues(p *policyState) {
	if g := e.queues.gates[p.guard.id]; g != nil {
		for _, key := range slices.Sorted(maps.Keys(g.lines)) {
			e.serveNext(p.guard.id, key)
		}
	}
}

// dropWaiters drops those who wait at a guard that is retired.
func (e *concurrencyEngine) dropWaiters(guard uint32) {
	g := e.queues.gates[guard]
	if g == nil {
		return
	}
	for _, key := range slices.Sorted(maps.Keys(g.lines)) {
		for _, w := range slices.Collect(g.lines[key].queue.all()) {
			e.removeTicket(w.id, e.tickets.Get(w.id[:]))
		}
	}
}

// A ticketEnd names a ticket in the heap of expiry times. Each ticket has one.
type ticketEnd struct {
	place uint64
	id    TicketID
}

func (q *queues) endsAt(id TicketID, place uint64, at clock.Millis) {
	q.ends.Push(at, ticketEnd{place, id})
}

// expireTickets drops the tickets that were not renewed. It runs before the commands of an entry,
// so that none of them can renew one that has ended. The order depends on the tickets alone.
func (e *concurrencyEngine) expireTickets() {
	q := &e.queues
	type expiry struct {
		at   clock.Millis
		what ticketEnd
	}
	var due []expiry
	for q.ends.Due(e.m.now) {
		_, entry := q.ends.Pop()
		switch t := e.tickets.Get(entry.id[:]); {
		case t == nil || t.place != entry.place:
		case t.end > e.m.now:
			q.endsAt(entry.id, entry.place, t.end)
		default:
			due = append(due, expiry{t.end, entry})
		}
	}
	slices.SortFunc(due, func(a, b expiry) int {
		return cmp.Or(cmp.Compare(a.at, b.at), cmp.Compare(a.what.place, b.what.place))
	})
	ended := make([]ticket, len(due))
	for i, entry := range due {
		ended[i] = *e.tickets.Get(entry.what.id[:])
		e.removeTicket(entry.what.id, &ended[i])
	}
	for _, t := range ended { // NB: when all are gone, so that none of them is served
		e.serveNext(t.guard, t.key)
	}
}

// rebuildQueues makes the queues of the tickets that there are.
func (e *concurrencyEngine) rebuildQueues() {
	e.queues = queues{gates: make(map[uint32]*gate)}
	var turns []turn
	for key, t := range e.tickets.Sorted() {
		turns = append(turns, t.turn(TicketID([]byte(key))))
	}
	slices.SortFunc(turns, turn.compare)
	for _, next := range turns {
		id, t, before := next.id, e.tickets.Get(next.id[:]), TicketID{}
		if l := e.queues.line(t.guard, t.key); l != nil {
			before = l.newest
		}
		e.queues.enter(id, t)
		if by := e.tickets.Get(before[:]); by != nil && by.token > t.token {
			e.queues.line(t.guard, t.key).newest = before
		}
		e.queues.endsAt(id, t.place, t.end)
	}
}

// checkQueues checks the queues, and that no line is held up by itself.
func (e *concurrencyEngine) checkQueues() error {
	have := e.queues
	defer func() { e.queues = have }()
	e.rebuildQueues()
	var errs []error
	if len(have.gates) != len(e.queues.gates) {
		errs = append(errs, fmt.Errorf("%d guards have tickets, %d have queues", len(e.queues.gates), len(have.gates)))
	}
	for id, g := range e.queues.gates { // any order: it is an error for each
		h := have.gates[id]
		if h == nil || h.held != g.held || len(h.lines) != len(g.lines) {
			errs = append(errs, fmt.Errorf("the queues of guard %d are %+v, its tickets make %+v", id, h, g))
			continue
		}
		for key, l := range g.lines { // any order: likewise
			x := h.lines[key]
			if x == nil || x.held != l.held || x.wanted != l.wanted ||
				!slices.Equal(slices.Collect(x.queue.all()), slices.Collect(l.queue.all())) {
				errs = append(errs, fmt.Errorf("the queue of %q is %+v, its tickets make %+v", key, x, l))
			}
		}
	}
	if have.ends.Len() < e.tickets.Len() {
		errs = append(errs, fmt.Errorf("%d tickets have %d ends", e.tickets.Len(), have.ends.Len()))
	}
	return errors.Join(errs...)
}
