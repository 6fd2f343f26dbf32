package fsm

import (
	"cmp"
	"encoding/binary"
	"fmt"
	"maps"
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/internal/bound"
)

// idempotencyEngine stores the responses to Idempotent commands, except errors, for IdempotencyTTL,
// so that a retried request gets the same response and is not executed again.
type idempotencyEngine struct {
	m *Machine // nil in a View

	responses *cow.Table[storedResponse] // by IdempotencyKey

	// State that is derived from responses.
	queue responseQueue // the responses' keys, earliest expiry first

	// Scratch memory.
	reply  []byte           // an encoded response
	reader reader           // decodes the buffer in the field reply
	firsts []FirstExecution // unused memory for Result.First; see allocFromSlab
}

func newIdempotencyEngine(m *Machine) idempotencyEngine { return idempotencyEngine{m: m} }

// A storedResponse is the record for one executed Idempotent command.
type storedResponse struct {
	requestHash uint64       // detects reuse of the key for another command
	expiresAt   clock.Millis // on the cluster clock
	// order consists of the log index and the position within that entry of the command. It decides
	// which of the responses with the same expiry time are removed first.
	order uint64
	reply string // the Result, encoded by appendReply
	// caller is the caller against whose part of the maximum state size the response counts.
	caller bound.Owner
}

// responseTable describes the table of stored responses.
var responseTable = tableSpec[storedResponse]{
	name: "response", record: recordResponse, shards: edgeShards,
	table: func(s *state) **cow.Table[storedResponse] { return &s.idempotency.responses },
	append: func(b []byte, key string, a *storedResponse) []byte {
		b = append(b, key...)
		b = binary.LittleEndian.AppendUint64(b, a.requestHash)
		b = appendNumbers(b, uint64(a.expiresAt), a.order)
		return appendCaller(appendString(b, a.reply), a.caller)
	},
	read: func(_ *loader, r *reader) ([]byte, *storedResponse) {
		id := r.fixed(len(IdempotencyKey{}))
		a := &storedResponse{
			requestHash: r.u64(),
			expiresAt:   clock.Millis(r.count(uint64(clock.MaxInstant + IdempotencyTTL))),
			order:       r.uvarint(),
			reply:       r.string(maxRecord),
			caller:      r.caller(),
		}
		return id, a
	},
	validate:    func(m *Machine, id string, a *storedResponse) error { return m.idempotency.checkResponse(id, a) },
	size:        (*storedResponse).size,
	attribution: func(a *storedResponse) attribution { return attributeToCaller(a.caller) },
	onClockStep: func(a *storedResponse, before, now clock.Millis) { a.expiresAt += now - before },
	image:       images[storedResponse](func(img *Image) []ReplyImage { return img.Replies }),
	hooks: hooks{
		ignoredByIdle: true,
		rebuild:       func(m *Machine) { m.idempotency.rebuildQueue() },
		check:         func(m *Machine) error { return m.idempotency.checkQueue() },
	},
}

// count returns the number of stored responses.
func (e *idempotencyEngine) count() int { return e.responses.Len() }

// StoredResponses returns the number of responses that are stored under idempotency keys.
func (m *Machine) StoredResponses() int { return m.idempotency.count() }

func (e *idempotencyEngine) storeResponse(id []byte, a *storedResponse) {
	a.caller, a.order = e.m.bounds.currentCaller(), e.m.index<<positionBits|uint64(e.m.position)
	cow.Put(e.responses, id, a)
	e.queue.push(IdempotencyKey(id))
}

// renewResponse keeps a, the stored response with the given key, for IdempotencyTTL from now on.
func (e *idempotencyEngine) renewResponse(id IdempotencyKey, a storedResponse) {
	if expiresAt := e.m.now + IdempotencyTTL; a.expiresAt < expiresAt {
		cow.Delete(e.responses, id[:])
		e.queue.withdraw(id)
		a.expiresAt = expiresAt
		e.storeResponse(id[:], &a)
	}
}

// expireResponses deletes up to maxRecords stored responses that have expired. An overdue response is still
// replayed, which is only better for a client that retries late.
func (e *idempotencyEngine) expireResponses(maxRecords int) {
	for n := 0; n < maxRecords && e.queue.next < len(e.queue.list); n++ {
		if rest := e.queue.list[e.queue.next:]; n%cow.PrefetchBatch == 4 {
			// Once four responses have expired, more are likely to follow, so prefetch the next
			// ones.
			for i := range min(len(rest), cow.PrefetchBatch) {
				cow.ExpectKey(e.responses, rest[i][:])
			}
			cow.Prefetch(e.responses)
		}
		id := e.queue.list[e.queue.next][:]
		a := cow.Get(e.responses, id)
		if a.expiresAt > e.m.now {
			return
		}
		cow.Delete(e.responses, id)
		e.queue.next++
		e.queue.skipWithdrawn()
	}
}

// nextExpiry returns when the oldest stored response expires, or clock.MaxInstant if there is none.
func (e *idempotencyEngine) nextExpiry() clock.Millis {
	if e.queue.next == len(e.queue.list) {
		return clock.MaxInstant
	}
	return cow.Get(e.responses, e.queue.list[e.queue.next][:]).expiresAt
}

// A responseQueue lists the keys of the stored responses, earliest expiry first. That is also the
// order in which they were stored, because all responses have the same TTL.
//
// Invariant: apart from the withdrawn elements, list[next:] contains the key of each stored response exactly once.
// list[next] is not withdrawn.
type responseQueue struct {
	list []IdempotencyKey
	next int // the responses in list[:next] have expired
	// withdrawn says how many of the first elements of list[next:] with each key stand for responses that were withdrawn.
	withdrawn map[IdempotencyKey]int
}

// withdraw notes that the response with the given key was deleted before its expiry.
func (q *responseQueue) withdraw(id IdempotencyKey) {
	if q.withdrawn == nil {
		q.withdrawn = make(map[IdempotencyKey]int)
	}
	q.withdrawn[id]++
	q.skipWithdrawn()
}

// skipWithdrawn removes the withdrawn elements from the front of the queue.
func (q *responseQueue) skipWithdrawn() {
	for len(q.withdrawn) > 0 && q.withdrawn[q.list[q.next]] > 0 {
		addToSum(q.withdrawn, q.list[q.next], -1)
		q.next++
	}
}

// push appends a key. If the slice is full and at least half of its keys have expired, push
// compacts the slice instead of growing it.
func (q *responseQueue) push(id IdempotencyKey) {
	if len(q.list) == cap(q.list) && 2*q.next >= len(q.list) {
		q.list, q.next = q.list[:copy(q.list, q.list[q.next:])], 0
	}
	q.list = append(q.list, id)
}

// rebuildQueue recomputes e.queue from the stored responses.
func (e *idempotencyEngine) rebuildQueue() {
	if e.responses.Len() == 0 && len(e.queue.list) == 0 {
		return
	}
	e.queue = responseQueue{list: make([]IdempotencyKey, 0, e.responses.Len())}
	for id := range cow.Sorted(e.responses) {
		e.queue.list = append(e.queue.list, IdempotencyKey([]byte(id)))
	}
	slices.SortFunc(e.queue.list, func(a, b IdempotencyKey) int {
		x, y := cow.Get(e.responses, a[:]), cow.Get(e.responses, b[:])
		return cmp.Or(cmp.Compare(x.expiresAt, y.expiresAt), cmp.Compare(x.order, y.order))
	})
}

// checkQueue returns an error if e.queue does not match the stored responses.
func (e *idempotencyEngine) checkQueue() error {
	queued := make(map[IdempotencyKey]bool)
	last, withdrawn := clock.Millis(0), maps.Clone(e.queue.withdrawn)
	for _, id := range e.queue.list[e.queue.next:] {
		if withdrawn[id] > 0 {
			withdrawn[id]--
			continue
		}
		a := cow.Get(e.responses, id[:])
		if a == nil || queued[id] || a.expiresAt < last {
			return fmt.Errorf("response %x is queued twice, is out of order, or does not exist", id)
		}
		queued[id], last = true, a.expiresAt
	}
	if e.responses.Len() != len(queued) {
		return fmt.Errorf("%d of %d responses are queued", len(queued), e.responses.Len())
	}
	return nil
}

// checkResponse returns an error if a stored response cannot be decoded, or if its times or its index
// are impossible.
func (e *idempotencyEngine) checkResponse(id string, a *storedResponse) error {
	r := readState([]byte(a.reply))
	res := Result{First: new(FirstExecution)}
	r.reply(&res)
	switch {
	case r.err != nil || len(r.buf) > 0:
		return fmt.Errorf("response %x cannot be read: %v, %d bytes are left", id, r.err, len(r.buf))
	case a.expiresAt > e.m.now+IdempotencyTTL:
		return fmt.Errorf("response %x, stored until %d, is stored too long at %d", id, a.expiresAt, e.m.now)
	case res.First.Index > e.m.index || res.First.Now > e.m.now:
		return fmt.Errorf("response %x is from entry %+v, after %d at %d", id, *res.First, e.m.index, e.m.now)
	}
	return nil
}
