package route

import (
	"context"
	"fmt"
	"time"

	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/internal/health"
)

// HealthInterval is how often a node derives its health for its requests and for the health service.
const HealthInterval = 200 * time.Millisecond

// HealthFacts returns the facts that decide whether the node is ready and deciding. They are cheap to
// collect.
func (r *Router) HealthFacts() health.Facts {
	f := r.node.HealthFacts()
	if since := r.leaderUnreachedSince.Load(); since != nil {
		f.UnreachedFor = time.Since(*since)
	}
	return f
}

// DeriveHealth returns the conditions that decide whether the node is ready and deciding.
func (r *Router) DeriveHealth() health.Report {
	f := r.HealthFacts()
	return health.Derive(&f)
}

// RecentHealth returns a result of DeriveHealth that is at most HealthInterval old. It is cheap
// enough for each request.
func (r *Router) RecentHealth() health.Report {
	if report := r.health.Load(); report != nil {
		return *report
	}
	return r.DeriveHealth()
}

// watchHealth keeps the result of RecentHealth up to date until ctx ends.
func (r *Router) watchHealth(ctx context.Context) {
	t := time.NewTicker(HealthInterval)
	defer t.Stop()
	for {
		r.health.Store(new(r.DeriveHealth()))
		select {
		case <-ctx.Done():
			return
		case <-t.C:
		}
	}
}

// explainLeaderless returns the error of a call that has found no leader. It wraps errLeaderless, and
// names the cause and what an operator can do.
func (r *Router) explainLeaderless() error {
	problem, advice := r.RecentHealth().Diagnose()
	if problem == "" {
		return errLeaderless
	}
	message := fmt.Sprintf("node %s cannot get the call decided: %s", r.node.ID(), problem)
	return &wire.AdviceError{Err: wire.WithMessage(errLeaderless, message), Advice: advice}
}

// isCutOff reports whether the node has been without a leader for much longer than an election takes.
func (r *Router) isCutOff() bool {
	report := r.RecentHealth()
	return report.Has(health.NoLeader) || report.Has(health.LeaderUnreachable)
}

// watchLeader keeps leaderUnreachedSince up to date until ctx ends. It probes the leader from the time
// when a call has failed until a probe succeeds, and also at all other times if always is true. During
// an outage a probe is nearly always in flight, so the end of the outage is noticed at once.
func (r *Router) watchLeader(ctx context.Context, always bool) {
	for {
		if !always && r.leaderUnreachedSince.Load() == nil {
			select {
			case <-ctx.Done():
				return
			case <-r.callFailed:
			}
		}
		begin := time.Now()
		reachable := r.probeLeader(ctx)
		if ctx.Err() != nil {
			return
		}
		wait := probeInterval
		if reachable {
			r.leaderUnreachedSince.Store(nil)
		} else {
			r.leaderUnreachedSince.CompareAndSwap(nil, &begin)
			wait = retryDelay
		}
		select {
		case <-ctx.Done():
			return
		case <-time.After(wait):
		}
	}
}

// suspectLeader makes watchLeader probe the leader, because a call has not been decided.
func (r *Router) suspectLeader() {
	select {
	case r.callFailed <- struct{}{}:
	default:
	}
}
