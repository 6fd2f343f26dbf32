// Package servertest runs a tkcoord cluster inside a test, so that a service can be tested against
// its real policies.
//
// The cluster is not a mock. Its nodes run the same code as "tkcoord serve", including Raft and
// gRPC. Only the network and the Raft log are kept in memory, so a cluster opens no ports and is
// isolated from the clusters of parallel tests.
//
//	func TestCheckout(t *testing.T) {
//		cluster := servertest.NewCluster(t, `
//	version: 2
//	policies:
//	  checkout: {limit: 3, period: 1m}
//	`)
//		handler := NewCheckoutHandler(cluster.NewEdge().Limiter("checkout"))
//		...
//	}
//
// The cluster and its clients are closed when the test ends. Methods report errors through the
// test's Fatal method, so they must be called from the goroutine that runs the test. The clients
// that they return are safe for concurrent use.
//
// # Clients
//
// [Cluster.NewEdge] returns an SDK client. If the service opens its own, pass it the result of
// [Cluster.EdgeConfig]. [Cluster.Conn] returns a connection for the generated gRPC clients, and
// [Cluster.EnvoyConn] returns one to Envoy's rate limit service. [Cluster.HTTPClient] reaches the
// HTTP API of each node at its [Node.APIURL].
//
// # Time
//
// Prefer to create the cluster inside [testing/synctest.Test]. The nodes and the SDK then use the
// bubble's virtual clock, and time.Sleep moves to the next window or past the expiry of a lease
// without waiting. A bubble starts at midnight UTC, so the test also starts just after the
// beginning of a window, whereas a test on real time can straddle two windows. The nodes keep
// running their timers during a sleep, which makes minutes of virtual time cheap and days
// expensive.
//
// # Failures
//
// [Cluster.Partition] makes the cluster unreachable, which exercises the fail policy of a service.
// With [WithNodes], [Node.Kill] crashes a single node, such as the one that [Cluster.Leader]
// returns. [Cluster.NewRegion] adds a regional cluster that can lose contact with its parent,
// through [Cluster.PartitionFromParent].
package servertest
