package decide

import (
	"context"
	"errors"
	"slices"
	"sync/atomic"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/bound"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
	"github.com/tkcoord/tkcoord/transport"
)

// A Request is a charge together with its caller, and with what its front end permits. Its keys
// must have been shortened with fsm.Part.ShortenKey, and its caller must have been authorized for all of
// its policies.
type Request struct {
	fsm.Charge
	Caller Caller
	Once   Once

	// Credits says under which policies the node may pay from its own leased credits.
	Credits CreditUse
	// TestsLocally is true if those credits may also answer a request in fsm.ModeTest. Otherwise the owner does, whose
	// numbers are more recent.
	TestsLocally bool
	// FailMode says how the request is answered if the cluster cannot decide it.
	FailMode FailMode
	// CallerMayFailOpen is true if FailMode is ReturnError, and the caller may admit the request after that error. The denials that
	// the node knows without the owner then answer the request.
	CallerMayFailOpen bool
	// SkipsCache is true if a denial must come from the log, and not from the node's cache or the leader's state.
	SkipsCache bool
	// MaxWait bounds how long the request may wait for recalls. If it is 0, only its deadline does.
	MaxWait time.Duration
	// Deadline, unless it is zero, is when the caller stops waiting although the request's context goes on.
	Deadline time.Time
	// Waiting says how the client wants to wait for its turn. The node that receives the request from the client derives
	// Queueing from it, which is nil if the request does not wait.
	Waiting  WaitOptions
	Queueing *Queueing
	// ChargesInAdvance is true for the requests of throttlekit.v1. They never wait in a queue. A leaky bucket charges them on
	// arrival, and the Delay of their decisions says when they may proceed.
	ChargesInAdvance bool
	// MixesAlternatives is true if the alternatives may belong to both a region and the root. Such
	// a request cannot be repeated with the same Once.Key, and is otherwise refused.
	MixesAlternatives bool
	// Outlast, if it is not nil, makes each call of send that takes c, a charge with an incurred
	// cost, to its owner. If ctx ends first, it may return ctx.Err() and let send continue.
	Outlast func(ctx context.Context, c *fsm.Charge, send func(context.Context) (Result, error)) (Result, error)
}

// MaySkipLog reports whether r may be denied without a log entry, if its policies allow that. A request that may repeat
// an admitted one needs the log.
func (r *Request) MaySkipLog() bool { return !r.SkipsCache && !r.Once.needsLog() }

// SetRequestID makes r take effect once under an ID that its client has generated. isFirstAttempt is true if the client has not sent
// that ID before. The charge and the waiting options of r must already be set.
//
// The ID of a plain check is optional, and does not keep a first attempt from the node's credits and cached denials.
func (r *Request) SetRequestID(id string, isFirstAttempt bool) {
	mayWait := r.Waiting.Arrival != 0 || r.Waiting.asksToWait()
	isPlainCheck := r.CanBeUndone() && r.Reservation == nil && !mayWait
	r.Once = Once{Key: id, IsRequestID: true, IsOptional: isPlainCheck, IsRetry: !isFirstAttempt || !isPlainCheck}
}

// A Caller says on whose behalf a request is made.
type Caller struct {
	// Method is the full name of the gRPC method for which the caller has been authorized. The
	// leader authorizes the request again for that method, and the caller's own idempotency keys for
	// different methods never match.
	Method string
	// Scope identifies the caller to whom the idempotency key belongs. It is nil for the node
	// itself, and for callers that are not authenticated.
	Scope []byte
	// Owner is the caller against whose part of the maximum state size the request counts.
	Owner bound.Owner
	// IsAuthorized is true if guard.Guard.AuthorizeCharge has accepted the request and set this Caller.
	IsAuthorized bool
}

// Once says how the cluster recognizes a repetition of a request, so that the request is charged
// only once. At most one of Key and Batch is set. With the zero value, a request whose outcome is
// unknown is not sent again.
type Once struct {
	// Key is an idempotency key.
	Key string
	// IsRequestID is true if Key comes from Request.SetRequestID, or is derived from an item with IsOptional.
	IsRequestID bool
	// IsOptional is true if the request is executed without Key when the cluster has no room for its response. That is so for the ID of
	// a plain check, and for a key that the node has chosen itself. For an item of a batch, it applies to the keys of its groups.
	IsOptional bool
	// StoresDenial is true if the cluster must store even a denial that has charged nothing under Key. That is so if
	// another cluster may charge the request, and for the groups of an item of a batch, whose denial is final.
	StoresDenial bool

	// Batch and Position identify an item of a batch. The batch's sequence ID is already scoped
	// to the caller.
	Batch    *tkcoordv1.BatchHeader
	Position uint32
	// IsRetry is true if only the log may decide an item or a request with IsRequestID, because it may have been executed before.
	IsRetry bool
}

// GeneratedKeyPrefix begins each Once.Key that stands for a request ID, or for a group of the parts of an item. Such a key is unique, so
// it is not scoped to a method, and an undo can name it.
const GeneratedKeyPrefix = "\x01"

// mayRepeat reports whether an earlier attempt at the request may have been charged. Only the log
// knows its result then.
func (o *Once) mayRepeat() bool {
	hasKeyOfCaller := o.Key != "" && !o.IsOptional && !o.IsRequestID
	return o.IsRetry || hasKeyOfCaller
}

// needsLog reports whether the log may have a stored response for the request, which neither credits nor a cache must overrule.
func (o *Once) needsLog() bool { return o.IsRetry || (o.Key != "" && !o.IsRequestID) }

// A CreditUse says under which policies a node may pay for a request from credits that it has
// leased.
type CreditUse uint8

const (
	// NoCredits leaves the request to the cluster, and passes on its numbers unchanged.
	NoCredits CreditUse = iota
	// ConfiguredCredits applies to the policies that ask for it, unless the request has
	// alternatives; see policy.Leasing.ByNodes.
	ConfiguredCredits
	// EarnedCredits also applies to alternatives, and to plain policies, whose busy keys earn their
	// leases.
	EarnedCredits
)

// A FailMode says how a request is answered if the cluster cannot decide it. Whatever the FailMode
// is, a request is admitted if it needs only limits that are in shadow mode.
type FailMode uint8

const (
	// ReturnError leaves the answer to the caller, who gets the error.
	ReturnError FailMode = iota
	// DenyIfClosed is like ReturnError, but denies a request that needs a policy that fails closed,
	// so that the caller cannot fail open.
	DenyIfClosed
	// UseFailMode answers as Config.FailsOpen says.
	UseFailMode
)

// A Result is the answer to a Request.
type Result struct {
	// Decisions has one element for each part. fsm.Charge.Join gives the decision of the whole
	// request.
	Decisions []strategy.Decision
	// Balances has one element for each part if a cluster has counted an incurred part, and is
	// otherwise empty.
	Balances []fsm.Balance
	// Reservation is nil unless the request has made one.
	Reservation *fsm.Reservation
	// Wait is not nil if the request was denied although a recall that is still running may bring
	// the credits.
	Wait *fsm.Wait
	// Turn is what the leader has said about the request's turn. WaitStatus is the report for a client whose request was allowed to
	// wait, and is otherwise nil.
	Turn       Turn
	WaitStatus *tkcoordv1.WaitStatus

	// Undone is the outcome of Decider.Undo, and is otherwise 0.
	Undone fsm.UndoOutcome

	// Index is the index of the log entry that has decided the request or, for a test, of the last
	// entry before the read. It is 0 if no single entry has. Clock is the time of the decision on
	// the deciding cluster's clock, or 0 if it is unknown.
	Index uint64
	Clock clock.Millis
	// Transit is the round-trip time to the parent if the parent has decided. It has already been
	// subtracted from the retry times.
	Transit time.Duration
	// CacheAge is the age of a denial that the node has repeated from its cache.
	CacheAge time.Duration
	// NoCache is true if an edge must not repeat the result from its cache, because the node has not allowed that.
	NoCache bool
	// IsLocal is true if this process has decided all parts from its own credits and cached denials.
	IsLocal bool
	// IsUndecided is true if nobody has decided the request, and Request.FailMode has answered it.
	IsUndecided bool
	// Failure is the error for which Request.FailMode or shadow mode has answered, or nil. It says whether the request may
	// have been charged.
	Failure error
}

// MayHaveCharged reports whether a request may be charged although Decide has not admitted it, and has returned r and err. ctx is
// the context of that call. Only a repetition with the same Once can tell.
func (r *Result) MayHaveCharged(ctx context.Context, err error) bool {
	hasLeftQueueEarly := r.Turn.Arrival != 0 && ctx.Err() != nil // The request may just have had its turn.
	return hasLeftQueueEarly || errors.Is(err, transport.ErrOutcomeUnknown) || errors.Is(r.Failure, transport.ErrOutcomeUnknown)
}

// ResultOf converts the result of an fsm.Charge that the entry with the given index has executed at
// the time now.
func ResultOf(r *fsm.Result, index uint64, now clock.Millis) Result {
	res := Result{Decisions: r.Decisions, Reservation: r.Reservation, Wait: r.Wait, Index: index, Clock: now}
	if r.Consumed != nil {
		res.Balances = r.Consumed.Balances
	}
	return res
}

// A request is a valid Request, or some of its parts, while it is being decided.
type request struct {
	Request
	// policies has the policy of each part, and policyVersion is the version of the catalog before
	// they were looked up.
	policies      []Policy
	policyVersion uint64
	// isKnown is true if all policies exist and serve the request's operation, as far as this node
	// knows. Otherwise only the leader can say what is wrong, and an element of policies may be
	// zero.
	isKnown bool
	// regionMayBeHome is true if a policy delegates its keys, and this cluster is a region that can be their home.
	regionMayBeHome bool
	// regionUsesFallbacks is true if a policy has a fallback, and this cluster is a region that was cut off when the request arrived.
	regionUsesFallbacks bool
	// isDecidedByParent is set when the parent has answered the request or one of its subsets, which share it. It is nil unless the
	// request was known to have a policy of the root when it arrived.
	isDecidedByParent *atomic.Bool
	// firstAttempt, if it is not nil, has the outcome of the request's first attempt in this
	// cluster's log or, at an edge, at a node.
	firstAttempt *Item
	// partlyPaid, if it is not nil, says that credits have already paid for the enforced parts of an Item.
	partlyPaid *partlyPaid
	// arrivedAt is when the node began to decide the request.
	arrivedAt time.Time
}

// resolve looks up the policies of q. If one is missing, it refreshes the catalog, which may be
// behind the replica.
func (d *Decider) resolve(q *request) {
	q.policies = make([]Policy, len(q.Parts))
	d.findPolicies(q)
	if !q.isKnown {
		d.catalog.Refresh()
		d.findPolicies(q)
	}
	if !q.isKnown || d.isAtEdge() {
		return
	}
	if q.some(q.isDelegable) && !q.Undoable {
		d.node.Query(func(m *fsm.Machine) { q.regionMayBeHome = m.MayBeHome() })
	}
	if q.some(q.hasFallback) {
		d.node.Query(func(m *fsm.Machine) { q.regionUsesFallbacks = m.UsesFallbacks() })
	}
}

// findPolicies fills in q.policies and the fields that depend on it.
func (d *Decider) findPolicies(q *request) {
	q.policyVersion, q.isKnown = d.catalog.Version(), true
	for i := range q.Parts {
		q.policies[i] = d.catalog.Find(q.Parts[i].Policy)
		q.isKnown = q.isKnown && q.policies[i].Policy != nil && q.policies[i].ServesPart(q.Operation, q.Reservation != nil)
	}
}

// These methods describe the part with the index i.

func (q *request) isInherited(i int) bool   { return q.policies[i].IsInherited }
func (q *request) isOwn(i int) bool         { return q.policies[i].Policy != nil && !q.policies[i].IsInherited }
func (q *request) isAlternative(i int) bool { return q.Parts[i].Alternative }
func (q *request) isIncurred(i int) bool    { return q.Parts[i].Incurred && q.Mode != fsm.ModeTest }
func (q *request) owesCost(i int) bool      { return q.isIncurred(i) && q.Parts[i].Cost > 0 }

func (q *request) hasFallback(i int) bool    { return q.isInherited(i) && q.policies[i].Fallback != nil }
func (q *request) mayUseFallback(i int) bool { return q.regionUsesFallbacks && q.hasFallback(i) }

func (q *request) isInShadow(i int) bool {
	return q.Parts[i].Shadow || (q.policies[i].Policy != nil && q.policies[i].Shadow)
}

// isPlainCharge reports whether q charges its costs only if it is admitted, and does nothing else: it is no test, makes no
// reservation, and has no incurred cost.
func (q *request) isPlainCharge() bool {
	return q.Mode != fsm.ModeTest && q.Reservation == nil && !q.some(q.owesCost)
}

// namesLimit reports whether the part names a plan, a limit or the pattern of a whole key. Only the log of the
// policy's owner can decide such a part.
func (q *request) namesLimit(i int) bool {
	return q.Parts[i].Limit != 0 || q.Parts[i].Requested != policy.Requested{}
}

// namesUnknownPlan reports whether the part names a plan that its policy does not have. q.isKnown must be true.
func (q *request) namesUnknownPlan(i int) bool {
	plan := q.Parts[i].Requested.Plan
	return plan != "" && !q.policies[i].Plans.Has(plan)
}

// some reports whether test is true for the index of any part.
func (q *request) some(test func(i int) bool) bool {
	for i := range q.Parts {
		if test(i) {
			return true
		}
	}
	return false
}

// every reports whether test is true for the indexes of all parts.
func (q *request) every(test func(i int) bool) bool {
	return !q.some(func(i int) bool { return !test(i) })
}

// partition returns the indexes of the parts for which test is true, and those of the other parts.
func (q *request) partition(test func(i int) bool) (matching, others []int) {
	for i := range q.Parts {
		if test(i) {
			matching = append(matching, i)
		} else {
			others = append(others, i)
		}
	}
	return matching, others
}

// Admits reports whether the decisions of the parts of c admit it or, in fsm.ModeEach, admit all of
// its parts.
func Admits(c *fsm.Charge, decisions []strategy.Decision) bool {
	if c.Mode == fsm.ModeEach {
		return !slices.ContainsFunc(decisions, func(d strategy.Decision) bool { return !d.Allowed })
	}
	return decisions[c.Join(decisions).Binding].Allowed
}

func (q *request) admits(decisions []strategy.Decision) bool { return Admits(&q.Charge, decisions) }
