package edge

import (
	"context"
	"time"

	"google.golang.org/grpc"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// A link implements hook.Link, which documents its methods.
type link struct{ edge *Edge }

func (l link) Decide(ctx context.Context, req *tkcoordv1.ChargeRequest) (*tkcoordv1.BatchResult, bool, error) {
	e, call := l.edge, new(item)
	if err := e.knownError(); err != nil {
		return nil, false, err
	}
	call.charge.Parts, call.charge.WaitMs, call.charge.MayFailOpen = req.Parts, req.WaitMs, req.MayFailOpen
	for _, p := range req.Parts {
		// Each policy needs a limiter, or the edge would ignore the notices for all of its keys.
		if !p.SamePolicy {
			call.streak = &e.Limiter(p.Policy).failures
		}
	}
	e.decider.submit(ctx, call)
	res, err := e.decider.wait(ctx, call)
	if err == nil {
		return res, true, nil
	}
	e.decider.mu.Lock()
	defer e.decider.mu.Unlock()
	return nil, call.mayHaveEffect(), err
}

func (l link) Call(isHeld bool, call func(*grpc.ClientConn) error) (err error) {
	withoutResult := func(conn *grpc.ClientConn) (struct{}, error) { return struct{}{}, call(conn) }
	if isHeld {
		_, err = callPolling(context.Background(), l.edge.nodes, withoutResult)
	} else {
		_, err = callOnConn(context.Background(), l.edge.nodes, 0, withoutResult)
	}
	return err
}

func (l link) Outage() error             { return l.edge.knownError() }
func (l link) ClusterID() string         { return l.edge.clusterID() }
func (l link) ClusterTime() clock.Millis { return l.edge.grid.clusterTime(l.edge.now()) }

func (l link) SinceExchange() time.Duration {
	l.edge.mu.Lock()
	defer l.edge.mu.Unlock()
	return time.Duration(l.edge.now() - l.edge.lastReplyAt)
}

func (l link) RoundTrip() time.Duration {
	l.edge.mu.Lock()
	defer l.edge.mu.Unlock()
	return time.Duration(l.edge.rtt)
}

func (l link) KeyVersion(policy, key string) uint64 {
	return uint64(l.edge.Limiter(policy).changedAt(key))
}

func (l link) HasChanged(policy, key string, age time.Duration) bool {
	return l.edge.Limiter(policy).changedSince(key, l.edge.now()-clock.Nanos(age))
}

func (l link) NoteKeyChange(policy, key string) {
	l.edge.mu.Lock()
	defer l.edge.mu.Unlock()
	l.edge.applyKeyChange(policy, key)
}

func (l link) NoteDecision(policy, key, plan string, d *strategy.Decision, age time.Duration) {
	limiter := l.edge.Limiter(policy)
	c := charge{Part: Part{Limiter: limiter, Key: key, Cost: 1, Plan: plan}, decidedAt: l.edge.now() - clock.Nanos(age)}
	if !d.Allowed && strategy.PropertiesOf(d.Reason).IsBlock {
		retryAfter := time.Duration(min(d.RetryAfter, maxDuration.Milliseconds())) * time.Millisecond
		c.Decision = Decision{Reason: d.Reason, Limit: d.Limit, ResetAt: timeOfMillis(d.ResetAt), RetryAfter: retryAfter}
		stack{c}.cacheDenial(&c, false, true)
	} else if k := limiter.keys.find(key); k != nil && !d.WouldDeny() {
		k.updateDenial(&c)
	}
}

func (l link) FindBlock(policy, key, plan string) *strategy.Decision {
	now := l.edge.now()
	block := l.edge.Limiter(policy).keys.find(key).findBlock(now, plan)
	if block == nil {
		return nil
	}
	d := &strategy.Decision{Reason: block.Reason, Limit: block.Limit, ResetAt: unixMillis(block.ResetAt)}
	if block.RetryAfter > 0 { // Otherwise the block has no end.
		d.RetryAfter = max(1, (block.RetryAfter - time.Duration(now-block.receivedAt)).Milliseconds())
	}
	return d
}

func (l link) CountDenial(policy, key string, d *strategy.Decision) {
	k := l.edge.addKey(l.edge.Limiter(policy), key)
	if strategy.PropertiesOf(d.Reason).LimitReached && k.denyingWindow() != d.Window {
		k.repeated.Store(&cachedDenial{Decision: Decision{WindowName: d.Window}})
	}
	k.countDenial(d.Reason, d.Allowed)
}
