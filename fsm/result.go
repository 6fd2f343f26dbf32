package fsm

import (
	"errors"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/strategy"
)

// Errors of a single command or ask. It changed nothing.
var (
	ErrAlreadyInitialized = errors.New("the cluster exists already")
	ErrUnknownPolicy      = errors.New("unknown policy")
	ErrVersion            = errors.New("the policies changed since the plan was made")
	ErrExhausted          = errors.New("a bound is reached")
	ErrFutureWindow       = errors.New("the window has not begun")
	// ErrSession: the session has ended, because another process uses the same
	// edge_id or the edge was silent for too long. The edge holds nothing any
	// more.
	ErrSession = errors.New("session is not current")
	// ErrReplaced: another process with the same edge_id has replaced this one,
	// for good.
	ErrReplaced = errors.New("another process has this edge_id")
	// ErrUnsupported: the policy exists and does not serve this operation.
	ErrUnsupported = errors.New("not for this kind of policy")
	// ErrOtherRequest: the id of a Once was used for another command.
	ErrOtherRequest = errors.New("this idempotency key was used for another request")
)

// ErrNotInitialized halts a replica: the log does not begin with Genesis.
var ErrNotInitialized = errors.New("the cluster has not been formed yet")

// ErrHalt is wrapped by every error of Apply: this replica must stop, since it
// would differ from the others if it went on.
var ErrHalt = errors.New("state machine halted")

// A Result is the answer to one command.
type Result struct {
	Err     error           // why the whole command was refused
	Session escrow.HolderID // Exchange
	Leases  []LeaseResponse // Exchange: one for each ask
	Shares  []ShareResponse // Exchange: one for each use
	Version uint64          // Policies: the version now in force

	Decisions []strategy.Decision // Check: one for each key. Stack: for each part. Debit: one
	// KeyErrs of a Check has an error for each key that was refused because there
	// was no room for it, and nil for the others. The errors wrap ErrExhausted.
	// Such a key has a zero decision, and nothing was counted. KeyErrs is nil if
	// no key was refused.
	KeyErrs []error
	ResultDetails

	First *FirstExecution // Once: not nil if this repeats the answer to an earlier entry
}

// An LeaseResponse is the answer to one ask. If Err is not nil, the other fields are
// zero and nothing changed.
type LeaseResponse struct {
	Err        error
	Window     escrow.Window
	Granted    escrow.Credits // the edge's total in that window
	TTL        clock.Millis
	Limit      escrow.Credits // the policy's
	Left       escrow.Credits // what can still be granted
	Length     clock.Millis   // of the window by its policy, 0 for calendar windows
	RetryAfter clock.Millis   // ms after which to ask again; 0 if need was met
	Outlook    escrow.Outlook // what all edges expect
	Tier       *policy.Tier   // of a policy that says how edges learn the sizes of their batches, else nil; read only
	// TenantShare is that of a tenant by its weight, or what it has if that is more. Headroom is what can still be
	// granted of it. Both are 0 unless the policy is Fair.
	TenantShare, Headroom escrow.Credits

	// In a region, about a budget of the root: Clock is the root's, by which Window is counted. Rest is
	// ErrPending or ErrParentUnreachable if need was not met and the parent may have more; Retry is 0 then.
	RootClock clock.Millis
	ParentErr error
}

// An Outcome is the result of one log entry.
type Outcome struct {
	Index   uint64
	Now     clock.Millis // the clock after the entry
	Results []Result     // by position in the batch; nil unless asked for
	// For subscribers: names of policies that changed, whether the clock stepped,
	// whether a digest was asked for, whether alarms changed.
	ChangedPolicies []string
	Stepped         bool
	DigestDue       bool
	AlarmsChanged   bool
	Audited         bool        // there is a new audit record
	TicketServed    bool        // a ticket got its permits
	Pushes          []SharePush // shares that changed, oldest first
	Recalls         []Recall    // budgets whose leased credits the nodes should return
	Demands         []Demand    // in a region, if results were asked for
}

// ResultDetails holds the parts of a Result that only one kind of command has. They are
// zero for all others.
type ResultDetails struct {
	Reserved      *Reserved        // Reserve
	Admission     *Admission       // Admit
	Beat          *HeartbeatResult // Heartbeat
	Permit        *Permit          // Acquire
	Consumed      *Consumed        // Consume
	Audit         uint64           // Audited: the number of its record, 0 if it has none
	ParentStatus  *ParentStatus    // RegionExchange
	ForwardToRoot bool             // Debit in a region: nothing was counted, and the root must decide it
}

// setDecision stores the decision or the error of the i-th key.
func (r *Result) setDecision(i int, d strategy.Decision, err error) {
	r.Decisions[i] = d
	if err == nil {
		return
	}
	if r.KeyErrs == nil {
		r.KeyErrs = make([]error, len(r.Decisions))
	}
	r.KeyErrs[i] = err
}
