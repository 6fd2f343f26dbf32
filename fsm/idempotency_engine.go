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

// An answered is what is remembered of a command that was in a Once.
type answered struct {
	asked  uint64       // hash of the command
	end    clock.Millis // when it is forgotten
	reply  string       // see appendReply
	weight uint32
}

// answers are all remembered answers, with a queue in the order in which they
// end.
type answers struct {
	*cow.Table[answered]
	oldest    ageing
	decisions int // in all answers
}

// answerEngine remembers the answers to commands in a Once.
var answerEngine = records[answered]{
	name: "answer", record: recordAnswer, shards: edgeShards,
	table: func(s *state) **cow.Table[answered] { return &s.answers.Table },
	append: func(b []byte, key string, a *answered) []byte {
		b = append(b, key...)
		b = binary.LittleEndian.AppendUint64(b, a.asked)
		b = binary.AppendUvarint(b, uint64(a.end))
		return appendString(b, a.reply)
	},
	read: func(l *loader, r *reader) ([]byte, *answered) {
		id := r.fixed(len(OnceID{}))
		a := &answered{asked: r.u64(), end: clock.Millis(r.count(uint64(clock.MaxInstant + OnceTTL))), reply: r.string(maxRecord)}
		a.weigh(&l.m.work)
		return id, a
	},
	valid: (*Machine).checkAnswer,
	step:  func(a *answered, before, now clock.Millis) { a.end += now - before },
	image: images[answered](func(img *Image) []AnswerImage { return img.Answers }),
	hooks: hooks{commands: []command{onceCommand}, unheld: true, begin: (*Machine).forget, remake: (*Machine).queueAnswers, check: (*Machine).checkQueue},
}

func (m *Machine) remember(id []byte, a *answered) {
	m.answers.Put(id, a)
	m.answers.decisions += int(a.weight)
	m.answers.oldest.push(OnceID(id))
}

// forget drops the answers that have ended. It runs before the commands of an entry,
// so that none of them finds such an answer.
func (m *Machine) forget() {
	for n := 0; m.answers.oldest.next < len(m.answers.oldest.list); n++ {
		if rest := m.answers.oldest.list[m.answers.oldest.next:]; n%cow.PrefetchBatch == 4 { // after four, more will probably end
			for i := range min(len(rest), cow.PrefetchBatch) {
				m.answers.ExpectKey(rest[i][:])
			}
			m.answers.Prefetch()
		}
		id := m.answers.oldest.list[m.answers.oldest.next][:]
		a := m.answers.Get(id)
		if a.end > m.now {
			return
		}
		m.answers.decisions -= int(a.weight)
		m.answers.Delete(id)
		m.answers.oldest.next++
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

// queueAnswers makes the queue and the sum of the answers that there are.
func (m *Machine) queueAnswers() {
	all := &m.answers
	if all.Len() == 0 && len(all.oldest.list) == 0 {
		return
	}
	all.oldest, all.decisions = ageing{list: make([]OnceID, 0, all.Len())}, 0
	for id, a := range all.Sorted() {
		all.oldest.list = append(all.oldest.list, OnceID([]byte(id)))
		all.decisions += int(a.weight)
	}
	slices.SortFunc(all.oldest.list, func(a, b OnceID) int {
		return cmp.Compare(all.Get(a[:]).end, all.Get(b[:]).end)
	})
}

// checkQueue checks the queue and the sum.
func (m *Machine) checkQueue() error {
	var errs []error
	all, weight := &m.answers, 0
	queued := make(map[OnceID]bool)
	last := clock.Millis(0)
	for _, id := range all.oldest.list[all.oldest.next:] {
		a := all.Get(id[:])
		if a == nil || queued[id] || a.end < last {
			return fmt.Errorf("answer %x is in the queue twice, out of its order, or gone", id)
		}
		queued[id], last = true, a.end
	}
	for _, a := range all.Sorted() {
		weight += int(a.weight)
	}
	if all.Len() != len(queued) || weight != all.decisions {
		errs = append(errs, fmt.Errorf("%d answers with %d decisions are counted as %d, and %d are queued", all.Len(), weight, all.decisions, len(queued)))
	}
	return errors.Join(errs...)
}

func (m *Machine) checkAnswer(id string, a *answered) error {
	r := reader{buf: []byte(a.reply)}
	res := Result{First: new(First)}
	r.reply(&res)
	switch {
	case r.err != nil || len(r.buf) > 0:
		return fmt.Errorf("answer %x cannot be read: %v, %d bytes are left", id, r.err, len(r.buf))
	case a.end <= m.now || a.end > m.now+OnceTTL:
		return fmt.Errorf("answer %x, kept until %d, is over or is kept too long at %d", id, a.end, m.now)
	case res.First.Index > m.index || res.First.Now > m.now || res.weight() != a.weight:
		return fmt.Errorf("answer %x of weight %d is of entry %+v, after %d at %d", id, a.weight, *res.First, m.index, m.now)
	}
	return nil
}
