package cli

import (
	"context"
	"testing"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/concurrency/share"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/internal/testing/fakecluster"
)

func (n *testNode) GetOccupancy(_ context.Context, req *tkcoordv1.GetOccupancyRequest) (*tkcoordv1.GetOccupancyResponse, error) {
	n.cluster.mu.Lock()
	defer n.cluster.mu.Unlock()
	res, err := wire.GetOccupancyResponse(n.cluster.fake.Machine().Freeze(), req)
	if err != nil {
		return nil, fakecluster.Status(err)
	}
	return res, nil
}

func TestConcurrency(t *testing.T) {
	c := startCluster(t, 2).withPolicies("version: 2\npolicies:\n  db: { concurrency: { limit: 40 } }\n")
	report := func(edge string, seq uint64, u share.Report) {
		c.must(&fsm.Exchange{
			EdgeID: edge, Incarnation: 1, Seq: seq, ConcurrencyReports: []fsm.ConcurrencyReport{{Policy: "db", Report: u}},
		})
	}
	const web = "web-7d9f8b6c5d-x2k4q-1-a1b2c3d4e5f6"
	report("dead", 1, share.Report{Want: 1})
	c.set(func() { c.now += 7000 })
	c.must(fsm.Acquire{Policy: "db", Ticket: fsm.TicketID{1}, N: 2, TTL: 9000, Holder: "backup"})
	report(web, 1, share.Report{Want: 30})
	report(web, 2, share.Report{Applied: 1 << 62, InUse: 28, Want: 30})
	c.set(func() { c.now += 2500 })
	c.must(&fsm.Admit{Policy: "db"})
	report("joiner", 1, share.Report{Want: 25, Waiting: 25})
	c.must(fsm.Acquire{Policy: "db", Ticket: fsm.TicketID{2}, N: 5, TTL: 9000, Wait: true, Holder: "report"})
	c.golden(c.on("policy", "status", "db"), "concurrency")
	c.golden(c.on("policy", "status", "db", "--max-results", "1", "-o", "json"), "concurrency.json")
	c.on("policy", "status", "other").wants(t, exitFailed, `tkcoord: policy status: .*"other".*\n`)
}
