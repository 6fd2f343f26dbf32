package guard

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/server/internal/rpclimit"
	"github.com/tkcoord/tkcoord/server/route"
)

func TestLargestRequestsAreWithinTheLimits(t *testing.T) {
	const maxForwardedBytes = wire.MaxMessage / 2
	key := strings.Repeat("k", 200)
	exchange := &tkcoordv1.ExchangeRequest{
		LeaseRequests: slices.Repeat([]*tkcoordv1.LeaseRequest{
			{Policy: "p", Key: key, WindowStartMs: 1 << 41, Used: 1 << 50, Want: 1 << 50},
		}, fsm.MaxLeaseRequests),
		Traffic:            slices.Repeat([]*tkcoordv1.Traffic{{Policy: "p", Key: key, Admitted: 1 << 50}}, fsm.MaxLeaseRequests),
		ConcurrencyReports: slices.Repeat([]*tkcoordv1.ConcurrencyReport{{Policy: "p", Key: key, InUse: 1}}, fsm.MaxConcurrencyReports),
	}
	patterns := make(map[string]*tkcoordv1.LimitSize)
	for i := range 1000 {
		patterns[fmt.Sprint(i)] = &tkcoordv1.LimitSize{Weight: 1}
	}
	apply := func(p *tkcoordv1.Policy, n int) proto.Message {
		return &tkcoordv1.ApplyPoliciesRequest{Put: slices.Repeat([]*tkcoordv1.Policy{p}, n)}
	}
	caller := &tkcoordv1.Caller{Policies: slices.Repeat([]string{"p"}, route.MaxBatchBytes/route.MaxBatchCalls/4)}
	batch := &tkcoordv1.ForwardRequest{
		Calls: append(slices.Repeat([]*tkcoordv1.ForwardedCall{{Call: &tkcoordv1.Call{Operation: 1}}}, route.MaxBatchCalls-1),
			&tkcoordv1.ForwardedCall{Call: &tkcoordv1.Call{Request: make([]byte, maxForwardedBytes)}}),
		Callers:  slices.Repeat([]*tkcoordv1.Caller{caller}, route.MaxBatchCalls),
		Canceled: make([]uint64, route.MaxBatchesInFlight*route.MaxBatchCalls),
	}
	for method, requests := range map[string][]proto.Message{
		tkcoordv1.Edge_Exchange_FullMethodName:   {exchange},
		tkcoordv1.Region_Exchange_FullMethodName: {&tkcoordv1.RegionExchangeRequest{Exchange: exchange}},
		tkcoordv1.Relay_Run_FullMethodName:       {batch},
		tkcoordv1.Admin_ApplyPolicies_FullMethodName: {
			apply(&tkcoordv1.Policy{Name: key[:150], Rate: &tkcoordv1.Rate{}, Leasing: &tkcoordv1.Leasing{}}, policy.MaxPolicies),
			apply(&tkcoordv1.Policy{Patterns: patterns}, 100),
			apply(&tkcoordv1.Policy{Rules: slices.Repeat([]*tkcoordv1.Rule{{Entries: "a=1", Policy: "p"}}, 1000)}, 100),
		},
	} {
		for i, req := range requests {
			data, err := proto.Marshal(req)
			if err != nil || len(data) > wire.MaxMessage {
				t.Fatalf("%s, request %d: %d bytes, %v", method, i, len(data), err)
			}
			if err := rpclimit.Unmarshal(data, req.ProtoReflect().New().Interface(), decodeLimit(method, false)(len(data))); err != nil {
				t.Errorf("%s, request %d: %v", method, i, err)
			}
		}
	}
}
