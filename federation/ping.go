package federation

import (
	"context"
	"slices"
	"sync"
	"time"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/transport"
)

// A node pings the parent at pingInterval while the parent responds, and otherwise at pingRetryInterval.
// pingTimeout bounds one round of pings.
const pingInterval, pingRetryInterval, pingTimeout = 4 * time.Second, time.Second, 2 * time.Second

// Reach implements transport.Agent. It returns the result of the latest round of pings.
func (a *Agent) Reach() transport.ParentReach {
	if r := a.reach.Load(); r != nil {
		return *r
	}
	return transport.ParentReach{}
}

// PingTime implements route.Parent.
func (a *Agent) PingTime() time.Duration { return time.Duration(a.pingTime.Load()) }

// keepPinging checks the addresses of the parent until ctx ends. Only the leader makes exchanges, so
// without the pings a wrong address would go unnoticed on the other nodes.
func (a *Agent) keepPinging(ctx context.Context) {
	for pause := time.Duration(0); sleep(ctx, pause); {
		var reach transport.ParentReach
		if who := a.identity(); who.ParentId != "" {
			reach = a.pingAll(ctx, who)
		}
		a.reach.Store(&reach)
		pause = pingRetryInterval
		if reach.Reached {
			pause = pingInterval
		}
	}
}

// pingAll pings all known nodes of the parent, and learns the address of the parent's leader.
func (a *Agent) pingAll(ctx context.Context, who *tkcoordv1.RegionIdentity) (reach transport.ParentReach) {
	ctx, cancel := context.WithTimeout(ctx, pingTimeout)
	defer cancel()
	peers := a.peers.list()
	responses, errs := make([]*tkcoordv1.RegionPingResponse, len(peers)), make([]error, len(peers))
	var pings sync.WaitGroup
	var fastest sync.Once
	start := time.Now()
	for i, p := range peers {
		pings.Go(func() {
			responses[i], errs[i] = p.Ping(ctx, &tkcoordv1.RegionPingRequest{Identity: who})
			if errs[i] == nil {
				fastest.Do(func() { a.pingTime.Store(int64(time.Since(start))) })
			}
		})
	}
	pings.Wait()
	for i, p := range peers {
		reach.Reached = reach.Reached || errs[i] == nil
		if at := responses[i].GetLeaderAddress(); at != "" {
			a.peers.addLearned(at)
		}
		if reason.Of(errs[i]) == reason.OtherCluster && slices.Contains(a.cfg.Addresses, p.address) {
			reach.Foreign = p.address
		}
	}
	return reach
}
