package rpc

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"path"
	"strings"
	"sync/atomic"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/api/wire"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/transport"
	"golang.org/x/time/rate"
)

// An Auditor keeps audit records of what people ask of this node. Safe for concurrent use.
type Auditor struct {
	node      *transport.Node
	forwarder *Forwarder
	logger    *slog.Logger

	// Requests of those who have no right to them must not fill the log.
	deniedLimiter *rate.Limiter
	skipped       atomic.Uint64
}

// A Change is something that a person asks for. Texts may be of any length and content.
type Change struct {
	What          string // such as "snapshot save"; commands of the CLI, as far as there is one
	On            string // what it is done to, such as a node or a file; may be empty
	Before, After string // what changes, if that can be said in a few words; may be empty
}

// Changes that are commands of the log. Others are named in transport.
const (
	changePolicies       = "policy apply"
	changeClusterVersion = "level raise"
	changeBootstrap      = "init"
	changeSnapshot       = "snapshot save"
)

// deniedInterval and deniedBurst bound how many requests that were denied a node puts into
// the log. The record of the next one says how many there were between.
const (
	deniedInterval = 10 * time.Second
	deniedBurst    = 10
	// auditCommitTimeout bounds how long a record may take that nobody waits for any more.
	auditCommitTimeout = 5 * time.Second
)

func newAuditor(node *transport.Node, forward *Forwarder, log *slog.Logger) *Auditor {
	return &Auditor{node: node, forwarder: forward, logger: log, deniedLimiter: rate.NewLimiter(rate.Every(deniedInterval), deniedBurst)}
}

// newNote says who asks for a change.
func (a *Auditor) newNote(ctx context.Context, c Change) fsm.AuditNote {
	by := CallerOf(ctx)
	if by.Node == "" {
		by.Node, by.Wall = a.node.ID(), int64(a.node.Wall())
	}
	clean := wire.SanitizeNoteText
	return fsm.AuditNote{
		Who: clean(by.Name), Role: clean(string(by.Role)), Auth: clean(by.Via), From: clean(by.Address), Node: clean(by.Node),
		Wall: max(0, min(clock.Millis(by.Wall), clock.MaxInstant)),
		What: clean(c.What), On: clean(c.On), Before: clean(c.Before), After: clean(c.After),
	}
}

// Run makes a change that is not in the log itself, such as a snapshot, and keeps audit
// records of it: one before, that it begins, and one after with its outcome. If the first
// one cannot be kept, nothing is done. Any node can call it. ctx is that of the call in which a
// person asks for the change.
func (a *Auditor) Run(ctx context.Context, c Change, do func() error) error {
	return a.run(ctx, c, a.commit, do)
}

// runAsLeader is Run for what only the leader can do. If it loses leadership meanwhile, the next
// leader keeps the second record, see transport.Node.settleAudits.
func (a *Auditor) runAsLeader(ctx context.Context, c Change, do func() error) error {
	return a.run(ctx, c, a.commitAsLeader, do)
}

func (a *Auditor) run(ctx context.Context, c Change, commit func(context.Context, fsm.AuditNote) (uint64, error), do func() error) error {
	note := a.newNote(ctx, c)
	note.Outcome = fsm.AuditBegun
	number, err := commit(ctx, note)
	if err != nil {
		return err
	}
	err = do()
	note.Ends = number
	note.Outcome, note.Reason = outcomeOf(err)
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), auditCommitTimeout) // whoever asked may have left
	defer cancel()
	if _, endErr := commit(ctx, note); endErr != nil && !errors.Is(endErr, transport.ErrNotLeader) {
		a.logger.Warn("audit record not ended", "number", number, "outcome", note.Outcome.String(), "err", endErr)
	}
	return err
}

func outcomeOf(err error) (fsm.AuditOutcome, string) {
	switch {
	case err == nil:
		return fsm.AuditDone, ""
	case errors.Is(err, transport.ErrOutcomeUnknown):
		return fsm.AuditUnknown, wire.SanitizeNoteText(err.Error())
	}
	return fsm.AuditRefused, wire.SanitizeNoteText(err.Error())
}

// Record keeps one audit record of something that is over: it was done if err is nil. It is
// for what must work without a leader too. If the record cannot be kept, the log of this
// node says so.
func (a *Auditor) Record(ctx context.Context, c Change, err error) {
	note := a.newNote(ctx, c)
	note.Outcome, note.Reason = outcomeOf(err)
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), auditCommitTimeout)
	defer cancel()
	if _, err := a.commit(ctx, note); err != nil {
		a.logger.Warn("audit record not kept", "what", note.What, "on", note.On, "who", note.Who, "from", note.From,
			"outcome", note.Outcome.String(), "err", err)
	}
}

// auditedError is an error that the state machine had, which has kept a record of it.
type auditedError struct{ error }

func (e auditedError) Unwrap() error { return e.error }

// auditedMethods are the calls of Admin that change something, and what the audit calls them.
var auditedMethods = map[string]string{
	"ApplyPolicies": changePolicies, "RemoveMember": transport.AuditRemove, "TransferLeadership": transport.AuditTransfer,
	"RaiseLevel": changeClusterVersion, "FoundCluster": changeBootstrap, "SaveSnapshot": changeSnapshot,
}

// recordDenied keeps the record of a call that the caller has no right to make, if it is one that
// changes something. It does not wait for that.
func (a *Auditor) recordDenied(ctx context.Context, method, why string) {
	what, changes := auditedMethods[path.Base(method)]
	if !changes || !strings.HasPrefix(method, "/"+tkcoordv1.Admin_ServiceDesc.ServiceName+"/") {
		return
	}
	note := a.newNote(ctx, Change{What: what})
	note.Outcome, note.Reason, note.Denied = fsm.AuditRefused, wire.SanitizeNoteText(why), true
	if !a.deniedLimiter.Allow() {
		a.skipped.Add(1)
		return
	}
	note.Skipped = a.skipped.Swap(0)
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), auditCommitTimeout)
	go func() { // ends with auditCommitTimeout; there are few, see denials
		defer cancel()
		if _, err := a.commit(ctx, note); err != nil {
			a.skipped.Add(1 + note.Skipped)
			a.logger.Warn("audit record of a denied request not kept", "what", what, "err", err)
		}
	}()
}

// commit puts a record into the log, here or at the leader.
func (a *Auditor) commit(ctx context.Context, n fsm.AuditNote) (uint64, error) {
	number, err := a.commitAsLeader(ctx, n)
	if !errors.Is(err, transport.ErrNotLeader) {
		return number, err
	}
	l, ok := a.node.Leader() // NB: not Forwarder.LeaderConn, which passes no call on twice
	if !ok || l.Address == "" || l.ID == a.node.ID() {
		return 0, err
	}
	conn, err := a.forwarder.ConnTo(l.Address)
	if err != nil {
		return 0, err
	}
	res, err := tkcoordv1.NewNodeClient(conn).AppendAudit(ctx, &tkcoordv1.AppendAuditRequest{Record: wire.NoteToProto(&n)})
	if err != nil {
		return 0, fmt.Errorf("audit record: %w", forwardingError(err))
	}
	return res.Number, nil
}

// commitAsLeader puts a record into the log of which this node is the leader.
func (a *Auditor) commitAsLeader(ctx context.Context, n fsm.AuditNote) (uint64, error) {
	applied, err := a.node.Propose(ctx, &fsm.Audited{Note: n})
	return applied.Audit, err
}

// AppendAudit keeps the record that another node has made.
func (n *Node) AppendAudit(ctx context.Context, req *tkcoordv1.AppendAuditRequest) (*tkcoordv1.AppendAuditResponse, error) {
	number, err := n.audit.commitAsLeader(ctx, wire.NoteFromProto(req.Record))
	if err != nil {
		return nil, toStatus(err, leaderAddress(n.node), n.audit.logger)
	}
	return &tkcoordv1.AppendAuditResponse{Number: number}, nil
}
