package edge

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"
	"unicode/utf8"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
)

// A Meter limits a cost that becomes known only while it is incurred, such as the tokens of a
// streamed response. All processes share the budget, which is a tokenBudget or fleetBudget policy
// of the ThrottleKit contract. A debit is admitted if any budget was left before it, and is then
// counted in full. Once the budget is used up, further debits are denied. All processes together
// therefore exceed the budget of a window by less than one debit, apart from what [FailOpen] and
// Config.Shadow admit.
//
// By default each debit is sent to the cluster. After [Meter.SetBatch], the edge leases blocks
// of tokens and debits them locally. The bound on the overshoot is the same.
//
// A Meter is safe for concurrent use.
type Meter struct {
	edge   *Edge
	policy string
	// limiter leases and holds the blocks of tokens.
	limiter *Limiter
	// err, if not nil, makes all debits fail, for example because the policy name is too long.
	err error

	// mu guards the remaining fields and every meterKey in keys.
	mu   sync.Mutex
	keys map[string]*meterKey
	// unreachableUntil is the time, on the edge's clock, until which debits go to the fail policy
	// without an RPC, because a recent RPC failed with ErrUnavailable.
	unreachableUntil clock.Nanos
}

// A meterKey is the state of one key of a meter.
type meterKey struct {
	// pending is the number of tokens that the fail policy or shadow mode admitted after an error,
	// and that the cluster has not counted yet.
	pending int64
	// inFlight is closed when the key's debit in flight finishes. It is nil if there is no such debit.
	inFlight chan struct{}
	// unconfirmed is a failed call with pending tokens that the cluster may have executed, or nil.
	// The edge goes on retrying it, and the next debit waits for its result.
	unconfirmed *debitCall

	// limit is the budget of one window and left is the remaining budget, both in tokens. resetAt
	// is the end of the window on the cluster clock. All three come from the cluster's latest
	// decision on a debit, and are zero before the first one.
	limit, left int64
	resetAt     time.Time
	// deniedUntil is the time, on the edge's clock, until which the latest denial is repeated
	// without an RPC.
	deniedUntil clock.Nanos
	// windowEndAt is the approximate end, on the edge's clock, of the window in which the latest
	// denial occurred.
	windowEndAt clock.Nanos
}

// Meter returns the meter for the named policy. Repeated calls return the same meter. A new meter
// sends each debit to the cluster; see [Meter.SetBatch].
func (e *Edge) Meter(policy string) *Meter {
	limiter := e.Limiter(policy)
	e.tablesMu.Lock()
	defer e.tablesMu.Unlock()
	if m, ok := e.meters[policy]; ok {
		return m
	}
	m := &Meter{edge: e, policy: policy, keys: make(map[string]*meterKey), err: checkPolicyName(policy)}
	switch {
	case m.err != nil:
		return m
	case len(e.meters) >= maxLimiters:
		m.err = fmt.Errorf("policy %q would be one of more than %d: %w", policy, maxLimiters, ErrTooManyKeys)
		return m
	case e.decider == nil:
		m.err = fmt.Errorf("policy %q: an edge without connections cannot debit: %w", policy, ErrUnsupported)
		return m
	}
	m.limiter = limiter
	e.meters[policy] = m
	return m
}

// SetBatch makes the meter lease blocks of b.Size tokens from the cluster and debit them locally.
// Other processes see a leased block as used. The unused part is returned at Close and, if
// b.ReturnIdle is not 0, when the key has been idle for that long. If neither the block nor the
// remaining budget covers a debit, the edge returns the rest of its block and lets the cluster
// decide the debit. SetBatch returns an error if a field of b is out of range, or if the meter is
// unusable, for example because its policy name is invalid.
//
// A debit may be denied while other processes still hold unused tokens in their blocks. Choose a
// Size that is small relative to the budget, and a ReturnIdle that is short relative to the window.
func (m *Meter) SetBatch(b Batch) error {
	if m.err != nil {
		return m.err
	}
	return m.limiter.SetBatch(b)
}

// maxDenialAge is the longest time for which a meter repeats a denial without an RPC. It is shorter
// than most windows because an operator may raise the budget during a window.
const maxDenialAge = clock.Nanos(time.Second)

// Debit charges n tokens (1 if n <= 0) to a key, which may be a UTF-8 string of any length and is
// not truncated. Call Debit before delivering the tokens, and stop at the first denial.
//
// An error means that the cluster made no decision. If the error is [ErrUnavailable],
// Decision.Allowed follows [Config.Fail]. With every other error, including that of ctx,
// Decision.Allowed is false unless Config.Shadow is set.
//
// A debit is counted once, even if the edge has to send it several times. If no response arrives
// and the fail policy admits the tokens, the edge goes on retrying the debit in the background.
// Tokens can be counted twice only after 30 s without a response. That may cause an
// early denial, but never admits too much.
func (m *Meter) Debit(ctx context.Context, key string, n int64) (Decision, error) {
	n = max(n, 1)
	if err := m.validateDebit(key, n); err != nil {
		return m.errorDecision(nil, n, err)
	}
	key = escrow.KeyOf(key)
	if m.limiter.batch.Load() != nil {
		if k := m.limiter.keys.find(key); k != nil {
			// This is the fast path of debitFromBlock, inlined for speed.
			at := m.edge.now()
			if left, ok := k.spend(at, n); ok {
				return k.decision(at, true, FromCredits, left), nil
			}
		}
		if d, decided, err := m.debitFromBlock(ctx, key, n); decided {
			return d, err
		}
	}
	for {
		m.mu.Lock()
		k, err := m.key(key)
		if err != nil {
			m.mu.Unlock()
			return m.errorDecision(nil, n, err)
		}
		at := m.edge.now()
		switch {
		case at < k.deniedUntil:
			d := k.denial(at)
			m.mu.Unlock()
			return m.applyShadow(d), nil
		case m.edge.unreachable.Load():
			m.mu.Unlock()
			return m.errorDecision(k, n, *m.edge.unreachableErr.Load())
		case k.inFlight != nil:
			done := k.inFlight
			m.mu.Unlock()
			select {
			case <-done:
			case <-ctx.Done():
				m.edge.probeCluster()
				return m.errorDecision(k, n, ctx.Err())
			}
			continue
		case at < m.unreachableUntil:
			m.mu.Unlock()
			return m.errorDecision(k, n, ErrUnavailable)
		}
		return m.debitAtCluster(ctx, key, k, n)
	}
}

// validateDebit returns an error if the arguments of a debit are invalid, or the meter or its edge
// cannot be used.
func (m *Meter) validateDebit(key string, n int64) error {
	switch {
	case m.err != nil:
		return m.err
	case m.edge.stopErr.Load() != nil:
		return *m.edge.stopErr.Load()
	case n > int64(escrow.MaxCredits):
		return fmt.Errorf("n: got %d, want at most %d: %w", n, escrow.MaxCredits, ErrInvalid)
	case !utf8.ValidString(key):
		return fmt.Errorf("key of %d bytes, want UTF-8: %w", len(key), ErrInvalid)
	}
	return nil
}

// meterEvictScan is the number of keys that a full meter examines to find one that it can evict.
const meterEvictScan = 64

// key returns the state of the named key, and creates it if necessary. If the meter is full, it
// evicts a key that has neither pending tokens nor an RPC in flight, and fails with ErrTooManyKeys
// if it finds none. m.mu must be held.
func (m *Meter) key(name string) (*meterKey, error) {
	if k := m.keys[name]; k != nil {
		return k, nil
	}
	if len(m.keys) >= m.edge.cfg.MaxKeys {
		looked := 0
		for old, k := range m.keys {
			if k.pending == 0 && k.inFlight == nil {
				delete(m.keys, old)
				break
			}
			looked++
			if looked >= meterEvictScan {
				break
			}
		}
	}
	if len(m.keys) >= m.edge.cfg.MaxKeys {
		return nil, fmt.Errorf("%d keys are in use: %w", len(m.keys), ErrTooManyKeys)
	}
	k := &meterKey{}
	m.keys[name] = k
	return k, nil
}

// denial returns the Decision that repeats the cluster's latest denial. at is the current time on
// the edge's clock.
func (k *meterKey) denial(at clock.Nanos) Decision {
	left := time.Duration(max(0, k.windowEndAt-at))
	return Decision{Limit: k.limit, ResetAt: k.resetAt, ResetAfter: left, RetryAfter: max(left, time.Millisecond), Source: FromRefusal}
}

// debitAtCluster sends n tokens and the key's pending tokens to the cluster, and returns its
// decision. m.mu must be held, and debitAtCluster unlocks it.
func (m *Meter) debitAtCluster(ctx context.Context, name string, k *meterKey, n int64) (Decision, error) {
	done := make(chan struct{})
	k.inFlight = done
	defer close(done)
	for {
		q := k.unconfirmed // First wait for a call that the cluster may already have counted.
		again := q != nil && m.edge.decider.resume(ctx, &q.item)
		if !again {
			q = m.submitDebit(ctx, name, k.pending, n)
		}
		m.mu.Unlock()
		res, err := m.edge.decider.wait(ctx, &q.item)
		m.mu.Lock()
		if err != nil {
			return m.handleDebitError(k, q, n, err)
		}
		d := res.Decision
		k.unconfirmed = nil
		if d.GetAllowed() {
			k.pending -= min(q.pending, k.pending)
		}
		if again && k.pending+n > 0 {
			// The retry succeeded, so now send the new tokens. Flush may have none to send.
			continue
		}
		k.inFlight = nil
		decision := k.applyDecision(d, q.sent, m.edge.now())
		if res.NoCache {
			k.deniedUntil = 0
		}
		m.mu.Unlock()
		return m.applyShadow(decision), nil
	}
}

// applyDecision records the cluster's decision on a debit that was sent at time sent on the edge's
// clock, and converts it to a Decision. After a denial, pending tokens stay pending and are sent
// again with a later debit.
func (k *meterKey) applyDecision(d *throttlekitv1.Decision, sent, now clock.Nanos) Decision {
	k.limit, k.left, k.resetAt = d.GetLimit(), d.GetRemaining(), time.UnixMilli(d.GetResetAt())
	if d.GetAllowed() {
		return Decision{Allowed: true, Limit: k.limit, Remaining: k.left, Left: k.left, ResetAt: k.resetAt, Source: FromExchange}
	}
	k.left = 0
	k.windowEndAt = sent + clock.Nanos(min(d.GetRetryAfterMs(), int64(escrow.MaxPeriod)))*clock.NanosPerMilli
	k.deniedUntil = min(k.windowEndAt, sent+maxDenialAge)
	denied := k.denial(now)
	denied.Source = FromExchange
	return denied
}

// applyShadow turns a denial into an admission if the edge runs in shadow mode.
func (m *Meter) applyShadow(d Decision) Decision {
	if !d.Allowed && m.edge.cfg.Shadow {
		d.Allowed, d.Shadow = true, true
	}
	return d
}

// errorDecision returns the Decision and the error for a debit of n tokens that failed with err. If
// the fail policy or shadow mode admits the tokens, they are added to k.pending and reported later.
// k is nil if the debit has no key state.
func (m *Meter) errorDecision(k *meterKey, n int64, err error) (Decision, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.errorDecisionLocked(k, n, err)
}

// errorDecisionLocked returns the Decision and the error for a debit of n tokens that failed with
// err, and adds admitted tokens to k.pending unless k is nil. m.mu must be held.
func (m *Meter) errorDecisionLocked(k *meterKey, n int64, err error) (Decision, error) {
	d := Decision{}
	if errors.Is(err, ErrUnavailable) {
		d.Source, d.Allowed = FromFail, m.edge.cfg.Fail == FailOpen
	}
	d = m.applyShadow(d)
	if d.Allowed && k != nil {
		k.pending = min(k.pending+n, int64(escrow.MaxCredits))
	}
	return d, fmt.Errorf("debit under policy %q: %w", abbreviate(m.policy), err)
}

// Remaining estimates how many tokens of a key's budget are left, without contacting the cluster.
// The estimate is the lower of two values: the remaining budget in the latest lease response plus
// the tokens that this edge holds, and the remaining budget in the cluster's latest decision on a
// debit minus the admitted tokens that the cluster has not counted yet. Other processes may have
// used tokens since those responses. known is false before the first response.
//
// Once the window has ended, the estimate starts from the whole budget again. For the second value,
// Remaining compares the window's end on the cluster clock with this machine's wall clock, so an
// offset between those clocks makes that happen early or late.
func (m *Meter) Remaining(key string) (left int64, known bool) {
	key = escrow.KeyOf(key)
	left, known = m.leasedRemaining(key)
	m.mu.Lock()
	defer m.mu.Unlock()
	k := m.keys[key]
	if k == nil || k.resetAt.IsZero() {
		return left, known
	}
	counted := k.left
	if !time.Now().Before(k.resetAt) {
		counted = k.limit
	}
	counted -= k.pending
	if !known || counted < left {
		left = counted
	}
	return max(0, left), true
}

// Flush reports the tokens that the fail policy or shadow mode admitted after an error, so that the
// cluster counts them. If the cluster denies them because the budget is used up, that is not an
// error: they stay pending, and a later debit or Flush sends them again.
func (m *Meter) Flush(ctx context.Context) error {
	m.mu.Lock()
	names := make([]string, 0, len(m.keys))
	for name, k := range m.keys {
		if k.pending > 0 {
			names = append(names, name)
		}
	}
	m.mu.Unlock()
	for _, name := range names {
		if err := m.flush(ctx, name); err != nil {
			return fmt.Errorf("flush %q under policy %q: %w", abbreviate(name), m.policy, err)
		}
	}
	return nil
}

// flush sends the pending tokens of one key to the cluster, after the key's RPC in flight has
// finished.
func (m *Meter) flush(ctx context.Context, name string) error {
	for {
		m.mu.Lock()
		k := m.keys[name]
		switch {
		case k == nil || k.pending == 0:
			m.mu.Unlock()
			return nil
		case k.inFlight != nil:
			done := k.inFlight
			m.mu.Unlock()
			select {
			case <-done:
			case <-ctx.Done():
				return ctx.Err()
			}
		default:
			_, err := m.debitAtCluster(ctx, name, k, 0)
			return err
		}
	}
}
