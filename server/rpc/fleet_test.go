package rpc_test

import (
	"sync"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
)

// A node that has just started knows no policies until it learns the commit index. Clients treat
// "unknown service" as permanent, so the node must not return that error for Fleet before then.
func TestFleetAtANodeThatKnowsNothing(t *testing.T) {
	t.Parallel() // The test mostly waits.
	c := startNodes(t, 3, contractPolicies, nil)
	n := c.follower()
	for _, n := range c.nodes {
		n.crash()
	}
	n.start(nil) // The node runs alone, so there is no leader.
	if n.Catalog().Lookup("global") != nil {
		t.Fatal("the node knows the policies already: the test is about one that does not")
	}
	var asking sync.WaitGroup // The calls run concurrently, because each one waits for its timeout.
	for _, axis := range []throttlekitv1.Axis{throttlekitv1.Axis_AXIS_RATE, throttlekitv1.Axis_AXIS_CONCURRENCY} {
		asking.Go(func() {
			_, err := n.fleetClient().Reserve(t.Context(), &throttlekitv1.ReserveRequest{Policy: "global", Axis: axis})
			if status.Code(err) != codes.Unavailable {
				t.Errorf("Reserve of %v: %v, want UNAVAILABLE", axis, err)
			}
		})
	}
	asking.Wait()
}
