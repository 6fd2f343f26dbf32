package edge

import (
	"context"
	"errors"
	"fmt"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
)

// A Part is what a request costs under one of several limits.
type Part struct {
	Limiter *Limiter
	Key     string
	Cost    int64 // 1 if it is below 1
}

// MaxParts bounds the parts of one request.
const MaxParts = 64

// A StackDecision is the answer to a request with several parts.
type StackDecision struct {
	// Decision is that of the Binding part, and of the whole request.
	Decision
	// Binding is the index of the part that refused or could not decide; of several, the one with the longest
	// RetryAfter. If the request is allowed, it is the part with the least Remaining. It is -1 if no part decided.
	Binding int
	// Parts has a decision for each. Allowed says that this part did not refuse. Once one has refused, the cluster is not asked about
	// the others, so their numbers may be 0.
	Parts []Decision
}

// CheckAll decides one request under 1 to MaxParts limits of one Edge, for example those of a user, a team and an
// organisation. It charges all parts or none. It waits as Key.Check does, and has its errors. The fail policy
// decides for the parts that have no answer. Safe for concurrent use.
//
// While the edge has credits for all parts, it asks nobody. Parts whose policies have no credits to lease, such as gcra, are
// decided in one call to the cluster. While a request waits, the credits of its other parts are on hold: if they are the
// last ones, other requests are denied meanwhile.
//
// A request that is not admitted can still count under the parts that the cluster decides: if the answer is lost, if ctx
// ends in the queue of a leaky bucket, or if credits on hold expire during the call and there are no new ones.
// That never admits too much.
func CheckAll(ctx context.Context, parts ...Part) (StackDecision, error) {
	return CheckAllIf(ctx, nil, parts...)
}

// CheckAllIf is CheckAll with a condition of the caller's own. It calls agrees at most once, when the credits are on
// hold, and before the cluster is asked about the parts that have none. If that returns false, the request is denied, nothing
// is charged, and Binding is -1.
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

// A stack is a request that is being decided.
type stack []charge

// A charge is one of its parts.
type charge struct {
	Part
	hold
	Decision
	err     error
	decided bool // without credits of this edge
}

// A hold is where a check leaves its credits, instead of spending them.
type hold struct {
	key   *Key
	lease *escrow.Lease // nil while nothing is held
}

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

func (c *charge) settle(d Decision, err error) { c.Decision, c.err, c.decided = d, err, true }

func (c *charge) putBack() {
	if c.lease != nil {
		c.lease.PutBack(escrow.Credits(c.Cost))
		if c.lease.Expired(0) && c.lease == c.key.lease.Load() { // it was recalled meanwhile: the next answer recalls these, too
			c.key.recordMiss(1)
			c.key.enqueue()
		}
		c.lease = nil
	}
}

// decide charges all parts or none, and returns the binding one, see StackDecision.
func (s stack) decide(ctx context.Context, cond func() bool) (binding int, err error) {
	defer s.putBack() // also if agrees panics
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
		if c.binds(&s[binding]) {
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

// binds reports whether c decides the request rather than an earlier part.
func (c *charge) binds(earlier *charge) bool {
	switch {
	case c.isDenied() != earlier.isDenied():
		return c.isDenied()
	case c.isDenied():
		return c.RetryAfter > earlier.RetryAfter
	}
	return c.Remaining < earlier.Remaining
}

// begin finds the keys, and reports false if a part is known to refuse. So a caller that is over its own limit
// never holds credits that it shares with others.
func (s stack) begin(e *Edge, at clock.Nanos) (possible bool) {
	possible = true
	for i := range s {
		c := &s[i]
		c.Cost = max(c.Cost, 1)
		k, err := c.Limiter.Key(c.Key)
		c.key = k
		switch {
		case err != nil:
			c.settle(Decision{Allowed: c.Limiter.deny(), Shadow: e.cfg.Shadow}, err)
		case k.edge != e:
			c.settle(k.errorDecision(fmt.Errorf("the limiters of a request are of two edges: %w", ErrInvalid)))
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

// holdRounds bounds how often a request holds credits anew because they expired while it waited.
const holdRounds = 8

// admit holds credits, has all else decided, and spends the credits if nobody has refused.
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

// holdCredits gets credits for the open parts that can have some. It returns a reading from after its last wait, and false
// if a part refused.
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

// prefetch asks for the credits that parts lack, so that they do not wait for one exchange each.
func (s stack) prefetch(at clock.Nanos) {
	for i := range s {
		if c := &s[i]; c.isOpen() && int64(c.key.held(at)) < c.Cost && !c.Limiter.strict.Load() {
			c.key.recordMiss(c.Cost)
			c.key.enqueue()
		}
	}
}

// dropExpired puts back what may not be spent any more, and reports whether there was any, and whether parts are open.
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
