package service

import (
	"context"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/fsm/wire"
)

// GetPolicyHistory returns one page of the versions of the policies. The read is linearizable.
func (a *Admin) GetPolicyHistory(ctx context.Context, req *tkcoordv1.GetPolicyHistoryRequest) (*tkcoordv1.GetPolicyHistoryResponse, error) {
	return serveAtLeader(ctx, a, req, tkcoordv1.AdminClient.GetPolicyHistory, func() (*tkcoordv1.GetPolicyHistoryResponse, error) {
		if err := a.node.ReadBarrier(ctx); err != nil {
			return nil, err
		}
		// NB: The versions are converted after the query, because a query delays the application of log entries.
		var history *fsm.PolicyHistory
		a.node.Replica().Query(func(m *fsm.Machine) { history = fsm.HistoryOf(m) })
		return wire.PolicyHistoryResponse(req, history)
	})
}

// policiesIn reads the policies that req asks for from m. It returns a function that builds the response,
// which must be called after the query.
func policiesIn(m *fsm.Machine, req *tkcoordv1.GetPoliciesRequest) func() (*tkcoordv1.GetPoliciesResponse, error) {
	if req.Version == nil {
		version, all := m.Policies()
		return func() (*tkcoordv1.GetPoliciesResponse, error) { return wire.GetPoliciesResponse(req, version, all) }
	}
	history := fsm.HistoryOf(m)
	return func() (*tkcoordv1.GetPoliciesResponse, error) {
		all, err := history.At(*req.Version)
		if err != nil {
			return nil, err
		}
		return wire.GetPoliciesResponse(req, *req.Version, all)
	}
}
