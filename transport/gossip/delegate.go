package gossip

import (
	"errors"
	"fmt"
	"log/slog"
	"time"

	"github.com/hashicorp/memberlist"
)

// delegate implements memberlist's callbacks. memberlist calls them with its own locks held, so
// they must not call back into memberlist. The callbacks maintain Gossip.peers, because memberlist
// concurrently modifies the nodes that its Members method returns.
type delegate struct{ *Gossip }

// NodeMeta implements memberlist.Delegate.
func (d delegate) NodeMeta(int) []byte {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.info.Encode()
}

// NotifyMsg, GetBroadcasts, LocalState and MergeRemoteState implement memberlist.Delegate. They
// handle application messages, which this package does not use.
func (delegate) NotifyMsg([]byte)                {}
func (delegate) GetBroadcasts(int, int) [][]byte { return nil }
func (delegate) LocalState(bool) []byte          { return nil }
func (delegate) MergeRemoteState([]byte, bool)   {}

// NotifyAlive implements memberlist.AliveDelegate. An error makes memberlist ignore the alive
// message about n.
func (d delegate) NotifyAlive(n *memberlist.Node) error {
	if n.Name == d.cfg.NodeID {
		return nil // if another process uses this node's id, NotifyConflict reports it
	}
	info, err := d.checkNode(n)
	if err != nil {
		d.refuse(n, err)
	} else if info.Leaving {
		d.markLeft(n.Name)
	}
	return err
}

// checkNode decodes the metadata of n, and returns an error unless n may belong to this cluster.
func (d delegate) checkNode(n *memberlist.Node) (NodeInfo, error) {
	info, err := DecodeNodeInfo(n.Meta)
	if err != nil {
		return NodeInfo{}, err
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	err = d.info.CheckPeer(info)
	d.suspectNameConflict(err, foreignNode{n.Name, info.ClusterID, n.Address()})
	if errors.Is(err, errNewerGeneration) {
		d.successor = &Peer{ID: n.Name, Address: n.Address(), NodeInfo: info}
	}
	return info, err
}

// markLeft changes a node's state from Dead to Left. It handles a node's announcement that it is
// leaving when the announcement arrives after the node was reported gone, in which case memberlist
// discards it as outdated.
func (d delegate) markLeft(id string) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if r, ok := d.peers[id]; ok && r.State == Dead {
		r.State = Left
		d.notify()
	}
}

// refuse logs that node n is refused because of err. If n is already known, it is hidden from
// Members and Peer.
func (d delegate) refuse(n *memberlist.Node, err error) {
	d.limitedLog.Log(slog.LevelWarn, "refused "+n.Name+" "+err.Error(), "gossip: node refused", "peer", n.Name, "address",
		n.Address(), "err", err)
	d.mu.Lock()
	defer d.mu.Unlock()
	// NB: an older, acceptable message about the node may still arrive. Only a message that
	// memberlist accepts as new clears the flag; see recordNode.
	if r, ok := d.peers[n.Name]; ok && !r.refused {
		r.refused = true
		d.notify()
	}
}

// NotifyMerge implements memberlist.MergeDelegate. It refuses to exchange state with a node whose
// member list contains a live node that does not belong to this cluster.
func (d delegate) NotifyMerge(nodes []*memberlist.Node) error {
	for _, n := range nodes {
		if n.State != memberlist.StateAlive || n.Name == d.cfg.NodeID {
			continue
		}
		if _, err := d.checkNode(n); err != nil {
			d.refuse(n, err)
			return fmt.Errorf("node %s: %w", n.Name, err)
		}
	}
	return nil
}

// NotifyJoin implements memberlist.EventDelegate.
func (d delegate) NotifyJoin(n *memberlist.Node) {
	if d.recordNode(n) {
		d.log.Info("gossip: node joined", "peer", n.Name, "address", n.Address())
	}
}

// NotifyUpdate implements memberlist.EventDelegate.
func (d delegate) NotifyUpdate(n *memberlist.Node) { d.recordNode(n) }

// recordNode records another node as alive, with the metadata from a message that memberlist has
// accepted. It returns false if n is this node.
func (d delegate) recordNode(n *memberlist.Node) bool {
	info, err := DecodeNodeInfo(n.Meta)
	if n.Name == d.cfg.NodeID || err != nil { // NotifyAlive has already rejected malformed metadata
		return false
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	now := time.Now()
	since := now
	if r, ok := d.peers[n.Name]; ok && r.Present() {
		since = r.Since
	}
	d.peers[n.Name] = &peerRecord{
		Peer:        Peer{ID: n.Name, State: Alive, Since: since, Address: n.Address(), NodeInfo: info},
		lastContact: now,
	}
	d.notify()
	return true
}

// NotifyLeave implements memberlist.EventDelegate: a node left or died.
func (d delegate) NotifyLeave(n *memberlist.Node) {
	d.mu.Lock()
	defer d.mu.Unlock()
	r, ok := d.peers[n.Name]
	if !ok {
		return
	}
	r.State, r.Since = Dead, time.Now()
	if r.Leaving {
		r.State = Left
	}
	d.log.Info("gossip: node gone", "peer", n.Name, "address", r.Address, "state", r.State.String())
	d.evictOldestGone()
	d.notify()
}

// evictOldestGone forgets the node that has been dead or left for the longest time, if there are
// more than maxGone such nodes. d.mu must be held.
func (d delegate) evictOldestGone() {
	gone := 0
	var oldest *peerRecord
	for _, r := range d.peers {
		if r.Present() {
			continue
		}
		gone++
		if oldest == nil || r.Since.Before(oldest.Since) {
			oldest = r
		}
	}
	if gone > maxGone {
		delete(d.peers, oldest.ID)
	}
}

// AckPayload implements memberlist.PingDelegate.
func (delegate) AckPayload() []byte { return nil }

// NotifyPingComplete implements memberlist.PingDelegate: n answered a probe.
func (d delegate) NotifyPingComplete(n *memberlist.Node, _ time.Duration, _ []byte) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if r, ok := d.peers[n.Name]; ok {
		r.lastContact = time.Now()
	}
}
