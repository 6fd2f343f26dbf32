package edge

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"unicode/utf8"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
)

// A Meter limits a cost that becomes known only while it is incurred, such as the tokens of a
// streamed response. All processes share the budget, which may be any policy with a limit. A check
// is admitted if any budget was left before it, and is then counted in full. Once the budget is
// used up, further checks are denied. All processes together therefore exceed the budget of a
// window by less than the cost of one check, apart from what [FailOpen] and Config.Shadow admit.
//
// Like a [Limiter], a meter sends checks to the cluster until a key has earned a lease, and then spends
// its leased tokens locally. The bound on the overshoot is the same.
//
// A Meter is safe for concurrent use.
type Meter struct {
	edge *Edge
	// limiter leases and holds the tokens, and caches denials.
	limiter *Limiter

	// mu guards keys and their values.
	mu   sync.Mutex
	keys map[string]*meterKey
}

// A meterKey is the state of one key of a meter.
type meterKey struct {
	// limit and remaining come from the cluster's latest decision on a check. On the edge's clock,
	// that decision arrived at receivedAt, and its window ends at resetAt. All are zero before the
	// first decision.
	limit, remaining    int64
	receivedAt, resetAt clock.Nanos
	// pending is the number of tokens that the fail policy or shadow mode admitted after an error, and
	// that the cluster is not known to have counted. It includes those of unconfirmed.
	pending int64
	// callersKey and plan are those that the latest check which added pending tokens has named.
	callersKey, plan string
	// unconfirmed has the failed calls with pending tokens that the cluster may have executed. The edge
	// goes on retrying them, so that their tokens are not counted twice.
	unconfirmed []*item
	// flushing is closed when the flush of the pending tokens ends. It is nil if there is none.
	flushing chan struct{}
}

// Meter returns the meter for the named policy. Repeated calls return the same meter.
func (e *Edge) Meter(policy string) *Meter {
	limiter := e.Limiter(policy)
	e.tablesMu.Lock()
	defer e.tablesMu.Unlock()
	if m, ok := e.meters[policy]; ok {
		return m
	}
	m := &Meter{edge: e, limiter: limiter, keys: make(map[string]*meterKey)}
	if limiter.err == nil {
		e.meters[policy] = m
	}
	return m
}

// SetBatch makes the meter lease batches of b.Size tokens, instead of leases that its keys have earned.
// The unused part of a batch is returned when the cluster recalls it, at Close and, if b.ReturnIdle is
// not 0, when the key has been idle for that long. SetBatch returns an error if a field of b is out of
// range, or if the name of the policy is invalid.
func (m *Meter) SetBatch(b Batch) error {
	if m.limiter.err != nil {
		return m.limiter.err
	}
	return m.limiter.SetBatch(b)
}

// Check charges n tokens (1 if n <= 0) to a key, which may be any string. Call Check before
// delivering the tokens, and stop at the first denial. Check waits as [Key.Check] does.
//
// An error means that the cluster made no decision. If the error is [ErrUnavailable],
// Decision.Allowed follows [Config.Fail]. With every other error, including that of ctx,
// Decision.Allowed is false except in shadow mode. The error is [ErrNotCounted] if the policy has no room
// for the key, and its onMaxKeys would admit the check without counting it.
//
// A check is counted once, even if the edge has to send it several times. If no response arrives
// and the fail policy admits the tokens, the edge goes on retrying the check in the background.
// Tokens can be counted twice only after 30 s without a response. That may cause an
// early denial, but never admits too much.
func (m *Meter) Check(ctx context.Context, key string, n int64) (Decision, error) {
	return m.check(ctx, key, "", n)
}

// check implements Check for a request that names plan, which may be empty.
func (m *Meter) check(ctx context.Context, key, plan string, n int64) (Decision, error) {
	at := m.edge.now()
	if m.edge.onDecision == nil {
		return m.decideCheck(ctx, key, plan, n, at)
	}
	d, err := m.decideCheck(ctx, key, plan, n, at)
	m.edge.emit(singleEvent(OpMeter, EventPart{Policy: m.limiter.policy, Key: keyName(key), Plan: plan, Cost: n}, d, err), at, at)
	return d, err
}

// decideCheck decides a check that was requested at the time at on the edge's clock.
func (m *Meter) decideCheck(ctx context.Context, callersKey, plan string, n int64, at clock.Nanos) (Decision, error) {
	l := m.limiter
	n, key := max(n, 1), escrow.KeyOf(callersKey)
	k := l.keys.find(key)
	if k == nil && !utf8.ValidString(callersKey) {
		key = keyName(callersKey)
		k = l.keys.find(key)
	}
	mayUseCredits := k != nil && plan == "" // Credits count against the key's own limit.
	if mayUseCredits && k.spend(at, n) {
		return k.localDecision(at), nil
	}
	// An exhausted budget denies every check, so its denial is cached for a cost of 1.
	if denial := k.findDenial(at, 1, plan); denial != nil {
		return k.repeatDenial(denial, at), nil
	}
	if err := cmp.Or(checkPlanName(plan), m.validateCost(n)); err != nil {
		return m.fail(callersKey, plan, n, nil, err)
	}
	// The cluster must count the pending tokens first, because they may use the budget up.
	if err := m.flush(ctx, key); err != nil && !errors.Is(err, ErrNotCounted) {
		return m.fail(callersKey, plan, n, nil, err)
	}
	m.edge.undoer.beginRequest()
	defer m.edge.undoer.endRequest()
	call := m.submit(ctx, callersKey, &tkcoordv1.ChargePart{Plan: plan, Cost: n, Crossing: true})
	d, err := m.awaitCheck(ctx, callersKey, key, call, at)
	m.edge.undoer.keepOrUndo(call.receipt, d.Allowed)
	return d, err
}

// awaitCheck returns the decision of a check that has been submitted as call. key is the stored form of callersKey.
func (m *Meter) awaitCheck(ctx context.Context, callersKey, key string, call *item, at clock.Nanos) (Decision, error) {
	l, plan, n := m.limiter, call.charge.Parts[0].Plan, call.charge.Parts[0].Cost
	res, err := m.edge.decider.wait(ctx, call)
	if errors.Is(err, ErrDeadlineTooSoon) && plan == "" {
		l.recordShortDeadline(key, n)
	}
	if err != nil {
		return m.fail(callersKey, plan, n, call, err)
	}
	s := stack{{Part: Part{Limiter: l, Key: key, Cost: n, Plan: plan}}}
	res, err = s.awaitTurn(ctx, call, res)
	if err != nil {
		return l.errorDecision(key, plan, false, err), fmt.Errorf("check under policy %q: %w", abbreviate(l.policy), err)
	}
	s[0].Decision = m.recordResult(key, res)
	if s[0].wouldDeny() {
		s[0].Cost = 1
	}
	// The cached denial will answer every check. That would be wrong if only this cost is too large.
	deniesAllChecks := s[0].Reason != ReasonTooLarge
	s.recordDecisions(earliestDecisionAt(res, at), deniesAllChecks && !res.NoCache)
	return s[0].Decision, nil
}

// validateCost returns an error if n is out of range, or the meter cannot be used.
func (m *Meter) validateCost(n int64) error {
	switch {
	case m.limiter.err != nil:
		return m.limiter.err
	case m.edge.decider == nil:
		return fmt.Errorf("an edge without connections cannot decide checks: %w", ErrUnsupported)
	case n > int64(escrow.MaxCredits):
		return fmt.Errorf("n: got %d, want at most %d: %w", n, escrow.MaxCredits, ErrInvalid)
	}
	return m.edge.knownError()
}

// submit completes part with the policy and the key, and submits a call for it.
func (m *Meter) submit(ctx context.Context, callersKey string, part *tkcoordv1.ChargePart) *item {
	call := &item{streak: &m.limiter.failures, outlivesCaller: true, wantsReceipt: !part.Incurred}
	call.charge.WaitMs = m.edge.defaultWaitMillis()
	part.Policy = m.limiter.policy
	part.Key, part.Shortened = sentKey(callersKey)
	call.charge.Parts = []*tkcoordv1.ChargePart{part}
	m.edge.decider.submit(ctx, call)
	return call
}

// recordResult converts the cluster's result for a check, and records it for Remaining.
func (m *Meter) recordResult(key string, res *tkcoordv1.BatchResult) Decision {
	d := m.limiter.decodeDecision(res.Response, 0, res.Response.Decision)
	m.mu.Lock()
	defer m.mu.Unlock()
	k, now := m.key(key), m.edge.now()
	k.limit, k.remaining, k.receivedAt, k.resetAt = d.Limit, d.Remaining, now, now+clock.Nanos(d.ResetAfter)
	if d.ResetAt.IsZero() && !d.Reason.Undecided() { // A prepaid balance never resets.
		k.resetAt = never
	}
	return d
}

// fail returns the Decision and the error for a check of n tokens that failed with err. call is nil if the
// check was not sent. If the fail policy or shadow mode admits the tokens, they become pending.
func (m *Meter) fail(callersKey, plan string, n int64, call *item, err error) (Decision, error) {
	key := keyName(callersKey)
	d := m.limiter.errorDecision(key, plan, true, err)
	unconfirmed := call != nil && m.edge.decider.retain(call, d.Allowed)
	canNeverBeCounted := errors.Is(err, ErrInvalid) || errors.Is(err, ErrUnknownPlan)
	if d.Allowed && !canNeverBeCounted {
		m.mu.Lock()
		defer m.mu.Unlock()
		k := m.key(key)
		k.pending, k.callersKey, k.plan = min(k.pending+n, int64(escrow.MaxCredits)), callersKey, plan
		if unconfirmed {
			k.unconfirmed = append(k.unconfirmed, call)
		}
	}
	return d, fmt.Errorf("check under policy %q: %w", abbreviate(m.limiter.policy), err)
}

// meterEvictScan is the number of keys that a full meter examines to find one that it can evict.
const meterEvictScan = 64

// key returns the state of the named key, and creates it if necessary. If the meter is full, it evicts a
// key without pending tokens. If it finds none, the meter does not keep the result. m.mu must be held.
func (m *Meter) key(name string) *meterKey {
	if k := m.keys[name]; k != nil {
		return k
	}
	looked := 0
	for old, k := range m.keys {
		if len(m.keys) < m.edge.cfg.MaxKeys || looked == meterEvictScan {
			break
		}
		if k.pending == 0 && k.flushing == nil {
			delete(m.keys, old)
		}
		looked++
	}
	k := new(meterKey)
	if len(m.keys) < m.edge.cfg.MaxKeys {
		m.keys[name] = k
	}
	return k
}

// Remaining estimates how many tokens of a key's budget are left, without contacting the cluster. The
// estimate is Decision.Remaining of the key's latest check, minus the admitted tokens that the cluster
// has not counted yet. Other processes may have used tokens since then. Once the window has ended, the
// estimate starts from the whole budget again. known is false before the first response, and from a
// change of the key or its policy until the next response. [Meter.Peek] asks the cluster instead.
func (m *Meter) Remaining(key string) (left int64, known bool) {
	key = keyName(key)
	m.mu.Lock()
	defer m.mu.Unlock()
	k, at := m.keys[key], m.edge.now()
	if k == nil || k.resetAt == 0 || m.limiter.changedSince(key, k.receivedAt+1) {
		return 0, false
	}
	left = k.remaining
	if at >= k.resetAt {
		left = k.limit
	}
	if leased := m.limiter.keys.find(key); leased != nil {
		if d := leased.localDecision(at); d.ResetAfter > 0 {
			left = min(left, d.Remaining)
		}
	}
	return max(0, left-k.pending), true
}

// Flush reports the tokens that the fail policy or shadow mode admitted after an error, so that the
// cluster counts them, even beyond the budget. After an error, the tokens that were not counted stay
// pending, and a later check or Flush sends them again.
func (m *Meter) Flush(ctx context.Context) error {
	m.mu.Lock()
	names := slices.Collect(maps.Keys(m.keys))
	m.mu.Unlock()
	var failure error
	for _, name := range names {
		if err := m.flush(ctx, name); err != nil {
			failure = fmt.Errorf("flush %q under policy %q: %w", abbreviate(name), m.limiter.policy, err)
			if !isCutOff(err) && !errors.Is(err, ErrNotCounted) { // Otherwise the tokens of other keys may still be counted.
				break
			}
		}
	}
	return failure
}

// flush sends the pending tokens of one key to the cluster, if it has any. Those of a repeated check that the cluster denies, or
// whose plan is gone, are still pending after the first round, and are then sent as an incurred cost.
func (m *Meter) flush(ctx context.Context, name string) error {
	if err := m.sendPending(ctx, name); err != nil {
		return err
	}
	return m.sendPending(ctx, name)
}

// sendPending is one round of flush. If another caller is sending the tokens of the key, it waits for that caller.
func (m *Meter) sendPending(ctx context.Context, name string) error {
	m.mu.Lock()
	k := m.keys[name]
	if k == nil || k.pending == 0 {
		m.mu.Unlock()
		return nil
	}
	if done := k.flushing; done != nil {
		m.mu.Unlock()
		select {
		case <-done:
			return m.edge.knownError()
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	calls, unsent, callersKey, plan := k.unconfirmed, k.pending, k.callersKey, k.plan
	k.unconfirmed, k.flushing = nil, make(chan struct{})
	m.mu.Unlock()

	calls = slices.DeleteFunc(calls, func(call *item) bool { return !m.edge.decider.resume(ctx, call) })
	for _, call := range calls {
		unsent -= call.charge.Parts[0].Cost
	}
	if unsent > 0 {
		// The tokens have been used, so a region must forward them even if the caller cannot wait.
		part := &tkcoordv1.ChargePart{Plan: plan, Cost: unsent, Incurred: true}
		calls = append(calls, m.submit(hiddenDeadline{ctx}, callersKey, part))
	}
	var counted int64
	var failure error
	lostPlan := false
	calls = slices.DeleteFunc(calls, func(call *item) bool {
		res, err := m.edge.decider.wait(ctx, call)
		if err != nil {
			failure = err
			if errors.Is(err, ErrUnknownPlan) { // The tokens must not keep all later checks of the key from being sent.
				lostPlan, failure = true, nil
			}
			return !m.edge.decider.retain(call, true)
		}
		if part := call.charge.Parts[0]; m.recordResult(name, res).Allowed || part.Incurred {
			counted += part.Cost
		}
		return true
	})

	m.mu.Lock()
	defer m.mu.Unlock()
	close(k.flushing)
	if lostPlan && k.plan == plan {
		k.plan = ""
	}
	k.pending, k.unconfirmed, k.flushing = max(0, k.pending-counted), append(k.unconfirmed, calls...), nil
	return failure
}
