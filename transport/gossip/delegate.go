package gossip

import (
	"fmt"
	"log/slog"
	"time"

	"github.com/hashicorp/memberlist"
)

// delegate is what memberlist calls, with its own locks held: it must not
// call back. It keeps the peers, since what memberlist.Members returns is
// written to while one reads.
type delegate struct{ *Gossip }

// NodeMeta implements memberlist.Delegate.
func (d delegate) NodeMeta(int) []byte {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.info.Encode()
}

// NotifyMsg, GetBroadcasts, LocalState and MergeRemoteState belong to application
// messages, of which there are none.
func (delegate) NotifyMsg([]byte)                {}
func (delegate) GetBroadcasts(int, int) [][]byte { return nil }
func (delegate) LocalState(bool) []byte          { return nil }
func (delegate) MergeRemoteState([]byte, bool)   {}

// NotifyAlive implements memberlist.AliveDelegate: it decides whether a message
// about a node counts.
func (d delegate) NotifyAlive(n *memberlist.Node) error {
	if n.Name == d.cfg.NodeID {
		return nil // about us, or about an impostor: then NotifyConflict
	}
	info, err := d.checkNode(n)
	if err != nil {
		d.refuse(n, err)
	} else if info.Leaving {
		d.markLeft(n.Name)
	}
	return err
}

// checkNode reads what a node says of itself, and whether it may be here at all.
func (d delegate) checkNode(n *memberlist.Node) (NodeInfo, error) {
	info, err := DecodeNodeInfo(n.Meta)
	if err != nil {
		return NodeInfo{}, err
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	err = d.info.CheckPeer(info)
	d.recordNameConflict(err, info, n.Address())
	return info, err
}

// markLeft notes that a node said that it leaves, when the word came after the
// news that it was gone. memberlist then takes it for old.
func (d delegate) markLeft(id string) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if r, ok := d.peers[id]; ok && r.State == Dead {
		r.State = Left
		d.notify()
	}
}

func (d delegate) refuse(n *memberlist.Node, err error) {
	d.limitedLog.Log(slog.LevelWarn, "refused "+n.Name+" "+err.Error(), "gossip: node refused", "peer", n.Name, "address",
		n.Address(), "err", err)
	d.mu.Lock()
	defer d.mu.Unlock()
	// NB: an older, acceptable message about it may still come by; only one that
	// memberlist takes for news, see learn, undoes this.
	if r, ok := d.peers[n.Name]; ok && !r.refused {
		r.refused = true
		d.notify()
	}
}

// NotifyMerge implements memberlist.MergeDelegate: it refuses to exchange state
// with a node that mixes with strangers.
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

// NotifyConflict implements memberlist.ConflictDelegate. memberlist keeps the
// existing node. Raft's voters are told apart by id alone, so two of one name
// could vote twice.
func (d delegate) NotifyConflict(existing, other *memberlist.Node) {
	d.limitedLog.Log(slog.LevelError, "conflict "+other.Name+" "+other.Address(),
		"gossip: two nodes have one id, the second is refused: stop one of them, and never copy a data directory",
		"peer", other.Name, "address", existing.Address(), "refused", other.Address(),
		"hint", "if the node has only moved, this ends when its old address is found dead")
}

// NotifyJoin implements memberlist.EventDelegate.
func (d delegate) NotifyJoin(n *memberlist.Node) {
	if d.recordNode(n) {
		d.log.Info("gossip: node joined", "peer", n.Name, "address", n.Address())
	}
}

// NotifyUpdate implements memberlist.EventDelegate.
func (d delegate) NotifyUpdate(n *memberlist.Node) { d.recordNode(n) }

// recordNode records what an accepted message says of another node.
func (d delegate) recordNode(n *memberlist.Node) bool {
	info, err := DecodeNodeInfo(n.Meta)
	if n.Name == d.cfg.NodeID || err != nil { // NotifyAlive decoded it already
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

// evictOldestGone drops the node that is gone longest if there are too many. mu is held.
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
