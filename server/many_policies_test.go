package server_test

import (
	"context"
	"encoding/base64"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/policyproto"
)

// manyPolicies returns a policy file with n policies whose names have the maximum length and cannot be compressed.
func manyPolicies(seed byte, n int) string {
	var b strings.Builder
	b.WriteString("version: 2\npolicies:\n")
	random, name := rand.NewChaCha8([32]byte{seed}), make([]byte, policy.MaxNameLen*3/4)
	for i := range n {
		_, _ = random.Read(name)
		fmt.Fprintf(&b, "  %q: {limit: %d, period: month, timezone: %s, plans: {pro%[2]d: {limit: %[4]d}}}\n",
			base64.RawURLEncoding.EncodeToString(name), i+1, []string{"Europe/Paris", "America/Chicago"}[i%2], 10*i+10)
	}
	return b.String()
}

func policiesAt(t *testing.T, admin tkcoordv1.AdminClient, version *uint64) (all []*tkcoordv1.Policy) {
	t.Helper()
	res, err := admin.GetPolicies(t.Context(), &tkcoordv1.GetPoliciesRequest{Version: version}, grpc.MaxCallRecvMsgSize(64<<20))
	if err != nil {
		t.Fatal(err)
	}
	for _, s := range res.Policies {
		all = append(all, s.Policy)
	}
	return all
}

func replaceAll(old, wanted []*tkcoordv1.Policy) *tkcoordv1.ApplyPoliciesRequest {
	req := &tkcoordv1.ApplyPoliciesRequest{Put: wanted, ForgetUsage: []string{"*"}}
	for _, p := range old {
		req.Delete = append(req.Delete, p.Name)
	}
	return req
}

// All policies are replaced and restored through a follower, each time in one version at the root and in a
// region. Without -long there are fewer, but their request is still uploaded in chunks and exceeds a normal
// log entry.
func TestReplaceAllPolicies(t *testing.T) {
	n := 1600
	if *long {
		n = policy.MaxPolicies
	}
	synctest.Test(t, func(t *testing.T) {
		root := testcluster.NewCluster(t, manyPolicies(1, n), testcluster.WithNodes(2))
		region := root.NewRegion("eu")
		leader := root.Leader()
		follower := root.Nodes[slices.IndexFunc(root.Nodes, func(n *testcluster.Node) bool { return n != leader })]
		admin, inRegion := tkcoordv1.NewAdminClient(follower.Conn()), tkcoordv1.NewAdminClient(region.Conn())
		first := policiesAt(t, admin, nil)
		file, err := policy.Parse("second", []byte(manyPolicies(2, n)))
		if err != nil {
			t.Fatal(err)
		}
		var second []*tkcoordv1.Policy
		for _, p := range file.Policies {
			second = append(second, policyproto.ToProto(p))
		}
		if _, err := admin.ApplyPolicies(t.Context(), replaceAll(first, second)); err != nil {
			t.Fatal(err)
		}
		time.Sleep(5 * time.Second)
		for name, cluster := range map[string]tkcoordv1.AdminClient{"root": admin, "region": inRegion} {
			res, err := cluster.GetPolicyHistory(t.Context(), &tkcoordv1.GetPolicyHistoryRequest{})
			if v := res.GetVersions(); err != nil || len(v) != 2 || v[0].Added != int64(n) || v[0].Deleted != int64(n) {
				t.Fatalf("%s: got %d versions, %v; want a second one that replaces all policies", name, len(v), err)
			}
		}
		if d, err := region.NewEdge().Limiter(second[n-1].Name).Check(t.Context(), "k", 1); err != nil || !d.Allowed {
			t.Errorf("a check in the region: got %+v, %v", d, err)
		}
		old := policiesAt(t, admin, new(uint64(1)))
		if !slices.EqualFunc(old, first, func(a, b *tkcoordv1.Policy) bool { return proto.Equal(a, b) }) {
			t.Errorf("version 1 has %d policies, which differ from the %d that it had", len(old), len(first))
		}
		if !*long {
			return
		}
		if res, err := admin.ApplyPolicies(t.Context(), replaceAll(second, old)); err != nil || res.Version != 3 {
			t.Errorf("the rollback: got %v, %v; want version 3", res, err)
		}
	})
}

// An upload that is cancelled or cut short changes nothing, even if what has arrived is a valid request.
func TestIncompleteUploadChangesNothing(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		conn := testcluster.NewCluster(t, regionPolicies).Conn()
		data, err := proto.Marshal(&tkcoordv1.ApplyPoliciesRequest{Delete: []string{"plain"}})
		if err != nil {
			t.Fatal(err)
		}
		apply := tkcoordv1.Admin_ApplyPolicies_FullMethodName
		for _, tt := range []struct {
			name, method string
			size         int
			want         codes.Code
			version      uint64
		}{
			{"cancelled", apply, len(data), codes.Canceled, 1},
			{"cut short", apply, len(data) + 1, codes.InvalidArgument, 1},
			{"longer than announced", apply, len(data) - 1, codes.InvalidArgument, 1},
			{"too large", apply, wire.MaxUploadBytes + 1, codes.InvalidArgument, 1},
			{"another method", tkcoordv1.Admin_Status_FullMethodName, len(data), codes.InvalidArgument, 1},
			{"complete", apply, len(data), codes.OK, 2},
		} {
			ctx, cancel := context.WithCancel(t.Context())
			stream, err := tkcoordv1.NewUploadClient(conn).CallInChunks(ctx)
			if err != nil {
				t.Fatal(err)
			}
			_ = stream.Send(&tkcoordv1.CallInChunksRequest{Method: tt.method, Size: uint32(tt.size), Data: data}) // See the status below.
			time.Sleep(time.Second)
			if tt.want == codes.Canceled {
				cancel()
				time.Sleep(time.Second)
			}
			_, err = stream.CloseAndRecv()
			cancel()
			res, statusErr := tkcoordv1.NewAdminClient(conn).Status(t.Context(), &tkcoordv1.StatusRequest{})
			if got := res.GetPolicyVersion(); status.Code(err) != tt.want || got != tt.version {
				t.Errorf("%s: got %v and version %d (%v), want %v and %d", tt.name, err, got, statusErr, tt.want, tt.version)
			}
		}
	})
}

// The new leader has the whole history, with its messages, and the policies of each version.
func TestHistoryAfterFailover(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := testcluster.NewCluster(t, manyPolicies(1, 2), testcluster.WithNodes(3))
		leader := c.Leader()
		admin := tkcoordv1.NewAdminClient(leader.Conn())
		first := policiesAt(t, admin, nil)
		change := &tkcoordv1.ApplyPoliciesRequest{Delete: []string{first[0].Name}, Message: "m"}
		if _, err := admin.ApplyPolicies(t.Context(), change); err != nil {
			t.Fatal(err)
		}
		before, err := admin.GetPolicyHistory(t.Context(), &tkcoordv1.GetPolicyHistoryRequest{})
		if v := before.GetVersions(); len(v) != 2 || v[0].Message != "m" {
			t.Fatal(before, err)
		}
		leader.Kill()
		time.Sleep(10 * time.Second)
		admin = tkcoordv1.NewAdminClient(c.Leader().Conn())
		if after, err := admin.GetPolicyHistory(t.Context(), &tkcoordv1.GetPolicyHistoryRequest{}); !proto.Equal(after, before) {
			t.Errorf("the history is %v, %v, and was %v", after, err, before)
		}
		if old := policiesAt(t, admin, new(uint64(1))); len(old) != 2 || !proto.Equal(old[0], first[0]) {
			t.Errorf("version 1 has the policies %v, want %v", old, first)
		}
	})
}
