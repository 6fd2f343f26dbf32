// Package bubble tests complete clusters on virtual time. Each test runs three real nodes of package
// server, and edges that use the SDK, inside a [testing/synctest] bubble. Only the network and the
// disks are simulated. The package contains only tests. docs/verification.md describes what they
// check and how to run them.
//
// A seed determines the configuration, the faults and the behavior of the network. It does not
// determine the order in which goroutines run at the same virtual instant, or the random choices of
// the Raft and gossip libraries. Rerunning a seed that failed therefore recreates the scenario, but
// may not reproduce the failure.
//
// This package is not a stable API.
package bubble
