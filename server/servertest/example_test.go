package servertest_test

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/server/servertest"
)

// t stands for the parameter of the test function that contains the code of an example.
var t *testing.T

// TestExamples runs the examples, which the go command only compiles because they print nothing.
func TestExamples(test *testing.T) {
	t = test
	Example()
	ExampleCluster_Partition()
	ExampleNode_Kill()
}

func Example() {
	synctest.Test(t, func(t *testing.T) {
		cluster := servertest.NewCluster(t, `
version: 2
policies:
  login: {strategy: fixedWindow, limit: 3, period: 1m}
`)
		login := cluster.NewEdge().Limiter("login")

		for range 3 {
			if !login.Allow(t.Context(), "alice", 1) {
				t.Error("an attempt within the limit was denied")
			}
		}
		if login.Allow(t.Context(), "alice", 1) {
			t.Error("the fourth attempt was allowed")
		}

		time.Sleep(time.Minute) // Virtual time moves to the next window.
		if !login.Allow(t.Context(), "alice", 1) {
			t.Error("the first attempt of the next minute was denied")
		}
	})
}

// This example tests a service that fails open while the cluster is unreachable.
func ExampleCluster_Partition() {
	synctest.Test(t, func(t *testing.T) {
		cluster := servertest.NewCluster(t, `
version: 2
policies:
  search: {strategy: fixedWindow, limit: 1, period: 1h}
`)
		cfg := cluster.EdgeConfig()
		cfg.Fail = edge.FailOpen
		e, err := edge.Open(t.Context(), cfg)
		if err != nil {
			t.Fatal(err)
		}
		defer e.Close()

		cluster.Partition()
		for range 5 {
			if !e.Limiter("search").Allow(t.Context(), "alice", 1) {
				t.Error("a request was denied during the outage")
			}
		}
	})
}

// This example checks that a limit still holds after the leader has crashed.
func ExampleNode_Kill() {
	synctest.Test(t, func(t *testing.T) {
		cluster := servertest.NewCluster(t, `
version: 2
policies:
  export: {strategy: fixedWindow, limit: 1, period: 1h}
`, servertest.WithNodes(3))
		if !cluster.NewEdge().Limiter("export").Allow(t.Context(), "alice", 1) {
			t.Fatal("the first export was denied")
		}

		cluster.Leader().Kill()
		t.Log("the new leader is", cluster.Leader().Name)

		d, err := cluster.NewEdge().Limiter("export").Check(t.Context(), "alice", 1)
		if err != nil || d.Allowed {
			t.Errorf("the second export: got %+v, %v; want a denial", d, err)
		}
	})
}
