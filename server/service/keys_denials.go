package service

import (
	"context"
	"time"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/internal/security/access"
	"github.com/tkcoord/tkcoord/policy/strategy"
	"github.com/tkcoord/tkcoord/server/internal/incoming"
	"github.com/tkcoord/tkcoord/server/monitor"
	"github.com/tkcoord/tkcoord/transport"
)

// ListDenials returns the denials of a key from all nodes that respond within reportTimeout.
func (k *Keys) ListDenials(ctx context.Context, req *tkcoordv1.ListDenialsRequest) (*tkcoordv1.ListDenialsResponse, error) {
	query := &tkcoordv1.KeyDenialsQuery{Key: escrow.StoredKey(req.Key, req.Shortened), Policies: incoming.CallerOf(ctx).Policies}
	reports, missing := k.admin.peers.fetchAll(ctx, &tkcoordv1.ReportRequest{KeyDenials: query})
	all := k.denials.read(query)
	for _, r := range reports {
		all.Add(keyDenialsFromWire(r.KeyDenials))
	}
	res := wireKeyDenials(all)
	for _, m := range missing {
		res.MissingNodes = append(res.MissingNodes, m.Node)
	}
	return res, nil
}

// A denialReader reads the denials that this node has recorded.
type denialReader struct {
	hub  *monitor.Hub
	node *transport.Node
	// startedAt is on the local clock, because a node does not know the cluster clock when it starts.
	startedAt time.Time
}

func (r *denialReader) read(q *tkcoordv1.KeyDenialsQuery) monitor.KeyDenials {
	caller := access.Identity{Policies: q.Policies}
	d := r.hub.KeyDenials(q.Key, caller.MayUse)
	d.CompleteSince = max(d.CompleteSince, int64(r.node.ClusterTime())-time.Since(r.startedAt).Milliseconds())
	return d
}

func wireKeyDenials(d monitor.KeyDenials) *tkcoordv1.ListDenialsResponse {
	out := &tkcoordv1.ListDenialsResponse{CompleteSinceMs: d.CompleteSince}
	for _, g := range d.Groups {
		out.Denials = append(out.Denials, &tkcoordv1.DenialGroup{
			Policy: g.Policy, Window: g.Window, Reason: throttlekitv1.Reason(g.Reason),
			Count: g.Count, FirstAtMs: g.FirstAt, LastAtMs: g.LastAt,
		})
	}
	return out
}

func keyDenialsFromWire(in *tkcoordv1.ListDenialsResponse) monitor.KeyDenials {
	d := monitor.KeyDenials{CompleteSince: in.GetCompleteSinceMs()}
	for _, g := range in.GetDenials() {
		cause := monitor.DenialCause{Policy: g.Policy, Window: g.Window, Reason: strategy.Reason(g.Reason)}
		d.Groups = append(d.Groups, monitor.DenialGroup{DenialCause: cause, Count: g.Count, FirstAt: g.FirstAtMs, LastAt: g.LastAtMs})
	}
	return d
}
