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

// FirstExecution says when a command was first executed, in an answer that is repeated.
type FirstExecution struct {
	Index uint64
	Now   clock.Millis // the cluster clock after that entry
}

// A replyCodec says how one kind of Result is remembered.
type replyCodec struct {
	matches func(*Result) bool
	append  func(b []byte, r *Result) []byte
	read    func(*reader, *Result)
}

// replyCodecs are the forms in which answers are remembered, by number. Numbers are
// never reused.
var replyCodecs = [...]replyCodec{1: decisionsReply, 2: reservedReply, 3: admissionReply, 5: forwardToRootReply, 6: consumedReply}

var decisionsReply = replyCodec{
	matches: func(r *Result) bool { return r.ResultDetails == ResultDetails{} },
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
			res.setDecision(i, d, err)
		}
	},
}

// Flags of a decision.
const (
	flagAllowed   = 1
	flagExhausted = 2 // it is none: there was no room for the key
	flagDelayed   = 4 // its Delay follows
)

func appendReply(b []byte, f FirstExecution, r *Result) []byte {
	kind := slices.IndexFunc(replyCodecs[:], func(f replyCodec) bool { return f.matches != nil && f.matches(r) })
	b = append(b, byte(kind))
	b = binary.AppendUvarint(b, f.Index)
	b = binary.AppendUvarint(b, uint64(f.Now))
	return replyCodecs[kind].append(b, r)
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

// replayResponse fills in a zero Result with a remembered answer.
func (e *idempotencyEngine) replayResponse(a *storedResponse, res *Result) {
	e.reply = append(e.reply[:0], a.reply...)
	e.reader.buf, e.reader.err = e.reply, nil
	res.First = &allocFromSlab(&e.firsts, 1, 64)[0]
	e.reader.reply(res)
}

// setWeight sets the weight of an answer that was loaded.
func (e *idempotencyEngine) setWeight(a *storedResponse) {
	e.result = Result{}
	e.replayResponse(a, &e.result)
	a.weight = e.result.weight()
}

// reply reads a remembered answer into res, which has memory for First.
func (r *reader) reply(res *Result) {
	kind := int(r.u8())
	*res.First = FirstExecution{Index: r.uvarint(), Now: r.millis()}
	if kind >= len(replyCodecs) || replyCodecs[kind].read == nil {
		r.fail(fmt.Sprintf("a reply of kind %d", kind))
		return
	}
	replyCodecs[kind].read(r, res)
}

func (r *reader) decision() (d strategy.Decision, err error) {
	flags := r.u8()
	d.Allowed, d.Limit, d.Remaining, d.ResetAt, d.RetryAfter = flags&flagAllowed != 0, r.varint(), r.varint(), r.varint(), r.varint()
	if flags&flagDelayed != 0 {
		d.Delay = int32(r.count(strategy.MaxQueue))
	}
	if flags&flagExhausted != 0 {
		return strategy.Decision{}, errReplayedExhausted
	}
	return d, nil
}

// errReplayedExhausted is the repeated answer for a key for which there was no room the
// first time.
var errReplayedExhausted = fmt.Errorf("key: there was no room for it when this was first asked: %w", ErrExhausted)
