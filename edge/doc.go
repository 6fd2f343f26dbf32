// Package edge is the Go SDK of tkcoord. It enforces rate limits, token budgets and concurrency
// limits that all processes of a service share.
//
// A process opens one [Edge]. The edge sends the first requests of a key to a tkcoord cluster,
// which decides them exactly. Once a key is busy, the edge leases its credits in the background,
// and admits its requests in nanoseconds, without a network call. All edges together never admit
// more than the limit of a policy, unless an option such as [FailOpen] or [Config.Shadow] allows
// it. A [Meter] can exceed its budget by less than the cost of one check. Before the cluster denies a request,
// it recalls the credits that edges hold, so a request within the limit is not denied.
// [Decision.Reason] explains every refusal.
//
//	cfg := edge.DefaultConfig()
//	cfg.Addresses = []string{"192.0.2.1:7700", "192.0.2.2:7700", "192.0.2.3:7700"}
//	e, err := edge.Open(ctx, cfg)
//	if err != nil {
//		return err
//	}
//	defer e.Close()
//
//	if !e.Limiter("api").Allow(ctx, userID, 1) {
//		return errTooManyRequests
//	}
//
// Make sure that [Edge.Close] also runs on SIGTERM. It returns the unspent credits, which no other
// process could use until the end of their window, or which would be charged as if they were spent.
// A process that may end without Close, such as a serverless function, should set [Config.NoLeases].
//
// # Choosing a feature
//
// Policies are defined in the cluster, and the SDK refers to them by name.
//
//   - A [Limiter] limits requests per key. [Limiter.Allow] waits for the cluster if the edge has no
//     credits, [Limiter.Check] also says when to retry, and [Limiter.TryAllow] never waits, so
//     it can deny requests within the limit. Under a fair share, the keys are tenants that
//     share one budget.
//   - [Limiter.Wait] blocks until a request may pass, for callers of another party's rate-limited
//     API. [Limiter.Peek] shows what is left of a key's limit, and charges nothing.
//   - [Limiter.WithPlan] applies one of the policy's plans, such as a customer's subscription.
//   - [CheckAll] charges one request to several limiters, or to none of them.
//   - A [Meter] limits a cost that becomes known while it is produced, such as the tokens of a
//     streamed response.
//   - [Limiter.Reserve], [Meter.Reserve] and [ReserveAll] set an estimate aside for a request whose
//     cost is known only afterwards, such as a call to a language model. [Reservation.Settle] corrects it.
//   - A [ConcurrencyLimiter] limits the number of requests in flight, using this process's share of
//     the limit.
//   - A [Semaphore] grants permits in order of arrival, with fencing tokens. With a limit of 1 it
//     is a lock.
//   - [Axes] combine a concurrency limit, a rate limit and a cost limit in one decision, and can
//     refuse a request whose value is below its price.
//   - [Keys] gives one key a plan or a limit of its own, and resets, tops up or blocks it.
//   - [Config.OnDecision] observes every decision. Package decisionlog uses it to record traffic, against
//     which "tkcoord policy preview --replay" tests a change of the policies.
//
// The packages edgehttp and edgegrpc provide middleware. To test a service against its real
// policies, use [github.com/tkcoord/tkcoord/server/servertest].
//
// # Which requests are decided locally
//
// An edge can lease the credits of fixed windows, gcra, token buckets, sliding windows and fair
// shares, and those of a calendar period if the policy has a leasing block. A key earns a lease by
// being busy, and only while more than 128 of its typical requests are left of its limit or burst.
// Every other request is a strict check, which takes one round trip. That includes all requests
// under a leaky bucket, and under a policy with several windows, blockFor, then, journal,
// billingPeriods, the period never, or a counter that is not its own name.
//
// The concurrent strict checks of a process travel in batches on one stream, and each is
// charged once even if the edge has to repeat it after a failover. The edge repeats a denial for up
// to a second, or until the key is changed. docs/decisions/strict-checks.md has the details.
//
// # When the cluster is unreachable
//
// An edge keeps spending the credits that it holds until their lease expires. [Config.Fail] decides
// a request only if the edge has no credits and the cluster has not responded for
// [Config.UnavailableAfter] (3 s by default), or is a region that is cut off from its parent. The
// default is to deny the request. A key that is known to be blocked, or to have used up its limit,
// stays denied until its retry time, even under [FailOpen].
// If the cluster is overloaded, the edge waits for as long as the cluster asks, plus a random time,
// and then sends its backlog gradually. Requests that get no decision in time fail with
// [ErrOverloaded], and Config.Fail decides them too. Once an overload has lasted for
// Config.UnavailableAfter plus Config.AttemptTimeout, a request stays in the backlog for at most
// Config.AttemptTimeout.
package edge

// # Reading order for maintainers
//
// Callers spend credits with atomic operations. One goroutine per edge exchanges messages with the
// leader, one exchange at a time for all keys. Package escrow has the rules that keep the limit;
// this package decides when to request credits, and how many. Read the files in this order:
//
//  1. Admission: edge.go, limiter.go and key.go hold the fast path. check.go and stack.go decide a
//     request that finds no credits, from the cache in denial.go or by a strict check in strict.go.
//     keychange.go makes the edge distrust that cache when a key changes. event.go reports decisions.
//  2. The exchange loop: queue.go passes keys to loop.go, request.go builds a request, validate.go
//     validates the response, and response.go applies it.
//  3. Lease management: earn.go, size.go and batch.go choose how many credits to request. review.go
//     renews leases and returns idle credits, recall.go answers recalls, and evict.go bounds the keys.
//     refill.go has the differences for strategies without fixed windows.
//  4. Failures: nodes.go finds the leader, session.go and recovery.go start a new session, and
//     close.go shuts the edge down.
//  5. Features on top of the loop: meter.go, concurrency.go with concurrency_key.go, and semaphore.go.
//     keys.go, peek.go, wait.go, reserve.go and settle.go need only the connections.
//  6. The stream of strict checks: decider.go decides when to send a batch of the items in
//     decider_item.go, decider_sequence.go numbers it, decider_stream.go sends it, and
//     decider_response.go applies the results. undo.go gives back the requests that were not served.
//  7. Features that only the server and the simulators use: hooks.go and steps.go.
