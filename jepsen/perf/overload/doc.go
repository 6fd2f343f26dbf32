// Package overload tests that a cluster survives more load than it can carry. It starts three node
// processes with default settings and mutual TLS, holds each of them to a part of a core, measures
// their capacity, and lets one caller flood them in several ways. Meanwhile callers with other
// certificates hold a lock, a concurrency share and a lease, send a few strict checks, and apply a
// policy. jepsen/README.md lists what must hold.
//
// Read the files in this order:
//
//  1. overload.go has the phases of a run.
//  2. cluster.go starts and throttles the nodes, and dialer.go connects callers to them.
//  3. flood.go has the kinds of calls, and generate.go sends them and counts their outcomes.
//  4. bystanders.go has the other callers, and bystanders_process.go runs them in their own process.
//  5. result.go judges and prints what a phase has observed.
//
// This package is not a stable API.
package overload
