// Package server runs one complete tkcoord node. It connects the Raft node of package transport to
// the gRPC services, the Envoy listener, the HTTP endpoints, the metrics and, in a region, the link
// to the parent cluster. The commands "tkcoord serve" and "tkcoord dev" and all in-process test
// clusters start their nodes through this package, so tests run the same wiring as production.
//
// # Lifecycle
//
// [Open] binds the listeners, opens the data directory and builds the components. [Server.Run]
// serves until its context ends, and [Server.Close] releases what Open acquired. A node with an
// empty data directory waits until it is bootstrapped into a new cluster or added to an existing
// one.
//
// A graceful shutdown has four steps. The node sends its Envoys to other nodes, transfers
// leadership, returns its unspent credits to the leader, and waits for the requests in flight.
// [Server.Kill] skips the first three steps.
//
// # Components
//
// A request passes these packages from left to right:
//
//	rpc, httpapi, console, envoy ---> guard ---> service ---> decide ---> route ---> transport ---> fsm
//	                                                            |           |
//	                                                            v           v
//	                                                        nodelease  federation ---> parent cluster
//
// The first four are the front ends. Package guard authorizes and admits their calls, and package
// service has the operations. Package decide chooses where a charge is decided, and package route takes
// a call to the leader or the parent. Package nodelease holds the credits that the node leases in the same way
// as an SDK client. Package monitor aggregates the decisions of the node for the Monitor service and
// the metrics.
//
// # Edge processes
//
// [OpenEdge] assembles the process of "tkcoord edge" from some of the same packages. It has no Raft node, and package upstream takes
// the place of service, route and transport:
//
//	httpapi, envoy ---> guard ---> decide ---> upstream ---> a node of the cluster
//	                                 |            ^
//	                                 v            |
//	                             nodelease -------+
//
// # Testing
//
// The package reads no flags and installs no signal handlers. [Config.Network] replaces the
// sockets, and the OpenDisk and Clocks fields of [Config.Node] replace the Raft stores and the
// clocks. A node then also runs under [testing/synctest]. Package testcluster builds a cluster in
// this way.
//
// # Reading order
//
//  1. config.go lists everything that a node can be configured with.
//  2. server.go has the lifecycle, and core.go shows how the components depend on each other.
//  3. network.go opens the listeners and installs a replacement network.
//  4. nodelease.go wires up the node's own leases, and envoy.go the listener for Envoy.
//  5. http.go serves the health probes and the metrics.
//  6. metrics*.go define the instruments, and telemetry.go exports them by OTLP.
//  7. edge.go runs an edge process, and edge_metrics.go has its instruments.
//
// To follow a request further, continue with the packages above, in their order.
//
// This package is not a stable API.
package server
