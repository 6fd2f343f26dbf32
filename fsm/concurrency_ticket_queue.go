package fsm

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"iter"
	"maps"
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/concurrency/share"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
)

// ticketQueues indexes the tickets by the order in which they are served. It is
// derived from the tickets table, and is not in snapshots.
type ticketQueues struct {
	// byLimit holds the queues of each concurrency limit that has tickets, by limitID.
	byLimit map[uint32]*limitQueues
	// byToken has the ID of each ticket that holds permits, by fencing token.
	byToken map[uint64]TicketID
}

func newTicketQueues() ticketQueues {
	return ticketQueues{byLimit: make(map[uint32]*limitQueues), byToken: make(map[uint64]TicketID)}
}

// limitQueues holds the ticket queues of one concurrency limit, one for each key that has tickets.
type limitQueues struct {
	// held is the number of permits that are held, summed over all keys.
	held  int64
	byKey map[string]*keyQueue
}

// A keyQueue tracks the held permits and the waiting tickets of one key.
type keyQueue struct {
	// held is the number of permits that are held.
	held int64
	// holders has the tickets that hold them.
	holders map[TicketID]struct{}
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
func (q *ticketQueues) forKey(limitID uint32, key string) *keyQueue {
	if l := q.byLimit[limitID]; l != nil {
		return l.byKey[key]
	}
	return nil
}

// held returns how many permits the tickets of a concurrency limit hold, summed over all keys.
func (q *ticketQueues) held(limitID uint32) int64 {
	if l := q.byLimit[limitID]; l != nil {
		return l.held
	}
	return 0
}

// add indexes a ticket. It counts the permits of a served ticket as held, and appends a waiting
// ticket to the queue of its key.
func (q *ticketQueues) add(id TicketID, t *ticket) {
	cl := q.byLimit[t.limitID]
	if cl == nil {
		cl = &limitQueues{byKey: make(map[string]*keyQueue)}
		q.byLimit[t.limitID] = cl
	}
	l := cl.byKey[t.key]
	if l == nil {
		l = &keyQueue{holders: make(map[TicketID]struct{})}
		cl.byKey[t.key] = l
	}
	if t.token != 0 {
		cl.held, l.held, l.lastServed = cl.held+t.permits, l.held+t.permits, id
		q.byToken[t.token], l.holders[id] = id, struct{}{}
		return
	}
	l.waiters.push(t.waiter(id))
	l.wanted += t.permits
}

// remove takes a ticket out of the index: it subtracts the permits of a served ticket from the held
// ones, or removes a waiting ticket from its queue. It deletes the queue of a key that has no more
// tickets.
func (q *ticketQueues) remove(id TicketID, t *ticket) {
	cl := q.byLimit[t.limitID]
	l := cl.byKey[t.key]
	if t.token != 0 {
		cl.held, l.held = cl.held-t.permits, l.held-t.permits
		delete(q.byToken, t.token)
		delete(l.holders, id)
	} else {
		l.waiters.remove(t.waiter(id))
		l.wanted -= t.permits
	}
	if l.held == 0 && l.waiters.len == 0 {
		delete(cl.byKey, t.key)
	}
	if len(cl.byKey) == 0 {
		delete(q.byLimit, t.limitID)
	}
}

// permitsAvailable reports whether a new request can get n permits of a key now. It cannot while
// any ticket waits for that key, because requests are served first come, first served.
func (e *concurrencyEngine) permitsAvailable(p *policyState, key string, n int64) bool {
	l := e.queues.forKey(p.concurrency.id, key)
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
	if !p.Concurrency.PerKey {
		return held + e.queues.held(p.concurrency.id)
	}
	if l := e.queues.forKey(p.concurrency.id, key); l != nil {
		held += l.held
	}
	return held
}

// heldSlots returns how many slots count against the limit of a key. Those that were taken before
// the policy had perKey count against every key.
func (e *concurrencyEngine) heldSlots(p *policyState, key string) int64 {
	if !p.Concurrency.PerKey {
		return p.concurrency.inflight
	}
	slots := e.keySlots[p.concurrency.id]
	return p.concurrency.inflight - slots.total + slots.byKey[key]
}

// serveQueue grants permits to the waiting tickets of a key, oldest first. It stops at the first
// ticket for which too few permits are free, because smaller requests behind that ticket could
// otherwise starve it. It removes the overdue tickets that it comes across.
//
// Once the entry has used up waitersLeft, each call takes only one ticket from the queue. The client
// of each served ticket sends an Acquire to get its token, and that command continues the work.
func (e *concurrencyEngine) serveQueue(p *policyState, key string) {
	for taken := 0; !p.concurrency.retired; taken++ {
		l := e.queues.forKey(p.concurrency.id, key) // NB: Each round may delete the key's queue, and create a new one.
		if l == nil || l.waiters.len == 0 {
			break
		}
		next := l.waiters.first()
		isOverdue := cow.Get(e.tickets, next.id[:]).expiresAt <= e.m.now
		if !isOverdue && next.permits > e.freePermits(p, key) {
			return
		}
		if taken > 0 && e.waitersLeft <= 0 {
			e.m.outcome.ServedTickets = append(e.m.outcome.ServedTickets, next.id) // See Machine.TicketStatus.
			return
		}
		e.waitersLeft--
		t := cow.Edit(e.tickets, next.id[:])
		if isOverdue {
			e.removeTicket(next.id, t)
			continue
		}
		e.queues.remove(next.id, t)
		t.token = e.nextToken()
		e.queues.add(next.id, t)
		if t.order != e.orderOfNewTicket() { // The client of a new ticket gets its token in the command's result.
			e.m.outcome.ServedTickets = append(e.m.outcome.ServedTickets, next.id)
		}
	}
	e.editSharedLimit(p, key) // As a side effect, this offers the remaining free capacity to edges.
}

// serveNext grants free permits to the waiting tickets of a key, for a caller that has only the
// concurrency limit's id. Call it when capacity may have been freed. It does nothing if the
// concurrency limit is retired or no longer exists.
func (e *concurrencyEngine) serveNext(limitID uint32, key string) {
	p := e.m.owner(limitID)
	if !p.hasConcurrencyLimit(limitID) || p.concurrency.retired {
		return
	}
	if !p.Concurrency.PerKey {
		key = ""
	}
	e.serveQueue(p, key)
}

// wakeWaiters is called when a change of a policy may have raised or retired its limit. It does
// not visit the queues of all keys. Machine.TicketStatus tells each waiting client whether to send an
// Acquire, which then serves its queue or fails.
func (e *concurrencyEngine) wakeWaiters(p *policyState) {
	if e.queues.byLimit[p.concurrency.id] != nil {
		e.m.outcome.WakesAllTickets = true
		e.serveNext(p.concurrency.id, "")
	}
}

// expireTickets removes up to maxRecords tickets that were not renewed in time, and serves their queues.
func (e *concurrencyEngine) expireTickets(maxRecords int) {
	for ; maxRecords > 0 && e.ticketExpiries.isDue(e.m.now); maxRecords-- {
		e.endTicket(e.ticketExpiries.first())
	}
}

// ticketDeadlines yields the ID and the expiry time of each ticket.
func (e *concurrencyEngine) ticketDeadlines(yield func(TicketID, clock.Millis) bool) {
	for id, t := range cow.All(e.tickets) {
		if !yield(TicketID([]byte(id)), t.expiresAt) {
			return
		}
	}
}

// rebuildQueues rebuilds the ticket queues from the tickets table.
func (e *concurrencyEngine) rebuildQueues() {
	e.queues = newTicketQueues()
	var waiters []waiter
	for key, t := range cow.Sorted(e.tickets) {
		waiters = append(waiters, t.waiter(TicketID([]byte(key))))
	}
	slices.SortFunc(waiters, waiter.compare)
	for _, next := range waiters {
		id, t, before := next.id, cow.Get(e.tickets, next.id[:]), TicketID{}
		if l := e.queues.forKey(t.limitID, t.key); l != nil {
			before = l.lastServed
		}
		e.queues.add(id, t)
		if by := cow.Get(e.tickets, before[:]); by != nil && by.token > t.token {
			e.queues.forKey(t.limitID, t.key).lastServed = before
		}
	}
}

// checkQueues checks that the ticket queues equal those that rebuildQueues derives from the tickets
// table.
func (e *concurrencyEngine) checkQueues() error {
	have := e.queues
	defer func() { e.queues = have }()
	e.rebuildQueues()
	var errs []error
	if len(have.byLimit) != len(e.queues.byLimit) {
		errs = append(errs, fmt.Errorf("%d concurrency limits have tickets, %d have queues", len(e.queues.byLimit), len(have.byLimit)))
	}
	if !maps.Equal(have.byToken, e.queues.byToken) {
		errs = append(errs, fmt.Errorf("the index of %d fencing tokens differs from the tickets", len(have.byToken)))
	}
	for id, cl := range e.queues.byLimit { // any order: every mismatch is reported
		h := have.byLimit[id]
		if h == nil || h.held != cl.held || len(h.byKey) != len(cl.byKey) {
			errs = append(errs, fmt.Errorf("the queues of concurrency limit %d are %+v, its tickets make %+v", id, h, cl))
			continue
		}
		for key, l := range cl.byKey { // any order: every mismatch is reported
			x := h.byKey[key]
			hasSameSums := x != nil && x.held == l.held && x.wanted == l.wanted
			if !hasSameSums || !maps.Equal(x.holders, l.holders) ||
				!slices.Equal(slices.Collect(x.waiters.all()), slices.Collect(l.waiters.all())) {
				errs = append(errs, fmt.Errorf("the queue of %q is %+v, its tickets make %+v", key, x, l))
			}
		}
	}
	return errors.Join(append(errs, e.ticketExpiries.check(e.ticketDeadlines))...)
}

// A waiter is the entry of one waiting ticket in a waitList.
type waiter struct {
	// order is the sort key of the list, copied from ticket.order. A lower value is served first.
	order uint64
	id    TicketID
	// permits is how many permits the ticket requests. It is set to 0 to mark the entry as removed.
	permits int64
}

func (t waiter) compare(u waiter) int {
	if t.order != u.order {
		return cmp.Compare(t.order, u.order)
	}
	return bytes.Compare(t.id[:], u.id[:])
}

// A waitList holds the tickets that wait for one key, in the order in which they are served. Adding
// a ticket, removing any ticket and finding its position take amortized O(log n) time, so that one
// log entry can expire a full queue without stalling the log. The zero value is an empty list.
//
// A removed waiter stays in the slice until more than half of all entries are removed.
//
// Invariant: entries is sorted, and all of entries[:head] are removed. Unless the list is empty,
// entries[head] is not removed.
type waitList struct {
	entries []waiter
	head    int
	// len is the number of entries that are not removed.
	len int
	// removed is a Fenwick tree (Fenwick 1994): removed[i] counts the removed waiters in
	// entries[i&(i+1) : i+1].
	removed []int32
}

// first returns the waiter that is served next. The list must not be empty.
func (w *waitList) first() waiter { return w.entries[w.head] }

// push appends a waiter, which must sort after all others.
func (w *waitList) push(t waiter) {
	i := len(w.entries)
	w.removed = append(w.removed, int32(w.removedBefore(i)-w.removedBefore(i&(i+1))))
	w.entries = append(w.entries, t)
	w.len++
}

// remove removes a waiter, which must be in the list.
func (w *waitList) remove(t waiter) {
	i := w.index(t)
	w.entries[i].permits = 0
	w.len--
	if 2*w.len < len(w.entries) {
		*w = waitList{entries: slices.Collect(w.all()), len: w.len, removed: make([]int32, w.len)}
		return
	}
	for ; i < len(w.removed); i |= i + 1 {
		w.removed[i]++
	}
	for w.entries[w.head].permits == 0 {
		w.head++
	}
}

// ahead returns how many waiters are served before t.
func (w *waitList) ahead(t waiter) int {
	i := w.index(t)
	return i - w.removedBefore(i)
}

// all returns the waiters in the order in which they are served. The list must not change during
// the iteration.
func (w *waitList) all() iter.Seq[waiter] {
	return func(yield func(waiter) bool) {
		for _, t := range w.entries[w.head:] {
			if t.permits != 0 && !yield(t) {
				return
			}
		}
	}
}

func (w *waitList) index(t waiter) int {
	i, _ := slices.BinarySearchFunc(w.entries, t, waiter.compare)
	return i
}

// removedBefore returns how many of entries[:end] are marked as removed.
func (w *waitList) removedBefore(end int) (n int) {
	for ; end > 0; end &= end - 1 {
		n += int(w.removed[end-1])
	}
	return n
}
