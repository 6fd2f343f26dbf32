package edge

import (
	"fmt"
	"math"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/forecast"
	"github.com/tkcoord/tkcoord/internal/mutant"
)

const (
	// After a refusal a key asks again although the window is used up, since other
	// edges may return credits: after one part in quietShare of what is left of the
	// window, or quietMost if that is less, and longer the more asks were refused. So
	// all edges together ask a few dozen times, however many they are and however many
	// requests they refuse.
	quietShare = 32
	quietMost  = clock.Nanos(250 * time.Millisecond)
	// An error about an ask is repeated for so long.
	longQuiet = time.Second
	// A grant that is smaller than its need is kept for smaller requests for so
	// long, and then returned.
	shortHold = 20 * time.Millisecond
)

// settle handles the answers to a batch that was sent at the reading sent. Call
// it with mu held.
func (e *Edge) settle(b *batch, res *tkcoordv1.ExchangeResponse, sent, now clock.Nanos) error {
	// The cluster's rates are fixed when it is founded. An edge with smaller ones
	// would exceed the limit.
	rates := e.rates.Widest(clock.Rates{Drift: clock.PPM(res.DriftPpm), Slew: clock.PPM(res.SlewPpm)})
	if err := rates.Validate(); err != nil {
		return fmt.Errorf("clock rates of the cluster: %w", err)
	}
	if e.holder.Owner == "" {
		e.log.Debug("this edge belongs to the cluster that answered first", "cluster", res.ClusterId)
	}
	if err := e.holder.Apply(named(res)); err != nil {
		return err
	}
	e.rates = rates
	e.grid.heard(clock.Millis(res.ClockMs), now)
	e.hello = false
	e.exchanges++
	e.acknowledged(b, now)
	e.asks += uint64(len(b.keys))
	e.policiesAt(res.PolicyVersion)
	for i, o := range b.uses {
		o.answered(res.Shares[i], &e.holder, rates, sent)
	}
	var disagreement error
	for i, k := range b.keys {
		if p := res.LeaseResponses[i].GetProblem(); p != nil {
			if err := e.refused(k, p, now); err != nil {
				disagreement = err
			}
			continue
		}
		a := readAnswer(new(escrow.LeaseResponse), res.LeaseResponses[i], res)
		if l := k.lease.Load(); a.Granted < l.Totals().Granted && l.Holding().ConflictsWith(*a) {
			disagreement = fmt.Errorf("policy %q: %d granted in %v, and %d before",
				k.limiter.policy, a.Granted, l.Window(), l.Totals().Granted)
			e.requeue(k)
			continue
		}
		e.answered(k, a, res.LeaseResponses[i], sent, now)
	}
	if disagreement != nil {
		e.log.Error("the cluster's totals differ from this edge's: starting over as a new holder", "err", disagreement)
		e.startOver()
	}
	return nil
}

// answered handles the answer about one key. wire is the same answer, with the
// fields that escrow.LeaseResponse does not have.
func (e *Edge) answered(k *Key, a *escrow.LeaseResponse, wire *tkcoordv1.LeaseResponse, sent, now clock.Nanos) {
	l := k.lease.Load().Apply(*a, sent, e.rates)
	if l == nil {
		e.land(k, k.wake(nil, 0)) // about an earlier window
		return
	}
	k.told, k.unsure = k.asked, false
	if mutant.Active(mutant.ReturnEarly) && k.told.Window == l.Window().Start {
		l.Return(k.told.Returned - l.Holding().Returned)
	}
	e.replace(k, l) // NB: after Hear, so that nobody sees the new lease without its credits

	// The answer travelled meanwhile.
	k.rollAt = now + clock.Nanos(a.Window.End-a.Now)*clock.NanosPerMilli
	short, length := wire.RetryAfterMs > 0, clock.Millis(wire.WindowMs)
	update(&k.limiter.limit, int64(a.Limit))
	limit, left := a.Limit, a.Left
	if wire.TenantShare > 0 { // a tenant is told its own part, and nothing of the others
		limit, left = escrow.Credits(wire.TenantShare), escrow.Credits(wire.TenantAvailable)
	}
	k.left.Store(int64(left))
	k.newest.Store(k.limiter.shared(short, limit, a.Window.End, length, k.rollAt, now))
	k.length = clock.Nanos(length) * clock.NanosPerMilli
	if length == 0 {
		k.length = clock.Nanos(a.Window.End-a.Window.Start) * clock.NanosPerMilli
	}
	if x := k.lent; x != nil {
		x.others, x.holders = max(0, wire.Demand-min(x.told, wire.Limit)), wire.Holders
	}
	e.learn(k, now)
	k.factor = forecast.Budget{
		Limit: a.Limit, Left: a.Left, Demand: escrow.Credits(wire.Demand), Holders: wire.Holders,
	}.SafetyFactor(k.rest(now), k.length, e.memory(k))
	k.rivals, k.limiter.regional = wire.Holders > 1, wire.ClockMs != 0
	k.ttl = clock.Nanos(a.TTL) * clock.NanosPerMilli
	k.trifle = 0
	if k.factor > 0 && !short && k.limiter.batch.Load() == nil {
		k.trifle = a.Left / escrow.Credits(trifleShare*max(wire.Holders, 1))
	}
	e.quieten(k, short, wire.Refusals, now)
	if k.noted > 0 {
		k.missed.CompareAndSwap(int64(k.noted), 0)
	}
	pre, low := escrow.Credits(0), e.lowWater(k, l.Left(), a.Left)
	if short {
		pre = e.stock(k, now)
	}
	k.limiter.follow(wire.Batch)
	if b := e.batch(k, now); b != nil {
		pre, low = b.most(), b.lowWater(a.Left)
		if k.urgent && l.Left() > 0 {
			k.filled(b, now)
		}
	}
	k.sizer.begin(k.rollAt)
	k.refillAt(low, max(low, e.rideMark(k, l.Left(), a.Left)))

	k.capped = a.Renewable()
	e.renewals(k, l, sent, k.capped)
	back := false
	if a.IsRecall() {
		back = l.Stop() > 0 // then the cluster may grant them again
		k.renewAt = never
	}
	k.backAt = 0
	if short && l.Left() > pre {
		k.backAt = now + clock.Nanos(shortHold)
	}
	ready := l.Left()
	if l.Expired(now) { // the window ended meanwhile; waiting requests ask again
		ready = 0
	}
	if rest := wire.Shortfall; rest != nil && rest.Reason != tkcoordv1.Reason_REASON_PENDING {
		k.refuse(rest, now)
	}
	pending := wire.Shortfall.GetReason() == tkcoordv1.Reason_REASON_PENDING
	others := e.lends && pending || k.wake(nil, ready) // the orders of a delegator wait for the rest
	e.plan(k, l, now)
	if pending {
		k.report, k.retire = false, false
		e.park(k, wire.Shortfall, now)
		return
	}
	e.land(k, others || back)
	k.report = back
}

// replace makes l the lease of k, if it is not yet. Nothing more is spent from
// the old one.
func (e *Edge) replace(k *Key, l *escrow.Lease) {
	if k.lease.Load() == l {
		return
	}
	old := k.lease.Swap(l)
	if old == nil {
		return
	}
	old.Stop()
	used := old.Used()
	e.count(k, used)
	k.tallied = 0
	k.limiter.spent += used
	k.usedSeen -= used // relative to the totals of the new lease
}

// quieten sets until when a refusal of the key is repeated without asking. refusals is how many
// asks were refused in this window, of all edges.
func (e *Edge) quieten(k *Key, short bool, refusals int64, now clock.Nanos) {
	if !short {
		update(&k.quiet, 0)
		return
	}
	d := min((k.rollAt-now)/quietShare, quietMost) * clock.Nanos(1+min(max(0, refusals), 1<<20))
	k.quiet.Store(int64(min(now+max(e.jitter(time.Duration(d)), 2*e.rtt), k.rollAt)))
}

// jitter draws from the upper half of d.
func (e *Edge) jitter(d time.Duration) clock.Nanos {
	return clock.Nanos(d/2 + time.Duration(e.draw(int64(d/2+1))))
}

// refused handles the refusal of an ask. It returns an error if edge and
// cluster disagree about totals: then the edge must start over.
func (e *Edge) refused(k *Key, p *tkcoordv1.Problem, now clock.Nanos) (disagreement error) {
	switch p.Reason {
	case tkcoordv1.Reason_REASON_PENDING:
		e.park(k, p, now)
		return nil
	case tkcoordv1.Reason_REASON_UNKNOWN_POLICY:
		if k.limiter.unknown.Swap(int64(now+e.jitter(longQuiet))) == 0 {
			e.log.Warn("unknown policy", "policy", k.limiter.policy)
		}
	case tkcoordv1.Reason_REASON_UNSUPPORTED:
		if e.call != nil {
			if !k.limiter.asked.Swap(true) {
				e.log.Info("this policy has no credits that an edge could hold: the cluster is asked about each request",
					"policy", k.limiter.policy)
			}
			k.unsure = false
			k.newest.Store(nil)
			k.missed.CompareAndSwap(int64(k.noted), 0)
			k.refillAt(-1, -1)
			e.land(k, k.wake(nil, math.MaxInt64))
			return nil
		}
	case tkcoordv1.Reason_REASON_OVERSPENT, tkcoordv1.Reason_REASON_BACKWARDS, tkcoordv1.Reason_REASON_FUTURE_WINDOW:
		disagreement = fmt.Errorf("policy %q: %s: %s", k.limiter.policy, p.Reason, p.Message)
	}
	if disagreement == nil {
		k.unsure = false
		k.refuse(p, now)
		e.land(k, k.wake(nil, 0))
		return nil
	}
	e.requeue(k)
	return disagreement
}

// refuse makes requests that find no credits fail with a problem, for a while.
func (k *Key) refuse(p *tkcoordv1.Problem, now clock.Nanos) {
	k.newest.Store(&answer{err: fmt.Errorf("%s: %w", p.Message, errorOf(p.Reason)), at: now})
	k.quiet.Store(int64(now + k.edge.jitter(longQuiet)))
	k.missed.CompareAndSwap(int64(k.noted), 0)
	k.refillAt(-1, -1)
}

// errorOf returns the error for a reason of the cluster.
func errorOf(r tkcoordv1.Reason) error {
	switch r {
	case tkcoordv1.Reason_REASON_UNKNOWN_POLICY:
		return ErrUnknownPolicy
	case tkcoordv1.Reason_REASON_INVALID:
		return ErrInvalid
	case tkcoordv1.Reason_REASON_EXHAUSTED:
		return ErrExhausted
	case tkcoordv1.Reason_REASON_UNSUPPORTED:
		return ErrUnsupported
	case tkcoordv1.Reason_REASON_PARENT_UNREACHABLE:
		return errParentAway
	}
	return ErrRefused
}
