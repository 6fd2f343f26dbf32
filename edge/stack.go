package edge

import (
	"context"
	"errors"
	"fmt"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
)

// A Part is the charge of a request to one of several limiters. See [CheckAll].
type Part struct {
	Limiter *Limiter
	Key     string
	// Cost is the number of units to charge. A value below 1 counts as 1.
	Cost int64
}

// MaxParts is the maximum number of parts in one call of [CheckAll].
const MaxParts = 64

// A StackDecision is the result of [CheckAll].
type StackDecision struct {
	// Decision is the decision on the whole request. It equals the decision of the Binding part,
	// and is the zero Decision if Binding is -1.
	Decision
	// Binding is the index of the part that denied the request, with or without an error; if
	// several did, the one with the longest RetryAfter. If the request is allowed, Binding is the
	// part with the smallest Remaining. It is -1 if the list of parts is invalid, or if the
	// condition of [CheckAllIf] denied the request.
	Binding int
	// Parts has one decision for each part, whose Allowed is true unless that part denied the
	// request. After one part has denied it, the cluster is not consulted about the others, so
	// their counts may be 0.
	Parts []Decision
}

// CheckAll decides one request under 1 to MaxParts limiters of the same Edge, for example those of
// a user, a team and an organization. It charges either all parts or none. It waits as [Key.Check]
// does, and returns the same errors. The fail policy decides the parts for which the cluster is
// needed but unreachable. CheckAll is safe for concurrent use.
//
// If the edge holds credits for all parts, CheckAll makes no network call. All parts whose policies
// cannot be leased, such as gcra, are decided together. While a request waits for one part, the
// credits of its other parts are on hold. If those are the last credits, other requests are denied
// in the meantime.
//
// A request that is not admitted may still be charged to the parts that the cluster decides. That
// happens if the response is lost, if ctx ends while the request is queued in a leaky bucket, or if
// the credits on hold expire in the meantime and cannot be replaced. It never causes too many
// requests to be admitted.
func CheckAll(ctx context.Context, parts ...Part) (StackDecision, error) {
	return CheckAllIf(ctx, nil, parts...)
}

// CheckAllIf is like CheckAll with an additional condition. It calls cond at most once, after the
// leased credits have been put on hold and before the strict parts are sent to the cluster. If cond
// returns false, the request is denied, nothing is charged, and Binding is -1.
func CheckAllIf(ctx context.Context, cond func() bool, parts ...Part) (StackDecision, error) {
	v := StackDecision{Binding: -1, Parts: make([]Decision, len(parts))}
	if len(parts) < 1 || len(parts) > MaxParts {
		return v, fmt.Errorf("%d parts, want 1 to %d: %w", len(parts), MaxParts, ErrInvalid)
	}
	s := make(stack, 0, 4)
	for i, p := range parts {
		if p.Limiter == nil {
			return v, fmt.Errorf("part %d has no limiter: %w", i, ErrInvalid)
		}
		s = append(s, charge{Part: p})
	}
	binding, err := s.decide(ctx, cond)
	for i := range s {
		v.Parts[i] = s[i].Decision
	}
	if binding >= 0 {
		v.Binding, v.Decision = binding, s[binding].Decision
	}
	return v, err
}

// A stack is the state of one multi-part request while it is being decided.
type stack []charge

// A charge is the state of one part of a stack. A part is open while it has neither credits on hold
// nor a decision.
type charge struct {
	Part
	hold
	Decision
	err error
	// decided is true if the part has a final decision that does not rest on credits on hold: a
	// denial, an error, or a decision of the cluster.
	decided bool
}

// A hold records credits that were set aside in a lease, to be committed or put back later.
type hold struct {
	key *Key
	// lease is the lease in which the credits are on hold, or nil if none are.
	lease *escrow.Lease
}

// take puts n credits of k on hold at time at on the edge's clock, and returns how many credits k
// has left. ok is false if the lease has expired or has too few credits.
func (h *hold) take(k *Key, at clock.Nanos, n int64) (left escrow.Credits, ok bool) {
	h.key = k
	if l := k.lease.Load(); l != nil {
		left, ok = l.Hold(at, escrow.Credits(n))
		if ok {
			h.lease = l
		}
	}
	return left, ok
}

func (c *charge) isOpen() bool   { return !c.decided && c.lease == nil }
func (c *charge) isDenied() bool { return c.decided && (!c.Allowed || c.Shadow) }

// settle records the part's final decision.
func (c *charge) settle(d Decision, err error) { c.Decision, c.err, c.decided = d, err, true }

// putBack releases the part's credits on hold, if it has any.
func (c *charge) putBack() {
	if c.lease != nil {
		c.lease.PutBack(escrow.Credits(c.Cost))
		if c.lease.Expired(0) && c.lease == c.key.lease.Load() {
			// Only a stopped lease is expired at time 0, so the lease was recalled while these
			// credits were on hold. Trigger another exchange, whose response recalls them too.
			c.key.recordMiss(1)
			c.key.enqueue()
		}
		c.lease = nil
	}
}

// decide charges all parts or none. It returns the index of the part that denied the request or, if
// none did, of the part with the smallest Remaining. The index is -1 if cond denied the request.
func (s stack) decide(ctx context.Context, cond func() bool) (binding int, err error) {
	defer s.putBack() // Release the credits on hold even if cond panics.
	e := s[0].Limiter.edge
	at := e.now()
	admitted := s.begin(e, at) && s.admit(ctx, e, at, cond)
	if !admitted {
		s.putBack()
		at = e.now()
	}
	for i := range s {
		c := &s[i]
		if !admitted && !c.decided {
			c.Decision = c.key.decision(at, true, FromCredits, c.key.held(at))
		}
		if c.isMoreBinding(&s[binding]) {
			binding = i
		}
		if c.err != nil {
			err = errors.Join(err, c.err)
		}
	}
	switch {
	case admitted:
		return binding, err
	case s[binding].isDenied():
		return binding, s[binding].err
	}
	return -1, nil
}

// isMoreBinding reports whether c takes precedence over an earlier part as the binding part of the request.
func (c *charge) isMoreBinding(earlier *charge) bool {
	switch {
	case c.isDenied() != earlier.isDenied():
		return c.isDenied()
	case c.isDenied():
		return c.RetryAfter > earlier.RetryAfter
	}
	return c.Remaining < earlier.Remaining
}

// begin looks up the key of each part, and returns false if a part is already known to deny the
// request. A caller that is over its own limit therefore never puts credits on hold that it shares
// with other callers.
func (s stack) begin(e *Edge, at clock.Nanos) (possible bool) {
	possible = true
	for i := range s {
		c := &s[i]
		c.Cost = max(c.Cost, 1)
		k, err := c.Limiter.Key(c.Key)
		c.key = k
		switch {
		case err != nil:
			c.settle(Decision{Allowed: c.Limiter.recordDenial(), Shadow: e.cfg.Shadow}, err)
		case k.edge != e:
			c.settle(k.errorDecision(fmt.Errorf("the limiters of a request belong to different edges: %w", ErrInvalid)))
		case c.Cost > int64(escrow.MaxCredits):
			c.settle(k.errorDecision(costTooLargeError(c.Cost)))
		case int64(k.held(at)) < c.Cost:
			if d, known, err := k.cachedDecision(at, c.Cost, FromCredits); known {
				c.settle(d, err)
			}
		}
		possible = possible && !c.isDenied()
	}
	return possible
}

// holdRounds is the number of rounds of stack.admit after which parts that still lack credits fail
// with ErrContended. It ends a request whose credits on hold keep expiring while it waits.
const holdRounds = 8

// admit puts credits on hold for the leased parts, evaluates cond, and sends the strict parts to
// the cluster. If none of these denies the request, it spends the credits and returns true.
func (s stack) admit(ctx context.Context, e *Edge, at clock.Nanos, cond func() bool) bool {
	for round := 0; ; round, at = round+1, e.now() {
		var ok bool
		at, ok = s.holdCredits(ctx, at, round >= holdRounds)
		if !ok {
			return false
		}
		expired, open := s.dropExpired(at)
		switch {
		case expired:
			// The next round puts new credits on hold.
		case cond != nil:
			ok, cond = cond(), nil
		case open:
			ok = s.checkAtCluster(ctx, e)
		default:
			s.commit(at)
			return true
		}
		if !ok {
			return false
		}
	}
}

// holdCredits puts credits on hold for each open part whose policy can be leased, and waits for
// credits if necessary. It returns the time on the edge's clock after any waits, and false if a
// part denied the request. If giveUp is true, open parts fail with ErrContended.
func (s stack) holdCredits(ctx context.Context, at clock.Nanos, giveUp bool) (clock.Nanos, bool) {
	for i := range s {
		c := &s[i]
		if !c.isOpen() {
			continue
		}
		if giveUp {
			c.settle(c.key.errorDecision(ErrContended))
		} else if left, ok := c.take(c.key, at, c.Cost); ok {
			c.Decision = c.key.decision(at, true, FromCredits, left)
		} else {
			s[i+1:].prefetch(at)
			c.Decision, c.err = c.key.check(ctx, at, c.Cost, &c.hold)
			if c.err != nil || !c.Allowed || c.Shadow {
				c.decided = true
			}
			at = c.key.edge.now()
		}
		if c.isDenied() {
			return at, false
		}
	}
	return at, true
}

// prefetch queues lease requests for all open parts that lack credits, so that they share one
// exchange instead of waiting for one each.
func (s stack) prefetch(at clock.Nanos) {
	for i := range s {
		if c := &s[i]; c.isOpen() && int64(c.key.held(at)) < c.Cost && !c.key.isStrict(at) {
			c.key.recordMiss(c.Cost)
			c.key.enqueue()
		}
	}
}

// dropExpired puts back the credits on hold whose lease has expired at time at. It reports whether
// there were any, and whether any part is still open.
func (s stack) dropExpired(at clock.Nanos) (expired, open bool) {
	for i := range s {
		c := &s[i]
		if c.lease != nil && c.lease.Expired(at) {
			c.putBack()
			expired = true
		}
		open = open || c.isOpen()
	}
	return expired, open
}

// commit spends the credits on hold of all parts, and triggers refills as Key.spend does.
func (s stack) commit(at clock.Nanos) {
	for i := range s {
		c := &s[i]
		k, l := c.key, c.lease
		if l == nil {
			continue
		}
		l.Commit(escrow.Credits(c.Cost))
		c.lease = nil
		if left := int64(l.Left()); left <= k.piggybackMark.Load() {
			k.refill(left)
		}
		if f := k.edge.onAdmit; f != nil {
			f(k.limiter.policy, k.name, c.Cost, l.Window(), at+k.edge.origin)
		}
	}
}

func (s stack) putBack() {
	for i := range s {
		s[i].putBack()
	}
}
