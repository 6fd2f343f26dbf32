package strategy

import (
	"math"

	"github.com/tkcoord/tkcoord/clock"
)

// MaxCost is the highest cost of one request: 2^53-1, up to which a float64 represents every
// integer exactly.
const MaxCost = 1<<53 - 1

// A Decision is the outcome of one request. The ThrottleKit contract computes its numbers as
// doubles. Here they are truncated towards zero and clamped to the range of int64.
//
// A new field must be converted wherever a decision changes its form: in the stored responses of package fsm, in the message
// throttlekit.v1.Decision and fsm/wire, in server/httpapi/jsonv1, in edge.Decision, and back from that in server/nodelease and the CLI.
// Each of those packages has a test named DropsNoField that fails until it is. The zero Decision stands for "not decided here".
type Decision struct {
	Allowed bool
	// Reason says why the request was refused. It is ReasonNone if the policy admitted the request.
	Reason Reason
	// Overflow is true if the key has no state of its own because its policy has reached the maximum
	// number of keys, so that the policy's sketch or its setting onMaxKeys decided. Only the state
	// machine sets it.
	Overflow bool
	// Unenforced is true if the decision describes a limit that is in shadow mode; see AdmitInShadow.
	Unenforced bool
	// RemainingIsEstimate is true if Remaining is not exact, usually because it includes leased credits that their
	// holders may have spent. A Strategy never sets it.
	RemainingIsEstimate bool
	// Fallback is true if the decision is that of the policy's fallback, in a region that is cut off. Only the state machine sets it.
	Fallback bool
	// Delay is how many ms an admitted request must wait before it proceeds. It is 0 except under
	// Leaky.
	Delay int32
	Limit int64 // the value of Strategy.Limit
	// Remaining is how many further requests of cost 1 would be admitted now. Under GCRA and Leaky,
	// a rounding error can hold back the last of them until the next ms.
	Remaining int64
	// ResetAt is when the key's full limit is available again or its window ends, in Unix ms. It is 0
	// for a prepaid balance, which never resets.
	ResetAt int64
	// RetryAfter is how many ms to wait before retrying. With ReasonLimit, it is the shortest wait
	// after which the same request is admitted, if nothing else uses the key. It is 0 if the request
	// was allowed, and if waiting does not help; see Reason.WaitingNeverHelps.
	RetryAfter int64
	// FromBalance is how much of the cost a prepaid balance has paid in place of the policy's limit. Only the state machine sets it.
	FromBalance int64
	// ChargedAt is when the cost was counted, in Unix ms. A refund names the charge by it. It is 0 if there is nothing to refund: if
	// the cost was not counted, or only by a fallback. A Strategy never sets it.
	ChargedAt int64
	// Contract says how the numbers of the ThrottleKit contract differ from the true numbers above.
	Contract Deviation
	// Window names the further window of a policy that a denial describes. It is empty for the policy's own
	// limit, for a block and for an admission. Only the state machine sets it.
	Window string
}

// A Deviation is the error of the ThrottleKit contract's formulas in one Decision: the contract's
// value minus the true value. Only the frozen fields of the API throttlekit.v1 include the error.
type Deviation struct{ Remaining, RetryAfter int64 }

// ContractRemaining returns Remaining as the ThrottleKit contract computes it.
func (d *Decision) ContractRemaining() int64 { return max(0, d.Remaining+d.Contract.Remaining) }

// ContractRetryAfter returns RetryAfter as the ThrottleKit contract computes it.
func (d *Decision) ContractRetryAfter() int64 { return max(0, d.RetryAfter+d.Contract.RetryAfter) }

// CorrectRemaining sets Remaining to its true value, and leaves ContractRemaining unchanged.
func (d *Decision) CorrectRemaining(units int64) {
	d.Remaining, d.Contract.Remaining = units, d.ContractRemaining()-units
}

// CorrectRetryAfter sets RetryAfter to its true value, in ms, and leaves ContractRetryAfter unchanged.
func (d *Decision) CorrectRetryAfter(ms int64) {
	d.RetryAfter, d.Contract.RetryAfter = ms, d.ContractRetryAfter()-ms
}

// MarkTooLarge gives a denial ReasonTooLarge, and removes its retry time. ContractRetryAfter keeps
// that time, because the contract has no way to say that waiting does not help.
func (d *Decision) MarkTooLarge() {
	d.Reason = ReasonTooLarge
	d.CorrectRetryAfter(0)
}

// A Forecast describes how much a key can spend now, and when it can spend more.
type Forecast struct {
	// SpendableNow is how many requests of the given cost would be admitted now.
	SpendableNow int64
	// NextReplenishAt is when at least one more unit becomes available, in Unix ms. If the limit or
	// the burst has a fraction, the contract's formula may give an instant after FullAt.
	NextReplenishAt int64
	// FullAt is when the full limit is available again, in Unix ms.
	FullAt int64
}

// A Strategy is a rate-limiting algorithm with fixed parameters. It serves any number of keys, and
// the usage of each key is kept in a separate State. A Strategy is safe for concurrent use; a State
// is not. To check several keys, call Check for each with the same now. A key that appears twice is
// charged twice.
//
// Instants are Unix ms, and are clamped to [0, clock.MaxInstant]. A cost must be in (0, MaxCost].
// Given an invalid cost, Check and Test deny with a ResetAt of 0, which no other decision has,
// and Forecast reports that nothing can be spent.
//
// A key that was never used has a cold state. A state that has expired, or that a different kind of
// strategy wrote, is treated as cold. GCRA, TokenBucket and Leaky are one kind in this sense. A
// state that the same kind of strategy wrote with different parameters has the same units in use;
// see resize.go.
//
// The cluster clock never goes backwards. If now is nevertheless earlier than a state's latest
// admission, no strategy admits more than it would have at the time of that admission.
type Strategy interface {
	Name() Name
	// Limit returns the limit that decisions report: Burst for GCRA and TokenBucket, the
	// size of the queue for Leaky, and Limit for the other strategies.
	Limit() float64
	// Window returns the duration, in ms, to which Limit applies. That is Period, or the time that
	// a TokenBucket takes to fill or a full Leaky queue takes to drain. It is 0 for a calendar
	// window.
	Window() float64
	// Check admits or denies a request with the given cost. A cost equal to all that remains is
	// admitted, and a cost above the limit is always denied. A denial does not change the state.
	Check(s *State, now int64, cost float64) Decision
	// Consume counts a cost that was already spent, even if Check would deny it. The key is then in
	// debt, and is denied until the debt has left the window or was paid off at the strategy's
	// rate. Rate-based strategies cap the debt at what they pay off within an hour or within
	// Window, whichever is longer. The cost must be in (0, MaxCost].
	Consume(s *State, now int64, cost float64)
	// Test returns what Check would return, without changing the state.
	Test(s *State, now int64, cost float64) Decision
	// Peek reports whether a cost of 1 would be admitted, without changing the state. Remaining is
	// the number of units that are left now.
	Peek(s *State, now int64) Decision
	// Forecast reports how many requests of the given cost could be admitted now, and when more can
	// be, without changing the state.
	Forecast(s *State, now int64, cost float64) Forecast
}

// New returns the strategy that p describes, or the error from Params.Validate.
func New(p Params) (Strategy, error) {
	if err := p.Validate(); err != nil {
		return nil, err
	}
	if p.Name == FixedWindow {
		return newWindow(p), nil
	}
	return new(Builder).Build(p), nil
}

// A Builder builds strategies without allocating. The zero value is ready to use.
type Builder struct {
	gcra   gcra
	fast   fastGCRA
	bucket tokenBucket
	shaper shaper
	ring   ring
	log    windowLog
}

// Build returns the strategy that p describes, which is valid until the next call of Build. p must
// be valid, and must not have fixed windows.
func (b *Builder) Build(p Params) Strategy {
	switch {
	case p.Name == GCRA && p.Period/p.Limit < resolution:
		b.fast = newFastGCRA(p)
		return &b.fast
	case p.Name == GCRA:
		b.gcra = newGCRA(p)
		return &b.gcra
	case p.Name == TokenBucket:
		b.bucket = newTokenBucket(p)
		return &b.bucket
	case p.Name == Leaky:
		b.shaper = newShaper(p)
		return &b.shaper
	case p.Name == SlidingWindowLog:
		b.log = newWindowLog(p)
		return &b.log
	}
	b.ring = newRing(p)
	return &b.ring
}

// validCost reports whether cost is in (0, MaxCost]. It is false for NaN.
func validCost(cost float64) bool { return cost > 0 && cost <= MaxCost }

// clampInstant clamps now to [0, clock.MaxInstant], the range in which the arithmetic matches the
// ThrottleKit contract.
func clampInstant(now int64) int64 { return min(max(now, 0), int64(clock.MaxInstant)) }

// toInt64 truncates x towards zero and clamps it to the range of int64. A plain conversion will not
// do, because Go leaves the result for out-of-range values to the implementation.
func toInt64(x float64) int64 {
	switch {
	case x >= 1<<63:
		return math.MaxInt64
	case x >= -1<<63:
		return int64(x)
	case x < 0:
		return math.MinInt64
	}
	return 0 // NaN
}

// wholeUnits returns max(0, ⌊x⌋).
func wholeUnits(x float64) int64 { return toInt64(max(0, x)) }

// ceil is ⌈x⌉.
func ceil(x float64) int64 { return toInt64(math.Ceil(x)) }
