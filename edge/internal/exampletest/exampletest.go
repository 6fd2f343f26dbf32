// Package exampletest lets the examples of the SDK use package testcluster, which needs a testing.TB
// that an example does not have.
package exampletest

import (
	"context"
	"log"
	"os"
	"slices"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
	"github.com/tkcoord/tkcoord/server"
)

// A Cluster is a real single-node cluster that runs in this process, on real time.
type Cluster struct {
	*testcluster.Cluster
	tb *exampleTB
}

// NewCluster starts a cluster from the text of a policy file. The caller must call Close.
//
// Examples use windows of one day, and fair shares depend on how much of a window has passed. The
// cluster's clock therefore starts at midnight, so that no output depends on the time of day.
func NewCluster(policies string) *Cluster {
	const day = 24 * 60 * 60 * 1000
	sinceMidnight := time.Now().UnixMilli() % day
	atMidnight := testcluster.WithServerConfig(func(cfg *server.Config) {
		cfg.Node.Clocks.Wall = func() clock.Millis { return clock.Millis(time.Now().UnixMilli() - sinceMidnight) }
	})
	tb := &exampleTB{}
	return &Cluster{Cluster: testcluster.NewCluster(tb, policies, atMidnight), tb: tb}
}

// EdgeConfig returns the configuration of an edge of the cluster. Its timeouts are long, so that the
// output of an example does not depend on the speed of the machine.
func (c *Cluster) EdgeConfig() edge.Config {
	cfg := c.Cluster.EdgeConfig()
	cfg.AttemptTimeout, cfg.UnavailableAfter, cfg.CloseTimeout = time.Minute, time.Minute, time.Minute
	return cfg
}

// NewEdge opens an edge with EdgeConfig. The edge is closed with the cluster.
func (c *Cluster) NewEdge() *edge.Edge {
	e, err := edge.Open(context.Background(), c.EdgeConfig())
	if err != nil {
		c.tb.Fatalf("open an edge: %v", err)
	}
	c.tb.Cleanup(e.Abandon)
	return e
}

// Close stops the cluster and the edges that NewEdge opened.
func (c *Cluster) Close() {
	for _, f := range slices.Backward(c.tb.cleanups) {
		f()
	}
}

// exampleTB implements the methods of testing.TB that package testcluster calls. The others panic.
type exampleTB struct {
	testing.TB
	cleanups []func()
}

func (t *exampleTB) Helper()                           {}
func (t *exampleTB) Cleanup(f func())                  { t.cleanups = append(t.cleanups, f) }
func (t *exampleTB) Logf(format string, args ...any)   { log.Printf(format, args...) }
func (t *exampleTB) Errorf(format string, args ...any) { log.Panicf(format, args...) }
func (t *exampleTB) Fatalf(format string, args ...any) { log.Panicf(format, args...) }

func (t *exampleTB) TempDir() string {
	dir, err := os.MkdirTemp("", "tkcoord-example")
	if err != nil {
		t.Fatalf("%v", err)
	}
	t.Cleanup(func() { _ = os.RemoveAll(dir) }) // A leftover directory does not fail an example.
	return dir
}
