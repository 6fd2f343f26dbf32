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

// A Meter limits what becomes known only while it is produced, such as the
// tokens of a streamed answer. All processes share the budget (policies
// tokenBudget and fleetBudget of the ThrottleKit contract). A debit is admitted
// if any budget was left before it, and then counted in full. The next one is
// denied. So all processes together exceed the budget of a window by less than
// one debit.
//
// Without a Batch each debit is a question to the cluster. With one, an edge is
// lent blocks of tokens and debits those by itself, see SetBatch. The bound is
// the same.
//
// Safe for concurrent use.
type Meter struct {
	edge    *Edge
	policy  string
	limiter *Limiter // holds the blocks
	err     error    // why all debits fail, for example a policy name that is too long

	mu               sync.Mutex // guards the rest, and all keys
	keys             map[string]*meterKey
	unreachableUntil clock.Nanos // reading until which the coordinator counts as away
}

// meterKey is one key of a meter, as the cluster last decided about it.
type meterKey struct {
	pending     int64         // tokens that the fail policy admitted and the cluster has not counted yet
	inFlight    chan struct{} // closed when the question under way is answered; nil if there is none
	unconfirmed *debitCall    // a question without an answer of which some tokens are pending

	// From the newest answer; zero while there is none.
	limit, left int64
	resetAt     time.Time
	deniedUntil clock.Nanos // a denial is repeated until then
	windowEndAt clock.Nanos // when the window ends that the denial was for
}

// Meter returns the meter of a policy, the same one at each call. At first it has no Batch.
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
	case e.call == nil:
		m.err = fmt.Errorf("policy %q: an edge without connections has no way to debit: %w", policy, ErrUnsupported)
		return m
	}
	m.limiter = limiter
	e.meters[policy] = m
	return m
}

// SetBatch makes the meter debit from blocks of b.Size tokens, which the cluster lends to this
// edge. They count as used from then on, for all others; what is not debited goes back when the
// key is idle for b.ReturnIdle, and at Close. When neither the block nor the budget has enough for
// a debit, the edge gives back the rest of its block, and the cluster decides. It fails if a field
// is out of range.
//
// While others hold blocks, a debit may be denied although these are not used up. So choose a Size
// that is small beside the budget, and a ReturnIdle that is short beside the window.
func (m *Meter) SetBatch(b Batch) error {
	if m.err != nil {
		return m.err
	}
	return m.limiter.SetBatch(b)
}

// maxDenialAge is the longest time for which a denial is repeated without asking.
// A budget may be raised during its window.
const maxDenialAge = clock.Nanos(time.Second)

// Debit counts n tokens (1 if n <= 0) of a key, which is UTF-8 of any length and kept
// whole. Call it before you pass the tokens on, and stop at the first denial.
//
// An error means that there is no decision of the cluster. Decision.Allowed
// then follows the fail policy with ErrUnavailable, and is false with every
// other error, including that of ctx. See Config.Fail.
//
// A debit is counted once, even if it has to be sent several times: it has an
// idempotency key. If no answer arrives and its tokens were admitted, it is
// sent again with the next debit of the key. Only after 30 s without an answer
// tokens may be counted twice. That can deny too early, and never admits too
// much.
func (m *Meter) Debit(ctx context.Context, key string, n int64) (Decision, error) {
	n = max(n, 1)
	if err := m.validateDebit(key, n); err != nil {
		return m.errorDecision(nil, n, err)
	}
	if m.limiter.batch.Load() != nil {
		if k := m.limiter.keys.find(m.edge.keyOf(key)); k != nil { // as debitFromBlock does, and sooner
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
			flight := k.inFlight
			m.mu.Unlock()
			select {
			case <-flight:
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

// validateDebit returns an error if a debit cannot be made.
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

// maxEvict bounds the search for a key that can be forgotten.
const maxEvict = 64

// key returns a key, and adds it if it is new. If there are too many keys, it
// replaces one without pending tokens, about which the cluster knows all.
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
			if looked >= maxEvict {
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

// denial returns the denial of the newest answer again.
func (k *meterKey) denial(at clock.Nanos) Decision {
	left := time.Duration(max(0, k.windowEndAt-at))
	return Decision{Limit: k.limit, ResetAt: k.resetAt, ResetAfter: left, RetryAfter: max(left, time.Millisecond), Source: FromRefusal}
}

// debitAtCluster sends n tokens and all pending ones to the cluster. Call it with mu
// held; it unlocks it.
func (m *Meter) debitAtCluster(ctx context.Context, name string, k *meterKey, n int64) (Decision, error) {
	flight := make(chan struct{})
	k.inFlight = flight
	defer close(flight)
	for {
		q := k.unconfirmed // what may have been counted comes first
		if q != nil && m.edge.now()-q.sent >= debitRetryPeriod {
			q = nil
		}
		again := q != nil
		if !again {
			q = m.newDebitCall(name, k.pending, n)
		}
		m.mu.Unlock()
		d, err := m.sendDebit(ctx, q)
		m.mu.Lock()
		if err != nil {
			return m.handleDebitError(k, q, n, err)
		}
		k.unconfirmed = nil
		if d.GetAllowed() {
			k.pending -= min(q.pending, k.pending)
		}
		if again && k.pending+n > 0 { // else Flush is done
			continue
		}
		k.inFlight = nil
		answer := k.applyDecision(d, q.sent, m.edge.now())
		m.mu.Unlock()
		return m.applyShadow(answer), nil
	}
}

// applyDecision handles the answer to a question that was sent at the reading sent.
// After a denial pending tokens stay pending, for the next window.
func (k *meterKey) applyDecision(d *throttlekitv1.Decision, sent, now clock.Nanos) Decision {
	k.limit, k.left, k.resetAt = d.GetLimit(), d.GetRemaining(), time.UnixMilli(d.GetResetAt())
	if d.GetAllowed() {
		return Decision{Allowed: true, Limit: k.limit, Remaining: k.left, Left: k.left, ResetAt: k.resetAt, Source: FromExchange}
	}
	k.left = 0
	k.windowEndAt = sent + clock.Nanos(min(d.GetRetryAfterMs(), int64(escrow.MaxPeriod)))*clock.NanosPerMilli
	k.deniedUntil = min(k.windowEndAt, sent+maxDenialAge)
	answer := k.denial(now)
	answer.Source = FromExchange
	return answer
}

// applyShadow admits a denied debit if the edge runs in shadow mode.
func (m *Meter) applyShadow(d Decision) Decision {
	if !d.Allowed && m.edge.cfg.Shadow {
		d.Allowed, d.Shadow = true, true
	}
	return d
}

// errorDecision returns the decision for an error. Tokens that are admitted are
// counted later; k is nil if there is no key to count them for.
func (m *Meter) errorDecision(k *meterKey, n int64, err error) (Decision, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.errorDecisionLocked(k, n, err)
}

// errorDecisionLocked is errorDecision with mu held.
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

// Remaining returns how many tokens are left of a key's budget, as far as this
// process knows, without asking the cluster. It is the lowest value in the newest answers. It includes
// the tokens that this edge holds, minus the pending tokens. After the window has ended by the wall
// clock, it is the whole budget. Other processes may have used some since. known is false before the
// first answer.
func (m *Meter) Remaining(key string) (left int64, known bool) {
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

// Flush sends the tokens that the fail policy admitted to the cluster, which counts them. Those
// that it denies stay pending until the next window.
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

func (m *Meter) flush(ctx context.Context, name string) error {
	for {
		m.mu.Lock()
		k := m.keys[name]
		switch {
		case k == nil || k.pending == 0:
			m.mu.Unlock()
			return nil
		case k.inFlight != nil:
			flight := k.inFlight
			m.mu.Unlock()
			select {
			case <-flight:
			case <-ctx.Done():
				return ctx.Err()
			}
		default:
			_, err := m.debitAtCluster(ctx, name, k, 0)
			return err
		}
	}
}
