package edge

import (
	"context"
	"errors"
	"fmt"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
)

// Proxies between an edge and its cluster may duplicate, delay or misroute responses, and a
// different cluster may respond at the same address. An edge therefore accepts a response only if
// it matches the latest request, comes from the edge's own cluster, and has plausible values. Any
// other response counts as a failed attempt, and the edge tries another node.

// An exchangeFunc sends one Exchange RPC.
type exchangeFunc = func(context.Context, *tkcoordv1.ExchangeRequest) (*tkcoordv1.ExchangeResponse, error)

// withValidation wraps exchange so that it returns an error instead of a response that fails
// validateResponse.
func withValidation(exchange exchangeFunc) exchangeFunc {
	return func(ctx context.Context, req *tkcoordv1.ExchangeRequest) (*tkcoordv1.ExchangeResponse, error) {
		res, err := exchange(ctx, req)
		if err == nil {
			err = validateResponse(req, res)
		}
		if err != nil {
			return nil, err
		}
		return res, nil
	}
}

// validateResponse returns an error if res cannot be the cluster's response to req.
func validateResponse(req *tkcoordv1.ExchangeRequest, res *tkcoordv1.ExchangeResponse) error {
	holder := holderOf(req)
	switch err := holder.Apply(holderOf(res)); {
	case errors.Is(err, escrow.ErrOtherOwner):
		return &otherClusterError{res.ClusterId}
	case err != nil:
		return err
	case len(res.LeaseResponses) != len(req.LeaseRequests):
		return fmt.Errorf("%w: %d lease responses for %d lease requests",
			escrow.ErrUnexpectedResponse, len(res.LeaseResponses), len(req.LeaseRequests))
	case len(res.Shares) != len(req.ConcurrencyReports):
		return fmt.Errorf("%w: %d shares for %d concurrency reports",
			escrow.ErrUnexpectedResponse, len(res.Shares), len(req.ConcurrencyReports))
	}
	for i, s := range res.Shares {
		if !isValidShare(req.ConcurrencyReports[i], s, res.Session) {
			return fmt.Errorf("%w: invalid share %v", escrow.ErrUnexpectedResponse, s)
		}
	}
	for i, a := range res.LeaseResponses {
		q := req.LeaseRequests[i]
		describesLease := a.GetProblem() == nil && !q.Leave
		if describesLease && !decodeLeaseResponse(new(escrow.LeaseResponse), a, res).ValidFor(reportOf(q)) {
			return fmt.Errorf("%w: invalid lease response %v at cluster time %d", escrow.ErrUnexpectedResponse, a, res.ClockMs)
		}
	}
	return nil
}

// holderOf extracts the holder's identity from an exchange request or response.
func holderOf(m interface {
	GetClusterId() string
	GetIncarnation() uint64
	GetSession() uint64
	GetSeq() uint64
	GetGeneration() uint64
}) escrow.Holder {
	return escrow.Holder{
		Owner:       m.GetClusterId(),
		Generation:  m.GetGeneration(),
		Incarnation: m.GetIncarnation(),
		Session:     escrow.HolderID(m.GetSession()),
		Seq:         m.GetSeq(),
	}
}

func reportOf(a *tkcoordv1.LeaseRequest) escrow.Report {
	return escrow.Report{Window: clock.Millis(a.WindowStartMs), Used: escrow.Credits(a.Used), Returned: escrow.Credits(a.Returned)}
}

// decodeLeaseResponse converts wire, one of the lease responses in res, from its protobuf form. It
// stores the result in to and returns to.
func decodeLeaseResponse(to *escrow.LeaseResponse, wire *tkcoordv1.LeaseResponse, res *tkcoordv1.ExchangeResponse) *escrow.LeaseResponse {
	to.Window = escrow.Window{Start: clock.Millis(wire.GetWindowStartMs()), End: clock.Millis(wire.GetWindowEndMs())}
	to.Now = clock.Millis(wire.GetClockMs())
	if to.Now == 0 {
		to.Now = clock.Millis(res.ClockMs)
	}
	to.Granted, to.TTL = escrow.Credits(wire.GetGranted()), clock.Millis(wire.GetTtlMs())
	to.Limit, to.Left = escrow.Credits(wire.GetLimit()), escrow.Credits(wire.GetAvailable())
	return to
}

// An otherClusterError reports a response from a cluster that this edge does not belong to. id is
// the ID of that cluster.
type otherClusterError struct{ id string }

func (s *otherClusterError) Error() string {
	return fmt.Sprintf("%v: it is cluster %q", ErrOtherCluster, s.id)
}
func (s *otherClusterError) Unwrap() error { return ErrOtherCluster }

// asOtherCluster reports whether err means that a different cluster responded, whether the edge or
// the node detected the mismatch. If so, it returns an error with that cluster's ID.
func asOtherCluster(err error) (*otherClusterError, bool) {
	if s, ok := errors.AsType[*otherClusterError](err); ok {
		return s, true
	}
	if info := reason.Info(err); info.GetReason() == reason.OtherCluster {
		return &otherClusterError{info.Metadata[reason.ClusterIDKey]}, true
	}
	return nil, false
}

// handleOtherCluster handles a response from a different cluster. With Config.AcceptNewCluster, the
// edge starts over as a new holder in that cluster, and the result is true. Otherwise the mismatch
// is logged. e.mu must be held.
func (e *Edge) handleOtherCluster(s *otherClusterError) bool {
	if e.cfg.AcceptNewCluster {
		e.log.Warn("a different cluster responded: switching to it as a new holder", "cluster", s.id, "left", e.holder.Owner)
		e.holder.Owner, e.holder.Generation, e.policyVersion, e.watchedVersion = "", 0, 0, 0
		e.startOver()
		return true
	}
	if isProcess := e.cfg.onNotice != nil; e.otherClusterID != s.id && !isProcess { // An edge process reports the problem itself.
		e.otherClusterID = s.id
		e.log.Error("ignoring a different cluster that responded at this edge's addresses. If the old cluster is permanently gone, "+
			"set Config.ClusterID to the new cluster's ID, or set Config.AcceptNewCluster",
			"cluster", s.id, "want", e.holder.Owner)
	}
	return false
}
