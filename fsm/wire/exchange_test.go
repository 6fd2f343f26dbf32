package wire_test

import (
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/internal/testing/fakecluster"
	"github.com/tkcoord/tkcoord/policy"
)

// TestBatchOnTheWire checks that a response has a Batch only if the policy prescribes adaptive batch sizes.
func TestBatchOnTheWire(t *testing.T) {
	p := policy.Policy{
		Name: "p", Strategy: policy.FixedWindow, Limit: 10, MaxKeys: 1,
		Cadence: escrow.Cadence{Kind: escrow.Fixed, Period: 1000},
		Leasing: policy.Leasing{ByNodes: true, Batch: 2, LowWater: 1.5, ReturnIdleAfter: 4},
	}
	learns := p
	learns.Name, learns.Leasing.Sizing, learns.Leasing.OrderCost, learns.Leasing.StrandPenalty = "learns", policy.PredictiveEOQ, 5, 6
	c := fakecluster.Must(t, fakecluster.Config{
		ID: "test", Policies: []policy.Policy{p, learns}, Clock: func() clock.Millis { return 1_000_000 },
	})
	res, err := c.Exchange(t.Context(),
		&tkcoordv1.ExchangeRequest{EdgeId: "e", Incarnation: 1, Seq: 1, LeaseRequests: []*tkcoordv1.LeaseRequest{
			{Policy: "p", Key: "k", Want: 1}, {Policy: "learns", Key: "k", Want: 1},
		}})
	if err != nil {
		t.Fatal(err)
	}
	want := &tkcoordv1.Batch{Size: 2, LowWater: 1, ReturnIdleMs: 4, OrderCost: 5, StrandPenalty: 6, Predicted: true}
	if a := res.LeaseResponses; a[0].Batch != nil || !proto.Equal(a[1].Batch, want) {
		t.Errorf("batches %v and %v, want none and %v", a[0].Batch, a[1].Batch, want)
	}
}
