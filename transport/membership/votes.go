package membership

import (
	"context"
	"fmt"
	"log/slog"
	"slices"
	"time"

	"github.com/hashicorp/raft"
	autopilot "github.com/hashicorp/raft-autopilot"

	"github.com/tkcoord/tkcoord/internal/placement"
	"github.com/tkcoord/tkcoord/transport/gossip"
	"github.com/tkcoord/tkcoord/transport/internal/hraft"
	"github.com/tkcoord/tkcoord/transport/internal/ident"
)

// A voteView is the input from which the voters are chosen. Package placement has the rules. A server
// that is not chosen stays a non-voter with all the data, called a spare.
type voteView struct {
	conf      raft.Configuration
	maxVoters int
	leader    raft.ServerID
	peer      func(id string) (gossip.Peer, bool)
	// isUp reports whether a server can be counted on as a voter.
	isUp func(raft.Server) bool
}

func (m *Controller) voteView(isUp func(raft.Server) bool) voteView {
	return voteView{conf: m.Configuration(), maxVoters: m.cfg.MaxVoters, leader: m.cfg.ID, peer: m.directory.Peer, isUp: isUp}
}

func (v voteView) node(s raft.Server) placement.Node {
	p, _ := v.peer(string(s.ID))
	return placement.Node{Name: string(s.ID), Site: p.Site, IsVoter: s.Suffrage == raft.Voter, IsDown: !v.isUp(s), NeverVotes: p.NeverVotes}
}

// planSeats returns the next change of the voters, apart from the promotions of replacements. A
// replaced server and its replacement share one seat. So a spare never takes the seat of a
// replacement, and a replacement preserves the number of voters even if that number is even.
func (v voteView) planSeats() placement.Change {
	var nodes []placement.Node
	replacements := replacementsIn(v.conf)
	for _, s := range v.conf.Servers {
		replacement, replaced := ident.Replacement(s)
		successor, isMember := hraft.FindServer(v.conf, replacement)
		hasLostSeat := replaced && isMember && successor.Suffrage == raft.Voter
		awaitsSeat := s.Suffrage != raft.Voter && slices.Contains(replacements, s.ID)
		if !hasLostSeat && !awaitsSeat {
			nodes = append(nodes, v.node(s))
		}
	}
	return placement.Plan(nodes, v.maxVoters, string(v.leader))
}

// plan returns the next change of the voters. It promotes the replacement of a voter that lost its
// disk first, regardless of the number of voters and their sites.
func (v voteView) plan() placement.Change {
	for _, id := range replacementsIn(v.conf) {
		s, isMember := hraft.FindServer(v.conf, id)
		if n := v.node(s); isMember && n.IsCandidate() {
			return placement.Change{Promote: []string{n.Name}}
		}
	}
	return v.planSeats()
}

// awaitsVote implements Controller.AwaitsVote.
func (v voteView) awaitsVote(id raft.ServerID) bool {
	s, isMember := hraft.FindServer(v.conf, id)
	if !isMember || slices.Contains(replacementsIn(v.conf), id) {
		return true
	}
	if n := v.node(s); n.IsVoter || n.NeverVotes {
		return false
	}
	c := v.planSeats()
	return len(c.Promote) > 0 && c.Demote == ""
}

// adjustVotes makes the next change of the voters, if one is due.
func (m *Controller) adjustVotes(ctx context.Context, l *leadership) {
	if m.lockConfig(ctx) != nil {
		return
	}
	defer m.unlockConfig()
	servers := l.pilot.GetState().Servers
	v := m.voteView(func(s raft.Server) bool { return isDependable(s, servers[s.ID], m.cfg.StableFor) })
	c := m.planConfirmed(ctx, v, voteView.plan)
	if err := m.changeVotes(ctx, l, c); err != nil && ctx.Err() == nil {
		l.limitedLog.Log(slog.LevelWarn, fmt.Sprint("change voters ", c), "membership: voters not changed", "err", err)
	}
}

// planConfirmed returns the change that plan makes of v, after each server that the change promotes has confirmed that it can
// vote. Autopilot's view of a server that has just failed is still healthy, and a failed voter would raise the quorum for good.
// A server that does not confirm counts as down, so that plan can choose another one.
func (m *Controller) planConfirmed(ctx context.Context, v voteView, plan func(voteView) placement.Change) placement.Change {
	unconfirmed, seemsUp := make(map[string]bool), v.isUp
	v.isUp = func(s raft.Server) bool { return seemsUp(s) && !unconfirmed[string(s.ID)] }
	cannotVote := func(id string) bool {
		p, isKnown := v.peer(id)
		return !isKnown || !m.cfg.CanVote(ctx, p)
	}
	for {
		c := plan(v)
		i := slices.IndexFunc(c.Promote, cannotVote)
		if i < 0 {
			return c
		}
		unconfirmed[c.Promote[i]] = true
	}
}

// isDependable reports whether s is a healthy voter, or a non-voter that has been healthy for
// stableFor. Unlike autopilot, it does not waive that time under a new leader. state may be nil.
func isDependable(s raft.Server, state *autopilot.ServerState, stableFor time.Duration) bool {
	return state != nil && state.Health.Healthy && (s.Suffrage == raft.Voter || state.Health.IsStable(time.Now(), stableFor))
}

// changeVotes carries out c, one server at a time. The caller must hold the configuration lock.
func (m *Controller) changeVotes(ctx context.Context, l *leadership, c placement.Change) error {
	for _, id := range c.Promote {
		if err := m.promote(ctx, l, raft.ServerID(id), "it keeps up"); err != nil {
			return err
		}
		l.wake() // A further change may be due, such as the removal of a server that this one replaces.
	}
	if c.Demote == "" {
		return nil
	}
	conf := m.Configuration()
	s, _ := hraft.FindServer(conf, raft.ServerID(c.Demote))
	if err := m.checkRemovable(conf, s.ID, l); err != nil {
		return fmt.Errorf("demote %s: %w", s.ID, err)
	}
	why := "the cluster then survives the loss of any site"
	return m.submitChange(ctx, l, "voter demoted", s, why, func(prev uint64) raft.IndexFuture {
		return m.raft.DemoteVoter(s.ID, prev, enqueueTimeout)
	})
}

// promote makes the non-voter id a voter. An additional voter may increase the quorum, so promote fails
// with ErrQuorum if too few voters are reachable. The caller must hold the configuration lock.
func (m *Controller) promote(ctx context.Context, l *leadership, id raft.ServerID, why string) error {
	conf := m.Configuration()
	s, _ := hraft.FindServer(conf, id)
	voters := hraft.Voters(conf)
	if reachable := m.countReachable(voters, l); reachable+1 < hraft.Majority(len(voters)+1) {
		return fmt.Errorf("promote %s: %d of %d voters answer: %w", id, reachable, len(voters), ErrQuorum)
	}
	return m.submitChange(ctx, l, "voter set", s, why, func(prev uint64) raft.IndexFuture {
		return m.raft.AddVoter(id, s.Address, prev, enqueueTimeout)
	})
}
