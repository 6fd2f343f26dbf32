// Package upstream connects an edge process to its cluster. It has the place that package route has in a node: it implements the
// interfaces of package decide, and sends all other calls to a node.
//
// All requests go through one edge of the Go SDK, which finds the leader, holds the leases, receives recalls and notices, and reports
// the traffic. The only protocol is gRPC, and the only credential is that of the edge. A [Cluster] keeps no state that a restart
// could lose.
//
// # Reading order
//
//  1. cluster.go opens the SDK's edge, and implements decide.View and decide.Recorder from what that edge knows.
//  2. policies.go keeps the copy of the policies, without which the process is not ready.
//  3. charge.go sends charges, and passon.go all other calls. call.go has the retries of a unary call.
//  4. failure.go converts the errors, and tells an outage from other failures.
//
// This package is not a stable API.
package upstream
