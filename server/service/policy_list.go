package service

import (
	"cmp"
	"context"
	"strings"

	"google.golang.org/protobuf/proto"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/policy/policyproto"
	"github.com/tkcoord/tkcoord/server/catalog"
	"github.com/tkcoord/tkcoord/server/internal/incoming"
)

// These constants bound a page of ListPolicies. Its last policy may take it beyond policyPageBytes.
const (
	defaultPolicyPage, maxPolicyPage = 100, 1000
	policyPageBytes                  = 1 << 20
)

// ListPolicies returns a page of the policies that the caller may use, from this node's catalog.
func (a *Admin) ListPolicies(ctx context.Context, req *tkcoordv1.ListPoliciesRequest) (*tkcoordv1.ListPoliciesResponse, error) {
	snapshot := a.catalog.Current()
	candidates := snapshot.All
	if req.Name != "" {
		candidates = nil
		if e := snapshot.ByName[req.Name]; e != nil {
			candidates = []*catalog.Entry{e}
		}
	}
	res := &tkcoordv1.ListPoliciesResponse{}
	caller, search := incoming.CallerOf(ctx), strings.ToLower(req.Search)
	pageSize, size := int(min(cmp.Or(req.PageSize, defaultPolicyPage), maxPolicyPage)), 0
	for _, e := range candidates {
		if !caller.MayUse(e.Name) || !strings.Contains(strings.ToLower(e.Name), search) {
			continue
		}
		res.Matches++
		hasRoom := len(res.Policies) < pageSize && size < policyPageBytes
		if hasRoom && res.Matches > req.Offset {
			p := &tkcoordv1.PolicyStatus{Policy: policyproto.ToProto(e.Policy), Inherited: e.IsInherited}
			res.Policies, size = append(res.Policies, p), size+proto.Size(p)
		}
	}
	return res, nil
}
