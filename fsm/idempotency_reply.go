package fsm

import (
	"encoding/binary"
	"fmt"
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/strategy"
)

// A reply is what is remembered of the Result of a Check, Debit, Reserve or Admit:
//
//	kind u8 | index uvarint | now uvarint | the kind's fields
//
// Decisions are most of it. One takes about 12 bytes.

// First says when a command was first executed, in an answer that is repeated.
type First struct {
	Index uint64
	Now   clock.Millis // the cluster clock after that entry
}

// A replyForm says how one kind of Result is remembered.
type replyForm struct {
	is     func(*Result) bool
	append func(b []byte, r *Result) []byte
	read   func(*reader, *Result)
}

// replyForms are the forms in which answers are remembered, by number. Numbers are
// never reused.
var replyForms = [...]replyForm{1: decisionsReply, 2: reservedReply, 3: admissionReply, 5: crossingReply, 6: consumedReply}

var decisionsReply = replyForm{
	is: func(r *Result) bool { return r.Own == Own{} },
	append: func(b []byte, r *Result) []byte {
		b = binary.AppendUvarint(b, uint64(len(r.Decisions)))
		for i := range r.Decisions {
			var err error
			if r.KeyErrs != nil {
				err = r.KeyErrs[i]
			}
			b = appendDecision(b, &r.Decisions[i], err)
		}
		return b
	},
	read: func(r *reader, res *Result) {
		n := int(r.count(min(MaxCheckKeys, uint64(len(r.buf)))))
		res.Decisions = make([]strategy.Decision, n)
		for i := range res.Decisions {
			d, err := r.decision()
			res.record(i, d, err)
		}
	},
}

// Flags of a decision.
const (
	flagAllowed   = 1
	flagExhausted = 2 // it is none: there was no room for the key
	flagDelayed   = 4 // its Delay follows
)

func appendReply(b []byte, f First, r *Result) []byte {
	kind := slices.IndexFunc(replyForms[:], func(f replyForm) bool { return f.is != nil && f.is(r) })
	b = append(b, byte(kind))
	b = binary.AppendUvarint(b, f.Index)
	b = binary.AppendUvarint(b, uint64(f.Now))
	return replyForms[kind].append(b, r)
}

func appendDecision(b []byte, d *strategy.Decision, err error) []byte {
	var flags byte
	if d.Allowed {
		flags |= flagAllowed
	}
	if err != nil {
		flags |= flagExhausted
	}
	if d.Delay > 0 {
		flags |= flagDelayed
	}
	b = append(b, flags)
	for _, n := range [...]int64{d.Limit, d.Remaining, d.ResetAt, d.RetryAfter} {
		b = binary.AppendVarint(b, n)
	}
	if d.Delay > 0 {
		b = binary.AppendUvarint(b, uint64(d.Delay))
	}
	return b
}

// replayAnswer fills in a zero Result with a remembered answer.
func (e *idempotencyEngine) replayAnswer(a *answered, res *Result) {
	e.reply = append(e.reply[:0], a.reply...)
	e.reader.buf, e.reader.err = e.reply, nil
	res.First = &cut(&e.firsts, 1, 64)[0]
	e.reader.reply(res)
}

// weighAnswer sets the weight of an answer that was loaded.
func (e *idempotencyEngine) weighAnswer(a *answered) {
	e.result = Result{}
	e.replayAnswer(a, &e.result)
	a.weight = e.result.weight()
}

// reply reads a remembered answer into res, which has memory for First.
func (r *reader) reply(res *Result) {
	kind := int(r.u8())
	*res.First = First{Index: r.uvarint(), Now: r.millis()}
	if kind >= len(replyForms) || replyForms[kind].read == nil {
		r.fail(fmt.Sprintf("a reply of kind %d", kind))
		return
	}
	replyForms[kind].read(r, res)
}

func (r *reader) decision() (d strategy.Decision, err error) {
	flags := r.u8()
	d.Allowed, d.Limit, d.Remaining, d.ResetAt, d.RetryAfter = flags&flagAllowed != 0, r.varint(), r.varint(), r.varint(), r.varint()
	if flags&flagDelayed != 0 {
		d.Delay = int32(r.count(strategy.MaxQueue))
	}
	if flags&flagExhausted != 0 {
		return strategy.Decision{}, errNoRoomThen
	}
	return d, nil
}

// errNoRoomThen is the repeated answer for a key for which there was no room the
// first time.
var errNoRoomThen = fmt.Errorf("key: there was no room for it when this was first asked: %w", ErrExhausted)
