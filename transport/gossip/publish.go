package gossip

import (
	"context"
	"fmt"
	"time"
)

// SetClusterID sets the identity of this node's cluster, once the node has learned it from the log.
// From then on, nodes of other clusters are refused, and those that are already known are hidden.
func (g *Gossip) SetClusterID(id string) error {
	if len(id) > maxClusterID {
		return fmt.Errorf("cluster id of %d bytes, at most %d", len(id), maxClusterID)
	}
	g.updateInfo(func(n *NodeInfo) { n.ClusterID = id })
	g.mu.Lock()
	defer g.mu.Unlock()
	for id, r := range g.peers {
		if err := g.info.CheckPeer(r.NodeInfo); err != nil && !r.refused {
			r.refused = true
			g.suspectNameConflict(err, foreignNode{id, r.ClusterID, r.Address})
			g.log.Warn("gossip: node of another cluster", "peer", id, "address", r.Address, "err", err)
		}
	}
	return nil
}

// SetRaftState publishes whether Raft has state on this node, and whether the node was notified of
// its removal from the cluster.
func (g *Gossip) SetRaftState(hasState, removed bool) {
	g.updateInfo(func(n *NodeInfo) { n.HasState, n.Removed = hasState, removed })
}

// SetParentState publishes whether this node was started with --parent, and whether it reaches the parent.
func (g *Gossip) SetParentState(has, reaches bool) {
	g.updateInfo(func(n *NodeInfo) { n.HasParent, n.ReachesParent = has, reaches })
}

// SetSlowDisk publishes whether this node's disk is slow.
func (g *Gossip) SetSlowDisk(isSlow bool) {
	g.updateInfo(func(n *NodeInfo) { n.SlowDisk = isSlow })
}

// updateInfo applies change to this node's NodeInfo, and has Run publish the result if it differs.
func (g *Gossip) updateInfo(change func(*NodeInfo)) {
	g.mu.Lock()
	defer g.mu.Unlock()
	before := g.info
	change(&g.info)
	if g.info != before {
		g.publishSoon()
		g.notify()
	}
}

func (g *Gossip) publishSoon() {
	select {
	case g.dirty <- struct{}{}:
	default:
	}
}

func (g *Gossip) keepPublished(ctx context.Context) {
	for {
		select {
		case <-ctx.Done():
			return
		case <-g.dirty:
			g.publish()
		}
	}
}

// publish makes memberlist broadcast this node's current metadata.
func (g *Gossip) publish() {
	g.listLock <- struct{}{}
	defer func() { <-g.listLock }()
	if g.left || g.closed {
		return
	}
	if err := g.list.UpdateNode(publishTimeout); err != nil {
		g.log.Debug("gossip: metadata still on its way", "err", err)
	}
}

// publishTimeout bounds how long publish waits. The broadcast itself continues after the timeout.
const publishTimeout = time.Second
