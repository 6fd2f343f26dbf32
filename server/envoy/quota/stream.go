package quota

import (
	"context"
	"errors"
	"io"
	"math"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/tkcoord/tkcoord/api/envoyv1"
	"github.com/tkcoord/tkcoord/internal/deadline"
	"github.com/tkcoord/tkcoord/internal/edgehook"
	"github.com/tkcoord/tkcoord/policy"
)

// A Conn is the stream of one Envoy. Both methods must return once its context has ended.
type Conn interface {
	Recv() (*envoyv1.UsageReports, error)
	Send(*envoyv1.QuotaResponse) error
}

const (
	// An Envoy that has not reported a bucket for so long is stopped or cut off, and gets no more tokens.
	silentAfter = reportInterval + 2*time.Second
	// A bucket without requests is abandoned after so long. Its next request is a first one again.
	idleAfter = 10 * time.Minute
	// Bounds of the id of a bucket. Larger ones get nothing.
	maxIDEntries = 30
	maxIDBytes   = 2048
)

// A stream serves one Envoy, in one goroutine.
type stream struct {
	*Service
	conn         Conn
	delegator    edgehook.Delegator
	mayUse       func(policy string) bool
	seenCatalog  *catalog
	buckets      map[string]*bucket
	schedule     deadline.Heap[instant, *bucket] // all buckets, by the time of their next review
	grantLatency time.Duration                   // of recent draws
}

// A bucket is one of an Envoy.
type bucket struct {
	id   *envoyv1.BucketId
	name string // in stream.buckets
	budgetID
	resolved     *policy.Policy // nil while it is unfit
	shared       *budget
	sharedDemand float64 // its part of shared.demand

	account
	forecast
	debt      int64 // requests that were allowed without a token, and are not charged yet
	inherited bool  // the Envoy may still have tokens from another stream
	outdated  bool  // its assignment is of a policy that has changed

	createdAt, reportedAt, activeAt instant
	tokensEnd                       instant         // when the newest tokens expire
	windowEnd                       instant         // of the window, by the newest grant
	margin                          time.Duration   // how much earlier than that grants end, apart from drift: a round trip, and in a region more
	requestedAt                     instant         // when credits were last ordered
	pausedUntil                     instant         // none are ordered before, except for a new window
	requestAt, sendAt               instant         // of the next assignment
	heapHandle                      deadline.Handle // the position in stream.schedule
}

// Serve serves a stream until it or ctx ends, and returns why; nil if the Envoy has closed it. The caller must then
// end the stream. mayUse says which policies this Envoy may use.
func (s *Service) Serve(ctx context.Context, conn Conn, mayUse func(policy string) bool) error {
	defer s.Counts.Streams.Add(-1)
	if s.Counts.Streams.Add(1) > maxStreams {
		return errTooManyStreams
	}
	delegator, err := s.openDelegator()
	if err != nil {
		return err
	}
	st := &stream{Service: s, conn: conn, delegator: delegator, mayUse: mayUse, seenCatalog: s.catalog.Load(), buckets: map[string]*bucket{}}
	in := &inbox{filled: make(chan struct{}, 1)}
	go in.receive(conn, s.now)
	err = st.run(ctx, in)
	for _, b := range st.buckets {
		s.leaveBudget(b)
	}
	if errors.Is(err, io.EOF) {
		return nil
	}
	return err
}

func (st *stream) run(ctx context.Context, in *inbox) (err error) {
	timer := time.NewTimer(idleAfter)
	defer timer.Stop()
	for err == nil {
		if st.seenCatalog.policies == nil {
			return errNotReady
		}
		if st.schedule.Len() > 0 {
			at, _ := st.schedule.Peek()
			timer.Reset(at - st.now())
		}
		select {
		case <-in.filled:
			err = st.handleReports(in)
		case <-timer.C:
			err = st.handleReports(in)
			if err == nil {
				err = st.handleDue(ctx)
			}
		case <-st.seenCatalog.replaced:
			st.seenCatalog = st.catalog.Load()
			for _, b := range st.buckets {
				st.resolvePolicy(b)
			}
		case <-st.draining:
			return errors.Join(errDraining, st.assignBeforeDrain(ctx))
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	return err
}

// handleReports handles the reports that have come. It abandons the buckets that it does not keep, or Envoy would report them for ever, in
// a message that grows until the stream breaks. Small ones stay until they are reported again, so
// that not each of their requests makes them anew.
func (st *stream) handleReports(in *inbox) error {
	messages, ended := in.take()
	var refused []*envoyv1.Action
	for _, m := range messages {
		for _, u := range m.GetBucketQuotaUsages() {
			if !st.applyUsage(u, m.arrived) && len(u.BucketId.GetBucket()) > 0 && (u.TimeElapsed.GetSeconds() > 0 || tooLarge(u.BucketId)) {
				refused = append(refused, &envoyv1.Action{BucketId: u.BucketId, AbandonAction: &envoyv1.Abandon{}})
			}
		}
	}
	for some := range slices.Chunk(refused, maxBucketsPerMessage) {
		if err := st.conn.Send(&envoyv1.QuotaResponse{BucketAction: some}); err != nil {
			return err
		}
	}
	return ended
}

func tooLarge(id *envoyv1.BucketId) bool {
	return len(id.Bucket) > maxIDEntries || proto.Size(id) > maxIDBytes
}

// applyUsage handles the report about one bucket, and reports whether that is kept.
func (st *stream) applyUsage(u *envoyv1.Usage, now instant) (kept bool) {
	allowed, denied := int64(min(u.NumRequestsAllowed, math.MaxUint32)), int64(min(u.NumRequestsDenied, math.MaxUint32))
	elapsed := time.Duration(min(max(u.TimeElapsed.GetSeconds(), 0), 3600)) * time.Second
	st.Counts.Allowed.Add(allowed)
	st.Counts.Denied.Add(denied)
	b := st.bucketOf(u.BucketId, elapsed, now)
	if b == nil || b.resolved == nil {
		st.Counts.Unassigned.Add(1)
	} else if st.cfg.Reported != nil && allowed+denied > 0 {
		st.cfg.Reported(b.resolved, b.key, allowed, denied)
	}
	if b == nil {
		return false
	}
	if b.reportedAt > b.tokensEnd+time.Second {
		st.Counts.Late.Add(allowed)
	}
	if uncovered := b.applyReport(allowed, now); !b.inherited && b.resolved != nil {
		b.debt = min(b.debt+uncovered, math.MaxUint32)
	}
	b.inherited = b.inherited && (len(b.live) == 0 || b.live[0].firstReportAt >= now)
	if b.resolved != nil && windowLength(b.resolved) >= minSettledWindow {
		st.Counts.Settled.Add(b.settle())
	}
	b.observe(allowed, denied, min(max(now-b.reportedAt, elapsed), elapsed+time.Second), now) // elapsed is rounded down
	if b.createdAt == now && b.inherited && b.resolved != nil {
		// It may still have tokens of another stream, which are not replaced by fewer. How many is a guess.
		b.resetTokens(allowed*2/3, now, now, reportInterval)
		b.outdated = b.size == 0
	}
	st.updateDemand(b)
	b.reportedAt = now
	if allowed+denied > 0 {
		b.activeAt = now
	}
	st.reschedule(b, now)
	return true
}

// bucketOf returns the bucket that a report is about, nil if it is refused.
func (st *stream) bucketOf(id *envoyv1.BucketId, elapsed time.Duration, now instant) *bucket {
	if len(id.GetBucket()) == 0 || tooLarge(id) {
		st.warnUnassigned("", errors.New("its id is empty or too long"))
		return nil
	}
	name := entriesOf(id).String()
	b := st.buckets[name]
	if b != nil && elapsed == 0 && (b.inherited || now-b.createdAt > reportInterval) {
		st.removeBucket(b) // it was abandoned while a report was on its way, and now the Envoy has made it anew
		b = nil
	}
	switch {
	case b != nil:
		return b
	case !st.mayUse(string(id.Bucket["policy"])):
		st.warnUnassigned(string(id.Bucket["policy"]), errors.New("this Envoy may not use the policy"))
		return nil
	case st.Counts.Buckets.Load() >= int64(st.cfg.Edge.MaxKeys), len(st.buckets) >= st.cfg.Edge.MaxKeys/2:
		st.warnUnassigned("", errors.New("there are too many buckets: take RLS for limits with many keys"))
		return nil
	}
	b = &bucket{
		id: &envoyv1.BucketId{Bucket: id.Bucket}, name: name, budgetID: budgetOf(id), inherited: elapsed > 0,
		createdAt: now, reportedAt: now, activeAt: now, tokensEnd: never, requestedAt: distantPast, pausedUntil: distantPast, windowEnd: now,
	}
	if b.inherited {
		b.reportedAt -= reportInterval
	}
	b.shared, b.countedAt, b.expires = st.joinBudget(b.budgetID), now, now
	st.buckets[name] = b
	st.wakeAt(b, 0)
	st.resolvePolicy(b)
	return b
}

func (st *stream) removeBucket(b *bucket) {
	st.schedule.Remove(&b.heapHandle)
	delete(st.buckets, b.name)
	st.leaveBudget(b)
}

// resolvePolicy finds the policy of a bucket. If that has changed, its assignment is replaced at once.
func (st *stream) resolvePolicy(b *bucket) {
	p := st.seenCatalog.policies[b.policy]
	if err := checkAssignable(p); err != nil {
		st.warnUnassigned(b.policy, err)
		p = nil
	}
	same := p == b.resolved || p != nil && b.resolved != nil && *p == *b.resolved
	b.resolved = p
	if !same {
		b.outdated, b.pausedUntil = true, distantPast
		st.reschedule(b, st.now())
	}
}

func (st *stream) warnUnassigned(policy string, why error) {
	st.unassignedLog.Do(func() {
		st.cfg.Edge.Logger.Warn("a bucket of an Envoy gets no assignment", "policy", policy, "err", why)
	})
}
