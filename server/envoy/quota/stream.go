package quota

import (
	"context"
	"errors"
	"fmt"
	"io"
	"math"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/tkcoord/tkcoord/api/envoyv1"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/internal/bound"
	"github.com/tkcoord/tkcoord/internal/deadline"
	"github.com/tkcoord/tkcoord/internal/edgehook"
	"github.com/tkcoord/tkcoord/internal/policy"
)

// A Conn is the RLQS stream of one Envoy. Both methods must return once the stream's context has
// ended.
type Conn interface {
	Recv() (*envoyv1.UsageReports, error)
	Send(*envoyv1.QuotaResponse) error
}

const (
	// silentAfter is how long Envoy may omit a bucket from its usage reports before the bucket gets
	// no more tokens. Such an Envoy is assumed to be stopped or unreachable.
	silentAfter = reportInterval + 2*time.Second
	// idleAfter is how long a bucket may have no requests before the node abandons it. Envoy treats
	// the next request as the first request of a new bucket.
	idleAfter = 10 * time.Minute
	// maxIDEntries and maxIDBytes bound the size of a bucket ID. Buckets with larger IDs get no
	// assignments.
	maxIDEntries = 30
	maxIDBytes   = 2048
)

// A stream holds the state of one Envoy's RLQS stream. A single goroutine owns it.
type stream struct {
	*Service
	conn      Conn
	delegator edgehook.Delegator
	mayUse    func(policy string) bool
	// owner is the caller to which the stream, its buckets and its reports are charged.
	owner bound.Owner
	// seenCatalog is the version of the policies against which the buckets were last resolved.
	seenCatalog *catalog
	buckets     map[string]*bucket
	// schedule orders all buckets by the time of their next wakeup.
	schedule deadline.Heap[instant, *bucket]
	// grantLatency is a decaying maximum of the time that recent requests for credits took.
	grantLatency time.Duration
}

// A bucket is the node's state for one quota bucket of one Envoy.
type bucket struct {
	id *envoyv1.BucketId
	// name is the bucket's key in stream.buckets.
	name string
	budgetID
	// resolved is the bucket's policy, or nil while checkAssignable rejects the policy.
	resolved *policy.Policy
	// isRefused is the result of the function isRefused for the bucket's policy.
	isRefused bool
	// settles is true if the bucket's unspent tokens are returned to the ledger. A refused bucket keeps its earlier value.
	settles bool
	// shared is the budget to which the bucket is charged.
	shared *budget
	// seenChanges is the value of shared.changes when the bucket was last marked as outdated.
	seenChanges uint64
	// recallEnd is when the recall that the latest change of the key has started is over at the latest.
	recallEnd instant
	// sharedDemand is this bucket's contribution to shared.demand.
	sharedDemand float64

	account
	forecast
	// debt counts the requests that Envoy allowed without a token and that have not been charged
	// yet.
	debt int64
	// inherited is true while Envoy may still have tokens that another stream assigned.
	inherited bool
	// outdated is true if the bucket needs an assignment at once, because the bucket is new or its
	// policy or key has changed.
	outdated bool

	// createdAt, reportedAt and activeAt are the arrival times of the bucket's first usage report,
	// of its latest one, and of the latest one that had requests.
	createdAt, reportedAt, activeAt instant
	// tokensEnd is when the latest assignment that had tokens expires.
	tokensEnd instant
	// windowEnd is when the window ends, according to the latest grant.
	windowEnd instant
	// margin is how long before windowEnd the leases expire, not counting clock drift. It is about
	// one round trip, and more in a region.
	margin time.Duration
	// requestedAt is when the latest request for credits was completed. After a request that the
	// cluster rejected, it is set one second later, which delays the next request.
	requestedAt instant
	// pausedUntil is the earliest time for the next request for credits, unless a new window starts
	// first.
	pausedUntil instant
	// requestAt and sendAt are when to request credits for the next assignment and when to send it.
	requestAt, sendAt instant
	// heapHandle is the bucket's position in stream.schedule.
	heapHandle deadline.Handle
}

// Serve serves one Envoy's stream until the stream or ctx ends, or the node drains or becomes
// unready. It returns the reason, or nil if the Envoy closed the stream. The caller must then end
// the stream. owner is the Envoy's identity, against whose part of Config.Limits the stream counts.
// mayUse reports whether this Envoy is authorized to use a policy.
func (s *Service) Serve(ctx context.Context, conn Conn, owner bound.Owner, mayUse func(policy string) bool) error {
	if err := s.streamPool.Acquire(owner, 1); err != nil {
		return err
	}
	defer s.streamPool.Release(owner, 1)
	s.Counts.Streams.Add(1)
	defer s.Counts.Streams.Add(-1)
	delegator, err := s.openDelegator()
	if err != nil {
		return err
	}
	st := &stream{
		Service:     s,
		conn:        conn,
		delegator:   delegator,
		mayUse:      mayUse,
		owner:       owner,
		seenCatalog: s.catalog.Load(),
		buckets:     map[string]*bucket{},
	}
	in := &inbox{filled: make(chan struct{}, 1), pool: s.reportPool, owner: owner}
	defer in.close()
	go in.receive(conn, s.now)
	err = st.run(ctx, in)
	s.bucketPool.Release(owner, len(st.buckets))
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

// handleReports handles the usage reports in the inbox. It tells Envoy to abandon the buckets that
// the node refuses to track. Otherwise Envoy would report them forever, in a message that grows
// until the stream breaks.
func (st *stream) handleReports(in *inbox) error {
	messages, bytes, ended := in.take()
	defer st.reportPool.Release(st.owner, bytes)
	var refused []*envoyv1.Action
	for _, m := range messages {
		for _, u := range m.GetBucketQuotaUsages() {
			if kept := st.applyUsage(u, m.arrived); !kept && shouldAbandon(u) {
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

// shouldAbandon reports whether Envoy should now abandon a bucket that the node refuses to track.
// Unless its ID is too large, the bucket is abandoned only at its second report, so that Envoy does
// not recreate it for every request.
func shouldAbandon(u *envoyv1.Usage) bool {
	if len(u.BucketId.GetBucket()) == 0 { // An action cannot name a bucket without an ID.
		return false
	}
	isFirstReport := u.TimeElapsed.GetSeconds() <= 0
	return !isFirstReport || tooLarge(u.BucketId)
}

func tooLarge(id *envoyv1.BucketId) bool {
	return len(id.Bucket) > maxIDEntries || proto.Size(id) > maxIDBytes
}

// applyUsage applies the usage report of one bucket, and reports whether the node tracks that
// bucket.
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
	// If all tokens had expired before the previous report, Envoy should have allowed nothing
	// since.
	if b.reportedAt > b.tokensEnd+time.Second {
		st.Counts.Late.Add(allowed)
	}
	coveredBefore := b.allowed
	if uncovered := b.applyReport(allowed, now); b.isInShadow() {
		b.debt = min(b.debt+allowed-(b.allowed-coveredBefore), math.MaxUint32)
	} else if !b.inherited && b.resolved != nil {
		b.debt = min(b.debt+uncovered, math.MaxUint32)
	}
	if len(b.live) > 0 && b.live[0].firstReportAt < now { // An earlier report already followed this stream's assignment.
		b.inherited = false
	}
	if b.settles {
		st.Counts.Settled.Add(b.settle())
	}
	// Envoy rounds elapsed down to whole seconds.
	b.observe(allowed, denied, min(max(now-b.reportedAt, elapsed), elapsed+time.Second), now)
	if wasJustInherited := b.inherited && b.createdAt == now; wasJustInherited && b.resolved != nil {
		// Envoy may still have tokens from another stream, which should not be replaced by fewer
		// tokens. Their number is a guess.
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

// bucketOf returns the bucket with the given ID, which it creates if necessary. It returns nil if
// the node refuses to track the bucket.
func (st *stream) bucketOf(id *envoyv1.BucketId, elapsed time.Duration, now instant) *bucket {
	if len(id.GetBucket()) == 0 || tooLarge(id) {
		st.warnUnassigned("", errors.New("the bucket ID is empty or too long"))
		return nil
	}
	name := entriesOf(id).String()
	b := st.buckets[name]
	if b != nil && b.isRecreated(elapsed, now) {
		// The bucket was abandoned while a usage report was in flight, and Envoy has now recreated
		// it.
		st.removeBucket(b)
		b = nil
	}
	switch {
	case b != nil:
		return b
	case !st.mayUse(string(id.Bucket["policy"])):
		st.warnUnassigned(string(id.Bucket["policy"]), errors.New("this Envoy may not use the policy"))
		return nil
	}
	if err := st.bucketPool.Acquire(st.owner, 1); err != nil {
		st.warnUnassigned("", fmt.Errorf("use RLS for limits with many keys: %w", err))
		return nil
	}
	b = &bucket{
		id: &envoyv1.BucketId{Bucket: id.Bucket}, name: name, budgetID: budgetOf(id), inherited: elapsed > 0,
		createdAt: now, reportedAt: now, activeAt: now, tokensEnd: never, requestedAt: distantPast, pausedUntil: distantPast,
		windowEnd: now, recallEnd: distantPast,
	}
	if b.inherited {
		b.reportedAt -= reportInterval
	}
	b.shared, b.countedAt, b.expires = st.joinBudget(b.budgetID), now, now
	b.seenChanges = b.shared.changes.Load()
	st.buckets[name] = b
	st.wakeAt(b, 0)
	st.resolvePolicy(b)
	return b
}

// isRecreated reports whether a usage report that covers elapsed is the first of a new bucket with
// the ID of b. Envoy reports a new bucket at once, with no elapsed time. It rounds that time down to
// seconds, so the second report of a young bucket can have none either.
func (b *bucket) isRecreated(elapsed time.Duration, now instant) bool {
	isYoung := !b.inherited && now-b.createdAt <= reportInterval
	return elapsed == 0 && !isYoung
}

func (st *stream) removeBucket(b *bucket) {
	st.schedule.Remove(&b.heapHandle)
	delete(st.buckets, b.name)
	st.bucketPool.Release(st.owner, 1)
	st.leaveBudget(b)
}

// resolvePolicy looks up b's policy in the stream's catalog. If the policy or the key has changed, it
// schedules the immediate replacement of b's assignment.
func (st *stream) resolvePolicy(b *bucket) {
	p := st.seenCatalog.policies[b.policy]
	wasRefused := b.isRefused
	b.isRefused = isRefused(p)
	if err := checkAssignable(p); err != nil {
		st.warnUnassigned(b.policy, err)
		p = nil
	}
	same := p == b.resolved
	if !same && p != nil {
		same = b.resolved != nil && p.Equal(*b.resolved) // A new catalog has new pointers to unchanged policies.
	}
	b.resolved = p
	if !b.isRefused {
		b.settles = p != nil && windowLength(p) >= minSettledWindow
	} else if !wasRefused { // The present assignment must be replaced at once.
		same, b.expires = false, st.now()
	}
	if changes := b.shared.changes.Load(); changes != b.seenChanges {
		same, b.seenChanges, b.recallEnd = false, changes, st.now()+time.Duration(escrow.RecallTimeout)*time.Millisecond
	}
	if !same {
		b.outdated, b.pausedUntil = true, distantPast
		st.reschedule(b, st.now())
	}
}

func (st *stream) warnUnassigned(policy string, why error) {
	st.unassignedLog.Do(func() {
		st.cfg.Edge.Logger.Warn("cannot assign tokens to an Envoy bucket", "policy", policy, "err", why)
	})
}
