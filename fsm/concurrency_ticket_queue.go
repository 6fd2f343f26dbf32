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

// ticketQueues are made from the tickets: who is next, and which tickets end next.
type ticketQueues struct {
	byGuard map[uint32]*guardQueues // by the id of the guard
	// expiries says when to check whether a ticket has expired. A renewal does not move its entry, so
	// the heap differs between replicas that restored different snapshots. Its order must therefore
	// have no effect on the state.
	expiries deadline.Heap[clock.Millis, ticketRef]
}

// A guardQueues has the tickets of one guard.
type guardQueues struct {
	held  int64 // permits of all keys
	byKey map[string]*keyQueue
}

// A keyQueue has the tickets of one key.
type keyQueue struct {
	held       int64    // permits
	lastServed TicketID // that got permits last
	waiters    waitList // tickets that wait
	wanted     int64    // permits for which they wait
}

// waiting returns for how many permits the next ticket waits, and all tickets do. l may be nil.
func (l *keyQueue) waiting() (next, all int64) {
	if l == nil || l.waiters.len == 0 {
		return 0, 0
	}
	return l.waiters.first().permits, l.wanted
}

// waiter returns the entry of a waiting ticket in its waitList.
func (t *ticket) waiter(id TicketID) waiter { return waiter{t.order, id, t.permits} }

// forKey returns the line of a key, nil if it has no tickets.
func (q *ticketQueues) forKey(guard uint32, key string) *keyQueue {
	if g := q.byGuard[guard]; g != nil {
		return g.byKey[key]
	}
	return nil
}

// held returns the permits of all keys that tickets hold.
func (q *ticketQueues) held(guard uint32) int64 {
	if g := q.byGuard[guard]; g != nil {
		return g.held
	}
	return 0
}

// add adds a ticket: to the end of its queue if it waits.
func (q *ticketQueues) add(id TicketID, t *ticket) {
	g := q.byGuard[t.guard]
	if g == nil {
		g = &guardQueues{byKey: make(map[string]*keyQueue)}
		q.byGuard[t.guard] = g
	}
	l := g.byKey[t.key]
	if l == nil {
		l = &keyQueue{}
		g.byKey[t.key] = l
	}
	if t.token != 0 {
		g.held, l.held, l.lastServed = g.held+t.permits, l.held+t.permits, id
		return
	}
	l.waiters.push(t.waiter(id))
	l.wanted += t.permits
}

// remove removes a ticket.
func (q *ticketQueues) remove(id TicketID, t *ticket) {
	g := q.byGuard[t.guard]
	l := g.byKey[t.key]
	if t.token != 0 {
		g.held, l.held = g.held-t.permits, l.held-t.permits
	} else {
		l.waiters.remove(t.waiter(id))
		l.wanted -= t.permits
	}
	if l.held == 0 && l.waiters.len == 0 {
		delete(g.byKey, t.key)
	}
	if len(g.byKey) == 0 {
		delete(q.byGuard, t.guard)
	}
}

// permitsAvailable reports whether n permits of a key can be had now. Nobody overtakes those who wait.
func (e *concurrencyEngine) permitsAvailable(p *policyState, key string, n int64) bool {
	l := e.queues.forKey(p.guard.id, key)
	return (l == nil || l.waiters.len == 0) && n <= e.freePermits(p, key)
}

// freePermits returns how many permits of a key nobody has. Slots, tickets and shares draw on one limit.
func (e *concurrencyEngine) freePermits(p *policyState, key string) (n int64) {
	c := e.editSharedLimit(p, key)
	if c == nil {
		return p.concurrencyLimit(nil, e.m.now) - e.heldPermits(p, key)
	}
	e.updateSharedLimit(c, func(t *share.Env) { n = c.AvailableSlots(t) })
	return n
}

// heldPermits returns how many slots and permits count against the limit of a key.
func (e *concurrencyEngine) heldPermits(p *policyState, key string) int64 {
	if !p.Guard.PerKey {
		return p.guard.inflight + e.queues.held(p.guard.id)
	}
	if l := e.queues.forKey(p.guard.id, key); l != nil {
		return p.guard.inflight + l.held
	}
	return p.guard.inflight
}

// serveQueue gives permits to those who wait for a key, in their order. One for whom there are too
// few holds up those behind, or it would wait for ever.
func (e *concurrencyEngine) serveQueue(p *policyState, key string) {
	for l := e.queues.forKey(p.guard.id, key); l != nil && l.waiters.len > 0 && !p.guard.retired; {
		next := l.waiters.first()
		if next.permits > e.freePermits(p, key) {
			return
		}
		t := e.tickets.Edit(next.id[:])
		e.queues.remove(next.id, t)
		t.token = e.nextToken()
		e.queues.add(next.id, t)
		l = e.queues.forKey(p.guard.id, key) // NB: it may be a new one
		e.m.outcome.TicketServed = true
	}
	e.editSharedLimit(p, key) // which gives edges what is free now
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
	if g := e.queues.byGuard[p.guard.id]; g != nil {
		for _, key := range slices.Sorted(maps.Keys(g.byKey)) {
			e.serveNext(p.guard.id, key)
		}
	}
}

// dropWaiters drops those who wait at a guard that is retired.
func (e *concurrencyEngine) dropWaiters(guard uint32) {
	g := e.queues.byGuard[guard]
	if g == nil {
		return
	}
	for _, key := range slices.Sorted(maps.Keys(g.byKey)) {
		for _, w := range slices.Collect(g.byKey[key].waiters.all()) {
			e.removeTicket(w.id, e.tickets.Get(w.id[:]))
		}
	}
}

// A ticketRef names a ticket in the heap of expiry times. Each ticket has one.
type ticketRef struct {
	order uint64
	id    TicketID
}

func (q *ticketQueues) scheduleExpiry(id TicketID, place uint64, at clock.Millis) {
	q.expiries.Push(at, ticketRef{place, id})
}

// expireTickets drops the tickets that were not renewed. It runs before the commands of an entry,
// so that none of them can renew one that has ended. The order depends on the tickets alone.
func (e *concurrencyEngine) expireTickets() {
	q := &e.queues
	type expiry struct {
		at   clock.Millis
		what ticketRef
	}
	var due []expiry
	for q.expiries.Due(e.m.now) {
		_, entry := q.expiries.Pop()
		switch t := e.tickets.Get(entry.id[:]); {
		case t == nil || t.order != entry.order:
		case t.expiresAt > e.m.now:
			q.scheduleExpiry(entry.id, entry.order, t.expiresAt)
		default:
			due = append(due, expiry{t.expiresAt, entry})
		}
	}
	slices.SortFunc(due, func(a, b expiry) int {
		return cmp.Or(cmp.Compare(a.at, b.at), cmp.Compare(a.what.order, b.what.order))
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
	e.queues = ticketQueues{byGuard: make(map[uint32]*guardQueues)}
	var waiters []waiter
	for key, t := range e.tickets.Sorted() {
		waiters = append(waiters, t.waiter(TicketID([]byte(key))))
	}
	slices.SortFunc(waiters, waiter.compare)
	for _, next := range waiters {
		id, t, before := next.id, e.tickets.Get(next.id[:]), TicketID{}
		if l := e.queues.forKey(t.guard, t.key); l != nil {
			before = l.lastServed
		}
		e.queues.add(id, t)
		if by := e.tickets.Get(before[:]); by != nil && by.token > t.token {
			e.queues.forKey(t.guard, t.key).lastServed = before
		}
		e.queues.scheduleExpiry(id, t.order, t.expiresAt)
	}
}

// checkQueues checks the queues, and that no line is held up by itself.
func (e *concurrencyEngine) checkQueues() error {
	have := e.queues
	defer func() { e.queues = have }()
	e.rebuildQueues()
	var errs []error
	if len(have.byGuard) != len(e.queues.byGuard) {
		errs = append(errs, fmt.Errorf("%d guards have tickets, %d have queues", len(e.queues.byGuard), len(have.byGuard)))
	}
	for id, g := range e.queues.byGuard { // any order: it is an error for each
		h := have.byGuard[id]
		if h == nil || h.held != g.held || len(h.byKey) != len(g.byKey) {
			errs = append(errs, fmt.Errorf("the queues of guard %d are %+v, its tickets make %+v", id, h, g))
			continue
		}
		for key, l := range g.byKey { // any order: likewise
			x := h.byKey[key]
			if x == nil || x.held != l.held || x.wanted != l.wanted ||
				!slices.Equal(slices.Collect(x.waiters.all()), slices.Collect(l.waiters.all())) {
				errs = append(errs, fmt.Errorf("the queue of %q is %+v, its tickets make %+v", key, x, l))
			}
		}
	}
	if have.expiries.Len() < e.tickets.Len() {
		errs = append(errs, fmt.Errorf("%d tickets have %d ends", e.tickets.Len(), have.expiries.Len()))
	}
	return errors.Join(errs...)
}
