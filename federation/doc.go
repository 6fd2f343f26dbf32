// Package federation connects a region to its parent cluster. The region's Raft leader requests
// credits and concurrency shares from the parent, as an edge does from its cluster, and commits
// each reply to the region's log. The region's state machine then spends the credits, or leases
// them to the region's edges, without further round trips to the parent.
//
// # The life of a request
//
//	edge or client        region's log        region's leader              parent
//	     |---- check -------->|---- demand -------->|                        |
//	     |<--- not covered ---|                     |                        |
//	     |---- the same check, forwarded by the client's node -------------->|
//	     |<--- decision -----------------------------------------------------|
//	     |                    |                     |--- totals, want ------>|  once the key is busy
//	     |                    |<--- commit reply ---|<-- grant, timestamp ---|
//	     |---- check -------->|                     |                        |
//	     |<--- allowed -------|                     |                        |
//
// The leader requests credits in the background, with several requests in flight, each of which
// covers the keys that are due. It also sends a request at least every two seconds, because each
// reply renews the leases on all the credits of fixed windows that the region holds. A lease of
// pending units is renewed only by a request for its key.
//
// # What the limit depends on
//
// Package [github.com/tkcoord/tkcoord/escrow/region] has the rules that keep the root's limit, and
// explains why they hold across an election and a lost reply. They rely on this package for three
// things:
//
//   - The leader reads its clock before it sends a request ([Leader.Next]).
//   - The leader reports only totals that are in the region's log. In particular, it commits a
//     return of credits or of a key before it reports the return.
//   - The leader commits a reply only if it matches the request and its numbers are possible
//     ([Request.ValidateReply]).
//
// Everything else in this package decides how much to ask for and when. That state is not
// replicated: a new leader starts without it, and a mistake in it costs availability but cannot
// exceed the limit.
//
// # Reading order
//
// A [Leader] is the logic for one Raft term. It has no goroutines, timers or connections, so tests
// and simulations can drive it step by step:
//
//	request.go   one request, and the validation of its reply
//	leader.go    Leader: when to send a request, and what follows a reply or a failure
//	home.go      which keys the region asks for as their home, and when it returns them
//	busy.go      which keys are busy enough for an escrow
//	budget.go    the demand for each of them, and the schedule on which they are reviewed
//	size.go      how many credits to ask for
//	pending.go   the rules for strategies without fixed windows
//	handover.go  how a key that has become quiet gives up its escrow for a home
//	recall.go    answering the parent's recalls
//	drain.go     giving up credits while the region is drained
//	share.go     reports on concurrency limits
//	mirror.go    copying the root's policies
//	local.go     reporting the names of the region's own policies
//
// An [Agent] runs a Leader inside a node:
//
//	agent.go        Agent: its lifetime and statistics
//	forward.go      calls that are forwarded to the root with package callstream, and their retries
//	ping.go         checking that the addresses belong to the parent
//	keychanges.go   the parent's notices of changed keys
//	leader_loop.go  the goroutines and gRPC calls of one term
//	peers.go        the connections to the parent's nodes
//
// docs/operators/regions.md is the guide for operators, and docs/decisions/regions.md gives the reasons for
// the design.
//
// This package is not a stable API.
package federation
