package cli

import (
	"log/slog"
	"net/http"
	"regexp"
	"strconv"
	"strings"
	"testing"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/edge"
)

// series returns the sum of a series over all nodes.
func (c *realCluster) series(name string) (sum int64) {
	c.t.Helper()
	for _, m := range c.members {
		code, body := httpGet(c.t, m.addresses().HTTP, "/metrics")
		found := regexp.MustCompile(`(?m)^` + regexp.QuoteMeta(name) + ` (\S+)$`).FindStringSubmatch(body)
		if code != http.StatusOK || found == nil {
			c.t.Fatalf("%d, no %s at %s", code, name, m.id)
		}
		n, err := strconv.ParseFloat(found[1], 64)
		if err != nil {
			c.t.Fatal(err)
		}
		sum += int64(n)
	}
	return sum
}

// Monitor and the metrics count the local decisions of edges exactly once, regardless of the number
// of nodes.
func TestEdgeTrafficIsSeen(t *testing.T) {
	t.Parallel()
	c := startObserved(t, 3)
	cfg := edge.DefaultConfig()
	cfg.Logger = slog.New(slog.DiscardHandler)
	for _, m := range c.members {
		cfg.Addresses = append(cfg.Addresses, m.addresses().GRPC)
	}
	e, err := edge.Open(t.Context(), cfg)
	if err != nil {
		t.Fatal(err)
	}
	defer e.Close()
	api := e.Limiter("api")
	for i := range 6 {
		if d, err := api.Check(t.Context(), "ann", 1); err != nil || d.Allowed != (i < 4) {
			t.Fatalf("%d: %+v, %v", i, d, err)
		}
	}
	var p *throttlekitv1.PolicySummary
	within(t, "Monitor shows what the edge did", func() bool {
		_, _ = api.Check(t.Context(), "bob", 5) // denied, but it causes an exchange
		res, err := c.monitor(0).GetSnapshot(t.Context(), &throttlekitv1.GetSnapshotRequest{})
		if err != nil {
			t.Fatal(err)
		}
		p = res.Snapshot.Policies[0]
		return p.Allowed >= 4 && p.Denied > 2
	})
	if p.Allowed != 4 || p.Limit != 4 || !strings.Contains(p.String(), `"ann"`) {
		t.Errorf("%v", p)
	}
	if n := c.series(`throttlekit_allowed_total{policy="api"}`); n != 4 {
		t.Errorf("all nodes together count %d allowed, want 4", n)
	}
}

// Two edges that spend more than they were granted show up in the overshoot metric.
func TestExceededLimitShows(t *testing.T) {
	t.Parallel()
	c := startAtMidday(t, 1, onePerHour) // a limit of 1000 per key
	for i, id := range []string{"a", "b"} {
		req := &tkcoordv1.ExchangeRequest{
			EdgeId: id, Incarnation: uint64(i + 1), Seq: 1,
			LeaseRequests: []*tkcoordv1.LeaseRequest{{Policy: "p", Key: "k", Need: 500, Want: 500}},
		}
		res, err := c.edge(0).Exchange(t.Context(), req)
		if err != nil || res.LeaseResponses[0].Granted != 500 {
			t.Fatalf("%v, %v", res, err)
		}
		req.Session, req.Seq = res.Session, 2
		req.LeaseRequests[0] = &tkcoordv1.LeaseRequest{Policy: "p", Key: "k", WindowStartMs: res.LeaseResponses[0].WindowStartMs, Used: 700}
		res, err = c.edge(0).Exchange(t.Context(), req)
		if err != nil || res.LeaseResponses[0].Problem.GetReason() != tkcoordv1.Reason_REASON_OVERSPENT {
			t.Fatalf("%v, %v", res, err)
		}
	}
	if n := c.series(`tkcoord_policy_worst_overshoot{policy="p"}`); n != 400 {
		t.Errorf("1400 of 1000 were spent, and the metric shows an overshoot of %d", n)
	}
}
