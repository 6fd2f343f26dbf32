package httpapi

import (
	"context"

	"github.com/tkcoord/tkcoord/api/jsonv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
)

// withUsageEffects returns the response to a dry run of a change.
func (p PolicyPlan) withUsageEffects(ctx context.Context, change *tkcoordv1.ApplyPoliciesRequest) (*response[PolicyPlan], error) {
	req := &tkcoordv1.PlanPoliciesRequest{Put: change.Put, Delete: change.Delete}
	res, err := call[tkcoordv1.PlanPoliciesResponse](ctx, tkcoordv1.Admin_PlanPolicies_FullMethodName, req)
	if err != nil {
		return nil, err
	}
	p.UsageEffects = convertAll(res.Effects, jsonv1.UsageEffectOf)
	return &response[PolicyPlan]{p}, nil
}
