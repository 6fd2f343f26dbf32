package decide

import (
	"context"
	"time"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// Config connects a Decider to its process. All implementations of its interfaces must be safe for
// concurrent use.
type Config struct {
	Catalog Catalog
	View    View
	Cluster Cluster
	// Node is nil in an edge process, which sends the requests that need those steps to a node; see edge.go.
	Node Node
	// Recorder receives all results at a node. At an edge it receives only repeated denials and the answers of a FailMode, because
	// the nodes record their own decisions, and the Credits report what they have paid for.
	Recorder Recorder
	// Linger returns for how long an edge waits for a decision after its caller's deadline; see Decider.askNode. A node needs none.
	Linger func() time.Duration
	// FailsOpen is true if requests with UseFailMode are admitted during an outage. Otherwise they
	// are denied.
	FailsOpen bool
}

// A Catalog has the policies that the node knows. It may lag slightly behind the node's replica.
type Catalog interface {
	// Find returns the named policy, or the zero Policy if there is none.
	Find(name string) Policy
	// Version returns a number that changes whenever a policy does.
	Version() uint64
	// Refresh catches up with the replica.
	Refresh()
}

// A Policy is an element of a Catalog. It must not be modified.
type Policy struct {
	*policy.Policy
	// ReportedLimit is the limit that the policy's decisions report for a key without a limit of
	// its own.
	ReportedLimit int64
	// IsInherited is true if this cluster is a region and the policy belongs to the root.
	IsInherited bool
}

// A View is what the process knows about the cluster's state without asking. It may be behind the leader's state.
type View interface {
	// MatchPattern is fsm.Machine.MatchPattern for a part.
	MatchPattern(part *fsm.Part) error
	// FindBlock is fsm.Machine.FindBlock at the present time.
	FindBlock(part *fsm.Part, reservation *fsm.ReservationTerms) (*strategy.Decision, error)
	// Now returns the process's estimate of the cluster clock.
	Now() clock.Millis
	// KeyVersion returns a number that rises whenever the record or the count of a key is changed
	// by hand.
	KeyVersion(policy, key string) uint64
	// IsServing reports whether the node may serve requests.
	IsServing() bool
}

// A Cluster takes requests to the leader. A Result has one decision for each part, or none after an error. A request whose
// caller has the method Charges.Undo is undone instead, and its Result has no decisions either. The errors fall into four classes:
//
//   - An error that wraps transport.ErrNotLeader, transport.ErrNotProposed or region.ErrParentUnreachable means that the
//     request has had no effect.
//   - transport.ErrOutcomeUnknown means that the request may still take effect.
//   - fsm.ErrForward means that this cluster has charged nothing, and that the root must decide.
//   - Any other error means that the request was refused.
type Cluster interface {
	// Execute has the leader decide r. It waits for a leader, and retries for as long as r cannot
	// be charged twice. At an edge, it has a node take r through all stages, including its waits.
	Execute(ctx context.Context, r *Request) (Result, error)
	// ExecuteOnce makes one attempt at each of the items of a batch, in one log entry if possible, and stores their outcomes in
	// them. At an edge, it has a node take them through all stages, and sets Item.Await for those that take longer.
	ExecuteOnce(ctx context.Context, items []*Item)
	// Diagnose returns the cause of err, with which a request has failed that arrived at begin and
	// asked for the given number of decisions. It also counts those decisions as undecided if the
	// cluster is at fault.
	Diagnose(ctx context.Context, begin time.Time, decisions int, err error) Cause
}

// A Node has the steps that only a member of the cluster can take. Its results and errors are like those of a Cluster.
type Node interface {
	// Query calls read with the node's replica of the state machine, which read must not modify or keep.
	Query(read func(*fsm.Machine))

	// AwaitRecall takes a result of r that has a Wait, and executes r again whenever the recall has
	// made progress. If r runs out of time, its result keeps its Wait.
	AwaitRecall(ctx context.Context, r *Request, waiting Result) (Result, error)
	// AwaitTurn is like Cluster.Execute for a request whose latest result had Turn.IsQueued, but first waits for its turn until
	// Queueing.PollEnd. It may return earlier with a result that is still queued.
	AwaitTurn(ctx context.Context, r *Request) (Result, error)

	// AwaitUndone returns once this cluster repeats no denial from before the undo r, which has given units back in the log entry with
	// the given index. The index is 0 if the parent has executed the undo.
	AwaitUndone(ctx context.Context, r *Request, index uint64)

	// InRegion reports whether the cluster has a parent. Forward is called only if it has.
	InRegion() bool
	// Forward has the parent decide r. It fails with ErrDeadlineTooShort if r cannot wait for that.
	Forward(ctx context.Context, r *Request) (Result, error)
}

// A Cause says why a request has failed.
type Cause uint8

const (
	// Refusal means that the request is at fault, that its caller has been shed or has reached a
	// bound, or that its caller has left. No FailMode applies.
	Refusal Cause = iota
	// NoAnswer means that the request has got no answer, but that there is no evidence of an
	// outage. A caller can bring that about with a short deadline, so the request never fails open.
	NoAnswer
	// Overload means that the request has timed out in a busy cluster. It never fails open either.
	Overload
	// Outage means that the cluster cannot decide.
	Outage
)

// A Recorder receives the results of requests, for metrics and traces.
type Recorder interface {
	// Decision records the decision of a check for one key, and how long it took.
	Decision(ctx context.Context, policy string, s strategy.Name, key string, cost int64, d strategy.Decision, took time.Duration)
	// Outcome records a decision that does not count as a check: that of a crossing charge, or of a FailMode.
	Outcome(ctx context.Context, p *policy.Policy, key string, d strategy.Decision)
}

// Credits are the credits that the node has leased. All parts have a cost of at least 1, and
// policies that grant leases.
type Credits interface {
	// Spend pays for all of the parts and returns their decisions. It pays for none and returns nil
	// if one is not covered.
	Spend(parts []policy.Part) []strategy.Decision
	// Preview returns the decision with which Spend would admit a part, and pays nothing. ok is
	// false if it is not covered.
	Preview(part policy.Part) (d strategy.Decision, ok bool)
	// RecordAdmission notes that the cluster has admitted the parts, which earns their keys leases.
	RecordAdmission(parts []policy.Part, decisions []strategy.Decision)
	// RecordShortDeadline notes that a request with the part has failed with ErrDeadlineTooShort, which
	// earns a busy key a lease too.
	RecordShortDeadline(part policy.Part)
	// CorrectRemaining takes note of d, a decision that the cluster has made on the part's key at most age ago. If
	// the node has a lease of the key, it lowers d.Remaining to its own estimate. The part may have any cost.
	CorrectRemaining(part policy.Part, d *strategy.Decision, age time.Duration)
}
