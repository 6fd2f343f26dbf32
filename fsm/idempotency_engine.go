package fsm

import (
	"cmp"
	"encoding/binary"
	"errors"
	"fmt"
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
)

// idempotencyEngine remembers the answer to each command in a Once for IdempotencyTTL, so that a retried
// request gets the same answer and is not executed again.
type idempotencyEngine struct {
	m *Machine // nil in a View

	responses *cow.Table[storedResponse] // by IdempotencyKey

	// Derived from the answers.
	queue     responseQueue // their ids, in the order in which they expire
	decisions int           // the number of decisions in all of them

	// Scratch memory.
	reply  []byte           // an encoded answer
	reader reader           // reads reply
	result Result           // receives an answer that is only weighed
	firsts []FirstExecution // allocated, and not yet part of a Result
}

func newIdempotencyEngine(m *Machine) idempotencyEngine { return idempotencyEngine{m: m} }

// An storedResponse is what is remembered of a command that was in a Once.
type storedResponse struct {
	requestHash uint64       // hash of the command
	expiresAt   clock.Millis // when it is forgotten
	reply       string       // see appendReply
	weight      uint32
}

// responseTable remembers the answers to commands in a Once.
var responseTable = tableSpec[storedResponse]{
	name: "answer", record: recordResponse, shards: edgeShards,
	table: func(s *state) **cow.Table[storedResponse] { return &s.idempotency.responses },
	append: func(b []byte, key string, a *storedResponse) []byte {
		b = append(b, key...)
		b = binary.LittleEndian.AppendUint64(b, a.requestHash)
		b = binary.AppendUvarint(b, uint64(a.expiresAt))
		return appendString(b, a.reply)
	},
	read: func(l *loader, r *reader) ([]byte, *storedResponse) {
		id := r.fixed(len(IdempotencyKey{}))
		a := &storedResponse{requestHash: r.u64(), expiresAt: clock.Millis(r.count(uint64(clock.MaxInstant + IdempotencyTTL))), reply: r.string(maxRecord)}
		l.m.idempotency.setWeight(a)
		return id, a
	},
	validate:    func(m *Machine, id string, a *storedResponse) error { return m.idempotency.checkResponse(id, a) },
	onClockStep: func(a *storedResponse, before, now clock.Millis) { a.expiresAt += now - before },
	image:       images[storedResponse](func(img *Image) []ReplyImage { return img.Replies }),
	hooks: hooks{
		ignoredByIdle: true,
		rebuild:       func(m *Machine) { m.idempotency.rebuildQueue() },
		check:         func(m *Machine) error { return m.idempotency.checkQueue() },
	},
}

// count returns the number of remembered answers.
func (e *idempotencyEngine) count() int { return e.responses.Len() }

func (e *idempotencyEngine) storeResponse(id []byte, a *storedResponse) {
	e.responses.Put(id, a)
	e.decisions += int(a.weight)
	e.queue.push(IdempotencyKey(id))
}

// expireResponses drops the answers that have ended. It runs before the commands of an entry,
// so that none of them finds such an answer.
func (e *idempotencyEngine) expireResponses() {
	for n := 0; e.queue.next < len(e.queue.list); n++ {
		if rest := e.queue.list[e.queue.next:]; n%cow.PrefetchBatch == 4 { // after four, more will probably end
			for i := range min(len(rest), cow.PrefetchBatch) {
				e.responses.ExpectKey(rest[i][:])
			}
			e.responses.Prefetch()
		}
		id := e.queue.list[e.queue.next][:]
		a := e.responses.Get(id)
		if a.expiresAt > e.m.now {
			return
		}
		e.decisions -= int(a.weight)
		e.responses.Delete(id)
		e.queue.next++
	}
}

// An responseQueue is a queue of the answers in the order in which they end. That is
// the order in which they were given, since all are kept for the same time.
//
// Invariant: list[next:] has the id of each answer once.
type responseQueue struct {
	list []IdempotencyKey
	next int // list[:next] is forgotten
}

// push appends an id. If the list is full and half of it is forgotten, it
// reuses that room.
func (q *responseQueue) push(id IdempotencyKey) {
	if len(q.list) == cap(q.list) && 2*q.next >= len(q.list) {
		q.list, q.next = q.list[:copy(q.list, q.list[q.next:])], 0
	}
	q.list = append(q.list, id)
}

// rebuildQueue makes the queue and the sum of the answers that there are.
func (e *idempotencyEngine) rebuildQueue() {
	if e.responses.Len() == 0 && len(e.queue.list) == 0 {
		return
	}
	e.queue, e.decisions = responseQueue{list: make([]IdempotencyKey, 0, e.responses.Len())}, 0
	for id, a := range e.responses.Sorted() {
		e.queue.list = append(e.queue.list, IdempotencyKey([]byte(id)))
		e.decisions += int(a.weight)
	}
	slices.SortFunc(e.queue.list, func(a, b IdempotencyKey) int {
		return cmp.Compare(e.responses.Get(a[:]).expiresAt, e.responses.Get(b[:]).expiresAt)
	})
}

// checkQueue checks the queue and the sum.
func (e *idempotencyEngine) checkQueue() error {
	var errs []error
	weight := 0
	queued := make(map[IdempotencyKey]bool)
	last := clock.Millis(0)
	for _, id := range e.queue.list[e.queue.next:] {
		a := e.responses.Get(id[:])
		if a == nil || queued[id] || a.expiresAt < last {
			return fmt.Errorf("answer %x is in the queue twice, out of its order, or gone", id)
		}
		queued[id], last = true, a.expiresAt
	}
	for _, a := range e.responses.Sorted() {
		weight += int(a.weight)
	}
	if e.responses.Len() != len(queued) || weight != e.decisions {
		errs = append(errs, fmt.Errorf("%d answers with %d decisions are counted as %d, and %d are queued",
			e.responses.Len(), weight, e.decisions, len(queued)))
	}
	return errors.Join(errs...)
}

func (e *idempotencyEngine) checkResponse(id string, a *storedResponse) error {
	r := reader{buf: []byte(a.reply)}
	res := Result{First: new(FirstExecution)}
	r.reply(&res)
	switch {
	case r.err != nil || len(r.buf) > 0:
		return fmt.Errorf("answer %x cannot be read: %v, %d bytes are left", id, r.err, len(r.buf))
	case a.expiresAt <= e.m.now || a.expiresAt > e.m.now+IdempotencyTTL:
		return fmt.Errorf("answer %x, kept until %d, is over or is kept too long at %d", id, a.expiresAt, e.m.now)
	case res.First.Index > e.m.index || res.First.Now > e.m.now || res.weight() != a.weight:
		return fmt.Errorf("answer %x of weight %d is of entry %+v, after %d at %d", id, a.weight, *res.First, e.m.index, e.m.now)
	}
	return nil
}
