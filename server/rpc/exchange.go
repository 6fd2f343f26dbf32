package rpc

import (
	"slices"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/wire"
	"github.com/tkcoord/tkcoord/server/monitor"
	"github.com/tkcoord/tkcoord/transport"
)

func exchangeCommand(d *dispatcher, req *tkcoordv1.ExchangeRequest) (fsm.Command, error) {
	return wire.ExchangeCommand(req, d.cluster())
}

func exchangeResponse(d *dispatcher, req *tkcoordv1.ExchangeRequest, a *transport.Applied) (*tkcoordv1.ExchangeResponse, error) {
	d.recordTraffic(req.Traffic)
	d.sampleGuards(req.ConcurrencyReports)
	return wire.ExchangeResponse(req, wireApplied(a), d.cluster()), nil
}

// maxLinger bounds how long an exchange may wait to share a log entry with other commands. A longer
// delay would outweigh the saved work.
const maxLinger = 250 * time.Millisecond

// linger returns how long the call may wait to share a log entry with other commands.
func (c *call) linger() time.Duration {
	if r, ok := c.req.(*tkcoordv1.ExchangeRequest); ok {
		return min(time.Duration(r.LingerMs)*time.Millisecond, maxLinger)
	}
	return 0
}

// recordTraffic reports to the monitoring hub the decisions that an edge made locally. Only the
// leader calls it, so a forwarded exchange is not counted twice.
func (d *dispatcher) recordTraffic(traffic []*tkcoordv1.Traffic) {
	for _, t := range traffic[:min(len(traffic), fsm.MaxLeaseRequests)] {
		p := d.catalog.find(t.GetPolicy())
		isInvalid := func(n int64) bool { return n < 0 || n > int64(escrow.MaxCredits) }
		if p == nil || len(t.Key) > escrow.MaxKeyLen || isInvalid(t.Admitted) ||
			slices.ContainsFunc(slices.Concat(t.DeniedByReason, t.ShadowedByReason), isInvalid) {
			continue
		}
		counts := monitor.Traffic{
			Policy: p.Name, Strategy: string(p.ContractStrategy()), Key: t.Key, Admitted: t.Admitted, Limit: p.reportedLimit,
		}
		for i := range p.Windows {
			if p.Windows[i].Name == t.Window {
				counts.Window = p.Windows[i].Name
			}
		}
		copy(counts.Refused[:], t.DeniedByReason)
		copy(counts.Shadowed[:], t.ShadowedByReason)
		d.hub.RecordTraffic(counts)
		d.decider.SampleEdge(p.Name, t.Key, t.Admitted)
	}
}

// sampleGuards counts each report of a guard in use as one request that a cut would fail, unless the guard would go on by itself.
func (d *dispatcher) sampleGuards(reports []*tkcoordv1.ConcurrencyReport) {
	for _, r := range reports {
		if p := d.catalog.find(r.GetPolicy()); p != nil && !p.Guard.LocalOnly && r.Want > 0 {
			d.decider.SampleConcurrency(p.Name)
		}
	}
}

// checkClusterID returns an error if a request is addressed to another cluster than this node's. A
// node that does not know its cluster ID yet leaves the check to the leader.
func (d *dispatcher) checkClusterID(wanted string) error { return d.cluster().CheckID(wanted) }

// cluster returns what this node's replica knows about the cluster.
func (d *dispatcher) cluster() wire.Cluster {
	n := d.node.Replica().Notice()
	return wire.Cluster{ID: n.ClusterID, Recovery: n.Recovery, PolicyVersion: n.PolicyVersion, Rates: n.Rates}
}

func wireApplied(a *transport.Applied) wire.Applied {
	return wire.Applied{Result: &a.Result, Index: a.Index, Now: a.Now, Waited: a.Waited}
}
