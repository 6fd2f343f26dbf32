// Package service has the operations that a node offers, whichever front end their requests have arrived at. A front end
// converts its request, passes it through package guard, and then calls one method here. Each method learns its caller from
// the context, whose role and policies it takes as checked, and returns gRPC status errors, which each front end can convert.
//
// A charge goes on to package decide, and from there to package route. Any other request that needs the leader goes to
// package route directly. [Admin], [Keys], [Regions], [Monitor] and [Observe] have the methods of the protobuf services
// with those names, so package rpc registers them as they are.
//
// # Reading order
//
//  1. services.go has the configuration, and charges.go the way of every charge of a client.
//  2. edges.go, edges_watch.go and permits.go serve the SDK and the node's own leases, and forwarded.go the calls of regions.
//  3. keys.go and its siblings serve Keys. scan.go schedules the reads that walk a table.
//  4. admin.go and the files that begin with policy_ serve Admin, and audit.go writes the audit log.
//  5. health.go and files.go derive the node's conditions, and monitor.go and observe.go collect its traffic.
//
// This package is not a stable API.
package service
