package rpc_test

import (
	"context"
	"fmt"
	"strings"
	"testing"

	"google.golang.org/grpc"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/internal/security/access"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/policyproto"
)

// A gateway can neither see nor change other policies, nor reach their counts through its own.
// TestRolesOfEachCall shows that it can call no other method.
func TestGatewayIsConfinedToItsPolicies(t *testing.T) {
	t.Parallel()
	certs, ctx := newCertificates(t), t.Context()
	c := startSecure(t, certs, 3, "version: 2\npolicies: {api: {limit: 10, period: 1h}, credits: {limit: 0, period: never}}", nil)
	put := func(file string) *tkcoordv1.ApplyPoliciesRequest {
		f, err := policy.Parse("file", []byte("version: 2\n"+file))
		if err != nil {
			t.Fatal(err)
		}
		req := new(tkcoordv1.ApplyPoliciesRequest)
		for _, p := range f.Policies {
			req.Put = append(req.Put, policyproto.ToProto(p))
		}
		return req
	}
	own := put("policies: {main-a: {limit: 1, period: 1h}}\ndomains: {main-d: {user: {policy: main-a}, bot: {deny: 1s}}}")
	large := put("policies: {api: {limit: 1, period: 1h}}")
	for i := range 3000 { // This request is sent in chunks.
		p := policy.NewFixedWindow(fmt.Sprint("main-", i), 1, 1000)
		p.Description = strings.Repeat("x", 1000)
		large.Put = append(large.Put, policyproto.ToProto(p))
	}
	forbidden := map[string]*tkcoordv1.ApplyPoliciesRequest{
		"replace a policy":        put("policies: {main-a: {limit: 1, period: 1h}, orders: {limit: 1, period: 1h}}"),
		"delete a policy":         {Delete: []string{"main-a", "api"}},
		"forget key records":      {Delete: []string{"main-a"}, ForgetUsage: []string{"main-a"}},
		"define a domain":         put("domains: {edge: {user: {policy: main-a}}}"),
		"name a policy in a rule": put("domains: {main-d: {user: {policy: api}}}"),
		"share a counter":         put("policies: {main-a: {limit: 1, period: 1h, counter: api}}"),
		"spend a balance":         put("policies: {main-a: {limit: 1, period: month, then: credits}}"),
		"upload in chunks":        large,
	}
	for _, n := range []*testNode{c.leader(), c.follower()} {
		conn := n.as(certs.of("main", access.Gateway, "main-*"))
		admin := tkcoordv1.NewAdminClient(conn)
		if _, err := admin.ApplyPolicies(ctx, own); err != nil {
			t.Fatal(err)
		}
		for what, req := range forbidden {
			const method = tkcoordv1.Admin_ApplyPolicies_FullMethodName
			err := wire.UploadLargeRequests(ctx, method, req, new(tkcoordv1.ApplyPoliciesResponse), conn,
				func(ctx context.Context, method string, req, res any, conn *grpc.ClientConn, _ ...grpc.CallOption) error {
					return conn.Invoke(ctx, method, req, res)
				})
			if reason.Of(err) != reason.Forbidden {
				t.Errorf("%s: got %v, want a refusal", what, err)
			}
		}
		deletion := &tkcoordv1.PreviewPoliciesRequest{Delete: []string{"api"}}
		if _, err := admin.PreviewPolicies(ctx, deletion); reason.Of(err) != reason.Forbidden {
			t.Errorf("the plan for another policy: got %v, want a refusal", err)
		}
		if _, err := admin.GetPolicies(ctx, &tkcoordv1.GetPoliciesRequest{Names: []string{"api"}}); reason.Of(err) != reason.Forbidden {
			t.Errorf("reading another policy: got %v, want a refusal", err)
		}
		for _, req := range []*tkcoordv1.GetPoliciesRequest{{}, {Stale: true}, {Version: new(uint64(1))}} {
			res, err := admin.GetPolicies(ctx, req)
			if isFresh := !req.Stale && req.Version == nil; err != nil || isFresh && len(res.Policies) != 2 {
				t.Fatalf("GetPolicies(%v): got %v, %v, want the gateway's two policies", req, res, err)
			}
			for _, p := range res.Policies {
				if !strings.HasPrefix(p.Policy.Name, "main-") {
					t.Errorf("GetPolicies(%v) returns %q", req, p.Policy.Name)
				}
			}
		}
	}
}

func TestGatewayLeavesRoomForThePoliciesOfOperators(t *testing.T) {
	t.Parallel()
	certs, ctx := newCertificates(t), t.Context()
	n := startSecure(t, certs, 1, "version: 2\npolicies: {api: {limit: 10, period: 1h}}", nil).nodes[0]
	if applied, err := n.node.Propose(ctx, fsm.SetBounds{MaxStateBytes: 1 << 20}); err != nil || applied.Err != nil {
		t.Fatal(err, applied.Err)
	}
	put := func(conn *grpc.ClientConn, name string) error {
		req := &tkcoordv1.ApplyPoliciesRequest{Put: []*tkcoordv1.Policy{policyproto.ToProto(policy.NewFixedWindow(name, 1, 1000))}}
		_, err := tkcoordv1.NewAdminClient(conn).ApplyPolicies(ctx, req)
		return err
	}
	gateway := n.as(certs.of("main", access.Gateway, "main-*"))
	var refusal error
	for i := 0; refusal == nil; i++ {
		refusal = put(gateway, fmt.Sprint("main-", i))
	}
	if err := put(n.as(certs.of("ann", access.Operator)), "of-an-operator"); err != nil || reason.Of(refusal) != reason.Exhausted {
		t.Errorf("the gateway gets %v, and then an operator gets %v", refusal, err)
	}
}
