package federation

import (
	"context"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/transport"
)

// followKeyChanges passes the parent's notices of changed keys to this node until ctx ends. The node then
// stops repeating the keys' denials, and notifies its own edges and regions. Every node of a region has a
// stream of its own, so that the notices need no entries in the region's log.
func (a *Agent) followKeyChanges(ctx context.Context) {
	log := a.node.Replica().KeyChanges()
	for again := true; again; again = sleep(ctx, 5*retryPause) {
		who := a.identity()
		if who.ParentId == "" {
			continue
		}
		to, ready := a.peers.pick()
		if !ready {
			continue
		}
		stream, err := to.Watch(ctx, &tkcoordv1.RegionWatchRequest{Identity: who})
		for err == nil {
			var res *tkcoordv1.RegionWatchResponse
			res, err = stream.Recv()
			if res.GetUpdate().GetKeyNoticesMissed() {
				log.AddLoss()
			}
			var changes []transport.KeyChange
			for _, n := range res.GetUpdate().GetKeyNotices() {
				changes = append(changes, transport.KeyChange{Policy: n.Policy, Key: n.Key, AllKeys: n.AllKeys})
			}
			log.Add(changes)
		}
	}
}
