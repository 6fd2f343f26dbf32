package fsm

import (
	"encoding/binary"
	"fmt"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// Admit is the command that takes a slot under a policy's concurrency limit, which is that of Key
// if the policy sets perKey. If the policy also has a rate strategy, Admit charges a cost of 1 to
// Key as well. If either limit denies the request, nothing is taken from the other.
type Admit struct {
	Policy, Key string
	// Nonce is a random value that becomes part of the lease id.
	Nonce [16]byte
}

// Release is the command that frees a slot. It never fails: if the lease id is unknown or the slot
// has expired, it has no effect.
type Release struct {
	LeaseID string
	// Dropped is true if the request failed. An adaptive limit treats that as a sign of overload.
	Dropped bool
}

// Heartbeat is the command that renews up to MaxLeaseIDs slots, so that they expire SlotTTL ms
// after the command is applied, on the cluster clock.
type Heartbeat struct{ LeaseIDs []string }

func (*Admit) kind() Kind     { return KindAdmit }
func (*Release) kind() Kind   { return KindRelease }
func (*Heartbeat) kind() Kind { return KindHeartbeat }

// Validate returns an error for the first field that is out of range.
func (c *Admit) Validate() error { return validateRequest(c.Policy, c.Key, "cost", 1) }

// Validate returns an error if the lease id is too long.
func (c *Release) Validate() error { return checkLeaseID("lease_id", c.LeaseID) }

// Validate returns an error for the first field that is out of range.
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

var admitCommand = chargeCaller(allowIdempotent(newCommandSpec(KindAdmit, (*reader).admit, func(v admitView) Command {
	return &Admit{Policy: string(v.policy), Key: string(v.key), Nonce: v.nonce}
}, func(m *Machine, c admitView) Result { return m.concurrency.admit(c) }))).
	withDenials(func(_ *Machine, res *Result) bool { return !res.Admission.Allowed })

// A releaseView is a decoded Release whose id points into the log entry, which avoids a copy.
type releaseView struct {
	id      []byte
	dropped bool
}

var releaseCommand = newCommandSpec(KindRelease,
	func(r *reader) releaseView { return releaseView{r.leaseID(), r.bool()} },
	func(v releaseView) Command { return &Release{LeaseID: string(v.id), Dropped: v.dropped} },
	func(m *Machine, v releaseView) Result {
		if fence, s := m.concurrency.findSlot(v.id); s != nil {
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

// An Admission is the result of an Admit. If the request was denied, only Decision and Axis are
// set.
type Admission struct {
	strategy.Decision
	// LeaseID identifies the slot in Heartbeat and Release commands. It is "" if no slot was taken.
	LeaseID string
	// Fence is the slot's fencing token, which is larger than that of every earlier slot. It is 0
	// if no slot was taken.
	Fence uint64
	// ExpiresAt is when the slot expires unless it is renewed, on the cluster clock.
	ExpiresAt clock.Millis
	// Axis names the limit that denied the request, AxisConcurrency or AxisRate. It is "" if the
	// request was allowed.
	Axis string
}

// These are the values of Admission.Axis. They say whether the concurrency limit or the rate limit
// denied a request.
const (
	AxisConcurrency = "concurrency"
	AxisRate        = "rate"
)

// A HeartbeatResult is the result of a Heartbeat. Each lease id of the command appears in one of
// the two lists, which keep the order of the command.
type HeartbeatResult struct {
	// Live lists the lease ids of the slots that were renewed. Unless released or renewed again,
	// those slots expire at NextDeadline, on the cluster clock.
	Live []string
	// Reclaimed lists the lease ids that were not renewed: the slot has expired, was released or
	// revoked, was lost in a recovery or never existed, or its policy no longer limits concurrency.
	Reclaimed    []string
	NextDeadline clock.Millis
}

var admissionReply = replyCodec{
	matches: func(r *Result) bool { return r.Admission != nil },
	append: func(b []byte, r *Result) []byte {
		a := r.Admission
		b = appendDecision(b, &a.Decision)
		b = appendString(b, a.LeaseID)
		b = binary.AppendUvarint(b, a.Fence)
		b = binary.AppendUvarint(b, uint64(a.ExpiresAt))
		return appendString(b, a.Axis)
	},
	read: func(r *reader, res *Result) {
		res.Admission = &Admission{
			Decision:  r.decision(),
			LeaseID:   r.string(MaxLeaseIDLen),
			Fence:     r.uvarint(),
			ExpiresAt: clock.Millis(r.uvarint()),
			Axis:      r.string(len(AxisConcurrency)),
		}
	},
}

// An admitView is a decoded Admit whose strings point into the log entry, which avoids copies.
type admitView struct {
	policy, key []byte
	nonce       [16]byte
}

func (r *reader) admit() admitView {
	return admitView{policy: r.bytes(policy.MaxNameLen), key: r.key(), nonce: r.perAttemptNonce()}
}

// admit executes an Admit command. It takes a slot and, if the policy has a rate strategy, charges
// a cost of 1 to the key. It does both or neither.
func (e *concurrencyEngine) admit(c admitView) Result {
	p, err := e.m.localPolicy(c.policy, policy.Admit)
	if err == nil {
		err = p.checkShortenedKey(c.key)
	}
	if err != nil {
		return Result{Err: err}
	}
	res := e.takeSlot(p, c)
	if res.Admission != nil {
		p.applyShadow(&res.Admission.Decision)
	}
	return res
}

// takeSlot implements admit for a policy of this cluster, as if the policy were enforced.
func (e *concurrencyEngine) takeSlot(p *policyState, c admitView) Result {
	cl := p.concurrency
	key, limit, inShares := "", cl.limiter.Limit(e.m.now), int64(0)
	if p.Concurrency.PerKey {
		key = string(c.key)
		limit = e.perKeyLimit(p, key, e.m.now)
	}
	if shared := e.editSharedLimit(p, key); shared != nil {
		limit, inShares = shared.Limit, shared.Busy()-shared.Slots
	}
	a := &Admission{Decision: strategy.Decision{
		Allowed: true, Limit: limit, Remaining: max(0, e.freePermits(p, key)-1), ResetAt: int64(e.m.now),
	}}
	if l := e.m.keys.limitOf(p, c.key, policy.Requested{}, e.m.now); l.blockedUntil != 0 {
		markBlocked(&a.Decision, l.blockReason, l.blockedUntil, e.m.now)
		a.Axis = AxisConcurrency
		if p.Strategy != "" {
			a.Axis = AxisRate
		}
		p.Counters.refused++
		return Result{ResultDetails: ResultDetails{Admission: a}}
	}
	if p.isOnHold(nil, e.m.now) && !p.hasLedgers {
		// The policy is on a recovery hold. A policy with ledgers skips this branch, because its
		// hold is enforced when its rate limit is charged below.
		a.Allowed, a.Remaining, a.RetryAfter, a.Axis = false, 0, int64(p.notBefore-e.m.now), AxisConcurrency
		a.Reason = strategy.ReasonRecovering
		p.Counters.refused++
		return Result{ResultDetails: ResultDetails{Admission: a}}
	}
	if !e.permitsAvailable(p, key, 1) {
		a.Allowed, a.RetryAfter, a.Axis = false, max(1, int64(cl.limiter.LastRTT())), AxisConcurrency
		a.Reason = strategy.ReasonLimit
		e.recordRefusal(p, key, 1)
		return Result{ResultDetails: ResultDetails{Admission: a}}
	}
	if err := e.m.bounds.checkRoomInReserve(recordSlot, slotBytes+len(key)); err != nil {
		return Result{Err: err}
	}
	if p.Strategy != "" {
		d := e.m.decideKey(p, c.key)
		a.Decision = combine(a.Decision, d)
		if !d.Allowed {
			a.Axis = AxisRate
			return Result{ResultDetails: ResultDetails{Admission: a}}
		}
	}
	cl.inflight++
	s := heldSlot{
		nonce:           c.nonce,
		limitID:         cl.id,
		inflightAtStart: min(cl.inflight+inShares, maxInflight),
		start:           e.m.now,
		expiresAt:       e.m.now + SlotTTL,
		perKey:          p.Concurrency.PerKey,
		key:             key,
	}
	a.Fence, a.ExpiresAt = e.addSlot(&s), s.expiresAt
	a.LeaseID = leaseID(a.Fence, c.nonce)
	return Result{ResultDetails: ResultDetails{Admission: a}}
}

// combine merges the concurrency decision that admits a request with its rate decision, taking the
// more restrictive value of each field. This is the "combination algebra" of the ThrottleKit
// contract.
func combine(slots, rate strategy.Decision) strategy.Decision {
	d := rate
	d.Limit, d.ResetAt = min(slots.Limit, rate.Limit), max(slots.ResetAt, rate.ResetAt)
	d.Remaining = min(slots.Remaining, rate.Remaining)
	d.Contract.Remaining = min(slots.Remaining, rate.ContractRemaining()) - d.Remaining
	return d
}

// runHeartbeat executes a Heartbeat command. It renews each named slot for SlotTTL from now, unless
// the slot is revoked or its concurrency limit is retired.
func (e *concurrencyEngine) runHeartbeat(r *reader, res *Result) error {
	n := int(r.count(MaxLeaseIDs))
	var beat HeartbeatResult
	for ; n > 0 && r.err == nil; n-- {
		id := r.leaseID()
		fence, s := e.findSlot(id)
		live := s != nil && !s.revoked && !e.limitOf(s).retired
		if live && s.expiresAt != e.m.now+SlotTTL {
			s.expiresAt = e.m.now + SlotTTL
			e.slotExpiries.set(fence, s.expiresAt)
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
