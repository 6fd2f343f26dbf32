package rpc

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/health"
	"github.com/tkcoord/tkcoord/internal/wire"
)

// serviceFacts returns the facts that decide whether the node is ready and deciding. They are cheap to
// collect.
func (d *dispatcher) serviceFacts() health.Facts {
	f := d.node.HealthFacts()
	if since := d.leaderUnreachedSince.Load(); since != nil {
		f.UnreachedFor = time.Since(*since)
	}
	return f
}

// deriveServiceHealth returns the conditions that decide whether the node is ready and deciding.
func (d *dispatcher) deriveServiceHealth() health.Report {
	f := d.serviceFacts()
	return health.Derive(&f)
}

// recentHealth returns a result of deriveServiceHealth that is at most healthInterval old. It is cheap
// enough for each request.
func (d *dispatcher) recentHealth() health.Report {
	if r := d.health.Load(); r != nil {
		return *r
	}
	return d.deriveServiceHealth()
}

// Health returns all conditions of the node and its cluster.
func (s *Server) Health() health.Report {
	d := s.route.dispatcher
	f := d.serviceFacts()
	s.addFileFacts(&f)
	f.ParentMismatch, f.MemoryBytes = d.node.ParentMismatch(), d.node.MemoryBytes()
	holds, count := longestHolds(d.node)
	f.Holds, f.UnlistedHolds = holds, count-int64(len(holds))
	isAccepted, now := false, d.node.ClusterTime()
	d.node.Replica().Query(func(m *fsm.Machine) {
		f.ParentUnreachable, isAccepted = m.Parent().Unreachable, m.Position().AcceptedBy != 0
		f.State = wire.StateUsageToProto(m.StateUsage())
		for _, a := range m.Alarms() {
			f.Alarms = append(f.Alarms, wire.AlarmToProto(a))
		}
		for _, r := range m.Applicants() {
			f.Applicants = append(f.Applicants, r.Name)
		}
		for _, r := range m.Regions() {
			if r.MayHoldLostKeys {
				f.AwaitedRegions = append(f.AwaitedRegions, r.Name)
			}
			if len(r.LiveClaims(now)) > 0 {
				f.ClaimedRegions = append(f.ClaimedRegions, r.Name)
			}
		}
	})
	f.Applicants = slices.Compact(slices.Sorted(slices.Values(f.Applicants)))
	// Only the leader makes exchanges with the parent.
	if l, _ := d.node.Leader(); d.parent != nil && !isAccepted && l.ID == d.node.ID() {
		var p tkcoordv1.ParentStatus
		d.parent.Describe(&p)
		f.ParentJoinProblem = p.Problem
	}
	return health.Derive(&f)
}

// ServiceHealth returns the conditions that decide whether the node is ready and deciding. It is much
// cheaper than Health, and meant for probes.
func (s *Server) ServiceHealth() health.Report { return s.route.deriveServiceHealth() }

// explainLeaderless returns the error of a call that has found no leader. It wraps errLeaderless, and
// its message names the cause.
func (d *dispatcher) explainLeaderless() error {
	if why := d.recentHealth().Explain(); why != "" {
		return leaderlessError(fmt.Sprintf("node %s cannot get the call decided: %s", d.node.ID(), why))
	}
	return errLeaderless
}

// A leaderlessError takes the place of errLeaderless, which it wraps.
type leaderlessError string

func (e leaderlessError) Error() string { return string(e) }
func (leaderlessError) Unwrap() error   { return errLeaderless }

// isCutOff reports whether the node has been without a leader for much longer than an election takes.
func (d *dispatcher) isCutOff() bool {
	r := d.recentHealth()
	return r.Has(health.NoLeader) || r.Has(health.LeaderUnreachable)
}

// watchLeader keeps leaderUnreachedSince up to date until ctx ends. It probes the leader from the time
// when a call has failed until a probe succeeds, and also at all other times if always is true. During
// an outage a probe is nearly always in flight, so the end of the outage is noticed at once.
func (d *dispatcher) watchLeader(ctx context.Context, always bool) {
	for {
		if !always && d.leaderUnreachedSince.Load() == nil {
			select {
			case <-ctx.Done():
				return
			case <-d.callFailed:
			}
		}
		begin := time.Now()
		reachable := d.probeLeader(ctx)
		if ctx.Err() != nil {
			return
		}
		wait := probeInterval
		if reachable {
			d.leaderUnreachedSince.Store(nil)
		} else {
			d.leaderUnreachedSince.CompareAndSwap(nil, &begin)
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
func (d *dispatcher) suspectLeader() {
	select {
	case d.callFailed <- struct{}{}:
	default:
	}
}
