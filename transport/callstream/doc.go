// Package callstream carries forwarded calls between two nodes, on one gRPC stream. A follower uses it
// for the calls that it forwards to its leader, and a node of a region for those that it forwards to its
// parent.
//
// A gRPC call costs more than a decision, so the calls travel in batches. They stay independent all the
// same: each has an ID, a timeout and a reply of its own, and its caller can cancel it.
//
// [Stream] is the sending side, and [Pool] keeps a node's streams open. [Serve] is the receiving side.
package callstream
