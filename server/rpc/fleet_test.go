package rpc

import (
	"sync"
	"testing"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// A node that was just started knows of no policy until it has heard what is
// committed. Clients take "there is no such service" for an answer that lasts, so it
// must not be said before.
func TestFleetAtANodeThatKnowsNothing(t *testing.T) {
	t.Parallel() // it mostly waits
	c := startNodes(t, 3, contractPolicies, nil)
	n := c.follower()
	for _, n := range c.nodes {
		n.crash()
	}
	n.start(nil) // alone, so there is no leader to hear from
	if n.Configured("global") {
		t.Fatal("the node knows the policies already: the test is about one that does not")
	}
	var asking sync.WaitGroup // both at once, since each call is given its time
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
