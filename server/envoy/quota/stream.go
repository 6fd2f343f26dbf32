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
	silentAfter = reportEvery + 2*time.Second
	// A bucket without requests is abandoned after so long. Its next request is a first one again.
	idleAfter = 10 * time.Minute
	// Bounds of the id of a bucket. Larger ones get nothing.
	maxIDEntries = 30
	maxIDBytes   = 2048
)

// A stream serves one Envoy, in one goroutine.
type stream struct {
	*Service
	conn      Conn
	delegator edgehook.Delegator
	mayUse    func(policy string) bool
	known     *catalog
	buckets   map[string]*bucket
	agenda    deadline.Heap[instant, *bucket] // all buckets, by the time of their next review
	slowness  time.Duration                   // of recent draws
}

// A bucket is one of an Envoy.
type bucket struct {
	id   *envoyv1.BucketId
	name string // in stream.buckets
	budgetID
	under  *policy.Policy // nil while it is unfit
	shared *budget
	told   float64 // its part of shared.demand

	account
	forecast
	debt      int64 // requests that were allowed without a token, and are not charged yet
	inherited bool  // the Envoy may still have tokens from another stream
	outdated  bool  // its assignment is of a policy that has changed

	born, reported, active instant
	tokensEnd              instant         // when the newest tokens expire
	ends                   instant         // of the window, by the newest grant
	margin                 time.Duration   // how much earlier than that grants end, apart from drift: a round trip, and in a region more
	tried                  instant         // when credits were last ordered
	paused                 instant         // none are ordered before, except for a new window
	drawAt, sendAt         instant         // of the next assignment
	heapHandle             deadline.Handle // the position in stream.agenda
}

// Serve serves a stream until it or ctx ends, and returns why; nil if the Envoy has closed it. The caller must then
// end the stream. mayUse says which policies this Envoy may use.
func (s *Service) Serve(ctx context.Context, conn Conn, mayUse func(policy string) bool) error {
	defer s.Counts.Streams.Add(-1)
	if s.Counts.Streams.Add(1) > maxStreams {
		return errCrowded
	}
	delegator, err := s.openDelegator()
	if err != nil {
		return err
	}
	st := &stream{Service: s, conn: conn, delegator: delegator, mayUse: mayUse, known: s.catalog.Load(), buckets: map[string]*bucket{}}
	in := &inbox{filled: make(chan struct{}, 1)}
	go in.receive(conn, s.now)
	err = st.run(ctx, in)
	for _, b := range st.buckets {
		s.leave(b)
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
		if st.known.policies == nil {
			return errNotReady
		}
		if st.agenda.Len() > 0 {
			at, _ := st.agenda.Peek()
			timer.Reset(at - st.now())
		}
		select {
		case <-in.filled:
			err = st.read(in)
		case <-timer.C:
			err = st.read(in)
			if err == nil {
				err = st.act(ctx)
			}
		case <-st.known.replaced:
			st.known = st.catalog.Load()
			for _, b := range st.buckets {
				st.lookUp(b)
			}
		case <-st.draining:
			return errors.Join(errDraining, st.part(ctx))
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	return err
}

// read handles the reports that have come. It abandons the buckets that it does not keep, or Envoy would report them for ever, in
// a message that grows until the stream breaks. Small ones stay until they are reported again, so
// that not each of their requests makes them anew.
func (st *stream) read(in *inbox) error {
	messages, ended := in.take()
	var refused []*envoyv1.Action
	for _, m := range messages {
		for _, u := range m.GetBucketQuotaUsages() {
			if !st.hear(u, m.arrived) && len(u.BucketId.GetBucket()) > 0 && (u.TimeElapsed.GetSeconds() > 0 || tooLarge(u.BucketId)) {
				refused = append(refused, &envoyv1.Action{BucketId: u.BucketId, AbandonAction: &envoyv1.Abandon{}})
			}
		}
	}
	for some := range slices.Chunk(refused, perMessage) {
		if err := st.conn.Send(&envoyv1.QuotaResponse{BucketAction: some}); err != nil {
			return err
		}
	}
	return ended
}

func tooLarge(id *envoyv1.BucketId) bool {
	return len(id.Bucket) > maxIDEntries || proto.Size(id) > maxIDBytes
}

// hear handles the report about one bucket, and reports whether that is kept.
func (st *stream) hear(u *envoyv1.Usage, now instant) (kept bool) {
	allowed, denied := int64(min(u.NumRequestsAllowed, math.MaxUint32)), int64(min(u.NumRequestsDenied, math.MaxUint32))
	elapsed := time.Duration(min(max(u.TimeElapsed.GetSeconds(), 0), 3600)) * time.Second
	st.Counts.Allowed.Add(allowed)
	st.Counts.Denied.Add(denied)
	b := st.bucketOf(u.BucketId, elapsed, now)
	if b == nil || b.under == nil {
		st.Counts.Unassigned.Add(1)
	} else if st.cfg.Reported != nil && allowed+denied > 0 {
		st.cfg.Reported(b.under, b.key, allowed, denied)
	}
	if b == nil {
		return false
	}
	if b.reported > b.tokensEnd+time.Second {
		st.Counts.Late.Add(allowed)
	}
	if without := b.report(allowed, now); !b.inherited && b.under != nil {
		b.debt = min(b.debt+without, math.MaxUint32)
	}
	b.inherited = b.inherited && (len(b.alive) == 0 || b.alive[0].reported >= now)
	if b.under != nil && windowOf(b.under) >= settledFrom {
		st.Counts.Settled.Add(b.settle())
	}
	b.learn(allowed, denied, min(max(now-b.reported, elapsed), elapsed+time.Second), now) // elapsed is rounded down
	if b.born == now && b.inherited && b.under != nil {
		// It may still have tokens of another stream, which are not replaced by fewer. How many is a guess.
		b.assigned(allowed*2/3, now, now, reportEvery)
		b.outdated = b.size == 0
	}
	st.tell(b)
	b.reported = now
	if allowed+denied > 0 {
		b.active = now
	}
	st.plan(b, now)
	return true
}

// bucketOf returns the bucket that a report is about, nil if it is refused.
func (st *stream) bucketOf(id *envoyv1.BucketId, elapsed time.Duration, now instant) *bucket {
	if len(id.GetBucket()) == 0 || tooLarge(id) {
		st.complain("", errors.New("its id is empty or too long"))
		return nil
	}
	name := entriesOf(id).String()
	b := st.buckets[name]
	if b != nil && elapsed == 0 && (b.inherited || now-b.born > reportEvery) {
		st.forget(b) // it was abandoned while a report was on its way, and now the Envoy has made it anew
		b = nil
	}
	switch {
	case b != nil:
		return b
	case !st.mayUse(string(id.Bucket["policy"])):
		st.complain(string(id.Bucket["policy"]), errors.New("this Envoy may not use the policy"))
		return nil
	case st.Counts.Buckets.Load() >= int64(st.cfg.Edge.MaxKeys), len(st.buckets) >= st.cfg.Edge.MaxKeys/2:
		st.complain("", errors.New("there are too many buckets: take RLS for limits with many keys"))
		return nil
	}
	b = &bucket{
		id: &envoyv1.BucketId{Bucket: id.Bucket}, name: name, budgetID: budgetOf(id), inherited: elapsed > 0,
		born: now, reported: now, active: now, tokensEnd: never, tried: longAgo, paused: longAgo, ends: now,
	}
	if b.inherited {
		b.reported -= reportEvery
	}
	b.shared, b.counted, b.expires = st.join(b.budgetID), now, now
	st.buckets[name] = b
	st.wakeAt(b, 0)
	st.lookUp(b)
	return b
}

func (st *stream) forget(b *bucket) {
	st.agenda.Remove(&b.heapHandle)
	delete(st.buckets, b.name)
	st.leave(b)
}

// lookUp finds the policy of a bucket. If that has changed, its assignment is replaced at once.
func (st *stream) lookUp(b *bucket) {
	p := st.known.policies[b.policy]
	if err := unfit(p); err != nil {
		st.complain(b.policy, err)
		p = nil
	}
	same := p == b.under || p != nil && b.under != nil && *p == *b.under
	b.under = p
	if !same {
		b.outdated, b.paused = true, longAgo
		st.plan(b, st.now())
	}
}

func (st *stream) complain(policy string, why error) {
	st.complaint.Do(func() {
		st.cfg.Edge.Logger.Warn("a bucket of an Envoy gets no assignment", "policy", policy, "err", why)
	})
}
