package server_test

import (
	"errors"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
	"github.com/tkcoord/tkcoord/server"
	"github.com/tkcoord/tkcoord/server/guard"
	"github.com/tkcoord/tkcoord/server/service"
)

// A caller that has used up its part of a bound must not get its strict checks admitted by the fail
// policy of the SDK or of a node.
func TestReachedBoundsDoNotFailOpen(t *testing.T) {
	const policies = `version: 2
policies:
  api: {strategy: gcra, limit: 1000, period: 1s}
`
	// watch opens four streams, each on its own connection.
	watch := func(t *testing.T, c *testcluster.Cluster) {
		for range 4 {
			stream, err := tkcoordv1.NewEdgeClient(c.Conn()).Watch(t.Context(), &tkcoordv1.WatchRequest{EdgeId: "watcher"})
			if err == nil {
				_, err = stream.Recv()
			}
			if err != nil {
				t.Fatal(err)
			}
		}
	}
	for _, tt := range []struct {
		flag    string
		limits  guard.Limits
		exhaust func(*testing.T, *testcluster.Cluster)
	}{
		{"--max-streams", guard.Limits{Streams: 5}, watch},
		{"--max-connections", guard.Limits{Connections: 5}, watch},
		{"--max-state-bytes", guard.Limits{}, func(t *testing.T, c *testcluster.Cluster) {
			if _, err := c.Leader().Server().Node().Propose(t.Context(), fsm.SetBounds{MaxStateBytes: 1}); err != nil {
				t.Fatal(err)
			}
		}},
	} {
		t.Run(tt.flag, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := testcluster.NewCluster(t, policies, testcluster.WithNodes(1), testcluster.WithServerConfig(func(cfg *server.Config) {
					cfg.Fail, cfg.Limits = service.FailOpen, tt.limits
				}))
				tt.exhaust(t, c)
				cfg := c.EdgeConfig()
				cfg.Fail = edge.FailOpen
				e, err := edge.Open(t.Context(), cfg)
				if err != nil {
					t.Fatal(err)
				}
				defer e.Abandon()
				for range 100 {
					d, err := e.Limiter("api").Check(t.Context(), "k", 1)
					if d.Allowed || !errors.Is(err, edge.ErrExhausted) || !strings.Contains(err.Error(), tt.flag) {
						t.Fatalf("got %+v, %v; want a denial that names %s", d, err, tt.flag)
					}
					time.Sleep(100 * time.Millisecond)
				}
			})
		})
	}
}
