// Package rpc serves the gRPC services of a node. It authorizes requests, routes them to the leader
// or to the parent cluster, and converts between protobuf messages and state machine commands.
//
// # The path of a request
//
// The handler of a method that charges or tests a cost converts its request to a decide.Request.
// Package decide chooses the way of that request, and calls back for each step that needs a log:
//
//	Server.guardUnary                      authorizes the method; for HTTP, Server.BeginHTTP does
//	Server.admitUnary                      admits and decodes the request
//	RateLimiter.Check                      or another handler; converts the request
//	Charges.serve                          authorizes its policies, and adds the caller
//	decide.Decider.Decide                  may answer from credits or from the cache of denials
//	chargeRoute.Execute                    wraps the charge in a call
//	dispatcher.dispatchUntilDecided        waits for a leader and retries
//	dispatcher.dispatchOnce
//	    |                  |
//	    | on the leader    | on a follower
//	    |                  dispatcher.forwardToLeader
//	    |                  relay.send          batches calls on one stream
//	    |                  Relay.serveBatch    receives them on the leader
//	    v                  v
//	dispatcher.executeAsLeader             proposes the command, unless flood.go or wait_queues.go denies it
//
// The other methods in the operations table keep their protobuf request, and join this path through
// dispatcher.dispatch. Edges and regions retry on their own, so their exchanges, and the Acquire
// and ReleaseTicket requests of edges, start at dispatchOnce. Administrative requests bypass the
// dispatcher: serveAtLeader forwards them to the leader as ordinary gRPC requests.
//
// The SDK sends its strict checks and debits in batches on a Decide stream. Server.serveItems turns
// each item into a decide.Request. The items of a batch make their first attempt together, in
// dispatcher.dispatchAllOnce. An item that needs more than that joins the path above.
//
// # Outcomes
//
// A call that fails either had no effect or has an unknown outcome, and every step preserves that
// distinction. A call with an unknown outcome is retried only if it cannot count twice, because it
// is idempotent by nature, has an idempotency key, or is an item of a numbered batch.
//
// # Reading order
//
//  1. server.go has the configuration and registers the services.
//  2. operation.go lists the methods that the leader executes, and call.go defines a call.
//  3. check.go, charges.go, charge_call.go, dispatch.go, park.go and execute.go contain the path above,
//     and decide.go and decide_batch.go the Decide stream. keychanges.go ends the repetition of
//     denials when a key changes.
//  4. relay.go, relay_stream.go, relay_server.go and relay_group.go forward calls to the leader.
//  5. errors.go maps errors to status codes. outage.go decides when the fail mode applies.
//     admission.go gives each method its priority in the node's admission.Gate.
//  6. register.go, identify.go, authorize.go and permission.go authenticate and authorize callers.
//     pools.go divides the node's connections, streams and waiting calls among them, and
//     incomplete.go counts the bytes of requests that are still arriving. http.go applies all of
//     this to the connections and requests of package httpapi.
//  7. parent.go and parent_settle.go are a region's side of federation, and region.go and
//     region_forward.go are the parent's side.
//  8. keys.go, keys_commands.go and keys_list.go serve the Keys service.
//
// Most other files implement one service or a few related methods.
//
// This package is not a stable API.
package rpc
