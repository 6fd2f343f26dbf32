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

// idempotencyEngine remembers the answer to each command in a Once for OnceTTL, so that a retried
// request gets the same answer and is not executed again.
type idempotencyEngine struct {
	m *Machine // nil in a View

	answers *cow.Table[answered] // by OnceID

	// Derived from the answers.
	oldest    ageing // their ids, in the order in which they expire
	decisions int    // the number of decisions in all of them

	// Scratch memory.
	reply  []byte  // an encoded answer
	reader reader  // reads reply
	result Result  // receives an answer that is only weighed
	firsts []First // allocated, and not yet part of a Result
}

func newIdempotencyEngine(m *Machine) idempotencyEngine { return idempotencyEngine{m: m} }

// An answered is what is remembered of a command that was in a Once.
type answered struct {
	asked  uint64       // hash of the command
	end    clock.Millis // when it is forgotten
	reply  string       // see appendReply
	weight uint32
}

// answerTable remembers the answers to commands in a Once.
var answerTable = tableSpec[answered]{
	name: "answer", record: recordAnswer, shards: edgeShards,
	table: func(s *state) **cow.Table[answered] { return &s.idempotency.answers },
	append: func(b []byte, key string, a *answered) []byte {
		b = append(b, key...)
		b = binary.LittleEndian.AppendUint64(b, a.asked)
		b = binary.AppendUvarint(b, uint64(a.end))
		return appendString(b, a.reply)
	},
	read: func(l *loader, r *reader) ([]byte, *answered) {
		id := r.fixed(len(OnceID{}))
		a := &answered{asked: r.u64(), end: clock.Millis(r.count(uint64(clock.MaxInstant + OnceTTL))), reply: r.string(maxRecord)}
		l.m.idempotency.weighAnswer(a)
		return id, a
	},
	valid: func(m *Machine, id string, a *answered) error { return m.idempotency.checkAnswer(id, a) },
	step:  func(a *answered, before, now clock.Millis) { a.end += now - before },
	image: images[answered](func(img *Image) []ReplyImage { return img.Replies }),
	hooks: hooks{
		unheld: true,
		remake: func(m *Machine) { m.idempotency.rebuildQueue() },
		check:  func(m *Machine) error { return m.idempotency.checkQueue() },
	},
}

// count returns the number of remembered answers.
func (e *idempotencyEngine) count() int { return e.answers.Len() }

func (e *idempotencyEngine) rememberAnswer(id []byte, a *answered) {
	e.answers.Put(id, a)
	e.decisions += int(a.weight)
	e.oldest.push(OnceID(id))
}

// expireAnswers drops the answers that have ended. It runs before the commands of an entry,
// so that none of them finds such an answer.
func (e *idempotencyEngine) expireAnswers() {
	for n := 0; e.oldest.next < len(e.oldest.list); n++ {
		if rest := e.oldest.list[e.oldest.next:]; n%cow.PrefetchBatch == 4 { // after four, more will probably end
			for i := range min(len(rest), cow.PrefetchBatch) {
				e.answers.ExpectKey(rest[i][:])
			}
			e.answers.Prefetch()
		}
		id := e.oldest.list[e.oldest.next][:]
		a := e.answers.Get(id)
		if a.end > e.m.now {
			return
		}
		e.decisions -= int(a.weight)
		e.answers.Delete(id)
		e.oldest.next++
	}
}

// An ageing is a queue of the answers in the order in which they end. That is
// the order in which they were given, since all are kept for the same time.
//
// Invariant: list[next:] has the id of each answer once.
type ageing struct {
	list []OnceID
	next int // list[:next] is forgotten
}

// push appends an id. If the list is full and half of it is forgotten, it
// reuses that room.
func (q *ageing) push(id OnceID) {
	if len(q.list) == cap(q.list) && 2*q.next >= len(q.list) {
		q.list, q.next = q.list[:copy(q.list, q.list[q.next:])], 0
	}
	q.list = append(q.list, id)
}

// rebuildQueue makes the queue and the sum of the answers that there are.
func (e *idempotencyEngine) rebuildQueue() {
	if e.answers.Len() == 0 && len(e.oldest.list) == 0 {
		return
	}
	e.oldest, e.decisions = ageing{list: make([]OnceID, 0, e.answers.Len())}, 0
	for id, a := range e.answers.Sorted() {
		e.oldest.list = append(e.oldest.list, OnceID([]byte(id)))
		e.decisions += int(a.weight)
	}
	slices.SortFunc(e.oldest.list, func(a, b OnceID) int {
		return cmp.Compare(e.answers.Get(a[:]).end, e.answers.Get(b[:]).end)
	})
}

// checkQueue checks the queue and the sum.
func (e *idempotencyEngine) checkQueue() error {
	var errs []error
	weight := 0
	queued := make(map[OnceID]bool)
	last := clock.Millis(0)
	for _, id := range e.oldest.list[e.oldest.next:] {
		a := e.answers.Get(id[:])
		if a == nil || queued[id] || a.end < last {
			return fmt.Errorf("answer %x is in the queue twice, out of its order, or gone", id)
		}
		queued[id], last = true, a.end
	}
	for _, a := range e.answers.Sorted() {
		weight += int(a.weight)
	}
	if e.answers.Len() != len(queued) || weight != e.decisions {
		errs = append(errs, fmt.Errorf("%d answers with %d decisions are counted as %d, and %d are queued",
			e.answers.Len(), weight, e.decisions, len(queued)))
	}
	return errors.Join(errs...)
}

func (e *idempotencyEngine) checkAnswer(id string, a *answered) error {
	r := reader{buf: []byte(a.reply)}
	res := Result{First: new(First)}
	r.reply(&res)
	switch {
	case r.err != nil || len(r.buf) > 0:
		return fmt.Errorf("answer %x cannot be read: %v, %d bytes are left", id, r.err, len(r.buf))
	case a.end <= e.m.now || a.end > e.m.now+OnceTTL:
		return fmt.Errorf("answer %x, kept until %d, is over or is kept too long at %d", id, a.end, e.m.now)
	case res.First.Index > e.m.index || res.First.Now > e.m.now || res.weight() != a.weight:
		return fmt.Errorf("answer %x of weight %d is of entry %+v, after %d at %d", id, a.weight, *res.First, e.m.index, e.m.now)
	}
	return nil
}
