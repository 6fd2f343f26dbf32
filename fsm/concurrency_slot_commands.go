package fsm

import (
	"encoding/binary"
	"fmt"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/internal/mutant"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/strategy"
)

// Admit takes a slot of a Guarded policy and, if the policy also has a
// strategy, one unit of its Key. If either is denied, it takes neither.
type Admit struct {
	Policy, Key string
	Nonce       [16]byte // random, becomes part of the lease id
}

// Release gives a slot back. It is never refused: if the lease id is unknown,
// or its slot has ended, nothing changes.
type Release struct {
	LeaseID string
	Dropped bool // the request failed, which lowers the limit
}

// Heartbeat renews slots for SlotTTL from now.
type Heartbeat struct{ LeaseIDs []string } // at most MaxLeaseIDs

func (*Admit) kind() Kind     { return KindAdmit }
func (*Release) kind() Kind   { return KindRelease }
func (*Heartbeat) kind() Kind { return KindHeartbeat }

// Validate reports the first field that is out of range.
func (c *Admit) Validate() error { return validateRequest(c.Policy, c.Key, "cost", 1) }

// Validate reports a lease id that is too long.
func (c *Release) Validate() error { return checkLeaseID("lease_id", c.LeaseID) }

// Validate reports the first field that is out of range.
func (c *Heartbeat) Validate() error {
	if len(c.LeaseIDs) > MaxLeaseIDs {
		return fieldError("lease_ids", fmt.Sprintf("%d of them", len(c.LeaseIDs)), "at most %d", MaxLeaseIDs)
	}
	for i, id := range c.LeaseIDs {
		if err := checkLeaseID(fmt.Sprintf("lease_ids[%d]", i), id); err != nil {
			return err
		}
	}
	return nil
}

func (c *Admit) append(b []byte) []byte {
	b = appendString(b, c.Policy)
	b = appendString(b, c.Key)
	return append(b, c.Nonce[:]...)
}

func (c *Release) append(b []byte) []byte { return appendBool(appendString(b, c.LeaseID), c.Dropped) }

func (c *Heartbeat) append(b []byte) []byte { return appendStrings(b, c.LeaseIDs) }

var admitCommand = func() commandSpec {
	c := allowIdempotent(newCommandSpec(KindAdmit, (*reader).admit, func(v admitView) Command {
		return &Admit{Policy: string(v.policy), Key: string(v.key), Nonce: v.nonce}
	}, func(m *Machine, c admitView) Result { return m.concurrency.admit(c) }))
	c.nonceLen = len(Admit{}.Nonce)
	return c
}()

// A releaseView is a Release whose id lies in the entry.
type releaseView struct {
	id      []byte
	dropped bool
}

var releaseCommand = newCommandSpec(KindRelease,
	func(r *reader) releaseView { return releaseView{r.leaseID(), r.bool()} },
	func(v releaseView) Command { return &Release{LeaseID: string(v.id), Dropped: v.dropped} },
	func(m *Machine, v releaseView) Result {
		if fence, s := m.concurrency.findSlot(v.id); s != nil { // an id that names none changes nothing
			m.concurrency.releaseSlot(fence, s, v.dropped)
		}
		return Result{}
	})

var heartbeatCommand = commandSpec{
	kind: KindHeartbeat,
	read: func(r *reader) Command {
		c := &Heartbeat{}
		for n := int(r.count(MaxLeaseIDs)); n > 0 && r.err == nil; n-- {
			c.LeaseIDs = append(c.LeaseIDs, string(r.leaseID()))
		}
		return c
	},
	skip: func(r *reader) {
		for n := int(r.count(MaxLeaseIDs)); n > 0 && r.err == nil; n-- {
			r.leaseID()
		}
	},
	run: func(m *Machine, r *reader, res *Result) error { return m.concurrency.runHeartbeat(r, res) },
}

// An Admission is the answer to an Admit. If the request was denied, it has
// only the decision and Axis.
type Admission struct {
	strategy.Decision
	LeaseID   string // names the slot, for Heartbeat and Release; "" without one
	Fence     uint64 // larger than that of every slot before; 0 without one
	ExpiresAt clock.Millis
	Axis      string // AxisConcurrency or AxisRate for a denial, or ""
}

// The axes of an Admission.
const (
	AxisConcurrency = "concurrency"
	AxisRate        = "rate"
)

// A HeartbeatResult is the answer to a Heartbeat. Each id that was sent is in one of the
// two lists, in the same order.
type HeartbeatResult struct {
	Live         []string // these slots are held until NextDeadline
	Reclaimed    []string // these slots have ended, or never existed
	NextDeadline clock.Millis
}

var admissionReply = replyCodec{
	matches: func(r *Result) bool { return r.Admission != nil },
	append: func(b []byte, r *Result) []byte {
		a := r.Admission
		b = appendDecision(b, &a.Decision, nil)
		b = appendString(b, a.LeaseID)
		b = binary.AppendUvarint(b, a.Fence)
		b = binary.AppendUvarint(b, uint64(a.ExpiresAt))
		return appendString(b, a.Axis)
	},
	read: func(r *reader, res *Result) {
		d, _ := r.decision()
		res.Admission = &Admission{
			Decision:  d,
			LeaseID:   r.string(MaxLeaseIDLen),
			Fence:     r.uvarint(),
			ExpiresAt: clock.Millis(r.uvarint()),
			Axis:      r.string(len(AxisConcurrency)),
		}
	},
}

// An admitView is an Admit whose strings lie in the entry.
type admitView struct {
	policy, key []byte
	nonce       [16]byte
}

func (r *reader) admit() admitView {
	return admitView{policy: r.bytes(policy.MaxNameLen), key: r.key(), nonce: r.nonce()}
}

// admit takes a slot and, with a strategy, one unit of the key's rate, or neither.
func (e *concurrencyEngine) admit(c admitView) Result {
	p, err := e.m.localPolicy(c.policy, policy.Admit)
	if err != nil {
		return Result{Err: err}
	}
	g := p.guard
	limit, inShares := g.limiter.Limit(), int64(0)
	if shared := e.editSharedLimit(p, ""); shared != nil {
		limit, inShares = shared.Limit, shared.Busy()-shared.Slots
	}
	a := &Admission{Decision: strategy.Decision{
		Allowed: true, Limit: limit, Remaining: max(0, e.freePermits(p, "")-1), ResetAt: int64(e.m.now),
	}}
	if p.isOnHold(nil, e.m.now) && !p.hasLedgers { // with windows the charge denies it
		a.Allowed, a.Remaining, a.RetryAfter, a.Axis = false, 0, int64(p.notBefore-e.m.now), AxisConcurrency
		p.Counters.refused++
		return Result{ResultDetails: ResultDetails{Admission: a}}
	}
	if !e.permitsAvailable(p, "", 1) {
		a.Allowed, a.RetryAfter, a.Axis = false, max(1, int64(g.limiter.LastRTT())), AxisConcurrency
		e.recordRefusal(p, "", 1)
		return Result{ResultDetails: ResultDetails{Admission: a}}
	}
	if err := e.checkSlotCapacity(); err != nil {
		return Result{Err: err}
	}
	if p.Strategy != "" {
		var d strategy.Decision
		err := e.m.charge(p, &locatedKey{key: c.key, at: e.m.locateKey(p, c.key)}, 1, &d)
		if err != nil {
			return Result{Err: err}
		}
		a.Decision = combine(a.Decision, d)
		if !d.Allowed {
			a.Axis = AxisRate
			return Result{ResultDetails: ResultDetails{Admission: a}}
		}
	}
	g.inflight++
	s := heldSlot{nonce: c.nonce, guard: g.id, inflightAtStart: min(g.inflight+inShares, maxSlots), start: e.m.now, expiresAt: e.m.now + SlotTTL}
	a.Fence, a.ExpiresAt = e.addSlot(&s), s.expiresAt
	a.LeaseID = leaseID(a.Fence, c.nonce)
	return Result{ResultDetails: ResultDetails{Admission: a}}
}

// combine is the decision of two axes of one request (the ThrottleKit contract,
// combination algebra).
func combine(a, b strategy.Decision) strategy.Decision {
	return strategy.Decision{
		Allowed:    a.Allowed && b.Allowed,
		Limit:      min(a.Limit, b.Limit),
		Remaining:  min(a.Remaining, b.Remaining),
		ResetAt:    max(a.ResetAt, b.ResetAt),
		RetryAfter: max(a.RetryAfter, b.RetryAfter),
	}
}

// runHeartbeat renews slots for SlotTTL from now, unless their policy is gone.
func (e *concurrencyEngine) runHeartbeat(r *reader, res *Result) error {
	n := int(r.count(MaxLeaseIDs))
	var beat HeartbeatResult
	for ; n > 0 && r.err == nil; n-- {
		id := r.leaseID()
		fence, s := e.findSlot(id)
		live := s != nil && !e.guardOf(s).retired
		if live && !mutant.Active(mutant.SlotNotKept) && s.expiresAt != e.m.now+SlotTTL {
			s.expiresAt = e.m.now + SlotTTL
			e.slotExpiries.push(slotExpiry{s.expiresAt, fence}, e.slots)
		}
		switch {
		case !e.m.wantResults:
		case live:
			beat.Live = append(beat.Live, string(id))
		default:
			beat.Reclaimed = append(beat.Reclaimed, string(id))
		}
	}
	if r.err != nil || !e.m.wantResults {
		return r.err
	}
	beat.NextDeadline = e.m.now + SlotTTL
	res.Beat = &beat
	return nil
}
