// Package stream carries Raft's traffic between nodes over authenticated connections.
//
// A [Layer] dials and accepts the connections. Each one begins with TLS, if that is configured, and
// with a handshake in which both ends state their server id, their cluster and the log formats that
// they read. Either end refuses a peer that is not the expected server of the same cluster. A
// handshake can also be made by itself, to ask a node for its addresses ([Layer.Probe]) or to tell
// it that it was removed ([Layer.NotifyRemoved]).
//
// A [Transport] is the raft.Transport on top of a Layer.
//
// Start reading at layer.go. hello.go has the wire format of the handshake, handshake.go its rules,
// transport.go the corrections to hashicorp/raft's own transport, and commits.go the messages that
// tell followers the commit index. inbound.go lets a follower refuse entries and discard old
// snapshots, and catchup.go tells the leader which entries its followers still need.
//
// This package is not a stable API.
package stream
