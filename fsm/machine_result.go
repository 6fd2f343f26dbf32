package fsm

import (
	"errors"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/internal/bound"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// Errors that refuse a single command or lease request. The refused operation grants and charges
// nothing.
var (
	// ErrAlreadyInitialized refuses a second Bootstrap.
	ErrAlreadyInitialized = errors.New("the cluster is already initialized")
	// ErrUnknownPolicy means that the named policy does not exist or was deleted.
	ErrUnknownPolicy = errors.New("unknown policy")
	// ErrUnknownPlan means that a request or a key record names a plan that its policy does not have.
	ErrUnknownPlan = errors.New("unknown plan")
	// ErrReferenceReused means that the reference of an AdjustKey was used with another amount or window.
	ErrReferenceReused = errors.New("it was already used for another request")
	// ErrUnknownReference means that an AdjustKey revokes a top-up that the cluster does not remember.
	ErrUnknownReference = errors.New("unknown reference")
	// ErrRefundNotAllowed means that an application has tried to adjust a key without policy.Policy.ApplicationRefunds, or has
	// made an undoable request whose policies take no units back.
	ErrRefundNotAllowed = errors.New("an application may not give units back")
	// ErrUnknownReservation means that a Settle names no reservation that its caller has made.
	ErrUnknownReservation = errors.New("unknown reservation")
	// ErrSettled means that a reservation was already settled with other costs.
	ErrSettled = errors.New("the reservation was already settled with other costs")
	// ErrNotHeld means that the fencing token in a Revoke is not that of permits or a slot of the policy.
	ErrNotHeld = errors.New("no permits and no slot are held under this token")
	// ErrVersion means that Policies.ExpectVersion is not the current policy version.
	ErrVersion = errors.New("the policies changed since the plan was made")
	// ErrExhausted means that the state has reached a bound on its size, such as the maximum
	// state size, or a policy's maxKeys for a lease request. It does not mean that a rate limit was
	// reached.
	ErrExhausted = bound.ErrReached
	// ErrFutureWindow means that a lease request refers to a window after the current one, or to one that a recovery hold
	// has replaced without starting later. The holder must start over.
	ErrFutureWindow = errors.New("the window has not begun")
	// ErrSession means that the edge's session has ended, for example because another process uses
	// the same edge_id, the edge was idle for too long, or the edge's region started a new session
	// with its parent. The edge must not spend its credits any more.
	ErrSession = errors.New("session is not current")
	// ErrReplaced means that another process with the same edge_id has permanently replaced this
	// incarnation.
	ErrReplaced = errors.New("another process has this edge_id")
	// ErrUnsupported means that the policy exists but does not serve the operation.
	ErrUnsupported = errors.New("not supported by this kind of policy")
	// ErrOtherRequest means that an idempotency key was already used for a different command.
	ErrOtherRequest = errors.New("this idempotency key or request ID was used for another request")
)

// ErrNotInitialized means that the cluster has not been bootstrapped. Apply halts with it if the
// log does not begin with a Bootstrap.
var ErrNotInitialized = errors.New("the cluster has not been initialized yet")

// ErrHalt is wrapped by every error that Apply returns. The replica must stop, because it would
// otherwise diverge from the others.
var ErrHalt = errors.New("state machine halted")

// A Result is the response to one command. Which fields are set depends on the command.
type Result struct {
	// Err is not nil if the whole command was refused.
	Err error
	// Session is the ID of the sender's session, for an Exchange or a RegionExchange. It is 0 if
	// Err is set.
	Session escrow.HolderID
	// Leases has one response for each element of Exchange.Leases.
	Leases []LeaseResponse
	// Shares has one response for each element of Exchange.ConcurrencyReports.
	Shares []ShareResponse
	// Version is the policy version after a command that sets policies, such as Policies or
	// Bootstrap.
	Version uint64

	// Decisions has one element for each part of a Charge. It is empty if Err or ForwardToRoot is set.
	Decisions []strategy.Decision
	// Wait is not nil if the Decisions are denials that a recall may reverse, or if an AdjustKey or an Undo
	// needs the answers to a recall. The command has then charged nothing, and an Idempotent or a
	// Sequenced has not stored its result. The caller can propose the command again after the
	// recall, or use the denials if it cannot wait.
	Wait *Wait
	ResultDetails

	// Reached is not nil if the command, or one of its keys or lease requests, found that its caller or
	// policy has reached its part of a bound. It is for logs and metrics, and is not stored.
	Reached *bound.Error

	// First is not nil if this Result replays the stored response to an earlier Idempotent or Sequenced.
	First *FirstExecution
}

// A LeaseResponse is the response to one LeaseRequest. If Err is not nil, the other fields are zero
// and nothing was granted.
type LeaseResponse struct {
	Err    error
	Window escrow.Window
	// Granted is the total number of credits granted to the edge in Window.
	Granted escrow.Credits
	// TTL is how long the edge may spend its credits, in ms on the cluster clock, or on the root's
	// clock if RootClock is set. If it is 0, the edge should return its unspent credits.
	TTL clock.Millis
	// Limit is the key's limit, without its adjustments.
	Limit escrow.Credits
	// Left is how many credits of the window can still be granted, to all holders together. For a
	// fair share it covers all tenants, but is 0 if this tenant may get no more now. For a budget
	// of the root, a region only estimates it, from its own available credits and its parent's most
	// recent reply.
	Left escrow.Credits
	// Remaining is the limit minus the credits that are known to be used or cannot come back. Unlike
	// Left, it includes the credits that holders may not have spent yet.
	Remaining escrow.Credits
	// RemainingAge is 0 at the owner. In a region, it is about how many ms ago the parent computed the number from which
	// Remaining is derived, and at least 1.
	RemainingAge clock.Millis
	// Length is the policy's window length in ms, or 0 for calendar windows. Without fixed windows, it is
	// the time in which the strategy gives back a whole limit.
	Length clock.Millis
	// ReportWithin is 0 unless the strategy has no fixed windows, so that the credits are pending
	// units. It is then how many ms the holder may wait before it reports a spent credit. Window is
	// the holder's own, its end moves with each response, and credits that are unspent when the TTL
	// ends are charged.
	ReportWithin clock.Millis
	// ResetAfter is in how many ms the key would have its whole limit again. It is set with ReportWithin.
	ResetAfter clock.Millis
	// RetryAfter is how many ms the edge should wait before its next request, or 0 if its need was
	// met.
	RetryAfter clock.Millis
	// Outlook summarizes the demand that all holders of the budget expect.
	Outlook escrow.Outlook
	// Leasing is the policy's leasing block if the policy makes edges adapt their batch sizes, and nil
	// otherwise. It must not be modified.
	Leasing *policy.Leasing
	// TenantFairShare is the tenant's fair share of the budget, or the credits that the tenant
	// already has if that is more. Headroom is how much of TenantFairShare can still be granted. Both
	// are 0 unless the policy is a fair share.
	TenantFairShare, Headroom escrow.Credits

	// RootClock is set only by a region, for a budget that the root owns. Window is then on the root's
	// clock, and RootClock is the instant on that clock from which TTL counts (region.Offer.RootNow).
	// It is an upper bound on the root's current time.
	RootClock clock.Millis
}

// An Outcome is the result of one log entry.
type Outcome struct {
	Index uint64
	Now   clock.Millis // the cluster clock after the entry
	// Results has one element for each command in the entry. It is nil unless the caller of Apply
	// asked for results.
	Results []Result

	// The remaining fields report events to subscribers.

	// Journal has the entry's lines of the journal. It is nil unless Machine.EnableJournal was called.
	Journal []JournalLine
	// ChangedPolicies lists the names of the policies that were added, changed, declared local or
	// deleted.
	ChangedPolicies []string
	// ChangedKeys lists the keys whose record or count was changed by a SetKeys or an AdjustKey, or that were paused.
	ChangedKeys []ChangedKey
	// Stepped is true after a clock step or a recovery.
	Stepped bool
	// DigestDue is true after a Digest command.
	DigestDue bool
	// Routine is true if the entry has commands, and all of them are a Sweep or a Digest, which the
	// leader proposes periodically even if the cluster is idle.
	Routine bool
	// AlarmsChanged is true after an alarm was raised, updated or cleared, and after a recovery.
	AlarmsChanged bool
	// Audited is true if the entry added an audit record.
	Audited bool
	// ServedTickets lists the waiting tickets that have received their permits, or will with their next Acquire.
	ServedTickets []TicketID
	// WakesAllTickets is true if a change of a policy or a key may have ended the wait of any ticket; see Machine.TicketStatus.
	WakesAllTickets bool
	// Pushes lists the concurrency shares that changed, oldest first.
	Pushes []SharePush
	// Recalls lists the notices that holders should receive.
	Recalls []Recall
	// Wakeups lists the budgets whose recalls have made progress, possibly more than once.
	Wakeups []BudgetID
	// Demands lists what a region needs from its parent. It is complete only if the caller of Apply
	// asked for results.
	Demands []Demand
}

// ResultDetails holds the parts of a Result that are specific to one kind of command. Each field is
// zero for all other commands.
type ResultDetails struct {
	FleetGrant     *FleetGrant      // for FleetLease
	Admission      *Admission       // for Admit
	Beat           *HeartbeatResult // for Heartbeat
	Permit         *Permit          // for Acquire
	TicketsRenewed *TicketsRenewed  // for RenewTickets
	PermitsRenewed *PermitsRenewed  // for RenewPermits
	Consumed       *Consumed        // for a Charge with an incurred part
	Reservation    *Reservation     // for an admitted Charge with Charge.Reservation
	Released       *Released        // for ReleaseAssumed
	Settlement     *Settlement      // for Settle and CancelReservation
	KeysChanged    *KeysChanged     // for SetKeys
	Adjusted       *Adjusted        // for AdjustKey
	Undone         UndoOutcome      // for Undo
	PausedUntil    clock.Millis     // for PauseKey: the end of the key's pause, or 0
	Audit          uint64           // for Audited: the sequence number of its audit record, or 0 if it wrote none
	ParentStatus   *ParentStatus    // for RegionExchange
	// ForwardToRoot is true if a region did not decide a Charge, because its escrows do not cover it,
	// or because it has parts of both clusters. The root must decide it.
	ForwardToRoot bool
}
