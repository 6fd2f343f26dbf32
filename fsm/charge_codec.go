package fsm

import (
	"encoding/binary"
	"fmt"
	"math"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/internal/bound"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// A Charge is encoded as
//
//	runs uvarint | run* | optional fields
//
// A run stands for consecutive parts that differ only in their keys, so that many keys of one policy take little space:
//
//	policy | cost uvarint | optional fields | keys uvarint | key*

// The optional fields of a Charge.
const (
	tagChargeMode fieldTag = iota + 1
	tagChargeOperation
	tagChargeMaxDelay
	tagChargeUndoable
	tagChargeReservation
	tagChargeNoWait
	tagChargeCannotWaitForRoot
	tagChargeAtHome
	tagChargeLead
	tagChargeAsksToWait
)

// The optional fields of a run of parts.
const (
	tagPartLimit fieldTag = iota + 1
	tagPartRequestedPlan
	tagPartRequestedLimit
	tagPartAlternative
	tagPartIncurred
	tagPartEstimate
	tagPartCrossing
	tagPartShadow
	tagPartIsMatched
	tagPartPattern
	tagPartBestEffort
	tagPartReservingRule
)

var chargeCommand = chargeCaller(allowIdempotent(commandSpec{
	kind:           KindCharge,
	read:           (*reader).decodeCharge,
	skip:           func(r *reader) { r.charge(func(*requestedPart) {}) },
	countDecisions: countChargeDecisions,
	run:            (*Machine).runCharge,
	expect:         (*Machine).expectCharge,

	isUnchargedDenial: func(m *Machine, res *Result) bool { return m.scratch.charging.isUnchargedDenial(res.Decisions) },
}))

// runLength returns how many of the first parts differ only in their keys. parts must not be empty.
func runLength(parts []Part) int {
	n := 1
	for n < len(parts) && parts[n].Policy == parts[0].Policy && parts[n].terms() == parts[0].terms() {
		n++
	}
	return n
}

// checkSize returns an error if the encoded parts may not fit into a log entry.
func (c *Charge) checkSize() error {
	const (
		maxBytes    = MaxEntryBytes - 4096 // leaves room for the other fields, and for the commands that wrap this one
		bytesPerRun = 62                   // bounds the numbers, tags and lengths of a run
	)
	size := 0
	for rest := c.Parts; len(rest) > 0; rest = rest[runLength(rest):] {
		size += len(rest[0].Policy) + len(rest[0].Requested.Plan) + len(rest[0].Requested.Pattern) + bytesPerRun
	}
	for i := range c.Parts {
		size += 1 + len(c.Parts[i].Key)
	}
	if size > maxBytes {
		return fieldError("parts", fmt.Sprintf("%d bytes of them", size), "at most %d bytes: send fewer parts in each request", maxBytes)
	}
	return nil
}

func (c *Charge) append(b []byte) []byte {
	runs := 0
	for rest := c.Parts; len(rest) > 0; rest = rest[runLength(rest):] {
		runs++
	}
	b = appendNumbers(b, runs)
	for rest := c.Parts; len(rest) > 0; {
		n := runLength(rest)
		b, rest = appendRun(b, rest[:n]), rest[n:]
	}
	b = appendNumberField(b, tagChargeMode, c.Mode)
	b = appendNumberField(b, tagChargeOperation, c.Operation)
	b = appendNumberField(b, tagChargeMaxDelay, c.MaxDelay)
	b = appendFlagField(b, tagChargeUndoable, c.Undoable)
	if x := c.Reservation; x != nil {
		b = appendFlagField(b, tagChargeReservation, true)
		b = append(appendString(appendNumbers(b, x.TTL, x.PermitTTL), x.Owner), x.Nonce[:]...)
	}
	b = appendFlagField(b, tagChargeNoWait, c.NoWait)
	b = appendFlagField(b, tagChargeCannotWaitForRoot, c.CannotWaitForRoot)
	if len(c.AtHome) > 0 {
		b = appendList(appendFlagField(b, tagChargeAtHome, true), c.AtHome, appendHomeView)
	}
	return appendFlagField(appendNumberField(b, tagChargeLead, c.Lead), tagChargeAsksToWait, c.AsksToWait)
}

func appendRun(b []byte, run []Part) []byte {
	p := &run[0]
	b = appendNumbers(appendString(b, p.Policy), p.Cost)
	b = appendNumberField(b, tagPartLimit, p.Limit)
	b = appendStringField(b, tagPartRequestedPlan, p.Requested.Plan)
	b = appendNumberField(b, tagPartRequestedLimit, p.Requested.Limit)
	b = appendFlagField(b, tagPartAlternative, p.Alternative)
	b = appendFlagField(b, tagPartIncurred, p.Incurred)
	b = appendFlagField(b, tagPartEstimate, p.Estimate)
	b = appendFlagField(b, tagPartCrossing, p.Crossing)
	b = appendFlagField(b, tagPartShadow, p.Shadow)
	b = appendFlagField(b, tagPartIsMatched, p.Requested.IsMatched)
	b = appendStringField(b, tagPartPattern, p.Requested.Pattern)
	b = appendFlagField(b, tagPartBestEffort, p.BestEffort)
	b = appendNumberField(b, tagPartReservingRule, p.ReservingRule)
	b = appendNumbers(appendEndOfFields(b), len(run))
	for i := range run {
		b = appendString(b, run[i].Key)
	}
	return b
}

// charge decodes a Charge. It calls each for every part, whose argument is valid only during the call.
func (r *reader) charge(each func(*requestedPart)) (t chargeTerms) {
	q, parts := &r.part, 0
	for runs := r.count(MaxCheckKeys); runs > 0 && r.err == nil; runs-- {
		r.runHead(q)
		t.notePart(&q.partTerms)
		for keys := r.count(uint64(MaxCheckKeys - parts)); keys > 0 && r.err == nil; keys-- {
			q.key = r.key()
			each(q)
			parts++
		}
	}
	t.mode = Mode(r.numberField(tagChargeMode, uint64(ModeTest)))
	t.operation = policy.Operation(r.numberField(tagChargeOperation, math.MaxUint8))
	t.maxDelay = int64(r.numberField(tagChargeMaxDelay, strategy.MaxQueue))
	t.isUndoable = r.hasField(tagChargeUndoable)
	perAttemptFrom := len(r.buf)
	if r.hasField(tagChargeReservation) {
		t.reservation.TTL = clock.Millis(r.count(uint64(MaxReservationTTL)))
		t.reservation.PermitTTL = r.permitTTL(MaxReservationTTL)
		t.reservation.Owner = r.string(bound.MaxOwnerLen)
		perAttemptFrom = len(r.buf)
		copy(t.reservation.Nonce[:], r.fixed(len(t.reservation.Nonce)))
		if t.reservation.TTL == 0 {
			r.fail("the TTL of a reservation is 0")
		}
	}
	t.attemptTerms = r.attemptTerms()
	r.markPerAttempt(perAttemptFrom - len(r.buf))
	if err := t.validate(parts); err != nil {
		r.fail(err.Error())
	}
	return t
}

func (r *reader) attemptTerms() attemptTerms {
	t := attemptTerms{noWait: r.hasField(tagChargeNoWait), cannotWaitForRoot: r.hasField(tagChargeCannotWaitForRoot)}
	if r.hasField(tagChargeAtHome) {
		for range r.count(maxHomeViews) {
			t.atHome = append(t.atHome, r.homeView())
		}
		if len(t.atHome) == 0 {
			r.fail("the list of a home's views is present but empty")
		}
	}
	t.lead, t.asksToWait = int64(r.numberField(tagChargeLead, strategy.MaxQueue)), r.hasField(tagChargeAsksToWait)
	return t
}

// runHead decodes the fields of a run that precede its keys into q.
func (r *reader) runHead(q *requestedPart) {
	q.policyName, q.cost = r.bytes(policy.MaxNameLen), int64(r.count(strategy.MaxCost))
	q.ownLimit = int64(r.numberField(tagPartLimit, strategy.MaxCost))
	q.requested.Plan = string(r.bytesField(tagPartRequestedPlan, policy.MaxPlanNameLen))
	q.requested.Limit = int64(r.numberField(tagPartRequestedLimit, strategy.MaxCost))
	q.isAlternative = r.hasField(tagPartAlternative)
	q.isIncurred = r.hasField(tagPartIncurred)
	q.isEstimate = r.hasField(tagPartEstimate)
	q.isCrossing = r.hasField(tagPartCrossing)
	q.isShadow = r.hasField(tagPartShadow)
	q.requested.IsMatched = r.hasField(tagPartIsMatched)
	q.requested.Pattern = string(r.bytesField(tagPartPattern, policy.MaxPatternLen))
	q.isBestEffort = r.hasField(tagPartBestEffort)
	q.reservingRule = uint32(r.numberField(tagPartReservingRule, math.MaxUint32))
	r.endOfFields()
	if q.isEstimate && q.cost == 0 {
		r.fail("an estimate is 0")
	}
}

func (r *reader) decodeCharge() Command {
	c := new(Charge)
	t := r.charge(func(q *requestedPart) { c.Parts = append(c.Parts, q.toPart()) })
	c.Mode, c.Operation, c.MaxDelay, c.Undoable = t.mode, t.operation, t.maxDelay, t.isUndoable
	c.NoWait, c.CannotWaitForRoot, c.AtHome = t.noWait, t.cannotWaitForRoot, t.atHome
	c.Lead, c.AsksToWait = t.lead, t.asksToWait
	if t.isReservation() {
		c.Reservation = &t.reservation
	}
	return c
}

// countChargeDecisions implements commandSpec.countDecisions. The few parts of a request in ModeAll count as one.
func countChargeDecisions(r reader) (n int) {
	if t := r.charge(func(*requestedPart) { n++ }); t.mode != ModeEach {
		return 1
	}
	return n
}

// runCharge decodes and executes a Charge.
func (m *Machine) runCharge(r *reader, res *Result) error {
	c := m.newCharging()
	c.chargeTerms = r.charge(func(q *requestedPart) { c.requested = append(c.requested, *q) })
	if r.err == nil {
		c.execute(res)
	}
	return r.err
}

// expectCharge implements commandSpec.expect. It covers only the first part, because charging.decideEach prefetches the
// records of a charge with many.
func (m *Machine) expectCharge(r *reader) bool {
	parts := 0
	r.charge(func(q *requestedPart) {
		parts++
		if parts > 1 {
			return
		}
		if p := m.lookUpPolicy(q.policyName); p != nil {
			counter := m.counterOf(p)
			counter.expect(counter.locate(p, q.key))
		}
	})
	return parts == 1
}

// consumedReply encodes the Result of a Charge with an incurred part: its decisions, followed by their balances.
var consumedReply = replyCodec{
	matches: func(r *Result) bool { return r.Consumed != nil },
	append: func(b []byte, r *Result) []byte {
		b = decisionsReply.append(b, r)
		for _, x := range r.Consumed.Balances {
			b = appendBool(binary.AppendVarint(binary.AppendVarint(b, int64(x.Net)), int64(x.Leased)), x.IsDropped)
		}
		return b
	},
	read: func(r *reader, res *Result) {
		decisionsReply.read(r, res)
		res.Consumed = &Consumed{Balances: make([]Balance, len(res.Decisions))}
		for i := range res.Consumed.Balances {
			res.Consumed.Balances[i] = Balance{Net: escrow.Credits(r.varint()), Leased: escrow.Credits(r.varint()), IsDropped: r.bool()}
		}
	},
}
