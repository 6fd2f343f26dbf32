package transport

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/transport/gossip"
)

// Each node has its own --parent flag, so the nodes of a cluster can disagree. This file compares the flag
// with the cluster's state and with what the other nodes publish in gossip, and limits the harm: a node
// ignores a flag that it should not have, and a node that lacks a link to the parent leaves traffic and
// leadership to the nodes that have one.

const (
	// parentCheckInterval is how often a node repeats the comparison.
	parentCheckInterval = 500 * time.Millisecond
	// unreachedGrace is for how long a node may fail to reach a parent that other nodes reach. The nodes
	// notice at different times that a parent has failed or returned.
	unreachedGrace = 10 * time.Second
)

// A parentCheck is the result of one comparison. The zero value describes a node of a cluster that has no
// parent and wants none.
type parentCheck struct {
	// mismatch says how the node differs from its cluster and what to do. It is "" if they agree.
	mismatch string
	// wantsParent is true if the cluster is a region, or should become one.
	wantsParent bool
	// successors names the nodes that should serve and lead in this node's place.
	successors []string
}

// A parentSurvey lists the other live members of the cluster by what they publish about their parent.
type parentSurvey struct{ with, without, reaching []string }

func (n *Node) surveyParents() (s parentSurvey) {
	for _, m := range n.Members() {
		p, known := n.gossip.Load().Peer(m.ServerID)
		switch {
		case m.ServerID == string(n.id) || m.Replaced || !known || p.State != gossip.Alive || p.Leaving:
		case !p.HasParent:
			s.without = append(s.without, m.ID)
		case p.ReachesParent:
			s.reaching = append(s.reaching, m.ID)
			fallthrough
		default:
			s.with = append(s.with, m.ID)
		}
	}
	return s
}

// checkInRegion compares a node with a cluster that has joined a parent. unreachedFor is for how long other
// nodes have reached the parent while this one has not.
func checkInRegion(hasFlag bool, reach ParentReach, others parentSurvey, unreachedFor time.Duration) parentCheck {
	c := parentCheck{wantsParent: true}
	switch {
	case !hasFlag:
		c.mismatch = "it has no --parent, but its cluster is a region: restart it with --parent; " +
			"to make the cluster a root instead, run tkcoord region leave"
	case reach.Foreign != "":
		c.mismatch = fmt.Sprintf("its --parent %s belongs to another cluster than the region's parent: correct the flag; "+
			"to move the region there instead, run tkcoord region leave", reach.Foreign)
	case unreachedFor >= unreachedGrace:
		c.mismatch = fmt.Sprintf("it does not reach the parent, but node %s does: compare their --parent, certificates and network paths",
			others.reaching[0])
	}
	if c.mismatch != "" && !reach.Reached {
		c.successors = others.reaching
	}
	return c
}

// checkOutsideRegion compares a node with a cluster that has no parent. Unless the cluster is the root of
// other regions, the majority of its live nodes decides whether it should have one.
func checkOutsideRegion(hasFlag bool, p fsm.Position, others parentSurvey) (c parentCheck) {
	votes := len(others.with) - len(others.without) - 1
	if hasFlag {
		votes += 2
	}
	c.wantsParent = votes > 0 && !p.IsRootOfRegions
	switch {
	case hasFlag == c.wantsParent:
	case !hasFlag:
		c.mismatch, c.successors = "it has no --parent, but most nodes of its cluster have one: restart it with --parent", others.with
	case p.IsRootOfRegions:
		c.mismatch = "it has --parent, but its cluster is the root of other regions, so the flag is ignored: remove it"
	default:
		c.mismatch = fmt.Sprintf("it has --parent, but node %s has none: give the flag to all nodes or to none", others.without[0])
	}
	return c
}

// checkParent compares this node with its cluster.
func (n *Node) checkParent(p fsm.Position, others parentSurvey) parentCheck {
	agent := n.replica.agent.Load()
	if !p.IsRegion {
		return checkOutsideRegion(agent != nil, p, others)
	}
	var reach ParentReach
	if agent != nil {
		reach = (*agent).Reach()
	}
	var unreachedFor time.Duration
	if since := n.unreachedSince.Load(); since != nil && len(others.reaching) > 0 {
		unreachedFor = time.Since(*since)
	}
	return checkInRegion(agent != nil, reach, others, unreachedFor)
}

// watchParentFlag repeats the comparison until ctx ends. It logs each change of the result, and acts on the
// result while this node is the leader.
func (n *Node) watchParentFlag(ctx context.Context) error {
	ticker := time.NewTicker(parentCheckInterval)
	defer ticker.Stop()
	for logged := ""; ; {
		select {
		case <-ctx.Done():
			return nil
		case <-ticker.C:
		}
		p, others := n.position(), n.surveyParents()
		n.publishReach(others)
		c := n.checkParent(p, others)
		n.outvoted.Store(!c.wantsParent && !p.IsRootOfRegions)
		switch {
		case c.mismatch == logged:
		case c.mismatch == "":
			n.log.Info("the --parent of this node agrees with its cluster again")
		default:
			n.log.Warn("the --parent of this node differs from its cluster's", "problem", c.mismatch)
		}
		logged = c.mismatch
		if !n.leading.Load() || n.transferToAny(ctx, c.successors) {
			continue
		}
		if p.SeeksParent && !c.wantsParent {
			_, _ = n.Propose(ctx, fsm.ChangeRegion{Action: fsm.BecomeRoot}) // The next round repeats a failed proposal.
		}
	}
}

// publishReach tells the other nodes whether this one reaches the parent, and updates n.unreachedSince.
func (n *Node) publishReach(others parentSurvey) {
	agent := n.replica.agent.Load()
	if agent == nil {
		return
	}
	reached := (*agent).Reach().Reached
	n.gossip.Load().SetParentState(true, reached)
	if reached || len(others.reaching) == 0 {
		n.unreachedSince.Store(nil)
	} else {
		n.unreachedSince.CompareAndSwap(nil, new(time.Now()))
	}
}

// hasBetterParentLink reports whether this node uses or reaches the parent, and the node with the given
// server id does not.
func (n *Node) hasBetterParentLink(serverID string) bool {
	if !n.UsesParent() {
		return false
	}
	p, _ := n.gossip.Load().Peer(serverID)
	return !p.HasParent || !p.ReachesParent && (*n.replica.agent.Load()).Reach().Reached
}

// hasRoomToLead reports whether the named node responds that its disk is not full. It asks the node,
// because a new leader has no stats of the voters yet.
func (n *Node) hasRoomToLead(ctx context.Context, name string) bool {
	named := slices.DeleteFunc(n.Members(), func(m MemberStatus) bool { return m.ID != name || m.Replaced })
	levels := queryVoters(ctx, named, func(ctx context.Context, m MemberStatus) (DiskLevel, error) {
		s, err := n.peers.Stats(ctx, m.GRPCAddress)
		return s.Disk.Level, err
	})
	return len(levels) > 0 && levels[0] != DiskFull
}

// transferToAny transfers leadership to the first of the named nodes that takes it, and reports whether
// one did. It skips a node whose disk is full, which would transfer it back; see transferToRoom.
func (n *Node) transferToAny(ctx context.Context, names []string) bool {
	i := slices.IndexFunc(names, func(name string) bool {
		id, err := n.resolveServer(name, false)
		return err == nil && n.hasRoomToLead(ctx, name) && n.members.Transfer(ctx, id) == nil
	})
	if i >= 0 {
		n.log.Warn("transferred leadership, because this node has no link to the parent", "to", names[i])
	}
	return i >= 0
}

// ParentMismatch says how this node's --parent differs from its cluster's, and what to do about it. It
// returns "" if they agree. Different addresses of the same parent agree.
func (n *Node) ParentMismatch() string {
	return n.checkParent(n.position(), n.surveyParents()).mismatch
}

// UsesParent reports whether this node has an agent and should act as a node of a region. It is false if
// the node was given --parent by mistake.
func (n *Node) UsesParent() bool {
	if n.replica.agent.Load() == nil {
		return false
	}
	p := n.position()
	return p.IsRegion || !p.IsRootOfRegions && !n.outvoted.Load()
}

// These errors are the reasons why a node of a region should not be sent traffic.
var (
	errDraining      = errors.New("its region is drained")
	errRegionRemoved = errors.New("the parent has removed its region: tkcoord region status has the details")
	errNotAccepted   = errors.New("its region was restored or recovered: run tkcoord region replace at the parent, unless this is a drill")
	errNotJoined     = errors.New("its region has not received the root's policies yet: tkcoord region status has the reason")
)

// CheckRootPolicies returns an error while this node's cluster is waiting for its first policies from a root.
func (n *Node) CheckRootPolicies() error {
	if err := n.CheckTraffic(); errors.Is(err, errNotJoined) {
		return err
	}
	return nil
}

// CheckTraffic returns the reason why this node should not be sent traffic because of its cluster's place
// in the tree of regions, or nil. The node still serves the requests that it gets. An unreachable parent is
// no such reason, because a region serves from its escrows and as the home of keys.
func (n *Node) CheckTraffic() error {
	p := n.position()
	if !p.IsRegion && n.outvoted.Load() { // This is the usual case outside of a tree, so it must be cheap.
		return nil
	}
	c := n.checkParent(p, n.surveyParents())
	switch {
	case p.Removed:
		return errRegionRemoved
	case p.IsRegion && p.AcceptedBy == 0:
		return errNotAccepted
	case p.Draining:
		return errDraining
	case p.IsRegion && len(c.successors) > 0:
		return errors.New(c.mismatch)
	case p.HasRootPolicies || !c.wantsParent:
		return nil
	}
	// A cluster that was in service before it was given a parent keeps serving its own policies.
	inService := false
	n.replica.Query(func(m *fsm.Machine) { inService = m.HasUndeclaredPolicies() })
	if inService {
		return nil
	}
	return errNotJoined
}
