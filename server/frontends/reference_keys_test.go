package frontends

import (
	"cmp"
	"fmt"
	"slices"
	"time"
)

// A reservation is an admitted request whose estimates await their real costs.
type reservation struct {
	request
	expiresAt int64
	// holds has, for each part, the counts to which that part was charged. A limit in shadow mode that had no room
	// is not among them.
	holds [][]hold
	// settlement is nil until the reservation is settled or canceled.
	settlement *settlement
	// atExpiry is nil unless the reservation has expired, and has what each part was charged then.
	atExpiry []int64
}

// A hold names a count, and the window in which a reservation was charged to it.
type hold struct {
	count     *count
	windowEnd int64
	// forgiven is that of the count when the reservation expired.
	forgiven int64
}

// A settlement is the response to the settling of a reservation. Its JSON form is that of the HTTP API.
type settlement struct {
	// Costs has what each part was charged in the end. If that differs among the limits of a policy, it is the
	// largest amount in those that could be corrected.
	Costs    []int64 `json:"costs"`
	Repeated bool    `json:"repeated"`
	Late     bool    `json:"late"`
	Canceled bool    `json:"canceled"`

	CorrectedPeriodEndMs int64 `json:"corrected_period_end_ms"`
}

// openReservation records the reservation for a request whose trials have been charged.
func (r *reference) openReservation(q request, trials []*trial) *reservation {
	v := &reservation{request: q, expiresAt: r.rootTime + q.ttl.Milliseconds(), holds: make([][]hold, len(q.parts))}
	for i, p := range q.parts {
		t := trials[slices.IndexFunc(trials, func(t *trial) bool { return t.keyID == p.keyID })]
		for _, c := range t.charged {
			v.holds[i] = append(v.holds[i], hold{count: c, windowEnd: c.windowEnd})
		}
	}
	r.open, r.reservations = append(r.open, v), append(r.reservations, v)
	return v
}

// settle replaces the estimates of a reservation by the real costs, or cancels it if costs is nil. That happens only once.
func (r *reference) settle(v *reservation, costs []int64) settlement {
	if v.settlement != nil {
		again := *v.settlement
		again.Repeated = true
		return again
	}
	v.settlement = &settlement{Late: v.atExpiry != nil, Canceled: costs == nil}
	if costs == nil {
		costs = make([]int64, len(v.parts))
	}
	v.settlement.Costs, v.settlement.CorrectedPeriodEndMs = r.correct(v, costs)
	return *v.settlement
}

// correctableHolds returns the holds of a part whose estimate can still be replaced. After the expiry, that needs fixed windows.
func (r *reference) correctableHolds(v *reservation, i int) []hold {
	r.key(v.parts[i].keyID) // This starts a new window if the reservation's has ended.
	return slices.DeleteFunc(slices.Clone(v.holds[i]), func(h hold) bool {
		return !v.parts[i].estimate || h.count.windowEnd != h.windowEnd || v.atExpiry != nil && !h.count.spec.hasFixedWindows()
	})
}

// correct charges the given costs in place of the estimates, even beyond the limit, and returns what each part is charged.
// correctedEnd is the end of the latest ended period that had an estimate.
func (r *reference) correct(v *reservation, costs []int64) (charged []int64, correctedEnd int64) {
	charged = make([]int64, len(costs))
	for i, p := range v.parts {
		holds, ended := r.correctableHolds(v, i), v.endedHolds(i)
		for _, h := range ended {
			u, cost := h.count.endedAt(h.windowEnd), costs[i]
			if v.atExpiry == nil {
				u.Reserved -= p.cost
			} else {
				u.Used, cost = u.Used-p.cost, max(cost, min(p.cost, cost+u.Forgiven-h.forgiven))
			}
			u.Used, charged[i], correctedEnd = u.Used+cost, max(charged[i], cost), max(correctedEnd, u.EndMs)
		}
		switch {
		case len(holds)+len(ended) > 0 || len(v.holds[i]) == 0:
		case v.atExpiry != nil:
			charged[i] = v.atExpiry[i]
		default:
			charged[i] = p.cost
		}
		for _, h := range holds {
			cost := costs[i]
			if v.atExpiry == nil {
				h.count.reserved -= p.cost
			} else { // What was forgiven since the expiry is not given back again.
				h.count.expired -= p.cost
				h.count.used, cost = h.count.used-p.cost, max(cost, min(p.cost, cost+h.count.forgiven-h.forgiven))
			}
			limit, _ := r.limitOf(p.subject, h.count.spec)
			charged[i] = max(charged[i], h.count.add(r.now(p.policy), limit, cost))
			r.split(p.subject, h.count, cost-p.cost, 0)
		}
	}
	r.open = slices.DeleteFunc(r.open, func(x *reservation) bool { return x == v })
	return charged, correctedEnd
}

// endedHolds returns the holds of a part whose estimate counts in an ended period. correctableHolds must have been called.
func (v *reservation) endedHolds(i int) []hold {
	return slices.DeleteFunc(slices.Clone(v.holds[i]), func(h hold) bool {
		return !v.parts[i].estimate || h.count.endedAt(h.windowEnd) == nil
	})
}

// expire charges the estimates of a reservation that nobody has settled.
func (r *reference) expire(v *reservation) {
	var estimates []int64
	for i, p := range v.parts {
		estimates = append(estimates, p.cost)
		for j, h := range v.holds[i] {
			v.holds[i][j].forgiven = h.count.forgiven
			if u := h.count.endedAt(h.windowEnd); u != nil {
				v.holds[i][j].forgiven = u.Forgiven
			}
		}
	}
	v.atExpiry, _ = r.correct(v, estimates)
	for i, p := range v.parts {
		for _, h := range r.correctableHolds(v, i) {
			h.count.expired += p.cost
		}
	}
}

// listedUnits returns the sum of the estimates that the list of a key's reservations shows for v.
func (r *reference) listedUnits(v *reservation, id keyID) (units int64) {
	for i, p := range v.parts {
		isHeld := v.atExpiry == nil && p.estimate && len(v.holds[i]) > 0 || len(r.correctableHolds(v, i))+len(v.endedHolds(i)) > 0
		if v.settlement == nil && p.keyID == id && isHeld {
			units += p.cost
		}
	}
	return units
}

// recover describes a recovery of the root from its present state. Counts and records survive, open reservations
// are charged their estimates, and the blocks of blockFor are lifted. No reservation may mix the root's policies
// with those of the region.
func (r *reference) recover() {
	r.open = slices.DeleteFunc(r.open, func(v *reservation) bool { return !v.parts[0].policy.local })
	for id := range r.keys {
		if id.policy.local {
			continue
		}
		k := r.key(id)
		k.penaltyEnd, k.penaltyRetry = 0, 0
		for _, c := range k.counts {
			c.expired = 0
			limit, _ := r.limitOf(subject{keyID: id}, c.spec) // The plans of the reservations are lost with them.
			if limit == unlimited {
				limit = 0
			}
			c.add(r.rootTime, limit, c.reserved)
			c.reserved, c.lent = 0, 0
			for i := range c.ended {
				u := &c.ended[i]
				u.Used, u.Reserved = u.Used+u.Reserved, 0
			}
		}
	}
	r.onHold = true
}

// An action is what an operation does to a key. Its value is the last element of the path in the HTTP API.
type action string

const (
	setAction     action = "set"
	unsetAction   action = "unset"
	blockAction   action = "block"
	unblockAction action = "unblock"
	topUpAction   action = "topup"
	revokeAction  action = "revoke"
	refundAction  action = "refund"
	resetAction   action = "reset"
)

// A keyChange is an operation on one key. Only top-ups, refunds and resets use the plan of the subject.
type keyChange struct {
	action action
	subject
	// record has the plan or the limit to set.
	record record
	// duration is the length of a block, or 0 for a block without an end.
	duration time.Duration
	// amount is the size of a top-up or a refund.
	amount int64
	// window is the index of the limit that a top-up or record.limit applies to, and otherwise 0.
	window int
	// reference names a top-up or a refund, or is "". chargedAt is the time of the charge that a refund names, or 0.
	reference string
	chargedAt int64
	// eventTime is the time of the event behind a change of the record, in Unix ms, or 0. It is always even.
	eventTime int64
	// also is a second policy under which the same call changes the record, or nil.
	also *policySpec
	// period is the billing period that a set passes on together with its plan, or zero. Such a change has no event time.
	period span
}

func (c keyChange) String() string {
	if c.eventTime != 0 || c.also != nil {
		plain := c
		plain.eventTime, plain.also = 0, nil
		return fmt.Sprintf("%v, with the event time %d, and under %s", plain, c.eventTime, cmp.Or(c.also, c.policy).name)
	}
	switch c.action {
	case setAction:
		return fmt.Sprintf("set %v to plan %q, limit %d in %q", c.subject, c.record.plan, c.record.limit, c.windowName())
	case blockAction:
		return fmt.Sprintf("block %v for %v", c.subject, c.duration)
	case topUpAction, refundAction, revokeAction:
		return fmt.Sprintf("%s %v in %q by %d as %q for %d", c.action, c.subject, c.windowName(), c.amount, c.reference, c.chargedAt)
	}
	return fmt.Sprintf("%s %v", c.action, c.subject)
}

// change executes an operation on a key. For a top-up, a refund or a reset it returns the number of units that the
// key got, which is the largest amount in any of the policy's limits, and how many of them went to its balance.
func (r *reference) change(c keyChange) (amount, toBalance int64) {
	k := r.key(c.keyID)
	if c.period != (span{}) {
		for _, p := range append([]*policySpec{c.policy}, c.policy.dependents...) {
			r.setPeriod(keyID{p, c.key}, c.period)
		}
	}
	switch c.action {
	case setAction, unsetAction, blockAction, unblockAction:
		r.changeRecord(c.keyID, c)
		if c.also != nil {
			r.changeRecord(keyID{c.also, c.key}, c)
		}
	case topUpAction:
		k.counts[c.window].toppedUp += c.amount
		k.counts[c.window].exists = true
		return c.amount, 0
	case resetAction:
		k.penaltyEnd, k.penaltyRetry, c.amount = 0, 0, unlimited
		fallthrough
	case refundAction:
		counts := k.counts
		if c.policy.then != nil {
			amount, toBalance = r.refundWithBalance(c, counts[0])
			counts = counts[1:]
		}
		for _, count := range counts {
			limit, _ := r.limitOf(c.subject, count.spec)
			amount = max(amount, count.refund(r.now(c.policy), limit, c.amount))
		}
	}
	return amount, toBalance
}

// acceptsEvent reports whether a change applies to a part of the record.
func (k *keyState) acceptsEvent(part string, c keyChange) bool {
	at := c.eventTime
	if at == 0 {
		k.earliestEvent[part] |= 1 // A repeat of the latest event is now too early.
		return true
	}
	event := fmt.Sprint(part, at, c.action, c.record, c.window)
	if slices.Contains(k.events, event) {
		return false
	}
	k.events = append(k.events, event)
	k.earliestEvent[part] = max(k.earliestEvent[part], at)
	return k.earliestEvent[part] == at
}

// changeRecord changes those parts of a key's record that c names, unless a later event has set them.
func (r *reference) changeRecord(id keyID, c keyChange) {
	k := r.key(id)
	to, isUnset := k.record, c.action == unsetAction
	if (isUnset || c.record.plan != "") && id.policy.plansFrom == nil && k.acceptsEvent("plan", c) {
		to.plan = c.record.plan
		for _, p := range id.policy.dependents { // The reference copies the plan, which the cluster does not.
			copied := r.key(keyID{p, id.key}).record
			copied.plan = to.plan
			r.setRecord(keyID{p, id.key}, copied)
		}
	}
	for i := range id.policy.limits {
		limit := &to.limit
		if i > 0 {
			limit = &to.windowLimits[i]
		}
		if (isUnset || c.record.limit != 0 && c.window == i) && k.acceptsEvent(fmt.Sprint("limit ", i), c) {
			*limit = c.record.limit
		}
	}
	switch {
	case c.action == setAction || isUnset || !k.acceptsEvent("block", c):
	case c.action == unblockAction:
		to.blockedUntil, k.penaltyEnd, k.penaltyRetry = 0, 0, 0
	case c.duration > 0:
		to.blockedUntil = max(to.blockedUntil, r.now(id.policy)+c.duration.Milliseconds())
	default:
		to.blockedUntil = forever
	}
	if c.action == setAction || isUnset {
		r.setRecord(id, to)
	}
	k.record = to
}

// setRecord replaces the record of a key, which keeps its counts.
func (r *reference) setRecord(id keyID, to record) {
	k := r.key(id)
	var before []int64
	for _, c := range k.counts {
		limit, _ := r.limitOf(subject{keyID: id}, c.spec)
		before = append(before, limit)
	}
	k.record = to
	for i, c := range k.counts {
		after, _ := r.limitOf(subject{keyID: id}, c.spec)
		c.changeLimit(r.now(id.policy), before[i], after)
	}
}

// A keyStatus describes a key. Its JSON form is that of the HTTP API. Allowed, Reason and RetryAfterMs are those of a
// peek, and cover all windows. The other fields describe one limit.
type keyStatus struct {
	Key          string `json:"key"`
	Allowed      bool   `json:"allowed"`
	Reason       reason `json:"reason"`
	RetryAfterMs int64  `json:"retry_after_ms"`
	Unenforced   bool   `json:"unenforced"`

	Limit     int64  `json:"limit"`
	Unlimited bool   `json:"unlimited"`
	Burst     int64  `json:"burst"`
	Source    string `json:"source"`
	Plan      string `json:"plan"`

	Used           int64 `json:"used"`
	Assumed        int64 `json:"assumed"`
	Released       int64 `json:"released"`
	Reserved       int64 `json:"reserved"`
	Drawn          int64 `json:"drawn"`
	Balance        int64 `json:"balance"`
	Leased         int64 `json:"leased"`
	Remaining      int64 `json:"remaining"`
	ToppedUp       int64 `json:"topped_up"`
	Forgiven       int64 `json:"forgiven"`
	BlockedUntilMs int64 `json:"blocked_until_ms"`

	Previous       periodUsage `json:"previous"`
	BeforePrevious periodUsage `json:"before_previous"`
	Windows        []keyStatus `json:"windows"`
}

// status describes a key for the requests that name the subject's plan.
func (r *reference) status(s subject) keyStatus {
	k, t := r.key(s.keyID), r.test(s, 1, 0, false)
	var all []keyStatus
	for i, c := range k.counts {
		limit, source := r.limitOf(s, c.spec)
		d := t.byLimit[i]
		x := keyStatus{
			Key: s.key, Unenforced: s.policy.shadow || c.spec.trial, Unlimited: limit == unlimited, Source: source,
			Plan: map[string]string{"record": k.record.plan, "request": s.plan}[source],
			Used: c.usage(r.now(s.policy), limit) - c.assumed, Assumed: c.assumed, Released: c.released,
			Reserved: c.reserved, ToppedUp: c.toppedUp, Forgiven: c.forgiven,
			Previous: c.ended[0], BeforePrevious: c.ended[1],
		}
		if i == 0 && s.policy.then != nil {
			x.Used, x.Drawn, x.Balance = x.Used-c.drawn(), c.drawn(), r.key(keyID{s.policy.then, s.key}).counts[0].left(0)
		}
		if r.exceptionOf(s.keyID, c.spec) != 0 {
			x.Plan = ""
		}
		if !x.Unlimited {
			x.Limit, x.Remaining = cmp.Or(limit, c.spec.limit), d.Remaining
			if !c.spec.hasFixedWindows() && c.spec.params().HasBurst() {
				x.Burst = int64(c.strategy(limit).Limit())
			}
		}
		if i == 0 {
			d = r.peek(s)
		}
		x.Allowed, x.Reason, x.RetryAfterMs = d.Allowed || x.Unenforced, d.Reason, d.RetryAfterMs
		all = append(all, x)
	}
	own := all[0]
	own.Windows = all[1:]
	if until := r.blockedUntil(s.keyID); until != forever {
		own.BlockedUntilMs = until
	}
	return own
}

// A selection says which keys a list has. Its value is that of the HTTP API.
type selection string

const (
	keysWithRecords  selection = "records"
	keysInUse        selection = "nearest"
	allKeys          selection = "all"
	keysWithPrevious selection = "previous"
)

// isListed reports whether a key belongs in a list.
func (r *reference) isListed(id keyID, which selection) bool {
	s := r.status(subject{keyID: id})
	if which == keysWithPrevious {
		return slices.ContainsFunc(append(s.Windows, s), func(s keyStatus) bool { return s.Previous != periodUsage{} })
	}
	hasPeriod := slices.ContainsFunc(r.key(id).counts, func(c *count) bool { return c.period != span{} })
	hasRecord := r.key(id).record != record{} || hasPeriod || r.sharedBlockOf(id) != 0
	isInUse := slices.ContainsFunc(append(s.Windows, s), func(s keyStatus) bool {
		return s.Used+s.Drawn+s.Reserved+s.ToppedUp+s.Forgiven > 0
	})
	return hasRecord && which != keysInUse || isInUse && which != keysWithRecords
}
