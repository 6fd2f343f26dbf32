package fsm

import (
	"bytes"
	"fmt"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/internal/bound"
)

// idempotencyEngine stores the responses to Idempotent commands, except errors, for IdempotencyTTL,
// so that a retried request gets the same response and is not executed again.
type idempotencyEngine struct {
	m *Machine // nil in a View

	responses *cow.Table[storedResponse] // by IdempotencyKey

	// deadlines is derived from responses, and holds the key of each by storedResponse.expiresAt.
	deadlines expiryQueue[IdempotencyKey]

	// Scratch memory.
	reply  []byte           // an encoded response
	reader reader           // decodes the buffer in the field reply
	firsts []FirstExecution // unused memory for Result.First; see allocFromSlab
}

func newIdempotencyEngine(m *Machine) idempotencyEngine {
	return idempotencyEngine{m: m, deadlines: newExpiryQueue(func(a, b IdempotencyKey) int { return bytes.Compare(a[:], b[:]) })}
}

// A storedResponse is the record for one executed Idempotent command.
type storedResponse struct {
	fingerprint fingerprint  // detects reuse of the key for another command
	expiresAt   clock.Millis // on the cluster clock
	reply       string       // the Result, encoded by appendReply
	// caller is the caller against whose part of the maximum state size the response counts.
	caller bound.Owner
}

// responseTable describes the table of stored responses.
var responseTable = tableSpec[storedResponse]{
	name: "response", record: recordResponse, shards: edgeShards,
	table: func(s *state) **cow.Table[storedResponse] { return &s.idempotency.responses },
	append: func(b []byte, key string, a *storedResponse) []byte {
		b = append(b, key...)
		b = append(b, a.fingerprint[:]...)
		b = appendNumbers(b, a.expiresAt)
		return appendCaller(appendString(b, a.reply), a.caller)
	},
	read: func(_ *loader, r *reader) ([]byte, *storedResponse) {
		id := r.fixed(len(IdempotencyKey{}))
		a := &storedResponse{
			fingerprint: r.fingerprint(),
			expiresAt:   clock.Millis(r.count(uint64(clock.MaxInstant + UndoableTTL))),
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
		rebuild:       func(m *Machine) { m.idempotency.deadlines.rebuild(m.idempotency.allDeadlines) },
		shift:         func(m *Machine, step clock.Millis) { m.idempotency.deadlines.shift(step) },
		check:         func(m *Machine) error { return m.idempotency.deadlines.check(m.idempotency.allDeadlines) },
	},
}

// count returns the number of stored responses.
func (e *idempotencyEngine) count() int { return e.responses.Len() }

// StoredResponses returns the number of responses that are stored under idempotency keys.
func (m *Machine) StoredResponses() int { return m.idempotency.count() }

// storeResponse stores a for the current caller, in place of any response with the same key.
func (e *idempotencyEngine) storeResponse(id []byte, a *storedResponse) {
	a.caller = e.m.bounds.currentCaller()
	cow.Put(e.responses, id, a)
	e.deadlines.set(IdempotencyKey(id), a.expiresAt)
}

// renewResponse keeps a, the stored response with the given key, for at least IdempotencyTTL from now on.
func (e *idempotencyEngine) renewResponse(id []byte, a storedResponse) {
	if expiresAt := e.m.now + IdempotencyTTL; a.expiresAt < expiresAt {
		a.expiresAt = expiresAt
		e.storeResponse(id, &a)
	}
}

// expireResponses deletes up to maxRecords stored responses that have expired. An overdue response is still
// replayed, which is only better for a client that retries late.
func (e *idempotencyEngine) expireResponses(maxRecords int) {
	for ; maxRecords > 0 && e.deadlines.isDue(e.m.now); maxRecords-- {
		id := e.deadlines.first()
		e.deadlines.remove(id)
		cow.Delete(e.responses, id[:])
	}
}

// nextExpiry returns when the first stored response expires, or clock.MaxInstant if there is none.
func (e *idempotencyEngine) nextExpiry() clock.Millis { return e.deadlines.next() }

// allDeadlines yields the key and the expiry of each stored response, in any order.
func (e *idempotencyEngine) allDeadlines(yield func(IdempotencyKey, clock.Millis) bool) {
	for id, a := range cow.All(e.responses) {
		if !yield(IdempotencyKey([]byte(id)), a.expiresAt) {
			return
		}
	}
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
	case a.expiresAt > e.m.now+UndoableTTL:
		return fmt.Errorf("response %x, stored until %d, is stored too long at %d", id, a.expiresAt, e.m.now)
	case res.First.Index > e.m.index || res.First.Now > e.m.now:
		return fmt.Errorf("response %x is from entry %+v, after %d at %d", id, *res.First, e.m.index, e.m.now)
	}
	return nil
}
