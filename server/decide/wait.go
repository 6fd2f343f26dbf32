package decide

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
	"github.com/tkcoord/tkcoord/server/admission"
	"github.com/tkcoord/tkcoord/transport"
)

// A request that does not fit can wait in a queue at the leader of the cluster that has denied it, and is charged only at its turn.
// This file has the steps at the node that has received the request; package queue has those at the leader.

const (
	// maxLead is how long before its turn a leaky bucket charges a request. All commands of a log entry have the same time,
	// so without a lead, a bucket would admit one request for each commit.
	maxLead = 50 * time.Millisecond
	// pacedTurn is for how long a turn is good under a leaky bucket, whose purpose is the spacing of requests. plainTurn is the
	// same under the strategies that admit bursts.
	pacedTurn, plainTurn = 75 * time.Millisecond, time.Second
	// endless stands for a wait without an end. Adding it to the current time does not overflow.
	endless = 100 * 365 * 24 * time.Hour
)

// WaitOptions has the fields wait_ms, poll_ms and arrival_us of tkcoordv1.ChargeRequest. With the zero value, a request waits only
// under a leaky bucket, and only within its call.
type WaitOptions struct {
	WaitMs, PollMs *int64
	Arrival        int64
}

// Queueing says how a request waits for its turn.
type Queueing struct {
	// Deadline is when the request is denied at the latest. PollEnd is when the current call ends although the request still
	// waits. It is no later than Deadline.
	Deadline, PollEnd time.Time
	// Arrival is the request's stamp, in Unix µs on a leader's wall clock. It is 0 until a leader has seen the request.
	Arrival int64
	// IsDefault is true if the request waits only because it has a leaky bucket. Its caller may be a proxy that
	// admits a request after an error, so whatever ends the wait is a denial.
	IsDefault bool
	// Withdraws is true if the caller has left. The request then gets its stored response, or else a denial.
	Withdraws bool
}

// A Turn is the part of a Result that only a request with Request.Queueing or fsm.Charge.Lead has.
type Turn struct {
	// IsQueued is true if the request keeps its place for a short time, although its decision is a denial.
	IsQueued bool
	// Arrival is the value of Queueing.Arrival for further calls.
	Arrival int64
	// DecidedAt is when the request was decided, on this node's clock. The Delay of a decision counts from then.
	DecidedAt time.Time
}

// CanOutwait reports whether the denial d may end before the deadline.
func (w *Queueing) CanOutwait(d *strategy.Decision) bool {
	left := time.Until(w.Deadline)
	return left > 0 && (MayEndAnyTime(d) || d.Wait() <= left.Milliseconds())
}

// MayEndAnyTime reports whether the retry time of the denial d only says when to ask again whether a recall or a settlement has made room.
func MayEndAnyTime(d *strategy.Decision) bool {
	reason := strategy.PropertiesOf(d.Reason)
	return (reason.HeldElsewhere || reason.NeverCached) && d.Wait() <= strategy.MaxPendingRetry
}

// mayOutwait reports whether q waits, and the denial with the given decisions may end in time.
func (q *request) mayOutwait(decisions []strategy.Decision) bool {
	return q.Queueing != nil && q.Queueing.CanOutwait(&decisions[q.Join(decisions).Binding])
}

// asksToWait reports whether the caller of q has chosen to wait.
func (q *request) asksToWait() bool { return q.Queueing != nil && !q.Queueing.IsDefault }

// asksToWait reports whether the client has chosen a positive wait.
func (o *WaitOptions) asksToWait() bool { return o.WaitMs != nil && *o.WaitMs > 0 }

// validate reports the first field that is out of range.
func (o *WaitOptions) validate() error {
	maxPollMs := tkcoordv1.MaxPoll.Milliseconds()
	switch {
	case o.WaitMs != nil && *o.WaitMs < 0:
		return &fsm.FieldError{Field: "wait_ms", Value: fmt.Sprint(*o.WaitMs), Want: "at least 0"}
	case o.PollMs != nil && (*o.PollMs < 0 || *o.PollMs > maxPollMs):
		return &fsm.FieldError{Field: "poll_ms", Value: fmt.Sprint(*o.PollMs), Want: fmt.Sprint("0 to ", maxPollMs)}
	case o.Arrival < 0, o.Arrival > 0 && o.WaitMs == nil:
		return &fsm.FieldError{Field: "arrival_us", Value: fmt.Sprint(o.Arrival), Want: "that of an earlier response, with wait_ms"}
	}
	return nil
}

// planWait sets q.Queueing and q.Lead for a client's request that has arrived at now. It fails if the request asks for a wait
// that is not possible.
func (q *request) planWait(ctx context.Context, now time.Time) error {
	o := &q.Waiting
	if err := o.validate(); err != nil || q.ChargesInAdvance {
		return err
	}
	wait, isPaced := q.findLeakyBucket()
	isDefault := o.WaitMs == nil
	if isDefault && !isPaced {
		return nil
	}
	poll := min(tkcoordv1.MaxPoll, timeForCall(ctx, now))
	switch {
	case !isDefault:
		wait = time.Duration(min(*o.WaitMs, endless.Milliseconds())) * time.Millisecond
	case o.PollMs == nil: // The caller does not repeat its call.
		wait = min(wait, poll)
	}
	wait = min(wait, timeBefore(q.Deadline, now))
	if isPaced {
		q.Lead = max(1, min(maxLead, wait, poll).Milliseconds())
	}
	if wait == 0 && o.Arrival == 0 {
		return nil
	}
	if obstacle := q.findObstacleToWaiting(); obstacle != "" {
		if isDefault {
			return nil
		}
		return &fsm.FieldError{Field: "wait_ms", Value: fmt.Sprint(*o.WaitMs), Want: "none, because " + obstacle + " cannot wait"}
	}
	lead := time.Duration(q.Lead) * time.Millisecond
	poll = min(poll, wait) - lead
	if o.PollMs != nil {
		poll = min(poll, time.Duration(*o.PollMs)*time.Millisecond)
	}
	q.Queueing = &Queueing{
		Deadline: now.Add(wait - lead), PollEnd: now.Add(poll), Arrival: o.Arrival, IsDefault: isDefault, Withdraws: wait == 0,
	}
	q.arrivedAt, q.Credits = now, NoCredits
	if !isDefault { // Failing open would release all waiting requests at once.
		q.FailMode, q.AsksToWait = ReturnError, true
	}
	return nil
}

// findLeakyBucket reports whether a leaky bucket may make q wait, and returns the longest maxDelay of those that this node knows.
func (q *request) findLeakyBucket() (maxDelay time.Duration, isPaced bool) {
	if q.Mode == fsm.ModeTest {
		return 0, false
	}
	if !q.isKnown {
		return maxLead, true
	}
	for i, p := range q.policies {
		rate := &p.Rate
		if q.mayUseFallback(i) {
			rate = &p.Fallback.Rate
		}
		if mayWait := !q.isInShadow(i) && !q.isIncurred(i); mayWait && rate.Name == policy.LeakyBucket {
			maxDelay, isPaced = max(maxDelay, time.Duration(rate.MaxDelay)*time.Millisecond), true
		}
	}
	return maxDelay, isPaced
}

// findObstacleToWaiting describes q if such a request cannot wait, and otherwise returns "".
func (q *request) findObstacleToWaiting() string {
	// The parts that Decider.decide splits off need not wait. They would be charged again if the client repeated its call.
	isOnlyCall := q.Waiting == WaitOptions{}
	if groups := q.groupByIndependentShadow(); groups != nil && isOnlyCall {
		q = q.subset(groups[0])
	}
	if groups := q.groupByIncurred(); groups != nil && isOnlyCall {
		q = q.subset(groups[1])
	}
	switch {
	case q.Mode != fsm.ModeAll:
		return "a test or a list of independent parts"
	case q.some(q.owesCost):
		return "an incurred cost"
	case q.isMixed():
		return "a stack with policies of both this region and the root"
	}
	return ""
}

// timeForCall is timeBefore for the deadline of ctx.
func timeForCall(ctx context.Context, now time.Time) time.Duration {
	deadline, _ := ctx.Deadline()
	return timeBefore(deadline, now)
}

// timeBefore returns for how long a request may wait from now if its response must arrive before deadline, which may be zero. A
// quarter of the time, and at most 500 ms, is left for deciding and responding.
func timeBefore(deadline, now time.Time) time.Duration {
	if deadline.IsZero() {
		return endless
	}
	left := deadline.Sub(now)
	return max(time.Millisecond, left-min(left/4, 500*time.Millisecond))
}

// pollLeader waits for the turn of q in this cluster, and for a recall that the turn has begun.
func (d *Decider) pollLeader(ctx context.Context, q *request) (Result, error) {
	res, err := d.send(ctx, q, d.node.AwaitTurn)
	if err == nil && res.Wait != nil {
		return d.awaitRecallOrRenewal(ctx, q, res)
	}
	return res, err
}

// forwardAndWait is like forward. The first attempt at a request that waits by default is not held at the parent, because this
// node must know whether the request is queued before it may fail open.
func (d *Decider) forwardAndWait(ctx context.Context, q *request) (Result, error) {
	w := q.Queueing
	if w == nil || !w.IsDefault {
		return d.forward(ctx, q)
	}
	pollEnd := w.PollEnd
	w.PollEnd = time.Now()
	res, err := d.forward(ctx, q)
	w.PollEnd = pollEnd
	if err != nil || !res.Turn.IsQueued {
		return res, err
	}
	return q.awaitTurn(ctx, res, d.forward)
}

// awaitTurn takes res, a result of q that is queued, and calls poll until q is decided or its call must end.
func (q *request) awaitTurn(ctx context.Context, res Result, poll func(context.Context, *request) (Result, error)) (Result, error) {
	w := q.Queueing
	w.Arrival = res.Turn.Arrival
	if q.Once == (Once{}) { // The call must be repeatable in order to outlast its leader.
		q.Once = Once{Key: rand.Text(), IsOptional: true}
	}
	q.Once.IsRetry = q.Once.IsRetry || q.Once.IsRequestID // Each poll may follow one that was admitted.
	for res.Turn.IsQueued && time.Now().Before(w.PollEnd) {
		next, err := poll(ctx, q)
		mayFailOpen := IsUndecided(err) || errors.Is(err, transport.ErrOverloaded)
		switch {
		case err == nil:
			res = next
		case w.IsDefault && mayFailOpen:
			res.Turn.IsQueued = false
		default:
			return Result{}, err
		}
	}
	return res, nil
}

// longestDelay returns the time from the decision in res until the turn for which the node must hold the response.
func (q *request) longestDelay(res *Result) (delay time.Duration) {
	for i := range res.Decisions {
		if !q.ChargesInAdvance && !q.isIncurred(i) {
			delay = max(delay, time.Duration(res.Decisions[i].Delay)*time.Millisecond)
		}
	}
	return delay
}

// finishWait holds res until the request's turn if a leaky bucket has charged the request ahead of it, and sets res.WaitStatus.
func (q *request) finishWait(ctx context.Context, res *Result) error {
	delay := q.longestDelay(res)
	if delay == 0 && q.Queueing == nil {
		return nil
	}
	if res.Turn.DecidedAt.IsZero() { // The policy has only just become a leaky bucket, or no log has decided.
		res.Turn.DecidedAt = time.Now()
	}
	turn := res.Turn.DecidedAt.Add(delay)
	if delay > 0 {
		admission.Yield(ctx)
		select {
		case <-time.After(time.Until(turn)):
		case <-ctx.Done():
			return fmt.Errorf("%w: the call has ended just before its turn: %w", transport.ErrOutcomeUnknown, ctx.Err())
		}
	}
	for i := range res.Decisions {
		if !q.isIncurred(i) {
			res.Decisions[i].Delay = 0
		}
	}
	if q.Queueing != nil && q.Queueing.IsDefault {
		q.shortenRetryTimes(res)
	}
	if q.Queueing != nil && q.Waiting != (WaitOptions{}) {
		res.WaitStatus = q.describeWait(res, turn)
	}
	return nil
}

// shortenRetryTimes subtracts the default wait from the retry times in res, because a retry may wait for that long too.
func (q *request) shortenRetryTimes(res *Result) {
	wait := q.Queueing.Deadline.Sub(q.arrivedAt).Milliseconds()
	if res.Decisions[q.Join(res.Decisions).Binding].RetryAfter <= wait {
		return
	}
	res.Decisions = slices.Clone(res.Decisions) // They may come from the cache of denials.
	for i := range res.Decisions {
		if d := &res.Decisions[i]; d.RetryAfter > 0 && !strategy.PropertiesOf(d.Reason).IsBlock {
			d.RetryAfter = max(1, d.RetryAfter-wait)
		}
	}
}

// describeWait returns the Result.WaitStatus of a request whose turn, if it is admitted, has begun at the given time.
func (q *request) describeWait(res *Result, turn time.Time) *tkcoordv1.WaitStatus {
	s := &tkcoordv1.WaitStatus{
		Queued: res.Turn.IsQueued, ArrivalUs: res.Turn.Arrival,
		ReceivedAtMs: q.arrivedAt.UnixMilli(), RespondedAtMs: time.Now().UnixMilli(),
	}
	switch {
	case s.Queued:
		s.WaitMs = max(1, time.Until(q.Queueing.Deadline).Milliseconds()+q.Lead)
	case !q.admits(res.Decisions) || !q.hasShortTurn():
	case q.Lead > 0:
		s.ProceedByMs = turn.Add(pacedTurn).UnixMilli()
	default:
		s.ProceedByMs = turn.Add(plainTurn).UnixMilli()
	}
	return s
}

// hasShortTurn reports whether a caller that learns of its turn late should wait again. That is a second charge unless the caller
// undoes the first, which needs a request ID. Without one, it must not happen under the policies that stand for money.
func (q *request) hasShortTurn() bool {
	if !q.isKnown || !q.asksToWait() {
		return false
	}
	isPaid := func(i int) bool { return q.policies[i].IsPaid() }
	return (q.Once.IsRequestID || !q.some(isPaid)) && !q.every(q.isInShadow)
}
