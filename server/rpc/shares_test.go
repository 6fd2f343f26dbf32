package rpc_test

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
)

// A follower notifies an edge at once when its share is recalled. An invalid concurrency report
// does not affect the other reports in the exchange.
func TestSharesArePushed(t *testing.T) {
	t.Parallel() // The test mostly waits.
	n := startNodes(t, 3, "version: 2\npolicies:\n  db: { concurrency: { limit: 10 } }\n", nil).follower()
	ctx, cancel := context.WithTimeout(t.Context(), 20*time.Second)
	defer cancel()
	client := tkcoordv1.NewEdgeClient(n.conn)
	report := func(edge string) *tkcoordv1.ExchangeResponse {
		res := exchangeWithRetry(t, client,
			&tkcoordv1.ExchangeRequest{EdgeId: edge, Incarnation: 1, Seq: 1, ConcurrencyReports: []*tkcoordv1.ConcurrencyReport{
				{Policy: "db", InUse: -1}, {Policy: "db", Want: 10}, {Policy: "db", Key: "k"},
			}})
		if res.Shares[0].Problem.GetField() != "in_use" || res.Shares[2].Problem.GetField() != "key" {
			t.Errorf("answered %v", res.Shares)
		}
		return res
	}
	watch, err := client.Watch(ctx, &tkcoordv1.WatchRequest{EdgeId: "a"})
	if err != nil {
		t.Fatal(err)
	}
	m, err := watch.Recv()
	a, b := report("a").Shares[1], report("b").Shares[1]
	for err == nil && len(m.Shares) == 0 {
		m, err = watch.Recv()
	}
	if err != nil {
		t.Fatal(err)
	}
	if s := m.Shares[0]; a.Share != 10 || b.Share != 0 || s.Policy != "db" || s.Session != a.Session || s.Share != 5 || !s.Recalls ||
		s.TtlMs != 0 {
		t.Errorf("a got %v, b %v, and then a %v", a, b, s)
	}
	if _, err := n.adminClient().GetFairShares(ctx, &tkcoordv1.GetFairSharesRequest{Policy: "db"}); !strings.Contains(fmt.Sprint(err),
		"without tenants") {
		t.Errorf("the tenants of a policy that has none: %v", err)
	}
}
