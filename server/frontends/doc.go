// Package frontends checks that every way to reach a cluster decides, charges and reports alike. It
// has only tests.
//
// TestFrontEndsAgree draws policies and operations, and sends each operation both to a simple
// reference and to a real cluster, through the HTTP API, forward authentication, throttlekit.v1,
// the SDK or Envoy's service, at the root or in a region, and at a node or through an edge process.
// In between, it loses responses, restarts nodes from snapshots, takes the quorum away and recovers
// the cluster. Every response and every view of a key must equal that of the reference. At the end,
// package replay must reach the reference's decisions too. The test runs on virtual time. It uses only
// public interfaces, except to find the home of a key and to align the time of that home with the
// root's. With the build tag slow, TestFrontEndsAgreeWithMoreSeeds repeats it six more times.
//
// Read the files in this order:
//
//   - policies_test.go describes and draws the policies.
//   - reference_test.go decides a request, reference_keys_test.go has reservations and the operations
//     on keys, and reference_count_test.go counts the units of one key under one limit.
//   - exceptions_test.go lists where a front end may differ from the reference.
//   - world_test.go starts the clusters and compares results, and operations_test.go sends each
//     operation to both sides. The clients are in http_test.go, contract_test.go, sdk_test.go,
//     envoy_test.go and replay_test.go.
//   - generated_test.go draws the operations, and faults_test.go injects the faults.
//   - homes_test.go has the users who stay in a home region, travel, or use two regions at once.
//   - fallbacks_test.go has the requests in a region that is cut off, and decides by fallbacks.
//   - denials_test.go compares the lists of recent denials, and has written-out cases for repeated
//     and lost denials.
//   - waiting_test.go says which requests under a leaky bucket are drawn, and has written-out cases
//     for the requests that wait in its queue.
//   - edge_test.go compares the whole responses of an edge with those of a node, and has written-out
//     cases for what an edge remembers.
//   - directed_test.go has small cases that are written out. uncounted_test.go has one for keys beyond maxKeys,
//     and bills_test.go those for assumed usage, the journal and the export.
package frontends
