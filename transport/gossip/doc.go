// Package gossip discovers the other nodes of a cluster and detects their failures. It is built on
// hashicorp/memberlist.
//
// Each node publishes a [NodeInfo] with its addresses and its state. Gossip is only a hint: it may
// be late, and unless it is encrypted, anyone who reaches the port can forge it. Package transport
// therefore confirms every NodeInfo over an authenticated connection before it uses the addresses.
//
// Start reading at gossip.go and nodeinfo.go. delegate.go receives memberlist's events and refuses
// nodes of other clusters, and nameconflict.go remembers such a cluster if it has the name of this
// one. join.go, publish.go and keys.go are the three loops of [Gossip.Run].
//
// This package is not a stable API.
package gossip
