package tier

import (
	"context"
	"fmt"
	"time"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/strategy"
)

// A batchPolicy holds the settings with which this node serves a policy that does not use a ledger.
type batchPolicy struct {
	// id is unique among batchPolicy values. It is mixed into the hash that selects a key's shard.
	id    uint64
	name  string
	batch int64
	// low is the number of credits at or below which a batch is fetched in the background, or -1
	// for never.
	low int64
	// idle is how long a key may go unused before it loses its credits, or 0 for no limit.
	idle clock.Nanos
	// coupled is true if credits expire at the ResetAt of the latest reply.
	coupled bool
}

// maxRounds bounds how many times one check waits for a batch that other checks then spend.
const maxRounds = 1024

// checkFromBatch spends credits that the node holds for key, and fetches a batch if there are too
// few. It implements the leased check of the ThrottleKit contract: at most one batch per key is in
// flight, and all checks that need credits wait for that batch.
func (t *Tier) checkFromBatch(ctx context.Context, p *policy.Policy, key string, cost int64) (strategy.Decision, error) {
	b, err := t.batchPolicies.get(p, t.newBatchPolicy)
	if err != nil {
		return strategy.Decision{}, err
	}
	s := t.shard(b, key)
	s.mu.Lock()
	e := s.findOrAdd(b, key, t.now())
	if e == nil {
		s.mu.Unlock()
		// The node is shutting down, or the table is full of keys with a fetch in flight.
		return strategy.Decision{}, errUndecided
	}
	for range maxRounds {
		if e.credits >= cost {
			e.credits -= cost
			d := strategy.Decision{Allowed: true, Limit: e.last.Limit, Remaining: e.credits, ResetAt: e.last.ResetAt}
			t.refill(s, e)
			s.mu.Unlock()
			return d, nil
		}
		l := e.fetch
		if l == nil {
			l = t.fetch(s, e, max(b.batch, cost), false)
		}
		s.mu.Unlock()
		select {
		case <-l.done:
		case <-ctx.Done():
			return strategy.Decision{}, fmt.Errorf("wait for credits: %w", ctx.Err())
		}
		if l.err != nil {
			if t.ctx.Err() != nil {
				return strategy.Decision{}, errUndecided
			}
			return strategy.Decision{}, l.err
		}
		s.mu.Lock()
		if e.removed { // The holding was evicted after the reply arrived.
			e = s.findOrAdd(b, key, t.now())
			if e == nil {
				s.mu.Unlock()
				return strategy.Decision{}, errUndecided
			}
		}
		// A denied batch denies this check only if this check would not have requested a smaller
		// batch.
		if !l.reply.Allowed && l.amount <= max(b.batch, cost) && e.credits < cost {
			s.mu.Unlock()
			return l.reply, nil
		}
	}
	s.mu.Unlock()
	return strategy.Decision{}, errUndecided
}

// newBatchPolicy returns the batch settings of p.
func (t *Tier) newBatchPolicy(p *policy.Policy) (*batchPolicy, error) {
	b := &batchPolicy{
		id: batchPolicyID.Add(1), name: p.Name, batch: max(1, int64(p.Tier.Batch)), low: -1,
		idle: clock.Nanos(p.Tier.ReturnIdleAfter) * clock.NanosPerMilli, coupled: p.Tier.WindowCoupled,
	}
	if p.Tier.LowWater > 0 {
		b.low = int64(min(p.Tier.LowWater, strategy.MaxCost))
	}
	return b, nil
}

// A fetch is a request for one batch of credits that is in flight.
type fetch struct {
	amount int64
	// done is closed once reply and err are set.
	done  chan struct{}
	reply strategy.Decision
	err   error
}

// refill fetches a batch in the background if the key's credits are running low. The caller must
// hold s.mu.
func (t *Tier) refill(s *shard, e *holding) {
	if e.credits > e.policy.low || e.fetch != nil {
		return
	}
	select {
	case t.refills <- struct{}{}:
		t.fetch(s, e, e.policy.batch, true)
	default:
	}
}

// fetch starts to fetch amount credits for a key, with a strict check of that cost. The fetch
// continues even if the check that started it gives up, because other checks can spend the credits.
// The caller must hold s.mu.
func (t *Tier) fetch(s *shard, e *holding, amount int64, background bool) *fetch {
	l := &fetch{amount: amount, done: make(chan struct{})}
	e.fetch = l
	t.fetches.Go(func() {
		ctx, cancel := context.WithTimeout(t.ctx, t.cfg.BatchTimeout)
		defer cancel()
		// NB: the clock is read before the request is sent, so that the key's window ends no later
		// at this node than on the cluster clock.
		sent := t.now()
		d, at, err := t.authority(ctx, e.policy.name, e.key, amount)
		now := t.now()
		s.mu.Lock()
		e.fetch = nil
		l.reply, l.err = d, err
		if err == nil {
			s.applyBatch(e, &d, amount, sent+spanUntil(d.ResetAt, at), now, background)
		}
		s.mu.Unlock()
		if background {
			<-t.refills
		}
		close(l.done)
	})
	return l
}

// applyBatch records the reply d to a fetch of amount credits, and adds the credits if d allows
// them. windowEnd is when the reply's window ends, on the node's monotonic clock. If credits are
// coupled to windows and that window has ended, a background batch is dropped, but a batch that a
// check is waiting for is kept.
func (s *shard) applyBatch(e *holding, d *strategy.Decision, amount int64, windowEnd, now clock.Nanos, background bool) {
	if d.Allowed {
		s.batches++
	} else {
		s.refused++
	}
	if background && e.policy.coupled && now >= windowEnd {
		return
	}
	e.last, e.windowEndsAt = *d, windowEnd
	if d.Allowed {
		e.credits += amount
	}
}

// maxSpan limits durations to ten years, so that adding one to a clock reading cannot overflow.
const maxSpan = clock.Nanos(10*366*24) * clock.Nanos(time.Hour)

// spanUntil returns the time between from and instant, both in Unix ms, clamped to [0, maxSpan].
func spanUntil(instant int64, from clock.Millis) clock.Nanos {
	ms := instant - int64(from)
	return clock.Nanos(min(max(ms, 0), int64(maxSpan/clock.NanosPerMilli))) * clock.NanosPerMilli
}
