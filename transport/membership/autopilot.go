package membership

import (
	"context"
	"log/slog"
	"strconv"
	"sync"
	"time"

	"github.com/hashicorp/raft"
	autopilot "github.com/hashicorp/raft-autopilot"

	"github.com/tkcoord/tkcoord/transport/internal/hraft"
)

// newAutopilot returns the autopilot for one leadership term. ctx must end with that term. Autopilot
// only judges the health of servers, and never changes the configuration itself.
func (m *Controller) newAutopilot(ctx context.Context, l *leadership) *autopilot.Autopilot {
	return autopilot.New(
		m.raft, pilotDelegate{m, l, ctx},
		// The Controller logs each change itself, and autopilot reports the normal end of a leadership as an error.
		autopilot.WithLogger(hraft.NewLogger(hraft.LowerToDebug(m.log, slog.LevelError))),
		autopilot.WithPromoter(promoter{autopilot.DefaultPromoter()}),
		autopilot.WithUpdateInterval(m.cfg.Interval),
		autopilot.WithReconcileInterval(m.cfg.Interval),
	)
}

// pilotDelegate supplies autopilot with its configuration and with the state of the servers.
type pilotDelegate struct {
	m   *Controller
	l   *leadership
	ctx context.Context // ends with the leadership
}

// AutopilotConfig implements autopilot.ApplicationIntegration.
func (d pilotDelegate) AutopilotConfig() *autopilot.Config {
	c := d.m.cfg
	return &autopilot.Config{
		CleanupDeadServers:   true,
		LastContactThreshold: c.MaxSilence,
		MaxTrailingLogs:      c.MaxLag,
		MinQuorum:            uint(c.MinServers),
	}
}

// NotifyState implements autopilot.ApplicationIntegration.
func (pilotDelegate) NotifyState(*autopilot.State) {}

// KnownServers implements autopilot.ApplicationIntegration. Autopilot immediately removes any
// server in the configuration that is not known or not alive. So KnownServers lists every server,
// and reports it as alive until it has been gone for Config.DeadAfter. Autopilot derives a server's
// health from FetchServerStats instead.
func (d pilotDelegate) KnownServers() map[raft.ServerID]*autopilot.Server {
	known := map[raft.ServerID]*autopilot.Server{}
	for _, s := range d.m.Configuration().Servers {
		status := autopilot.NodeAlive
		if d.l.isGoneFor(s.ID, d.m.cfg.DeadAfter) {
			status = autopilot.NodeFailed
		}
		known[s.ID] = &autopilot.Server{
			ID: s.ID, Name: string(s.ID), Address: s.Address,
			NodeStatus: status, NodeType: autopilot.NodeVoter, // every server is eligible to vote
			IsLeader: s.ID == d.m.cfg.ID,
		}
	}
	return known
}

// RemoveFailedServer implements autopilot.ApplicationIntegration. It must not block, so it passes
// the request to Lead. If the request is dropped, autopilot repeats it.
func (d pilotDelegate) RemoveFailedServer(s *autopilot.Server) {
	select {
	case d.l.dead <- s.ID:
	default:
	}
}

// FetchServerStats implements autopilot.ApplicationIntegration. It ignores autopilot's context,
// which expires after half of the update interval, because a response may take longer than that on
// a busy machine.
func (d pilotDelegate) FetchServerStats(
	_ context.Context, servers map[raft.ServerID]*autopilot.Server,
) map[raft.ServerID]*autopilot.ServerStats {
	stats := make(map[raft.ServerID]*autopilot.ServerStats, len(servers))
	ctx, cancel := context.WithTimeout(d.ctx, d.m.cfg.MaxSilence/2)
	defer cancel()
	var all sync.WaitGroup
	for id := range servers {
		s := &autopilot.ServerStats{}
		stats[id] = s
		all.Go(func() { *s = d.fetch(ctx, id) })
	}
	all.Wait()
	return stats
}

// noContact is the LastContact of a server that did not respond.
const noContact time.Duration = -1

func (d pilotDelegate) fetch(ctx context.Context, id raft.ServerID) autopilot.ServerStats {
	if id == d.m.cfg.ID {
		term, _ := strconv.ParseUint(d.m.raft.Stats()["last_log_term"], 10, 64)
		return autopilot.ServerStats{LastTerm: term, LastIndex: d.m.raft.LastIndex()}
	}
	p, ok := d.m.directory.Peer(string(id))
	if !ok || !p.Present() {
		return autopilot.ServerStats{LastContact: noContact}
	}
	if s := d.l.pilot.GetState().Servers[id]; s != nil && s.HasVotingRights() && s.Health.Healthy &&
		s.Stats.LastIndex == d.m.raft.LastIndex() {
		// The voter has reported the last entry already, so an idle leader need not ask again. A
		// non-voter is always asked, because it must respond to be promoted.
		return autopilot.ServerStats{LastContact: d.l.contact.unreachableFor(id), LastTerm: s.Stats.LastTerm, LastIndex: s.Stats.LastIndex}
	}
	index, term, err := d.m.cfg.Stats(ctx, p)
	if err != nil {
		return autopilot.ServerStats{LastContact: noContact}
	}
	return autopilot.ServerStats{LastContact: d.l.contact.unreachableFor(id), LastTerm: term, LastIndex: index}
}

// Health reports for each server whether it is present in gossip, responds to Raft, and has caught up.
// The result is refreshed every Config.Interval. It is nil unless Lead is running.
func (m *Controller) Health() map[raft.ServerID]bool {
	l := m.lead.Load()
	if l == nil {
		return nil
	}
	state := l.pilot.GetState()
	health := make(map[raft.ServerID]bool, len(state.Servers))
	for id, s := range state.Servers {
		health[id] = s.Health.Healthy
	}
	return health
}
