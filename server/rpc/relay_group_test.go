package rpc

import (
	"slices"
	"testing"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/server/internal/incoming"
)

// A follower relays the checks of all Envoys with its own permissions. The leader must still tell
// them apart, or one Envoy's flood would get the others shed.
func TestGroupByCaller(t *testing.T) {
	under := func(name string) *tkcoordv1.ForwardedCall {
		return &tkcoordv1.ForwardedCall{Call: &tkcoordv1.Call{GateName: name}}
	}
	req := &tkcoordv1.ForwardRequest{
		Callers: []*tkcoordv1.Caller{{Address: "client:1"}},
		Calls:   []*tkcoordv1.ForwardedCall{under("envoy-a"), {Caller: 1}, under("envoy-b"), under("envoy-a"), {}, {Caller: 2}},
	}
	var names []string
	var failed []int
	for _, g := range groupByCaller(req, func(index int, _ error) { failed = append(failed, index) }) {
		names = append(names, g.request.Caller)
	}
	want := []string{"envoy-a", (&incoming.Caller{Address: "client:1"}).GateName(), "envoy-b", (*incoming.Caller)(nil).GateName()}
	if !slices.Equal(names, want) {
		t.Errorf("the groups are %q, want %q", names, want)
	}
	if !slices.Equal(failed, []int{5}) {
		t.Errorf("the calls %v have failed, want only the one with an unknown caller", failed)
	}
}
