package gossip

import (
	"context"
	"fmt"
	"time"
)

// SetClusterID sets the cluster that the node belongs to, once its log says so.
// From then on nodes of other clusters are refused, and known ones are
// forgotten.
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
			g.recordNameConflict(err, r.NodeInfo, r.Address)
			g.log.Warn("gossip: node of another cluster", "peer", id, "address", r.Address, "err", err)
		}
	}
	return nil
}

// SetRaftState sets what this node tells the others: whether raft holds
// anything on it, and whether it was told that it was removed from the cluster.
func (g *Gossip) SetRaftState(hasState, removed bool) {
	g.updateInfo(func(n *NodeInfo) { n.HasState, n.Removed = hasState, removed })
}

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

// publish has memberlist send the current metadata to everyone.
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

// publishTimeout bounds the wait for a broadcast, not the broadcast.
const publishTimeout = time.Second
