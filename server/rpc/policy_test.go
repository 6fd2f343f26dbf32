package rpc

import (
	"os"
	"strings"
	"testing"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/policy"
	"google.golang.org/protobuf/proto"
)

// Policies of every kind come back from the wire as they were.
func TestPolicyOnTheWire(t *testing.T) {
	data, err := os.ReadFile("../../policy/testdata/good/every-kind.yaml")
	if err != nil {
		t.Fatal(err)
	}
	f, err := policy.Parse("every-kind.yaml", data)
	if err != nil {
		t.Fatal(err)
	}
	kinds := map[policy.Kind]bool{}
	for _, p := range f.Policies {
		kinds[p.Kind] = true
		wire, err := proto.Marshal(PolicyToWire(p))
		if err != nil {
			t.Fatal(err)
		}
		var w tkcoordv1.Policy
		if err := proto.Unmarshal(wire, &w); err != nil {
			t.Fatal(err)
		}
		if got, err := PolicyFromWire(&w); err != nil || got != p {
			t.Errorf("sent %+v, got %+v, %v", p, got, err)
		}
	}
	if len(kinds) != int(policy.Guarded)+2 || !kinds[policy.Domain] {
		t.Errorf("the file has kinds %v, want all", kinds)
	}
}

// What the translation cannot express is an error; the rest is left to Validate.
func TestPolicyFromWireRefuses(t *testing.T) {
	fixed := &tkcoordv1.Cadence{Kind: "fixed", PeriodMs: 1000}
	for _, tc := range []struct {
		name string
		w    *tkcoordv1.Policy
		want string
	}{
		{"as before there were kinds", &tkcoordv1.Policy{Name: "p", Strategy: "fixedWindow", Limit: 1, MaxKeys: 1, Cadence: fixed}, ""},
		{"nothing", nil, "a name must have"},
		{"kind", &tkcoordv1.Policy{Kind: "Plain"}, `kind: got "Plain", want one of plain, twoTier, federated, meter, guarded, fair`},
		{"cadence", &tkcoordv1.Policy{Cadence: &tkcoordv1.Cadence{Kind: "hourly"}}, `cadence.kind: got "hourly", want one of fixed, `},
		{"no cadence", &tkcoordv1.Policy{Name: "p", Strategy: "fixedWindow", Limit: 1, MaxKeys: 1}, "unknown cadence kind 0"},
		{"a rate beside a ledger", &tkcoordv1.Policy{Name: "p", Strategy: "fixedWindow", Limit: 1, MaxKeys: 1, Cadence: fixed, Rate: &tkcoordv1.Rate{}}, "rate has parameters"},
		{"negative batch", &tkcoordv1.Policy{Name: "p", Kind: "federated", Strategy: "fixedWindow", Limit: 1, MaxKeys: 1, Cadence: fixed, Batch: -1}, "batch -1 is outside"},
	} {
		t.Run(tc.name, func(t *testing.T) {
			p, err := PolicyFromWire(tc.w)
			if err == nil {
				err = p.Validate()
			}
			if tc.want == "" && err != nil || tc.want != "" && (err == nil || !strings.Contains(err.Error(), tc.want)) {
				t.Errorf("got %+v, %v, want error %q", p, err, tc.want)
			}
		})
	}
}

// TestBatchOnTheWire: an edge is told how a policy wants its batches only if it is to learn their sizes.
func TestBatchOnTheWire(t *testing.T) {
	p := policy.Policy{
		Name: "p", Kind: policy.TwoTier, Strategy: policy.FixedWindow, Limit: 10, MaxKeys: 1,
		Cadence: escrow.Cadence{Kind: escrow.Fixed, Period: 1000}, Tier: policy.Tier{Mode: policy.Leased, Batch: 2, LowWater: 1.5, ReturnIdleAfter: 4},
	}
	learns := p
	learns.Name, learns.Tier.Sizing, learns.Tier.OrderCost, learns.Tier.StrandPenalty = "learns", policy.PredictiveEOQ, 5, 6
	o, err := NewOffline("offline", func() clock.Millis { return 1_000_000 }, p, learns)
	if err != nil {
		t.Fatal(err)
	}
	res, err := o.Exchange(&tkcoordv1.ExchangeRequest{EdgeId: "e", Incarnation: 1, Seq: 1, Asks: []*tkcoordv1.Ask{{Policy: "p", Key: "k", Want: 1}, {Policy: "learns", Key: "k", Want: 1}}})
	if err != nil {
		t.Fatal(err)
	}
	want := &tkcoordv1.Batch{Size: 2, LowWater: 1, ReturnIdleMs: 4, OrderCost: 5, StrandPenalty: 6, Predicted: true}
	if a := res.Answers; a[0].Batch != nil || !proto.Equal(a[1].Batch, want) {
		t.Errorf("batches %v and %v, want none and %v", a[0].Batch, a[1].Batch, want)
	}
}
