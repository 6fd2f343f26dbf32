package fsm

import (
	"cmp"
	"encoding/binary"
	"fmt"
	"strings"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// A LimitSource says where the limit of a key comes from. Each source overrides those before it.
type LimitSource uint8

const (
	// FromPolicy is the policy's own limit.
	FromPolicy LimitSource = iota
	// FromPattern is the longest pattern of the policy that matches the key.
	FromPattern
	// FromRequest is the plan that the request names, or the limit in its Envoy descriptor.
	FromRequest
	// FromRecord is the key's record, or the plan that the record names.
	FromRecord
)

// A keyLimit holds what applies to one key for one request. The zero keyLimit is the policy's own limit.
type keyLimit struct {
	policy.Size
	// name is the name of the plan or the pattern that has the Size, or "".
	name string
	// blockedUntil is the end of the key's block, or 0 if the key is not blocked.
	blockedUntil clock.Millis
	// expiresAt is when the first of the record's plan and exceptions ends, or 0.
	expiresAt clock.Millis
	// period is the billing period in the key's record, or zero.
	period escrow.BillingPeriod
	source LimitSource
	// blockReason is the reason with which a blocked key is denied. Its property IsBlock is true.
	blockReason strategy.Reason
	// ignoresPlans is true if the key's record determines the Size, whichever plan a request names.
	ignoresPlans bool
}

// limitOf returns the limit of a key at now, on the cluster clock. It ignores a plan that the policy
// does not have. It may run concurrently with itself.
func (e *keyEngine) limitOf(p *policyState, key []byte, requested policy.Requested, now clock.Millis) keyLimit {
	hasRecordsElsewhere := p.WindowOf != "" || p.IsDependent()
	mayHaveRecord := p.keyRecords != 0 || hasRecordsElsewhere
	if !mayHaveRecord && p.BlockFor == 0 && p.pauses == 0 {
		return p.limitWithoutRecord(key, requested)
	}
	l := p.limitWithRecord(key, new(e.effectiveRecord(p, key)), requested, now)
	l.addBlock(strategy.ReasonBlocked, e.m.penalties.blockedUntil(p, key, now))
	l.addBlock(strategy.ReasonBlocked, e.pausedUntilUnder(&l, p, key, now))
	return l
}

// limitWithRecord returns the limit at now, under the policy or window p, of a key with the record r. It ignores penalties
// and pauses.
func (p *policyState) limitWithRecord(key []byte, r *KeyRecord, requested policy.Requested, now clock.Millis) (l keyLimit) {
	if plan := p.plans.Named(r.Plan); plan != nil && !hasEnded(r.PlanExpiresAt, now) {
		l = keyLimit{Size: plan.Size, name: plan.Name, expiresAt: r.PlanExpiresAt, source: FromRecord, ignoresPlans: true}
	} else {
		l = p.limitWithoutRecord(key, requested)
	}
	if p.Cadence.BillingPeriods {
		l.period = r.period()
	}
	if p.WindowOf != "" {
		w := r.exceptionIn(p.windowName())
		l.applyException(p, policy.Size{Unlimited: r.Size.Unlimited}, r.ExpiresAt, now)
		l.applyException(p, w.Size, w.ExpiresAt, now)
		return l
	}
	if !p.IsBalance() { // The record may be older than the balance.
		l.applyException(p, r.Size, r.ExpiresAt, now)
	}
	if now < r.BlockedUntil {
		l.addBlock(strategy.ReasonBlocked, r.BlockedUntil)
	}
	return l
}

// applyException overrides the values of l that an exception with the size s sets, unless it has ended at now.
func (l *keyLimit) applyException(p *policyState, s policy.Size, expiresAt, now clock.Millis) {
	isOnlyBurst, hasLimit := s == policy.Size{Burst: s.Burst}, !l.Unlimited && !l.ZeroLimit
	switch {
	case s == policy.Size{} || hasEnded(expiresAt, now):
		return
	case isOnlyBurst && !hasLimit: // A burst needs a limit, and must not bring back that of the policy.
		return
	case s.Unlimited:
		l.Size = s
	default:
		l.Size = policy.Size{Limit: cmp.Or(s.Limit, l.Limit), Burst: cmp.Or(s.Burst, l.Burst), Weight: cmp.Or(s.Weight, l.Weight)}
	}
	if !isOnlyBurst || l.source == FromPolicy {
		l.source, l.name = FromRecord, ""
	}
	// The plan of a request still matters if the exception leaves the limit or the burst to it.
	leavesBurst := s.Burst == 0 && p.planRates.haveBursts
	dependsOnPlan := isOnlyBurst || leavesBurst
	if s.Unlimited || !dependsOnPlan {
		l.ignoresPlans = true
	}
	if l.expiresAt == 0 || hasEnded(expiresAt, l.expiresAt) {
		l.expiresAt = expiresAt
	}
}

// limitWithoutRecord returns the limit of a key that has no record.
func (p *policyState) limitWithoutRecord(key []byte, requested policy.Requested) (l keyLimit) {
	if requested.Limit > 0 {
		l.Limit, l.source = requested.Limit, FromRequest
	} else if plan := p.plans.Named(requested.Plan); plan != nil {
		l.Size, l.name, l.source = plan.Size, plan.Name, FromRequest
	} else if pattern := p.patterns.Select(key, requested); pattern != nil {
		l.Size, l.name, l.source = pattern.Size, pattern.Name, FromPattern
	}
	return l
}

// credits returns the key's number of credits in each window of a policy that has a Limit. Under a fair
// share, that is the budget of all tenants together.
func (l *keyLimit) credits(p *policyState) escrow.Credits {
	if p.Kind == policy.FairShare {
		return p.Limit
	}
	return l.CreditsOr(p.Limit)
}

// addBlock denies the key with the given reason before until, on the cluster clock, unless it has a block that lasts as long.
func (l *keyLimit) addBlock(reason strategy.Reason, until clock.Millis) {
	if until > l.blockedUntil {
		l.blockedUntil, l.blockReason = until, reason
	}
}

// isBlocked reports whether a key is blocked at now for a request that names no plan. It may run
// concurrently with itself.
func (e *keyEngine) isBlocked(p *policyState, key []byte, now clock.Millis) bool {
	return e.limitOf(p, key, policy.Requested{}, now).blockedUntil != 0
}

// hasTimedBlock reports whether the key has a block with an end, such as a penalty. Any other block comes from the key's record, or
// from a rule of the policy that also applies to keys without any state.
func (s *KeyStatus) hasTimedBlock() bool { return s.BlockedUntil != 0 && s.BlockedUntil != Forever }

// blockedRetry is the retry time that the ThrottleKit contract reports for a denial without an end, in ms.
// The contract has no way to say that waiting does not help.
const blockedRetry = 60_000

// markBlocked turns d, the decision that a key would get at now if it were not blocked, into the denial
// for a block that ends at until. A retry must also wait for the key's limit.
func markBlocked(d *strategy.Decision, reason strategy.Reason, until, now clock.Millis) {
	if until == Forever {
		*d = strategy.Decision{Reason: reason, Limit: d.Limit, ResetAt: int64(now) + blockedRetry, RetryAfter: blockedRetry}
		d.CorrectRetryAfter(0)
		return
	}
	retry := max(d.RetryAfter, int64(until-now))
	*d = strategy.Decision{Reason: reason, Limit: d.Limit, ResetAt: int64(now) + retry, RetryAfter: retry}
}

// MatchPattern completes requested for a request under the named policy. key is the stored form or the IPv6 prefix of wholeKey,
// which is "" if the client has sent only key. If the request's limit depends on a part of wholeKey that key lacks,
// MatchPattern adds the key's pattern to requested, or fails with a FieldError if it has no whole key. It only reads.
func (m *Machine) MatchPattern(policyName, key, wholeKey string, requested *policy.Requested) error {
	if p := m.lookUpPolicy([]byte(policyName)); p != nil {
		return p.matchPattern(key, wholeKey, requested)
	}
	return nil
}

// A SizeChecker applies the rules of one policy's plans and patterns in a process that has no Machine. It is safe for concurrent use.
type SizeChecker struct{ policy policyState }

// NewSizeChecker returns the SizeChecker of p, which must be valid.
func NewSizeChecker(p *policy.Policy) *SizeChecker {
	return &SizeChecker{policyState{Policy: *p, plans: p.Plans.Table(), patterns: p.Patterns.Table()}}
}

// MatchPattern is Machine.MatchPattern for the policy of c.
func (c *SizeChecker) MatchPattern(key, wholeKey string, requested *policy.Requested) error {
	return c.policy.matchPattern(key, wholeKey, requested)
}

// CheckPlan returns an error that wraps ErrUnknownPlan if name is neither "" nor a plan of the policy.
func (c *SizeChecker) CheckPlan(name string) error { return c.policy.checkPlan(name) }

// matchPattern implements Machine.MatchPattern.
func (p *policyState) matchPattern(key, wholeKey string, requested *policy.Requested) error {
	needsPattern := requested.Plan == "" && !requested.IsMatched // A plan overrides all patterns.
	if !needsPattern || p.isMatchedByKey(key, wholeKey) {
		return nil
	}
	if wholeKey == "" {
		return p.checkShortenedKey([]byte(key))
	}
	requested.IsMatched = true
	if pattern := p.patterns.MatchWhole(wholeKey); pattern != nil {
		requested.Pattern = pattern.Name
	}
	return nil
}

// isMatchedByKey reports whether key selects the same pattern as wholeKey. The arguments are those of Machine.MatchPattern.
func (p *policyState) isMatchedByKey(key, wholeKey string) bool {
	switch {
	case p.patterns.NeedsWholeKey([]byte(key)):
		return false
	case wholeKey == "" || escrow.IsShortened(key): // The key has all that the patterns can see of it.
		return true
	}
	return p.patterns.MatchWhole(wholeKey) == p.patterns.MatchWhole(key) // They may differ for an IPv6 prefix.
}

// checkShortenedKey returns a FieldError if the policy's patterns cannot be matched against key, because it is shortened. Leases,
// slots and permits outlast their requests and store only that form, so they are refused for such a key.
func (p *policyState) checkShortenedKey(key []byte) error {
	if !p.patterns.NeedsWholeKey(key) {
		return nil
	}
	const want = "at most %d bytes for this operation, because a pattern of policy %q has a text between two *, " +
		"more than %d bytes before its *, or more than %d after it"
	return fieldError("key", abbreviate(string(key)), want, escrow.MaxWholeKeyLen, p.Name, escrow.KeyPrefixLen, escrow.KeySuffixLen)
}

// checkRequested returns an error if a request names a plan that the policy does not have, or a limit
// that the policy cannot take.
func (p *policyState) checkRequested(requested policy.Requested) error {
	if requested.Limit > 0 {
		if err := p.checkTakesLimit("limit", requested.Limit); err != nil {
			return err
		}
		if err := p.CheckSize(policy.Size{Limit: requested.Limit}); err != nil {
			return fieldError("limit", requested.Limit, "a limit that suits policy %q: %v", p.Name, err)
		}
	}
	return p.checkPlan(requested.Plan)
}

// checkPlan returns an error that wraps ErrUnknownPlan if name is neither "" nor a plan of the policy.
func (p *policyState) checkPlan(name string) error {
	if name == "" || p.plans.Named(name) != nil {
		return nil
	}
	const maxListed = 20
	var known []string
	for plan := range p.Plans.All() {
		if len(known) == maxListed {
			known = append(known, "and more")
			break
		}
		known = append(known, plan)
	}
	if len(known) == 0 {
		return fmt.Errorf("plan: %q: %w: policy %q has no plans", name, ErrUnknownPlan, p.Name)
	}
	return fmt.Errorf("plan: %q: %w: the plans of policy %q are %s", name, ErrUnknownPlan, p.Name, strings.Join(known, ", "))
}

// validateRequested returns an error if a field of requested is out of range.
func validateRequested(requested policy.Requested) error {
	if err := validatePlanName("plan", requested.Plan); err != nil {
		return err
	}
	switch {
	case requested.Limit < 0 || requested.Limit > strategy.MaxCost:
		return fieldError("limit", requested.Limit, "0 to %d", int64(strategy.MaxCost))
	case requested.Plan != "" && requested.Limit != 0:
		return fieldError("plan", requested.Plan, "either a plan or a limit, not both")
	case len(requested.Pattern) > policy.MaxPatternLen, requested.Pattern != "" && !requested.IsMatched:
		return fieldError("pattern", abbreviate(requested.Pattern), "the result of matching a key, at most %d bytes", policy.MaxPatternLen)
	}
	return nil
}

func appendRequested(b []byte, requested policy.Requested) []byte {
	b = binary.AppendUvarint(appendString(b, requested.Plan), uint64(requested.Limit))
	return appendString(appendBool(b, requested.IsMatched), requested.Pattern)
}

func (r *reader) requested() policy.Requested {
	return policy.Requested{
		Plan: r.string(policy.MaxPlanNameLen), Limit: int64(r.count(strategy.MaxCost)),
		IsMatched: r.bool(), Pattern: r.string(policy.MaxPatternLen),
	}
}
