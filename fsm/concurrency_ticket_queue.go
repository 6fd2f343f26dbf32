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

// ticketQueues indexes the tickets by the order in which they are served and by expiry time. It is
// derived from the tickets table, and is not in snapshots.
type ticketQueues struct {
	// byGuard holds the queues of each guard that has tickets, by guard id.
	byGuard map[uint32]*guardQueues
	// expiries says when, on the cluster clock, to check whether a ticket has expired. A renewal
	// does not move the ticket's entry, so the heap may differ between replicas that restored
	// different snapshots. Its order must therefore have no effect on the state.
	expiries deadline.Heap[clock.Millis, ticketRef]
}

// guardQueues holds the ticket queues of one guard, one for each key that has tickets.
type guardQueues struct {
	// held is the number of permits that are held, summed over all keys.
	held  int64
	byKey map[string]*keyQueue
}

// A keyQueue tracks the held permits and the waiting tickets of one key.
type keyQueue struct {
	// held is the number of permits that are held.
	held int64
	// lastServed is the ticket of this key that most recently got permits, and may no longer exist.
	// rebuildQueues considers only the tickets that still exist.
	lastServed TicketID
	// waiters lists the waiting tickets, in the order in which they are served.
	waiters waitList
	// wanted is the total number of permits that the waiting tickets request.
	wanted int64
}

// waiting returns how many permits the first waiting ticket requests, and how many all waiting
// tickets request together. l may be nil.
func (l *keyQueue) waiting() (next, all int64) {
	if l == nil || l.waiters.len == 0 {
		return 0, 0
	}
	return l.waiters.first().permits, l.wanted
}

// waiter returns the entry that represents the ticket in a waitList.
func (t *ticket) waiter(id TicketID) waiter { return waiter{t.order, id, t.permits} }

// forKey returns the queue of a key, or nil if the key has no tickets.
func (q *ticketQueues) forKey(guard uint32, key string) *keyQueue {
	if g := q.byGuard[guard]; g != nil {
		return g.byKey[key]
	}
	return nil
}

// held returns how many permits the tickets of a guard hold, summed over all keys.
func (q *ticketQueues) held(guard uint32) int64 {
	if g := q.byGuard[guard]; g != nil {
		return g.held
	}
	return 0
}

// add indexes a ticket. It counts the permits of a served ticket as held, and appends a waiting
// ticket to the queue of its key.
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

// remove takes a ticket out of the index: it subtracts the permits of a served ticket from the held
// ones, or removes a waiting ticket from its queue. It deletes the queue of a key that has no more
// tickets.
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

// permitsAvailable reports whether a new request can get n permits of a key now. It cannot while
// any ticket waits for that key, because requests are served first come, first served.
func (e *concurrencyEngine) permitsAvailable(p *policyState, key string, n int64) bool {
	l := e.queues.forKey(p.guard.id, key)
	return (l == nil || l.waiters.len == 0) && n <= e.freePermits(p, key)
}

// freePermits returns how many slots or permits of a key may be granted now: the limit minus the
// held slots, permits and shares, and minus the capacity that is set aside for edges whose shares
// are too small. The result may be negative after the limit was lowered. freePermits calls
// editSharedLimit, so it may change the shares of edges.
func (e *concurrencyEngine) freePermits(p *policyState, key string) (n int64) {
	c := e.editSharedLimit(p, key)
	if c == nil {
		return e.limitInForce(p, key, nil, e.m.now) - e.heldPermits(p, key)
	}
	e.updateSharedLimit(c, func(t *share.Env) { n = c.AvailableSlots(t) })
	return n
}

// heldPermits returns how many slots and permits count against the limit of a key.
func (e *concurrencyEngine) heldPermits(p *policyState, key string) int64 {
	held := e.heldSlots(p, key)
	if !p.Guard.PerKey {
		return held + e.queues.held(p.guard.id)
	}
	if l := e.queues.forKey(p.guard.id, key); l != nil {
		held += l.held
	}
	return held
}

// heldSlots returns how many slots count against the limit of a key. Those that were taken before
// the policy had perKey count against every key.
func (e *concurrencyEngine) heldSlots(p *policyState, key string) int64 {
	if !p.Guard.PerKey {
		return p.guard.inflight
	}
	slots := e.keySlots[p.guard.id]
	return p.guard.inflight - slots.total + slots.byKey[key]
}

// serveQueue grants permits to the waiting tickets of a key, oldest first. It stops at the first
// ticket for which too few permits are free, because smaller requests behind that ticket could
// otherwise starve it.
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
		// NB: remove may have deleted the key's queue, and add has then created a new one.
		l = e.queues.forKey(p.guard.id, key)
		e.m.outcome.TicketServed = true
	}
	e.editSharedLimit(p, key) // As a side effect, this offers the remaining free capacity to edges.
}

// serveNext grants free permits to the waiting tickets of a key, for a caller that has only the
// guard's id. Call it when capacity may have been freed. It does nothing if the guard is retired or
// no longer exists.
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

// serveAllQueues serves the waiting tickets of all keys of a policy. It is called when the policy's
// limit may have grown.
func (e *concurrencyEngine) serveAllQueues(p *policyState) {
	if g := e.queues.byGuard[p.guard.id]; g != nil {
		for _, key := range slices.Sorted(maps.Keys(g.byKey)) {
			e.serveNext(p.guard.id, key)
		}
	}
}

// dropWaiters removes all waiting tickets of a retired guard.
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

// A ticketRef identifies a ticket in the expiry heap. Each ticket has one entry there. The order
// field distinguishes the ticket from an earlier one with the same id.
type ticketRef struct {
	order uint64
	id    TicketID
}

func (q *ticketQueues) scheduleExpiry(id TicketID, order uint64, at clock.Millis) {
	q.expiries.Push(at, ticketRef{order, id})
}

// expireTickets removes the tickets that were not renewed in time. It runs before the commands of
// an entry, so that no command can renew an expired ticket. It sorts the tickets by expiry time and
// queue position, because the order of the heap may differ between replicas.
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
	for _, t := range ended {
		// NB: the queues are served only after all expired tickets are removed, so that no expired
		// ticket gets permits.
		e.serveNext(t.guard, t.key)
	}
}

// rebuildQueues rebuilds the ticket queues and the expiry heap from the tickets table.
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

// checkQueues checks that the ticket queues equal those that rebuildQueues derives from the tickets
// table.
func (e *concurrencyEngine) checkQueues() error {
	have := e.queues
	defer func() { e.queues = have }()
	e.rebuildQueues()
	var errs []error
	if len(have.byGuard) != len(e.queues.byGuard) {
		errs = append(errs, fmt.Errorf("%d guards have tickets, %d have queues", len(e.queues.byGuard), len(have.byGuard)))
	}
	for id, g := range e.queues.byGuard { // any order: every mismatch is reported
		h := have.byGuard[id]
		if h == nil || h.held != g.held || len(h.byKey) != len(g.byKey) {
			errs = append(errs, fmt.Errorf("the queues of guard %d are %+v, its tickets make %+v", id, h, g))
			continue
		}
		for key, l := range g.byKey { // any order: every mismatch is reported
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
