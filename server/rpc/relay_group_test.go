package rpc

import (
	"slices"
	"testing"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
)

// A follower relays the checks of all Envoys with its own permissions. The leader must still tell
// them apart, or one Envoy's flood would get the others shed.
func TestGroupByCaller(t *testing.T) {
	req := &tkcoordv1.RunRequest{
		Callers:       []*tkcoordv1.Caller{{Address: "client:1"}},
		CallerIndexes: []uint32{0, 1, 0, 0, 0},
		Calls:         []*tkcoordv1.Call{{GateName: "envoy-a"}, {}, {GateName: "envoy-b"}, {GateName: "envoy-a"}, {}},
	}
	var names []string
	for _, g := range groupByCaller(req, make([]call, len(req.Calls))) {
		names = append(names, g.request.Caller)
	}
	if want := []string{"envoy-a", "client:1", "envoy-b", (*Caller)(nil).gateName()}; !slices.Equal(names, want) {
		t.Errorf("the groups are %q, want %q", names, want)
	}
}
