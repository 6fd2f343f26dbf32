package service

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync/atomic"
	"time"

	"golang.org/x/time/rate"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/server/internal/incoming"
	"github.com/tkcoord/tkcoord/server/route"
	"github.com/tkcoord/tkcoord/transport"
)

// An Auditor writes audit records for the administrative requests that this node receives. The
// records are replicated through the Raft log. An Auditor is safe for concurrent use.
type Auditor struct {
	node      *transport.Node
	forwarder *route.Forwarder
	logger    *slog.Logger

	// deniedLimiter and anonymousLimiter limit the rate of records for the denied requests of known and of anonymous callers, so that
	// unauthorized callers cannot fill the Raft log, and anonymous ones cannot hide the attempts of the others.
	deniedLimiter, anonymousLimiter *rate.Limiter
	// skipped counts the denied requests that were not recorded since the last one that was.
	skipped atomic.Uint64
}

// A Change describes an administrative action for its audit record. The strings may have any length
// and content; they are sanitized before they enter the log.
type Change struct {
	// Action names the action, such as "snapshot save". It is the CLI command, if the action has one.
	Action string
	// Target is the target of the action, such as a node or a file. It may be empty.
	Target string
	// Before and After briefly describe the old and the new value. They may be empty.
	Before, After string
	// Message is the caller's explanation. It may be empty.
	Message string
}

// These are values of Change.Action. Package transport defines further values.
const (
	changePolicies       = "policy apply"
	changeRollback       = "policy rollback"
	changeClusterVersion = "raise-version"
	changeClock          = "accept-clock"
	changeJournalGaps    = "accept-gaps"
	changeReopen         = "policy reopen"
	changeReleaseAssumed = "policy release-assumed"
	changeRevoke         = "policy revoke"
	changeBounds         = "bounds set"
	changeBootstrap      = "init"
	changeSnapshot       = "snapshot save"
)

const (
	// deniedInterval and deniedBurst limit the rate at which a node records denied requests. Each
	// record says how many denied requests were skipped before it.
	deniedInterval = 10 * time.Second
	deniedBurst    = 10
	// auditCommitTimeout bounds the commit of an audit record, independently of the caller's
	// deadline.
	auditCommitTimeout = 5 * time.Second
)

func newAuditor(node *transport.Node, forward *route.Forwarder, log *slog.Logger) *Auditor {
	return &Auditor{
		node: node, forwarder: forward, logger: log,
		deniedLimiter:    rate.NewLimiter(rate.Every(deniedInterval), deniedBurst),
		anonymousLimiter: rate.NewLimiter(rate.Every(deniedInterval), deniedBurst),
	}
}

// newNote returns the audit note for a change that the caller in ctx requested.
func (a *Auditor) newNote(ctx context.Context, c Change) fsm.AuditNote {
	return a.noteOf(incoming.CallerOf(ctx), c)
}

// noteOf returns the audit note for a change that the given caller requested.
func (a *Auditor) noteOf(by incoming.Caller, c Change) fsm.AuditNote {
	if by.Node == "" {
		by.Node, by.Wall = a.node.ID(), int64(a.node.Wall())
	}
	clean := wire.SanitizeNoteText
	return fsm.AuditNote{
		Who: clean(by.Name), Role: clean(string(by.Role)), Auth: clean(by.Via), From: clean(by.Address), Node: clean(by.Node),
		Wall: max(0, min(clock.Millis(by.Wall), clock.MaxInstant)),
		What: clean(c.Action), On: clean(c.Target), Before: clean(c.Before), After: clean(c.After), Message: clean(c.Message),
	}
}

// RunAsLeader calls do, which makes a change that is not itself a command in the log, and writes two
// audit records: one before the change and one with its outcome. If the first record cannot be
// committed, as on a follower, do is not called. If this node loses leadership during the change, the
// next leader writes the second record. ctx must be the context of the request for the change.
func (a *Auditor) RunAsLeader(ctx context.Context, c Change, do func() error) error {
	note := a.newNote(ctx, c)
	note.Outcome = fsm.AuditBegun
	number, err := a.CommitAsLeader(ctx, note)
	if err != nil {
		return err
	}
	err = do()
	note.Ends = number
	note.Outcome, note.Reason = outcomeOf(err)
	// Commit the outcome even if the caller has disconnected.
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), auditCommitTimeout)
	defer cancel()
	if _, endErr := a.CommitAsLeader(ctx, note); endErr != nil && !errors.Is(endErr, transport.ErrNotLeader) {
		a.logger.Warn("failed to commit the outcome of an audited change", "number", number, "outcome", note.Outcome.String(),
			"err", endErr)
	}
	return err
}

// outcomeOf returns the outcome and the reason that an audit record gives for a change that
// returned err.
func outcomeOf(err error) (fsm.AuditOutcome, string) {
	switch {
	case err == nil:
		return fsm.AuditDone, ""
	case errors.Is(err, transport.ErrOutcomeUnknown):
		return fsm.AuditUnknown, wire.SanitizeNoteText(err.Error())
	}
	return fsm.AuditRefused, wire.SanitizeNoteText(err.Error())
}

// Record writes one audit record for an action that has already finished, successfully if err is
// nil. It is meant for actions that must also work without a leader. If the record cannot be
// committed, Record only logs a warning.
func (a *Auditor) Record(ctx context.Context, c Change, err error) {
	note := a.newNote(ctx, c)
	note.Outcome, note.Reason = outcomeOf(err)
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), auditCommitTimeout)
	defer cancel()
	if _, err := a.commit(ctx, note); err != nil {
		a.logger.Warn("failed to commit an audit record", "action", note.What, "target", note.On, "caller", note.Who, "from", note.From,
			"outcome", note.Outcome.String(), "err", err)
	}
}

// An auditedError wraps an error of the state machine, which has already written an audit record
// for the failed command.
type auditedError struct{ error }

func (e auditedError) Unwrap() error { return e.error }

// auditedMethods maps each method whose denied requests are audited to its Change.Action.
var auditedMethods = map[string]string{
	tkcoordv1.Admin_ApplyPolicies_FullMethodName:       changePolicies,
	tkcoordv1.Admin_ReopenPolicies_FullMethodName:      changeReopen,
	tkcoordv1.Admin_RevokeHolder_FullMethodName:        changeRevoke,
	tkcoordv1.Admin_RemoveMember_FullMethodName:        transport.AuditRemove,
	tkcoordv1.Admin_TransferLeadership_FullMethodName:  transport.AuditTransfer,
	tkcoordv1.Admin_RaiseClusterVersion_FullMethodName: changeClusterVersion,
	tkcoordv1.Admin_AcceptClock_FullMethodName:         changeClock,
	tkcoordv1.Admin_AcceptJournalGaps_FullMethodName:   changeJournalGaps,
	tkcoordv1.Admin_Bootstrap_FullMethodName:           changeBootstrap,
	tkcoordv1.Admin_SaveSnapshot_FullMethodName:        changeSnapshot,
	tkcoordv1.Admin_SetBounds_FullMethodName:           changeBounds,
	tkcoordv1.Keys_CancelReservation_FullMethodName:    changeReservationCancel,
	tkcoordv1.Keys_SetKeys_FullMethodName:              changeKeySet,
	tkcoordv1.Keys_TopUpKey_FullMethodName:             changeKeyTopUp,
	tkcoordv1.Keys_RevokeTopUp_FullMethodName:          changeKeyRevoke,
	tkcoordv1.Keys_ReleaseAssumed_FullMethodName:       changeReleaseAssumed,
}

// RecordDenied writes an audit record, in the background, for a request that the caller was not
// authorized to make. It ignores methods that are not in auditedMethods, and only counts the
// request if its limiter allows no record.
func (a *Auditor) RecordDenied(ctx context.Context, method, why string) {
	what, changes := auditedMethods[method]
	if !changes {
		return
	}
	note := a.newNote(ctx, Change{Action: what})
	note.Outcome, note.Reason, note.Denied = fsm.AuditRefused, wire.SanitizeNoteText(why), true
	limiter := a.deniedLimiter
	if note.Auth == "" {
		limiter = a.anonymousLimiter
	}
	if !limiter.Allow() {
		a.skipped.Add(1)
		return
	}
	note.Skipped = a.skipped.Swap(0)
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), auditCommitTimeout)
	go func() { // The limiters and auditCommitTimeout bound the number of these goroutines.
		defer cancel()
		if _, err := a.commit(ctx, note); err != nil {
			a.skipped.Add(1 + note.Skipped)
			a.logger.Warn("failed to commit the audit record of a denied request", "action", what, "err", err)
		}
	}()
}

// commit commits an audit record, through the leader if this node is a follower, and returns the
// record's number.
func (a *Auditor) commit(ctx context.Context, n fsm.AuditNote) (uint64, error) {
	number, err := a.CommitAsLeader(ctx, n)
	if !errors.Is(err, transport.ErrNotLeader) {
		return number, err
	}
	// NB: Forwarder.LeaderConn would fail here if the audited request has already been forwarded
	// once.
	address, ok := a.forwarder.OtherLeader()
	if !ok {
		return 0, err
	}
	conn, err := a.forwarder.ConnTo(address)
	if err != nil {
		return 0, err
	}
	res, err := tkcoordv1.NewNodeClient(conn).AppendAudit(ctx, &tkcoordv1.AppendAuditRequest{Record: wire.NoteToProto(&n)})
	if err != nil {
		return 0, fmt.Errorf("audit record: %w", route.ForwardingError(err))
	}
	return res.Number, nil
}

// CommitAsLeader proposes an audit record and returns its number. It fails with
// transport.ErrNotLeader on a follower.
func (a *Auditor) CommitAsLeader(ctx context.Context, n fsm.AuditNote) (uint64, error) {
	applied, err := a.node.Propose(ctx, &fsm.Audited{Note: n})
	return applied.Audit, err
}
