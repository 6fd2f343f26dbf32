package server_test

import (
	"fmt"
	"strings"
	"testing"
	"testing/synctest"

	"google.golang.org/grpc"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
)

func TestEveryNodeReturnsLargeRules(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		cluster := testcluster.NewCluster(t, "", testcluster.WithNodes(3))
		for i := range 3 {
			rule := &tkcoordv1.Rule{Entries: "a", Name: strings.Repeat("n", 1500<<10)}
			domain := &tkcoordv1.Policy{
				Name: fmt.Sprint(i, "/"), Kind: "domain", Rules: []*tkcoordv1.Rule{rule},
			}
			req := &tkcoordv1.ApplyPoliciesRequest{Put: []*tkcoordv1.Policy{domain}}
			if _, err := tkcoordv1.NewAdminClient(cluster.Nodes[i].Conn()).ApplyPolicies(t.Context(), req); err != nil {
				t.Fatal(err)
			}
		}
		for _, n := range cluster.Nodes {
			admin := tkcoordv1.NewAdminClient(n.Conn())
			res, err := admin.GetPolicies(t.Context(), new(tkcoordv1.GetPoliciesRequest), grpc.MaxCallRecvMsgSize(8<<20))
			if len(res.GetPolicies()) != 3 {
				t.Errorf("got %d policies, %v", len(res.GetPolicies()), err)
			}
		}
	})
}
