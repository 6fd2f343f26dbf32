package quota

import (
	"context"
	"errors"
	"slices"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/tkcoord/tkcoord/api/envoyv1"
	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/internal/edgehook"
	"github.com/tkcoord/tkcoord/internal/mutant"
)

const (
	// maxBucketsPerMessage bounds the buckets in one message, so that Envoy can apply the message
	// within Config.DeliveryDelay.
	maxBucketsPerMessage = 512
	// minRequestInterval is the minimum time between two requests for credits for one bucket.
	minRequestInterval = 50 * time.Millisecond
	// maxGrantLatency bounds stream.grantLatency. Credits are requested that much earlier, which
	// matters when grants are slow, as they are in a region.
	maxGrantLatency = 400 * time.Millisecond
	// denyTTL is the TTL of an assignment that denies all requests. If Envoy receives no other
	// assignment in that time, it falls back to its configured behavior.
	denyTTL = 10 * time.Second
)

// reschedule computes when to request credits for b and when to send its next assignment, and
// schedules b's next wakeup.
func (st *stream) reschedule(b *bucket, now instant) {
	b.requestAt, b.sendAt = never, never
	switch {
	case b.resolved == nil, now-b.reportedAt > silentAfter:
	case b.isInShadow():
		if b.outdated || b.reportedAt > b.requestedAt {
			b.requestAt = now
		}
	case b.outdated || now >= b.windowEnd:
		b.requestAt, b.sendAt = now, now
	default:
		o := st.outlook(b, now)
		o.windowEnd = b.windowEnd
		b.sendAt = b.replaceAt(&o, now)
		b.requestAt = b.sendAt
		if b.sendAt < b.windowEnd {
			b.requestAt -= requestLead + st.grantLatency
		}
	}
	b.requestAt = max(b.requestAt, min(b.pausedUntil, max(b.windowEnd, b.requestedAt+minRequestInterval)))
	st.wakeAt(b, min(b.requestAt, b.closesAt(), b.activeAt+idleAfter))
}

func (st *stream) wakeAt(b *bucket, at instant) { st.schedule.Set(&b.heapHandle, at, b) }

// closesAt returns when the bucket's tokens must be replaced by a denial. The denial ends the
// tokens even if they reached Envoy late, and allows the unspent ones to be settled. The result is
// never if the latest assignment had no tokens, and distantPast if the bucket's policy has become
// unusable. The denial of a refused bucket is renewed before it expires.
func (b *bucket) closesAt() instant {
	switch {
	case b.isRefused:
		return b.expires - denyTTL/2
	case b.size == 0, b.isInShadow():
		return never
	case b.resolved == nil:
		return distantPast
	}
	return b.expires
}

// A step is the pending action for one bucket in one message: the target, the grant that was
// received for it, and the assignment to send.
type step struct {
	*bucket
	target
	grant  edgehook.Grant
	tokens int64
	// ttl is the TTL of the assignment, or 0 if no assignment is sent.
	ttl time.Duration
}

// handleDue handles up to maxBucketsPerMessage buckets whose wakeup is due. It abandons idle
// buckets, replaces expired tokens by denials, and assigns new tokens to the other buckets that
// Envoy still reports.
func (st *stream) handleDue(ctx context.Context) error {
	var res envoyv1.QuotaResponse
	var requesting, inShadow []*bucket
	var closing []step
	now, sendAt := st.now(), never
	for n := 0; n < maxBucketsPerMessage && st.schedule.Due(now); n++ {
		switch _, b := st.schedule.Peek(); {
		case now >= b.activeAt+idleAfter:
			res.BucketAction = append(res.BucketAction, &envoyv1.Action{BucketId: b.id, AbandonAction: &envoyv1.Abandon{}})
			st.removeBucket(b)
		case now >= b.closesAt():
			closing = append(closing, step{bucket: b, ttl: denyTTL})
			st.wakeAt(b, never)
		case now-b.reportedAt > silentAfter:
			st.reschedule(b, now)
		case b.isInShadow():
			inShadow = append(inShadow, b)
			st.wakeAt(b, never)
		default:
			requesting, sendAt = append(requesting, b), min(sendAt, b.sendAt)
			st.wakeAt(b, never)
		}
	}
	if err := st.serveInShadow(ctx, inShadow); err != nil {
		return err
	}
	if err := st.send(&res, closing); err != nil || len(requesting) == 0 {
		return err
	}
	return st.requestAndAssign(ctx, requesting, max(now, sendAt), horizon)
}

// assignBeforeDrain assigns each bucket the tokens that it needs until its Envoy reconnects, which
// Envoy does for its next usage report. Any further tokens would be lost, because the next node
// replaces the assignment.
func (st *stream) assignBeforeDrain(ctx context.Context) error {
	now := st.now()
	reconnectAt := now
	var all []*bucket
	for _, b := range st.schedule.All() {
		all = append(all, b)
		reconnectAt = max(reconnectAt, b.reportedAt+reportInterval+requestLead)
	}
	due := slices.DeleteFunc(all, func(b *bucket) bool {
		isSupplied := b.sendAt >= min(reconnectAt, b.windowEnd)
		// A new assignment would lose the unspent tokens, which a scarce budget cannot afford.
		holdsScarceTokens := b.scarce && b.remaining(now) > 0
		return isSupplied || holdsScarceTokens
	})
	for some := range slices.Chunk(due, maxBucketsPerMessage) {
		if err := st.requestAndAssign(ctx, some, st.now(), reconnectAt-now+time.Second); err != nil {
			return err
		}
	}
	return nil
}

// requestAndAssign requests enough credits for buckets to last for about span, waits until sendAt,
// which must be in the near future, and sends the assignments.
func (st *stream) requestAndAssign(ctx context.Context, buckets []*bucket, sendAt instant, span time.Duration) error {
	steps, requests := make([]step, len(buckets)), make([]edgehook.GrantRequest, len(buckets))
	for i, b := range buckets {
		o := st.outlook(b, sendAt)
		w := b.nextTarget(&o, sendAt, span)
		if sendAt-b.activeAt > idleAfter-2*maxTTL {
			// The bucket will soon be abandoned as idle, and the tokens that it has then cannot be
			// settled.
			w.tokens = 1
		}
		steps[i] = step{bucket: b, target: w}
		requests[i] = edgehook.GrantRequest{
			Policy: b.policy, Key: b.key, Want: w.tokens + b.debt, Expect: int64(min(o.localDemand, float64(escrow.MaxCredits))),
		}
	}
	begin := st.now()
	for i, grant := range st.delegator.RequestGrants(ctx, requests) {
		steps[i].grant = grant
		if grant.Err == nil {
			st.recordGrant(buckets[i], &grant)
			sendAt = st.adjustSendTime(&grant, sendAt)
		}
	}
	st.grantLatency = min(max(st.now()-begin, st.grantLatency*7/8), maxGrantLatency)
	time.Sleep(sendAt - st.now())
	now := st.now()
	for i := range steps {
		st.applyGrant(&steps[i], now)
	}
	return st.send(new(envoyv1.QuotaResponse), steps)
}

// adjustSendTime returns when to send the grant's credits: at planned, or slightly earlier if that
// makes the TTL a whole second longer. A slow exchange makes a lease shorter than the schedule
// assumed.
func (st *stream) adjustSendTime(grant *edgehook.Grant, planned instant) instant {
	best := st.ttl(grant, planned-requestLead)
	for st.ttl(grant, planned+timerSlack) < best {
		planned -= time.Millisecond
	}
	return planned
}

// ttl returns the TTL of an assignment that sends the grant's credits at now, or 0 if the grant has
// no credits.
func (st *stream) ttl(grant *edgehook.Grant, now instant) time.Duration {
	if grant.Credits == 0 {
		return 0
	}
	return assignmentTTL(instant(grant.Until), now, st.cfg.DeliveryDelay, grant.Drift)
}

// applyGrant pays the bucket's debt from the step's grant, and decides whether to send the
// remaining credits as tokens. If it does not send them, it returns them, and may send a denial
// instead.
func (st *stream) applyGrant(s *step, now instant) {
	b, grant := s.bucket, &s.grant
	b.requestedAt, b.pausedUntil = now, now+minRequestInterval
	if grant.Err != nil {
		if !errors.Is(grant.Err, edge.ErrUnavailable) && !errors.Is(grant.Err, context.Canceled) {
			st.warnUnassigned(b.policy, grant.Err)
			b.requestedAt, b.pausedUntil = now+time.Second, now+time.Second
		}
		return
	}
	isWithheld := grant.Credits == 0 && grant.Left > 0
	if mayBeInRecall := b.requestedAt-st.grantLatency <= b.recallEnd; isWithheld && mayBeInRecall {
		return // Nothing is granted during a recall. The bucket keeps its assignment, and asks again soon.
	}
	paid := min(b.debt, grant.Credits)
	grant.Handle.Use(paid)
	st.Counts.Uncounted.Add(b.debt - paid)
	b.debt = 0
	tokens, ttl, outdated := grant.Credits-paid, st.ttl(grant, now), b.outdated
	b.windowEnd, b.outdated = instant(grant.Ends), false
	if m := time.Duration(grant.Ends - grant.Until); grant.Credits > 0 && m < time.Second {
		b.margin = max(0, m-(b.windowEnd-now)*3/2000)
	}
	if len(b.live) == 0 {
		// Tokens that another stream assigned also expire before the window ends.
		b.expires = min(b.expires, b.windowEnd-st.cfg.DeliveryDelay-2*timerSlack)
	}
	// Send the tokens only if the current assignment is outdated, or if they are at least as many
	// as the useful tokens that they would replace.
	useful := min(b.remaining(now), b.demand*(b.expires-now).Seconds())
	isWorthSending := outdated || float64(tokens) >= useful
	if isUsable := tokens > 0 && ttl > 0; isUsable && isWorthSending {
		s.tokens, s.ttl = tokens, ttl
		return
	}
	grant.Handle.Return(tokens)
	// Retry later, because other holders may return credits.
	b.pausedUntil = now + min(max((b.windowEnd-now)/10, time.Second-2*requestLead), reportInterval)
	if outdated || b.needsDenial(now) {
		s.ttl = denyTTL
	}
}

// needsDenial reports whether a bucket that gets no new tokens should be sent a denial.
func (b *bucket) needsDenial(now instant) bool {
	if b.size == 0 { // A denial is renewed about 2 s after it was sent, well before it expires.
		return b.expires-now < denyTTL-2*time.Second
	}
	// A denial allows an empty bucket's assignment to be settled.
	return b.tokens == 0 && windowLength(b.resolved) >= minSettledWindow
}

// send adds the assignments of steps to res, sends res unless it is empty, and reschedules the
// steps' buckets.
func (st *stream) send(res *envoyv1.QuotaResponse, steps []step) error {
	for i := range steps {
		s := &steps[i]
		if s.ttl > 0 {
			res.BucketAction = appendAssignment(res.BucketAction, s.id, s.tokens, s.ttl)
		} else if mutant.Active(mutant.BucketResent) && s.size > 0 {
			res.BucketAction = append(res.BucketAction, appendAssignment(nil, s.id, int64(s.size), time.Second)[1])
		}
	}
	before := st.now()
	if len(res.BucketAction) > 0 {
		if err := st.conn.Send(res); err != nil {
			return err
		}
	}
	// NB: the clock is read after Send, because usage reports that arrived while Send blocked do
	// not reflect this message.
	now := st.now()
	for i := range steps {
		s := &steps[i]
		if s.ttl > 0 {
			s.recordAssignment(s.grant.Handle, s.tokens, now)
			s.resetTokens(s.tokens, s.target.due, before, s.ttl)
		}
		if s.tokens > 0 {
			s.tokensEnd = s.expires
			st.Counts.Assigned.Add(s.tokens)
		}
		st.reschedule(s.bucket, now)
	}
	return nil
}

// appendAssignment appends the actions that leave Envoy's bucket with exactly the given number of
// tokens. It puts a blanket denial before the token bucket, because Envoy starts a token bucket
// full only after a blanket rule. A token bucket that directly replaces another one inherits its
// fill level. Requests do not observe the intermediate denial.
func appendAssignment(all []*envoyv1.Action, id *envoyv1.BucketId, tokens int64, ttl time.Duration) []*envoyv1.Action {
	add := func(s *envoyv1.Strategy) {
		all = append(all, &envoyv1.Action{
			BucketId:              id,
			QuotaAssignmentAction: &envoyv1.Assignment{AssignmentTimeToLive: durationpb.New(ttl), RateLimitStrategy: s},
		})
	}
	add(&envoyv1.Strategy{BlanketRule: envoyv1.BlanketRule_BLANKET_RULE_DENY_ALL})
	if tokens > 0 {
		const noRefill = 1_000_000 * time.Second // Envoy requires a refill rate, so use a negligible one.
		add(&envoyv1.Strategy{
			TokenBucket: &envoyv1.TokenBucket{
				MaxTokens:     uint32(tokens),
				TokensPerFill: wrapperspb.UInt32(1),
				FillInterval:  durationpb.New(noRefill),
			},
		})
	}
	return all
}
