package service

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/internal/capacity"
	"github.com/tkcoord/tkcoord/policy/strategy"
	"github.com/tkcoord/tkcoord/server/catalog"
	"github.com/tkcoord/tkcoord/server/decide"
	"github.com/tkcoord/tkcoord/server/internal/incoming"
	"github.com/tkcoord/tkcoord/server/monitor"
	"github.com/tkcoord/tkcoord/server/route"
	"github.com/tkcoord/tkcoord/transport"
)

// Edges has the operations of tkcoord.v1.Edge, apart from Decide. The SDK calls them, and so do the node's own leases.
// They do not wait for an election, because an edge retries at another node.
type Edges struct {
	node    *transport.Node
	catalog *catalog.Catalog
	router  *route.Router
	// parent is nil if the node was started without --parent.
	parent route.Parent
	hub    *monitor.Hub
	// waiters bounds the calls of Acquire that wait for their turn.
	waiters *capacity.Pool
	// renewals has the waiting tickets that runRenewals renews next.
	renewals chan *ticketRenewal
	// drain is closed when the node begins to shut down.
	drain <-chan struct{}
}

// callLeader makes one attempt to execute req at the leader. cluster is the ID of the cluster that the client expects.
// The error is a status error.
func callLeader[Q, R proto.Message](ctx context.Context, e *Edges, cluster string, op *route.Operation[Q, R], req Q) (none R, _ error) {
	if err := e.router.CheckServing(cluster); err != nil {
		return none, err
	}
	res, err := route.TryLeader(ctx, e.router, op, req)
	return res, e.router.Status(err)
}

// Exchange applies an edge's reports and lease requests for many budgets at once; see edge.proto.
func (e *Edges) Exchange(ctx context.Context, req *tkcoordv1.ExchangeRequest) (*tkcoordv1.ExchangeResponse, error) {
	if err := e.router.CheckServing(req.ClusterId); err != nil {
		return nil, err
	}
	caller := incoming.CallerOf(ctx)
	req.EdgeId = incoming.EdgeID(&caller, req.EdgeId)
	addRefusals := filterExchange(&caller, req)
	res, err := route.TryLeader(ctx, e.router, route.Exchange, req)
	if at := route.LeaderAddress(e.node); at != "" { // The edge can save a hop by sending its next exchange to the leader.
		incoming.SetHeader(ctx, reason.LeaderHeader, at)
	}
	if errors.Is(err, transport.ErrTooLarge) {
		err = fmt.Errorf("lease_requests: %w", err)
	}
	if err != nil {
		return nil, e.router.Status(err)
	}
	addRefusals(res)
	e.catalog.AddShadowPolicies(req, res, caller.MayUse)
	return res, nil
}

// filterExchange removes from req all items for policies that the caller may not use. The returned
// function inserts a refusal into the response for each lease request and concurrency report that
// was removed.
func filterExchange(c *incoming.Caller, req *tkcoordv1.ExchangeRequest) (addRefusals func(*tkcoordv1.ExchangeResponse)) {
	if len(c.Policies) == 0 {
		return func(*tkcoordv1.ExchangeResponse) {}
	}
	requests, reports := req.LeaseRequests, req.ConcurrencyReports
	req.LeaseRequests, req.ConcurrencyReports, req.Traffic = permitted(c, requests), permitted(c, reports), permitted(c, req.Traffic)
	return func(res *tkcoordv1.ExchangeResponse) {
		res.LeaseResponses = withRefusals(c, requests, res.LeaseResponses, func(p *tkcoordv1.Problem) *tkcoordv1.LeaseResponse {
			return &tkcoordv1.LeaseResponse{Problem: p}
		})
		res.Shares = withRefusals(c, reports, res.Shares, func(p *tkcoordv1.Problem) *tkcoordv1.Share {
			return &tkcoordv1.Share{Problem: p}
		})
	}
}

// A policyRequest is a request that names a policy.
type policyRequest interface{ GetPolicy() string }

// permitted returns the items whose policies the caller may use.
func permitted[Q policyRequest](c *incoming.Caller, all []Q) []Q {
	return slices.DeleteFunc(slices.Clone(all), func(q Q) bool { return !c.MayUse(q.GetPolicy()) })
}

// withRefusals returns one response for each of the requests. responses holds the responses to the
// permitted requests, in order; every other request gets a refusal.
func withRefusals[Q policyRequest, A any](c *incoming.Caller, requests []Q, responses []A, refusal func(*tkcoordv1.Problem) A) []A {
	all := make([]A, len(requests))
	for i, q := range requests {
		if c.MayUse(q.GetPolicy()) {
			all[i], responses = responses[0], responses[1:]
		} else {
			all[i] = refusal(&tkcoordv1.Problem{
				Reason:  tkcoordv1.Reason_REASON_UNKNOWN_POLICY,
				Field:   "policy",
				Message: c.DescribeForbiddenPolicy(q.GetPolicy()),
			})
		}
	}
	return all
}

// ExchangeWithRegion is like Exchange for a region, which must have been authorized; see region.proto.
func (e *Edges) ExchangeWithRegion(ctx context.Context, req *tkcoordv1.RegionExchangeRequest) (*tkcoordv1.RegionExchangeResponse, error) {
	return callLeader(ctx, e, req.Identity.GetParentId(), route.RegionExchange, req)
}

// EndSequence removes the record of an edge's batches; see edge.proto.
func (e *Edges) EndSequence(ctx context.Context, req *tkcoordv1.EndSequenceRequest) (*tkcoordv1.EndSequenceResponse, error) {
	if err := e.router.CheckClusterID(req.ClusterId); err != nil {
		return nil, err
	}
	req.SequenceId = incoming.ScopeSequence(incoming.CallerScope(incoming.FromContext(ctx).Caller), req.SequenceId)
	return e.endSequence(ctx, req)
}

// endSequence ends a sequence, whose ID is already scoped, in this cluster and then in its parent.
func (e *Edges) endSequence(ctx context.Context, req *tkcoordv1.EndSequenceRequest) (*tkcoordv1.EndSequenceResponse, error) {
	if _, err := callLeader(ctx, e, "", route.EndSequence, req); err != nil {
		return nil, err
	}
	atParent := &tkcoordv1.EndSequenceRequest{SequenceId: req.SequenceId, Epochs: wire.ParentEpochs(req.Epochs)}
	if !e.router.InRegion() || len(atParent.Epochs) == 0 {
		return &tkcoordv1.EndSequenceResponse{}, nil
	}
	return route.AskParent(ctx, e.router, route.EndSequence, atParent)
}

// An exchangeObserver implements route.ExchangeObserver.
type exchangeObserver struct{ services *Services }

func (o exchangeObserver) ObserveExchange(req *tkcoordv1.ExchangeRequest) {
	o.services.recordTraffic(req.Traffic)
}

func (o exchangeObserver) ObserveRegionExchange(req *tkcoordv1.RegionExchangeRequest) {
	o.services.localities.put(req.Identity.GetRegion(), req.RecentRequests)
}

// recordTraffic reports to the monitoring hub the decisions that an edge made locally. Only the
// leader calls it, so a forwarded exchange is not counted twice.
func (s *Services) recordTraffic(traffic []*tkcoordv1.Traffic) {
	for _, t := range traffic[:min(len(traffic), fsm.MaxLeaseRequests)] {
		p := s.catalog.Lookup(t.GetPolicy())
		if p == nil || !isValidTraffic(t) {
			continue
		}
		counts := monitor.Traffic{
			Policy: p.Name, Strategy: string(p.ContractStrategy()), Key: t.Key, Limit: p.ReportedLimit,
			Admitted: t.AdmittedRequests, Units: t.Admitted,
		}
		for i := range p.Windows {
			if p.Windows[i].Name == t.Window {
				counts.Window = p.Windows[i].Name
			}
		}
		copy(counts.Refused[:], t.DeniedByReason)
		copy(counts.Shadowed[:], t.ShadowedByReason)
		s.cfg.Hub.RecordTraffic(counts)
		if p.IsInherited {
			s.decider.AddLocality(localityOf(&counts))
		}
	}
}

// localityOf counts the requests that an edge of a region has answered. Those that its fail mode has answered were not decided.
func localityOf(t *monitor.Traffic) decide.Locality {
	l := decide.Locality{Total: t.Admitted, Local: t.Admitted}
	for why := range strategy.Reason(len(t.Refused)) {
		n := t.Refused[why] + t.Shadowed[why]
		l.Total += n
		if !why.Undecided() {
			l.Local += n
		}
	}
	return l
}

// isValidTraffic reports whether the key and the counts that an edge has reported are within their bounds.
func isValidTraffic(t *tkcoordv1.Traffic) bool {
	isInvalid := func(n int64) bool { return n < 0 || n > int64(escrow.MaxCredits) }
	counts := slices.Concat(t.DeniedByReason, t.ShadowedByReason, []int64{t.Admitted, t.AdmittedRequests})
	return len(t.Key) <= escrow.MaxKeyLen && !slices.ContainsFunc(counts, isInvalid)
}
