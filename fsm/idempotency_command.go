package fsm

import (
	"encoding/binary"
	"fmt"
	"slices"

	"github.com/cespare/xxhash/v2"
	"github.com/tkcoord/tkcoord/clock"
)

// Once executes a command at most once for an ID. The first Once with an ID
// executes it, and the answer is remembered for OnceTTL. During that time every
// other Once with this ID gets the same answer and changes nothing.
//
// A command that was refused is not remembered: the next Once with its ID
// executes it again.
type Once struct {
	ID OnceID
	Do Command // a *Check, *Stack, *Consume, *Reserve, *Debit or *Admit
}

// A OnceID identifies a request that must take effect once. Callers must not
// use the same id for two different requests.
type OnceID [16]byte

// OnceTTL is how long an answer is remembered, on the cluster clock, after the
// entry that gave it. A step of the clock does not shorten it.
const OnceTTL clock.Millis = 60_000

// Validate reports the first field of the command that is out of range.
func (c *Once) Validate() error {
	if !commands[c.Do.kind()].once {
		return fieldError("once", fmt.Sprintf("%T", c.Do), "a check, a reservation, a debit or an admission")
	}
	return c.Do.Validate()
}

func (*Once) kind() Kind { return KindOnce }

var onceCommand = command{
	kind: KindOnce,
	read: func(r *reader) Command { return r.wholeOnce() },
	skip: func(r *reader) { r.once() },
	run:  func(m *Machine, r *reader, res *Result) error { return m.idempotency.runOnce(r, res) },
	expect: func(m *Machine, r *reader) bool {
		m.idempotency.answers.ExpectKey(r.fixed(len(OnceID{})))
		r.bytes(MaxEntryBytes)
		return true
	},
}

// append writes the length before the command, so that a command that was
// executed before can be compared without decoding it.
func (c *Once) append(b []byte) []byte {
	b = append(b, c.ID[:]...)
	do := appendCommand(nil, c.Do)
	b = binary.AppendUvarint(b, uint64(len(do)))
	return append(b, do...)
}

// A onceView is a Once that is part of the entry.
type onceView struct {
	id    []byte
	do    *reader // the command with its kind; good until the next Once is read
	asked uint64  // hash of what the command asks for
}

func (r *reader) once() onceView {
	o := onceView{id: r.fixed(len(OnceID{}))}
	body := r.bytes(MaxEntryBytes)
	if r.inner == nil {
		r.inner = new(reader)
	}
	o.do = r.inner
	*o.do = reader{buf: body, format: r.format, commands: r.commands}
	c := o.do.command()
	if c != nil && c.once {
		c.skip(o.do)
	}
	switch {
	case r.err != nil:
	case c != nil && !c.once:
		r.fail("a command that cannot be done once")
	case o.do.err != nil || len(o.do.buf) > 0:
		r.fail(fmt.Sprintf("the command to do once: %v, %d bytes are left", o.do.err, len(o.do.buf)))
	default:
		o.asked = xxhash.Sum64(body[:len(body)-c.nonce])
	}
	o.do.buf = body
	return o
}

func (r *reader) wholeOnce() *Once {
	o := r.once()
	if r.err != nil {
		return nil
	}
	c := &Once{ID: OnceID(o.id)}
	c.Do, r.err = o.do.wholeCommand()
	return c
}

// runOnce executes a command, or repeats the answer that it had before.
func (e *idempotencyEngine) runOnce(r *reader, res *Result) error {
	o := r.once()
	if r.err != nil {
		return r.err
	}
	if a := e.answers.Get(o.id); a != nil {
		if a.asked != o.asked {
			res.Err = ErrOtherRequest
			return nil
		}
		e.replayAnswer(a, res)
		return nil
	}
	if n := e.decisions; n >= e.m.settings.MaxAnswers {
		res.Err = fmt.Errorf("idempotency keys: the cluster remembers %d answers, the maximum (max_answers): %w", n, ErrExhausted)
		return nil
	}
	wanted := e.m.wanted
	e.m.wanted = true // NB: followers remember the answer, too
	err := o.do.command().run(e.m, o.do, res)
	e.m.wanted = wanted
	if err != nil || res.refused() {
		return err
	}
	e.reply = appendReply(e.reply[:0], First{e.m.index, e.m.now}, res)
	e.rememberAnswer(o.id, &answered{asked: o.asked, end: e.m.now + OnceTTL, reply: string(e.reply), weight: res.weight()})
	return nil
}

// refused reports whether a command was refused and has no decision.
func (r *Result) refused() bool {
	return r.Err != nil || len(r.KeyErrs) > 0 && !slices.Contains(r.KeyErrs, nil)
}

// weight is how much an answer counts for MaxAnswers: the number of its decisions, at
// least 1.
func (r *Result) weight() uint32 { return uint32(max(1, len(r.Decisions))) }
