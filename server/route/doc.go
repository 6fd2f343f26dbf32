// Package route takes a call to the node that can execute it, and executes it there. That is the leader of the node's
// cluster or, in a region, possibly the parent.
//
// A [Call] holds one typed request. A [ChargeCall] has an fsm.Charge, and comes from the decide.Decider, for which the
// [Router] is the decide.Cluster and the decide.Node. A [MessageCall] has the protobuf request of one [Operation], such as
// [Admit], and comes from [Dispatch] or a function like it. Both then take the same path:
//
//	Router.dispatchUntilDecided        waits for a leader and retries
//	Router.dispatchOnce
//	    |                  |
//	    | on the leader    | on a follower
//	    |                  Router.forwardToLeader    sends the call on a callstream.Stream
//	    |                  Router.ExecuteRelayed     continues on the leader
//	    v                  v
//	Router.executeAsLeader             answers a read from the replica
//	Router.executeWrites               proposes the command, unless flood.go denies it or package queue makes it wait
//
// Edges and regions retry on their own, so their requests start at dispatchOnce; see [TryLeader]. Administrative
// requests are not Calls: [AtLeader] forwards them to the leader as ordinary gRPC requests.
//
// The package authorizes nobody. It learns the caller from the context, and only confines a call to the caller's
// policies where the request does not name them, which needs the leader's state.
//
// # Outcomes
//
// A call that fails either had no effect or has an unknown outcome, and every step preserves that
// distinction. A call with an unknown outcome is retried only if it cannot count twice, because it
// is idempotent by nature, has an idempotency key, or is an item of a numbered batch.
//
// # Reading order
//
//  1. router.go has the configuration, and call.go defines a call.
//  2. charge.go and message.go have the two kinds of requests, and undo.go has the undo of a charge. operation.go describes the
//     operations, which slots.go, leases.go, reservations.go and keys_commands.go define.
//  3. cluster.go and message_dispatch.go have the entry points. dispatch.go, park.go, execute.go and write.go contain
//     the path above. flood.go keeps floods out of the log, and confine.go keeps a call within the policies of its caller.
//  4. relay.go forwards calls to the leader, parent.go to the parent, and encoding.go encodes them. forward.go and
//     peers.go have the node's other connections and calls to the nodes of its cluster.
//  5. keys.go changes keys, and keys_await.go waits until a change is in force everywhere.
//  6. wait.go takes a call that waits for its turn to the leader's queues, which package queue keeps.
//  7. outage.go and health.go find out whether the cluster can decide.
//
// This package is not a stable API.
package route
