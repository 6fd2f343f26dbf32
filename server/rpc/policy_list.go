package rpc

import (
	"cmp"
	"context"
	"strings"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/internal/policyproto"
	"google.golang.org/protobuf/proto"
)

// These constants bound a page of ListPolicies. Its last policy may take it beyond policyPageBytes.
const (
	defaultPolicyPage, maxPolicyPage = 100, 1000
	policyPageBytes                  = 1 << 20
)

// ListPolicies returns a page of the policies that the caller may use, from this node's catalog.
func (a *Admin) ListPolicies(ctx context.Context, req *tkcoordv1.ListPoliciesRequest) (*tkcoordv1.ListPoliciesResponse, error) {
	snapshot := a.catalog.current.Load()
	candidates := snapshot.all
	if req.Name != "" {
		candidates = nil
		if e := snapshot.byName[req.Name]; e != nil {
			candidates = []*catalogEntry{e}
		}
	}
	res := &tkcoordv1.ListPoliciesResponse{}
	caller, search := CallerOf(ctx), strings.ToLower(req.Search)
	pageSize, size := int(min(cmp.Or(req.PageSize, defaultPolicyPage), maxPolicyPage)), 0
	for _, e := range candidates {
		if !caller.MayUse(e.Name) || !strings.Contains(strings.ToLower(e.Name), search) {
			continue
		}
		res.Matches++
		if res.Matches > req.Offset && len(res.Policies) < pageSize && size < policyPageBytes {
			p := &tkcoordv1.PolicyStatus{Policy: policyproto.ToProto(e.Policy), Inherited: e.inherited}
			res.Policies, size = append(res.Policies, p), size+proto.Size(p)
		}
	}
	return res, nil
}
