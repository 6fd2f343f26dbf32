package frontends

import (
	"cmp"
	"fmt"
	"math"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/tkcoord/tkcoord/policy/strategy"
)

// The reference is one central limiter without a network, a log, leases or caches. It states what a cluster
// must do, and shares no code with it except the arithmetic of package strategy.
type reference struct {
	// rootTime and regionTime are the clocks of the two clusters, in Unix ms.
	rootTime, regionTime int64
	keys                 map[keyID]*keyState
	open                 []*reservation
	// reservations also has those that have ended.
	reservations []*reservation
	// onHold is true from a recovery of the cluster until its policies are reopened.
	onHold bool
}

func newReference() *reference { return &reference{keys: map[keyID]*keyState{}} }

// now returns the time of the cluster that owns a policy.
func (r *reference) now(p *policySpec) int64 {
	if p.local {
		return r.regionTime
	}
	return r.rootTime
}

// A keyID names one key under one policy.
type keyID struct {
	policy *policySpec
	key    string
}

// A keyState is all that the reference knows about a key.
type keyState struct {
	// counts has one element for each of the policy's limits.
	counts []*count
	record record
	// references has the remembered top-ups and refunds.
	references map[referenceID]*referenced
	// earliestEvent has, for each part of the record, the earliest time that an event must have to change that part.
	earliestEvent map[string]int64
	// events lists the events that have arrived for each part.
	events []string
	// The policy's blockFor blocks the key until penaltyEnd. The denial that began the block has promised that a
	// retry at penaltyRetry succeeds, so no further block begins before then. An admission withdraws that promise.
	penaltyEnd, penaltyRetry int64
}

// A record has the settings that an operator has given to a key.
type record struct {
	plan         string
	limit        int64 // may be unlimited
	blockedUntil int64 // may be forever
	// windowLimits has the limits for further windows, by the index in policySpec.limits.
	windowLimits [8]int64
}

const forever = math.MaxInt64

// A subject is a key together with the plan that a request names, if any.
type subject struct {
	keyID
	plan string
}

func (s subject) String() string {
	return strings.TrimSuffix(s.policy.name+"/"+s.key+"+"+s.plan, "+")
}

// sharesPlanOf reports whether the plan of first, the first part of a request, is the default for s in the HTTP API.
func (s subject) sharesPlanOf(first subject) bool {
	return s.key == first.key && s.policy.planSource() == first.policy.planSource()
}

// A part is the cost of a request for one key.
type part struct {
	subject
	cost int64
	// estimate is true if a settlement will give the real cost.
	estimate bool
	// crossing is true for the only part of a debit, which may cross the limit under any policy.
	crossing bool
}

func (p part) String() string {
	if p.crossing {
		return fmt.Sprintf("%v debits %d", p.subject, p.cost)
	}
	if p.estimate {
		return fmt.Sprintf("%v about %d", p.subject, p.cost)
	}
	return fmt.Sprintf("%v costs %d", p.subject, p.cost)
}

// A mode says how the parts of a request belong together.
type mode string

const (
	// allOf charges all parts or none. It serves checks, debits and stacks.
	allOf mode = "all of"
	// anyOf admits the request if one part fits, and charges the parts that fit.
	anyOf mode = "any of"
	// eachOf decides each part by itself, in order, as CheckMany does.
	eachOf mode = "each of"
	// reserve is like allOf, and makes a reservation for the parts that are estimates.
	reserve mode = "reserve"
	// incurred charges each part even if it does not fit, as for the costs that Envoy reports.
	incurred mode = "incurred"
)

// A request asks for a charge.
type request struct {
	mode  mode
	parts []part
	ttl   time.Duration // only for a reservation
}

func (q request) String() string {
	if q.mode == reserve {
		return fmt.Sprintf("%s %v for %v", q.mode, q.parts, q.ttl)
	}
	return fmt.Sprintf("%s %v", q.mode, q.parts)
}

// has reports whether the policy of any part matches.
func (q request) has(matches func(*policySpec) bool) bool {
	return slices.ContainsFunc(q.parts, func(p part) bool { return matches(p.policy) })
}

// A reason is the name of the reason for a denial, or empty if there is none.
type reason string

const (
	reasonLimit       reason = "LIMIT"
	reasonTooLarge    reason = "TOO_LARGE"
	reasonBalance     reason = "INSUFFICIENT_BALANCE"
	reasonReserved    reason = "RESERVED"
	reasonBlocked     reason = "BLOCKED"
	reasonRecovering  reason = "RECOVERING"
	reasonUnavailable reason = "UNAVAILABLE"

	reasonLeasedElsewhere reason = "LEASED_ELSEWHERE"
)

func reasonOf(r strategy.Reason) reason { return reason(strings.TrimPrefix(r.String(), "NONE")) }

// A decision is the answer for one limit, one part or a whole request. Its JSON form is that of the HTTP API.
type decision struct {
	Allowed      bool   `json:"allowed"`
	Reason       reason `json:"reason"`
	Limit        int64  `json:"limit"`
	Remaining    int64  `json:"remaining"`
	RetryAfterMs int64  `json:"retry_after_ms"`
	DelayMs      int64  `json:"delay_ms"`
	FromBalance  int64  `json:"from_balance"`
	// IsCharged is true if the decision has a time of its charge.
	IsCharged isPositive `json:"charged_at_ms"`
	// Shadow is true if only shadow mode allows the request. Unenforced is true if the numbers describe a limit in
	// shadow mode.
	Shadow     bool `json:"shadow"`
	Unenforced bool `json:"unenforced"`
	IsEstimate bool `json:"remaining_is_estimate"`
	Fallback   bool `json:"fallback"`
	// Window names the further window that a denial describes. It is compared with the list of the key's denials.
	Window string `json:"window"`
	// Parts has the decision of each part, if the request has several.
	Parts []decision `json:"parts"`
}

// An isPositive is a number of which only the sign is compared.
type isPositive bool

func (p *isPositive) UnmarshalJSON(text []byte) error {
	n, err := strconv.ParseInt(string(text), 10, 64)
	*p = n > 0
	return err
}

// wouldDeny reports whether the limit that d describes denies the request, or would if it were enforced.
func (d decision) wouldDeny() bool { return !d.Allowed || d.Shadow && d.Unenforced }

// hasChargedAnyPart reports whether the request that d decides has been counted under any limit.
func (d decision) hasChargedAnyPart() bool {
	return bool(d.IsCharged) || slices.ContainsFunc(d.Parts, decision.hasChargedAnyPart)
}

// wait returns how many ms a denied request must wait, where 0 in the decision means that waiting does not help.
func (d decision) wait() int64 { return cmp.Or(d.RetryAfterMs, forever) }

// inShadow returns the decision of the same limit in shadow mode, which neither denies nor delays a request.
func (d decision) inShadow() decision {
	d.Shadow, d.Allowed, d.Unenforced, d.DelayMs = d.Shadow || !d.Allowed, true, true, 0
	return d
}

// advance sets the clocks, and charges the estimates of the reservations that have expired. It reports whether
// there were any. A reservation under a policy of the region must outlast the test.
func (r *reference) advance(rootTime, regionTime int64) (expired bool) {
	slices.SortStableFunc(r.open, func(a, b *reservation) int { return cmp.Compare(a.expiresAt, b.expiresAt) })
	for len(r.open) > 0 && r.open[0].expiresAt <= rootTime {
		r.rootTime, expired = r.open[0].expiresAt, true
		r.expire(r.open[0])
	}
	r.rootTime, r.regionTime = rootTime, regionTime
	return expired
}

// key returns the state of a key at the present time.
func (r *reference) key(id keyID) *keyState {
	k := r.keys[id]
	if k == nil {
		k = &keyState{earliestEvent: map[string]int64{}}
		for _, l := range id.policy.limits {
			k.counts = append(k.counts, &count{spec: l})
		}
		r.keys[id] = k
	}
	for _, c := range k.counts {
		c.advance(r.now(id.policy))
	}
	if id.policy.isBalance() {
		r.updateLent(id, k.counts[0])
	}
	if k.record.blockedUntil <= r.now(id.policy) {
		k.record.blockedUntil = 0
	}
	return k
}

// limitOf returns the limit of a subject under l, as the methods of count take it, and where that limit comes from.
// A key's record wins over the plan in the request, which wins over a pattern.
func (r *reference) limitOf(s subject, l *limitSpec) (limit int64, source string) {
	plans, record := map[string]int64{proPlan: l.planLimit, unlimitedPlan: unlimited}, r.key(s.keyID).record
	switch exception := r.exceptionOf(s.keyID, l); {
	case exception != 0:
		return exception, "record"
	case record.plan != "":
		return plans[record.plan], "record"
	case s.plan != "":
		return plans[s.plan], "request"
	case strings.HasPrefix(s.key, vipPrefix) && !s.policy.isBalance():
		return l.patternLimit, "pattern"
	}
	return 0, "policy"
}

// exceptionOf returns the limit under l with which a key's record overrides any plan, or 0. A number replaces only one limit.
func (r *reference) exceptionOf(id keyID, l *limitSpec) int64 {
	record := r.key(id).record
	if n := record.windowLimits[slices.Index(id.policy.limits, l)]; n != 0 || l.window != "" && record.limit != unlimited {
		return n
	}
	return record.limit
}

// blockedUntil returns the end of a key's block, or 0 if the key is not blocked.
func (r *reference) blockedUntil(id keyID) int64 {
	k := r.key(id)
	if end := max(k.record.blockedUntil, r.sharedBlockOf(id), k.penaltyEnd); end > r.now(id.policy) {
		return end
	}
	return 0
}

// sharedBlockOf returns the end of the block in a key's record under the policy that stores its plan, or 0.
func (r *reference) sharedBlockOf(id keyID) int64 {
	return r.key(keyID{id.policy.planSource(), id.key}).record.blockedUntil
}

// A trial is the state of the parts of a request that have the same key, while the request is decided.
type trial struct {
	subject
	cost, estimate int64
	// needed is how many units must be left, which is 1 if isCrossing is true.
	needed     int64
	isCrossing bool
	// fromBalance is how much of the cost a balance has paid.
	fromBalance int64
	// byLimit has the decision of each of the policy's limits, without regard to shadow mode.
	byLimit []decision
	// fits is true if the key is not blocked, and all limits have room that are not trial windows.
	fits bool
	// beginsNoBlock is true if the reason was not LIMIT before the charge. The debt of an incurred cost may make it so.
	beginsNoBlock bool
	// charged lists the counts to which the cost was added.
	charged []*count
}

// test decides a cost for one key, of which estimate awaits a settlement. It charges nothing.
func (r *reference) test(s subject, cost, estimate int64, isCrossing bool) *trial {
	t := &trial{subject: s, cost: cost, estimate: estimate, needed: cost, fits: true}
	if isCrossing && estimate == 0 {
		t.needed, t.isCrossing = 1, true
	}
	for _, c := range r.key(s.keyID).counts {
		limit, _ := r.limitOf(s, c.spec)
		d := c.test(r.now(s.policy), limit, t.needed)
		if r.onHold && !s.policy.local {
			d = decision{Reason: reasonRecovering}
		}
		if until := r.blockedUntil(s.keyID); until != 0 && c.spec.window == "" {
			d = d.blocked(r.now(s.policy), until)
		}
		t.byLimit, t.fits = append(t.byLimit, d), t.fits && (d.Allowed || c.spec.trial)
	}
	r.testBalances([]*trial{t})
	return t
}

// blocked returns the denial for a block that ends at until, given the decision d of the key's limit, for which a
// retry must wait too.
func (d decision) blocked(now, until int64) decision {
	if until == forever {
		return decision{Reason: reasonBlocked, Limit: d.Limit}
	}
	return decision{Reason: reasonBlocked, Limit: d.Limit, RetryAfterMs: max(d.RetryAfterMs, until-now)}
}

// charge adds the cost of t to the limits that have room for it, or to all of them if isIncurred is true.
func (r *reference) charge(t *trial, isIncurred bool) {
	t.beginsNoBlock = t.join().Reason != reasonLimit
	if t.cost > 0 && t.join().Allowed {
		r.key(t.keyID).penaltyRetry = 0
	}
	for i, c := range r.key(t.keyID).counts {
		if !t.byLimit[i].Allowed && !isIncurred {
			continue
		}
		limit, _ := r.limitOf(t.subject, c.spec)
		before := c.test(r.now(t.policy), limit, t.needed).Reason
		c.add(r.now(t.policy), limit, t.cost-t.estimate)
		c.reserved += t.estimate
		t.fromBalance += r.split(t.subject, c, t.cost, t.estimate)
		t.charged = append(t.charged, c)
		if t.byLimit[i].Reason != reasonBlocked { // A blocked key has nothing left.
			t.byLimit[i].Remaining = c.remaining(r.now(t.policy), limit)
		}
		switch d := &t.byLimit[i]; {
		case i == 0 && r.balanceOf(t.subject) != nil && d.Reason != reasonBlocked:
			if d.Reason == reasonBalance && c.windowEnd != forever { // The next window has no debt.
				d.Reason, d.RetryAfterMs = reasonLimit, c.windowEnd-r.now(t.policy)
			}
		case !d.Allowed:
			d.addDebt(c, before, r.now(t.policy), limit, t.needed)
		}
	}
}

// addDebt updates the denial of an incurred cost that c has just counted. before is the reason that c had until then.
func (d *decision) addDebt(c *count, before reason, now, limit, units int64) {
	after := c.test(now, limit, units)
	switch {
	case before == reasonTooLarge && c.windowEnd == forever:
		after.Reason = reasonBalance
	case before == reasonTooLarge && c.spec.hasFixedWindows(): // The debt ends with the window.
		after.Reason, after.RetryAfterMs = reasonLimit, c.windowEnd-now
	case before != reasonLimit && (before != reasonReserved || c.spec.hasFixedWindows()):
		return
	}
	switch {
	case d.Reason == before:
		d.Reason, d.RetryAfterMs = after.Reason, after.RetryAfterMs
	case d.RetryAfterMs > 0: // The key is blocked for a limited time.
		d.RetryAfterMs = max(d.RetryAfterMs, after.RetryAfterMs)
	}
}

// join returns the one decision of a policy with all of its windows, as if the policy were enforced.
func (t *trial) join() decision {
	d := t.byLimit[0]
	isBlocked := d.Reason == reasonBlocked
	for i, window := range t.byLimit[1:] {
		if t.policy.limits[1+i].trial {
			d = combine(allOf, []decision{d, window.inShadow()})
			continue
		}
		if isBlocked && window.Reason == reasonTooLarge {
			continue // A block keeps its retry time, although this request will never fit.
		}
		window.Window = t.policy.limits[1+i].window
		remaining := min(d.Remaining, window.Remaining)
		d = combine(allOf, []decision{d, window})
		d.Remaining = remaining
	}
	if isBlocked {
		d.Reason, d.Window = reasonBlocked, "" // A block is reported before any other reason.
	}
	return d
}

// conclude returns the final decision for t. If mayBlock is true and the key has exceeded its limit, the policy's
// blockFor begins a block.
func (r *reference) conclude(t *trial, mayBlock bool) decision {
	r.updateRemaining(t)
	d, k, now := t.join(), r.key(t.keyID), r.now(t.policy)
	if mayBlock && !t.beginsNoBlock && t.policy.blockFor > 0 && !d.Allowed && d.Reason == reasonLimit && now >= k.penaltyRetry {
		k.penaltyEnd = now + t.policy.blockFor.Milliseconds()
		d = d.blocked(now, k.penaltyEnd)
		k.penaltyRetry = now + d.RetryAfterMs
	}
	d.FromBalance, d.IsCharged = t.fromBalance, len(t.charged) > 0 && t.cost > 0
	if t.policy.shadow {
		return d.inShadow()
	}
	return d
}

// combine returns the decision for a request under several limits. It is that of the binding limit: under allOf the
// denial with the longest wait or else the admission with the least left, and under anyOf the opposite. An enforced
// limit that allows the request always binds before one in shadow mode, and the first of equals binds.
func combine(m mode, all []decision) decision {
	strictness := func(d decision) []int64 {
		switch {
		case !d.Allowed:
			return []int64{2, d.wait()}
		case d.wouldDeny():
			return []int64{1, d.wait()}
		}
		return []int64{0, -d.Remaining}
	}
	binding := all[0]
	for _, d := range all[1:] {
		order := slices.Compare(strictness(d), strictness(binding))
		switch {
		case d.Allowed && binding.Allowed && d.Unenforced != binding.Unenforced:
			if binding.Unenforced {
				binding = d
			}
		case m == anyOf && order < 0, m != anyOf && order > 0:
			binding = d
		}
	}
	isPlainAdmission := func(d decision) bool { return d.Allowed && !d.Shadow }
	needsShadow := binding.Allowed && (m != anyOf || !slices.ContainsFunc(all, isPlainAdmission))
	if binding.Shadow && !needsShadow { // Another alternative has admitted the request without shadow mode.
		binding.Shadow, binding.Reason = false, ""
	}
	binding.FromBalance = 0
	for _, d := range all {
		binding.FromBalance += d.FromBalance
		if needsShadow && d.Shadow && !binding.Shadow {
			binding.Shadow, binding.Reason = true, d.Reason
		}
		if binding.Allowed {
			binding.DelayMs = max(binding.DelayMs, d.DelayMs)
		}
	}
	return binding
}

// peek returns the decision for a cost of 1, and changes nothing.
func (r *reference) peek(s subject) decision {
	d := r.conclude(r.test(s, 1, 0, false), false)
	d.DelayMs = 0
	return d
}

// decide decides and charges a request. The reservation is nil unless the request has made one.
func (r *reference) decide(q request) (decision, *reservation) {
	if q.mode == eachOf || q.mode == incurred {
		return r.decideSeparately(q), nil
	}
	trials := r.testTogether(q.parts)
	isAdmitted := func(passes func(*trial) bool) bool {
		if q.mode == anyOf {
			return slices.ContainsFunc(trials, passes)
		}
		return !slices.ContainsFunc(trials, func(t *trial) bool { return !passes(t) })
	}
	admitted := isAdmitted(func(t *trial) bool { return t.fits || t.policy.shadow })
	admittedIfEnforced := isAdmitted(func(t *trial) bool { return t.fits })

	byKey := map[keyID]decision{}
	for _, t := range trials {
		if admitted && t.fits {
			r.charge(t, false)
		} else {
			t.cancelDelay()
		}
	}
	for _, t := range trials {
		// An alternative that does not fit is not blocked, unless the whole request is denied or would be.
		byKey[t.keyID] = r.conclude(t, !admitted || t.policy.shadow && !admittedIfEnforced)
	}
	parts := make([]decision, len(q.parts))
	for i, p := range slices.Backward(q.parts) { // The balance has paid for the last parts of a key.
		rest := byKey[p.keyID]
		parts[i] = rest
		parts[i].FromBalance = min(rest.FromBalance, p.cost)
		rest.FromBalance -= parts[i].FromBalance
		byKey[p.keyID] = rest
	}
	d := combine(q.mode, parts)
	if len(parts) > 1 {
		d.Parts = parts
	}
	if admitted && q.mode == reserve {
		return d, r.openReservation(q, trials)
	}
	return d, nil
}

// cancelDelay records that the part was not charged, so that it has no turn in a leaky bucket to wait for.
func (t *trial) cancelDelay() { t.byLimit[0].DelayMs = 0 }

// testTogether tests the parts of one request. Parts with the same policy and key count as one, with the sum of
// their costs.
func (r *reference) testTogether(parts []part) (trials []*trial) {
	for i, first := range parts {
		if slices.IndexFunc(parts, func(p part) bool { return p.keyID == first.keyID }) < i {
			continue
		}
		var cost, estimate int64
		for _, p := range parts {
			if p.keyID != first.keyID {
				continue
			}
			cost += p.cost
			if p.estimate {
				estimate += p.cost
			}
		}
		trials = append(trials, r.test(first.subject, cost, estimate, first.crossing || first.policy.hasOverdraft()))
	}
	r.testBalances(trials)
	return trials
}

// decideSeparately decides the parts of a request in the mode eachOf or incurred, one after the other.
func (r *reference) decideSeparately(q request) decision {
	var parts []decision
	for _, p := range q.parts {
		t := r.test(p.subject, p.cost, 0, p.policy.hasOverdraft() && q.mode != incurred)
		if t.fits || q.mode == incurred {
			r.charge(t, q.mode == incurred)
		}
		parts = append(parts, r.conclude(t, true))
	}
	d := combine(allOf, parts)
	d.Parts = parts
	return d
}

// decideInOutage returns whether a request is admitted while its cluster cannot decide. Nothing is charged. Shadow
// mode admits the request if the enforced parts could not have denied it. Otherwise the fail mode decides, but it
// does not lift a block.
func (r *reference) decideInOutage(q request, failsOpen bool) (allowed bool) {
	isAdmitted := func(passes func(part) bool) bool {
		if q.mode == anyOf {
			return slices.ContainsFunc(q.parts, passes)
		}
		return !slices.ContainsFunc(q.parts, func(p part) bool { return !passes(p) })
	}
	return isAdmitted(func(p part) bool { return p.policy.shadow || failsOpen && r.blockedUntil(p.keyID) == 0 })
}

// blockEndsWithin reports whether a key is blocked now, but will not be after d.
func (r *reference) blockEndsWithin(id keyID, d time.Duration) bool {
	end := r.blockedUntil(id)
	return end != 0 && end < r.now(id.policy)+d.Milliseconds()
}
