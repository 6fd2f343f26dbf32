package fsm

import (
	"encoding/binary"
	"fmt"
	"math"
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// The Result of a command in an Idempotent or a Sequenced is stored in an encoded form, called a reply:
//
//	kind u8 | index uvarint | now uvarint | the kind's fields | optional fields
//
// kind is an index into replyCodecs. Most of a reply consists of decisions, which take about 12
// bytes each.

// FirstExecution identifies the log entry that originally produced a replayed response.
type FirstExecution struct {
	Index uint64
	Now   clock.Millis // the cluster clock when the command was executed
}

// A replyCodec encodes and decodes one kind of Result. matches reports whether a Result is of that
// kind.
type replyCodec struct {
	matches func(*Result) bool
	append  func(b []byte, r *Result) []byte
	read    func(*reader, *Result)
}

// replyCodecs holds the codec for each kind of reply. The indexes are stored in snapshots, so they
// are never reused.
var replyCodecs = [...]replyCodec{
	1: decisionsReply, 2: fleetGrantReply, 3: admissionReply, 5: forwardToRootReply, 6: consumedReply, 7: keysChangedReply,
	8: adjustedReply, 9: reservationReply, 10: undoneReply,
}

// decisionsReply encodes a Result that has only Decisions.
var decisionsReply = replyCodec{
	matches: func(r *Result) bool { return r.ResultDetails == ResultDetails{} },
	append: func(b []byte, r *Result) []byte {
		b = binary.AppendUvarint(b, uint64(len(r.Decisions)))
		for i := range r.Decisions {
			b = appendDecision(b, &r.Decisions[i])
		}
		return b
	},
	read: func(r *reader, res *Result) {
		n := int(r.count(min(MaxCheckKeys, uint64(len(r.buf)))))
		res.Decisions = make([]strategy.Decision, n)
		for i := range res.Decisions {
			res.Decisions[i] = r.decision()
		}
	},
}

// The optional fields of a decision.
const (
	tagDecisionReason fieldTag = iota + 1
	tagDecisionRetryAfter
	tagDecisionOverflow
	tagDecisionUnenforced
	tagDecisionDelay
	tagDecisionContract
	tagDecisionRemainingIsEstimate
	tagDecisionWindow
	tagDecisionFallback
	tagDecisionFromBalance
	tagDecisionChargedAt
)

func appendReply(b []byte, f FirstExecution, r *Result) []byte {
	kind := slices.IndexFunc(replyCodecs[:], func(f replyCodec) bool { return f.matches != nil && f.matches(r) })
	b = append(b, byte(kind))
	b = binary.AppendUvarint(b, f.Index)
	b = binary.AppendUvarint(b, uint64(f.Now))
	return appendEndOfFields(replyCodecs[kind].append(b, r))
}

func appendDecision(b []byte, d *strategy.Decision) []byte {
	b = appendBool(b, d.Allowed)
	for _, n := range [...]int64{d.Limit, d.Remaining, d.ResetAt} {
		b = binary.AppendVarint(b, n)
	}
	b = appendNumberField(b, tagDecisionReason, d.Reason)
	b = appendNumberField(b, tagDecisionRetryAfter, d.RetryAfter)
	b = appendFlagField(b, tagDecisionOverflow, d.Overflow)
	b = appendFlagField(b, tagDecisionUnenforced, d.Unenforced)
	b = appendNumberField(b, tagDecisionDelay, d.Delay)
	if d.Contract != (strategy.Deviation{}) {
		b = appendFlagField(b, tagDecisionContract, true)
		b = binary.AppendVarint(binary.AppendVarint(b, d.Contract.Remaining), d.Contract.RetryAfter)
	}
	b = appendFlagField(b, tagDecisionRemainingIsEstimate, d.RemainingIsEstimate)
	b = appendStringField(b, tagDecisionWindow, d.Window)
	b = appendFlagField(b, tagDecisionFallback, d.Fallback)
	b = appendNumberField(b, tagDecisionFromBalance, d.FromBalance)
	b = appendNumberField(b, tagDecisionChargedAt, d.ChargedAt)
	return appendEndOfFields(b)
}

// replayResponse decodes a stored response into res, which must be zero.
func (e *idempotencyEngine) replayResponse(a *storedResponse, res *Result) {
	e.reply = append(e.reply[:0], a.reply...)
	e.replayReply(e.reply, res)
}

// replayReply decodes a reply into res, which must be zero.
func (e *idempotencyEngine) replayReply(reply []byte, res *Result) {
	e.reader.buf, e.reader.format, e.reader.err = reply, NewestFormat, nil
	res.First = &allocFromSlab(&e.firsts, 1, 64)[0]
	e.reader.reply(res)
}

// reply decodes a reply into res. res.First must not be nil.
func (r *reader) reply(res *Result) {
	kind := int(r.u8())
	*res.First = FirstExecution{Index: r.uvarint(), Now: r.millis()}
	if kind >= len(replyCodecs) || replyCodecs[kind].read == nil {
		r.fail(fmt.Sprintf("a reply of kind %d", kind))
		return
	}
	replyCodecs[kind].read(r, res)
	r.endOfFields()
}

func (r *reader) decision() (d strategy.Decision) {
	d.Allowed, d.Limit, d.Remaining, d.ResetAt = r.bool(), r.varint(), r.varint(), r.varint()
	d.Reason = strategy.Reason(r.numberField(tagDecisionReason, uint64(strategy.NumReasons-1)))
	d.RetryAfter = int64(r.numberField(tagDecisionRetryAfter, math.MaxUint64))
	d.Overflow = r.hasField(tagDecisionOverflow)
	d.Unenforced = r.hasField(tagDecisionUnenforced)
	d.Delay = int32(r.numberField(tagDecisionDelay, strategy.MaxQueue))
	if r.hasField(tagDecisionContract) {
		d.Contract = strategy.Deviation{Remaining: r.varint(), RetryAfter: r.varint()}
	}
	d.RemainingIsEstimate = r.hasField(tagDecisionRemainingIsEstimate)
	d.Window = string(r.bytesField(tagDecisionWindow, policy.MaxNameLen))
	d.Fallback = r.hasField(tagDecisionFallback)
	d.FromBalance = int64(r.numberField(tagDecisionFromBalance, math.MaxUint64))
	d.ChargedAt = int64(r.numberField(tagDecisionChargedAt, math.MaxUint64))
	r.endOfFields()
	return d
}
