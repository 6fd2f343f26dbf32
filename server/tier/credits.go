package tier

import (
	"context"
	"fmt"
	"time"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/strategy"
)

// A batchPolicy is what this node needs to serve a policy that does not count on a
// ledger.
type batchPolicy struct {
	id      uint64 // differs between books, also for equal keys
	name    string
	batch   int64
	low     int64       // with so few credits left a batch is taken in the background; -1 is never
	idle    clock.Nanos // a key that was not used for so long loses its credits; 0 is never
	coupled bool        // credits end at the ResetAt of the newest reply
}

// maxRounds bounds how often one check waits for credits that other checks then
// spend.
const maxRounds = 1024

// checkFromBatch spends credits that the node holds for the key, and takes a batch
// when they do not suffice. This is the leased check of the contract: at most
// one batch per key is under way, and all checks that need credits wait for it.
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
		return strategy.Decision{}, errUndecided // this node shuts down, or the table is full of keys with a batch under way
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
		if e.removed { // made room between the reply and now
			e = s.findOrAdd(b, key, t.now())
			if e == nil {
				s.mu.Unlock()
				return strategy.Decision{}, errUndecided
			}
		}
		// A denial counts for this check only if it was not about a larger amount.
		if !l.reply.Allowed && l.amount <= max(b.batch, cost) && e.credits < cost {
			s.mu.Unlock()
			return l.reply, nil
		}
	}
	s.mu.Unlock()
	return strategy.Decision{}, errUndecided
}

// newBatchPolicy returns the book of a policy.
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

// A fetch is one batch under way.
type fetch struct {
	amount int64
	done   chan struct{} // closed when the rest is set
	reply  strategy.Decision
	err    error
}

// refill takes a batch in the background if the credits of the key run low.
// Call it with the shard locked.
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

// fetch takes a batch of an amount for a key, by a strict check of that cost.
// It goes on even if the check that needs it has given up: others can spend the
// credits. Call it with the shard locked.
func (t *Tier) fetch(s *shard, e *holding, amount int64, background bool) *fetch {
	l := &fetch{amount: amount, done: make(chan struct{})}
	e.fetch = l
	t.fetches.Go(func() {
		ctx, cancel := context.WithTimeout(t.ctx, t.cfg.BatchTimeout)
		defer cancel()
		// NB: this reading precedes the sending, so that the key's window ends here no
		// later than there.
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

// applyBatch adds the credits of a batch, after the reply d. rollAt is the reading at
// which the window of the reply ends. If credits are coupled to windows and
// that has passed, a batch in the background is dropped, but not one that a
// check waits for.
func (s *shard) applyBatch(e *holding, d *strategy.Decision, amount int64, rollAt, now clock.Nanos, background bool) {
	if d.Allowed {
		s.batches++
	} else {
		s.refused++
	}
	if background && e.policy.coupled && now >= rollAt {
		return
	}
	e.last, e.windowEndsAt = *d, rollAt
	if d.Allowed {
		e.credits += amount
	}
}

// maxSpan bounds spans, so that adding them to a reading does not overflow:
// ten years.
const maxSpan = clock.Nanos(10*366*24) * clock.Nanos(time.Hour)

// spanUntil returns how far an instant is away from another, at least 0.
func spanUntil(instant int64, from clock.Millis) clock.Nanos {
	return nanos(instant - int64(from))
}

func nanos(ms int64) clock.Nanos {
	return clock.Nanos(min(max(ms, 0), int64(maxSpan/clock.NanosPerMilli))) * clock.NanosPerMilli
}

// checkCachingDenials lets the log decide. But after a denial with a RetryAfter it
// repeats that denial until then.
func (t *Tier) checkCachingDenials(ctx context.Context, p *policy.Policy, key string, cost int64) (strategy.Decision, error) {
	b, err := t.batchPolicies.get(p, t.newBatchPolicy)
	if err != nil {
		return strategy.Decision{}, err
	}
	s := t.shard(b, key)
	sent := t.now()
	if d, ok := s.denial(b, key, sent); ok {
		return d, nil
	}
	d, _, err := t.authority(ctx, p.Name, key, cost)
	if err == nil && !d.Allowed && d.RetryAfter > 0 {
		s.deny(b, key, &d, sent)
	}
	return d, err
}

// denial returns the remembered denial of a key, if there is one.
func (s *shard) denial(b *batchPolicy, key string, now clock.Nanos) (strategy.Decision, bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	e := s.find(b, key, now)
	if e == nil || now >= e.deniedUntil {
		return strategy.Decision{}, false
	}
	left := int64((e.deniedUntil - now + clock.NanosPerMilli - 1) / clock.NanosPerMilli)
	return strategy.Decision{Limit: e.last.Limit, ResetAt: e.last.ResetAt, RetryAfter: left}, true
}

// deny remembers a denial whose question was sent at the reading sent.
func (s *shard) deny(b *batchPolicy, key string, d *strategy.Decision, sent clock.Nanos) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if e := s.findOrAdd(b, key, sent); e != nil {
		e.last, e.deniedUntil = *d, sent+nanos(d.RetryAfter)
	}
}
