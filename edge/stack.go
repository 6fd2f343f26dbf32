package edge

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"hash/maphash"
	"time"
	"unicode/utf8"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
)

// A Part is the charge of a request to one of several limiters. See [CheckAll] and [ReserveAll].
type Part struct {
	Limiter *Limiter
	Key     string
	// Cost is the number of units to charge. A value below 1 counts as 1.
	Cost int64
	// Plan, if it is not empty, names one of the policy's plans; see [PlanLimiter]. The cluster then
	// decides the whole request.
	Plan string
	// Final tells [ReserveAll] that Cost is the real cost, such as 1 under a limit on requests, so that it
	// is charged at once. Other functions ignore it.
	Final bool
	// permitTTL is 0 unless the part comes from [Semaphore.Part].
	permitTTL time.Duration
}

// MaxParts is the maximum number of parts in one call of [CheckAll].
const MaxParts = 64

// A StackDecision is the result of [CheckAll].
type StackDecision struct {
	// Decision is the decision on the whole request. It equals the decision of the Binding part,
	// and is the zero Decision if Binding is -1. Shadow and Reason may come from a part in shadow mode.
	Decision
	// Binding is the index of the part that denied the request, with or without an error. If several
	// did, it is the one with the longest wait. If the request is allowed, Binding is the part with the
	// smallest Remaining, among the enforced parts if there are any. It is -1 if the list of parts is invalid.
	Binding int
	// Parts has one decision for each part, whose Allowed is true unless that part denied the request.
	// If the edge repeats a cached denial, the counts of the other parts may be 0.
	Parts []Decision
}

// CheckAll decides one request under 1 to MaxParts limiters of the same Edge, for example those of
// a user, a team and an organization. It charges either all parts or none. It waits as [Key.Check]
// does, and returns the same errors. CheckAll is safe for concurrent use.
//
// If the edge holds credits for all parts, CheckAll makes no network call. Otherwise the cluster
// decides all parts together. While the cluster is unreachable, the fail policy decides the parts for
// which the edge has no credits.
//
// The policy of a part may have an overdraft. As with [Meter.Check], that part is allowed if any of the
// limit is left, and its whole cost is counted.
//
// A part whose policy is in shadow mode never denies the request. It is charged if the request is admitted
// and the part is within its limit.
//
// If a request is not admitted although the cluster may have charged it, the edge undoes it, as in [Key.Check].
func CheckAll(ctx context.Context, parts ...Part) (StackDecision, error) {
	s, err := newStack(make(stack, 0, 4), parts)
	if err != nil {
		return StackDecision{Binding: -1, Parts: make([]Decision, len(parts))}, err
	}
	s.decide(ctx)
	return s.result()
}

// newStack validates parts, and appends them to s.
func newStack(s stack, parts []Part) (stack, error) {
	if len(parts) < 1 || len(parts) > MaxParts {
		return nil, fmt.Errorf("%d parts, want 1 to %d: %w", len(parts), MaxParts, ErrInvalid)
	}
	for i, p := range parts {
		if p.Limiter == nil {
			return nil, fmt.Errorf("part %d has no limiter: %w", i, ErrInvalid)
		}
		s = append(s, charge{Part: p})
	}
	return s, nil
}

// A stack is the state of one request while it is being decided.
type stack []charge

// A charge is the state of one part of a stack.
type charge struct {
	Part
	Decision
	err error
	// callersKey is the key that the caller has named. lookUpKeys sets it, and replaces Part.Key by its stored form.
	callersKey string
	// key is the part's entry in the table, or nil.
	key *Key
	// lease is the lease in which the part's cost is set aside, or nil.
	lease *escrow.Lease
	// decidedAt is the earliest time, on the edge's clock, at which the cluster can have made the decision.
	decidedAt clock.Nanos
	// waits is true if the request waits for its turn. It then neither fails open nor earns a lease.
	waits bool
	// undoable is not nil for the only part of an undoable check, and gets its receipt. Such a check uses no lease.
	undoable *UndoableCheck
}

// isDenied reports whether the part keeps the other parts from being charged. Config.Shadow does not change that,
// but the shadow mode of the part's policy does.
func (c *charge) isDenied() bool {
	isAllowedByConfig := c.Shadow && !c.Unenforced && c.Limiter.edge.cfg.Shadow
	return !c.Allowed || isAllowedByConfig
}

// fail records that the part has failed with err.
func (c *charge) fail(err error) {
	c.Decision = c.Limiter.errorDecision(c.Key, c.Plan, !c.waits, err)
	c.err = fmt.Errorf("check %q under policy %q: %w", abbreviate(c.Key), abbreviate(c.Limiter.policy), err)
}

// decide charges all parts or none, records a decision in each, and reports it to Config.OnDecision.
func (s stack) decide(ctx context.Context) {
	e := s[0].Limiter.edge
	if e.onDecision == nil {
		s.attempt(ctx)
		return
	}
	start := e.now()
	s.attempt(ctx)
	e.emit(s.event(OpCheck), start, start)
}

// attempt is like decide, but does not report the decision.
func (s stack) attempt(ctx context.Context) {
	if e := s[0].Limiter.edge; !s.decideLocally(e) {
		s.checkAtCluster(ctx, e)
	}
}

// decideLocally decides the request from the edge's credits, its cached denials and known errors. It
// returns false if the cluster must decide. No credits are set aside afterwards, because two stacks
// that wait with credits set aside could each hold what the other one recalls.
func (s stack) decideLocally(e *Edge) (decided bool) {
	at := e.now()
	if !s.lookUpKeys(e) {
		return true
	}
	if s.setAsideCredits(at) {
		s.commit(at)
		return true
	}
	defer s.putBack()
	if s.repeatDenials(at) {
		return true
	}
	if s.repeatShadowDenials(at) {
		s.commit(at)
		return true
	}
	failed := false
	for i := range s {
		if c := &s[i]; c.lease == nil {
			if err := c.Limiter.knownError(at); err != nil {
				c.fail(err)
				failed = true
			}
		}
	}
	if failed && !s[s.binding()].isDenied() {
		s.commit(at) // FailOpen has admitted the parts without credits.
	}
	return failed
}

// lookUpKeys normalizes the parts and finds their keys. It returns false if a part is invalid.
func (s stack) lookUpKeys(e *Edge) (valid bool) {
	valid = true
	for i := range s {
		c := &s[i]
		c.Cost, c.callersKey, c.Key, c.Allowed = max(c.Cost, 1), c.Key, escrow.KeyOf(c.Key), true
		c.key = c.Limiter.keys.find(c.Key)
		if c.key == nil && !utf8.ValidString(c.callersKey) {
			c.Key = keyName(c.callersKey)
			c.key = c.Limiter.keys.find(c.Key)
		}
		switch err := cmp.Or(c.Limiter.err, checkPlanName(c.Plan)); {
		case err != nil:
			c.fail(err)
		case c.Limiter.edge != e:
			c.fail(fmt.Errorf("the limiters of a request belong to different edges: %w", ErrInvalid))
		case c.Cost > int64(escrow.MaxCredits) && c.Limiter.isInShadow():
			c.Cost = int64(escrow.MaxCredits) // The other parts must still be decided.
		case c.Cost > int64(escrow.MaxCredits):
			c.Decision = c.Limiter.recordDenial(Decision{Reason: ReasonTooLarge, Source: FromRefusal})
		}
		valid = valid && !c.isDenied()
	}
	return valid
}

// setAsideCredits sets the cost of each part aside if the edge has the credits, and reports whether it has
// them for all parts. at is the current time on the edge's clock.
func (s stack) setAsideCredits(at clock.Nanos) (all bool) {
	all = true
	for i := range s {
		c := &s[i]
		if c.key != nil && c.Plan == "" && c.undoable == nil {
			if l := c.key.lease.Load(); l != nil {
				if _, ok := l.SetAside(at, escrow.Credits(c.Cost)); ok {
					c.lease = l
				}
			}
		}
		all = all && c.lease != nil
	}
	return all
}

// commit spends the credits that are set aside.
func (s stack) commit(at clock.Nanos) {
	for i := range s {
		if c := &s[i]; c.lease != nil {
			l := c.lease
			l.Commit(escrow.Credits(c.Cost))
			c.lease = nil
			c.key.afterSpend(l, at, c.Cost, l.Left())
			c.Decision = c.key.localDecision(at)
		}
	}
}

// putBack releases the credits that are set aside.
func (s stack) putBack() {
	for i := range s {
		if c := &s[i]; c.lease != nil {
			c.lease.PutBack(escrow.Credits(c.Cost))
			c.lease = nil
		}
	}
}

// repeatDenials denies the request if the cached denials of its parts are enough to tell how long it must
// wait. That is so if every other part has credits, or if the cluster has denied this very request.
func (s stack) repeatDenials(at clock.Nanos) (denied bool) {
	denials := make([]*cachedDenial, 0, 4)
	complete, sameRequest := true, false
	for i := range s {
		var denial *cachedDenial
		if c := &s[i]; c.lease == nil {
			denial = c.key.findDenial(at, s.costOf(c), c.Plan)
			complete = complete && denial != nil
		}
		if denial != nil && denial.Unenforced {
			denial = nil
		}
		if denial != nil {
			denied = true
			sameRequest = sameRequest || (len(s) > 1 && denial.stack == s.fingerprint())
		}
		denials = append(denials, denial)
	}
	if !denied {
		return false
	}
	// In an outage the cluster cannot tell the wait either, and the fail policy must not lift a known denial.
	if knowsWait := complete || sameRequest; !knowsWait && !s[0].Limiter.edge.unreachable.Load() {
		return false
	}
	for i, denial := range denials {
		if denial != nil {
			s[i].Decision, s[i].decidedAt = s[i].key.repeatDenial(denial, at), denial.sentAt
		}
	}
	return true
}

// repeatShadowDenials admits the request if each part without credits has a cached would-be denial of a policy in
// shadow mode. Such a part is charged nothing, so the cluster need not see the request.
func (s stack) repeatShadowDenials(at clock.Nanos) (admitted bool) {
	denials := make([]*cachedDenial, 0, 4)
	for i := range s {
		if c := &s[i]; c.lease == nil {
			denial := c.key.findDenial(at, s.costOf(c), c.Plan)
			if denial == nil || !denial.Unenforced {
				return false
			}
			denials = append(denials, denial)
		}
	}
	for i := range s {
		if c := &s[i]; c.lease == nil {
			c.Decision, denials = c.key.repeatDenial(denials[0], at), denials[1:]
		}
	}
	return true
}

// costOf returns the total cost of the parts that have the same limiter and key as c.
func (s stack) costOf(c *charge) (n int64) {
	for i := range s {
		if s[i].Limiter == c.Limiter && s[i].Key == c.Key {
			n += s[i].Cost
		}
	}
	return n
}

// fingerprint returns a hash of the stack's parts.
func (s stack) fingerprint() uint64 {
	var h maphash.Hash
	h.SetSeed(s[0].Limiter.edge.seed)
	for i := range s {
		maphash.WriteComparable(&h, s[i].Part)
	}
	return h.Sum64()
}

// binding returns the index of the part whose decision is that of the whole request.
func (s stack) binding() (binding int) {
	for i := range s {
		if s[i].isMoreBinding(&s[binding]) {
			binding = i
		}
	}
	return binding
}

// isMoreBinding reports whether c takes precedence over an earlier part as the binding part of the request.
func (c *charge) isMoreBinding(earlier *charge) bool {
	switch {
	case c.isDenied() != earlier.isDenied():
		return c.isDenied()
	case !c.isDenied() && c.Unenforced != earlier.Unenforced:
		return earlier.Unenforced
	case !c.isDenied() && c.wouldDeny() != earlier.wouldDeny():
		return c.wouldDeny()
	case !c.isDenied():
		return c.Remaining < earlier.Remaining
	case earlier.waitingNeverHelps():
		return false
	}
	return c.waitingNeverHelps() || c.RetryAfter > earlier.RetryAfter
}

// result returns the decision and the error of a stack that has been decided.
func (s stack) result() (StackDecision, error) {
	v := StackDecision{Binding: s.binding(), Parts: make([]Decision, len(s))}
	for i := range s {
		v.Parts[i] = s[i].Decision
	}
	v.Decision = s.decision(v.Binding)
	return v, s.errorOf(v.Binding)
}

// decision returns the decision on the whole request: that of the binding part, marked as Shadow if another part
// would have denied the request.
func (s stack) decision(binding int) Decision {
	d := s[binding].Decision
	d.FromBalance = 0
	for i := range s {
		d.FromBalance += s[i].FromBalance
	}
	for i := range s {
		isPlainAdmission := d.Allowed && d.Reason == ReasonNone
		if c := &s[i]; isPlainAdmission && c.Shadow && !c.Reason.Undecided() {
			d.Shadow, d.Reason = true, c.Reason
		}
	}
	return d
}

// errorOf returns the error of the binding part if that part denies the request, and otherwise the errors
// of all parts.
func (s stack) errorOf(binding int) (err error) {
	if s[binding].isDenied() {
		return s[binding].err
	}
	for i := range s {
		if s[i].err != nil {
			err = errors.Join(err, s[i].err)
		}
	}
	return err
}
