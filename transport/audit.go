package transport

import (
	"cmp"
	"context"
	"errors"
	"slices"

	"github.com/hashicorp/raft"

	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/transport/internal/hraft"
	"github.com/tkcoord/tkcoord/transport/internal/ident"
	"github.com/tkcoord/tkcoord/transport/membership"
)

// These are the operations in the audit records of changes that are made by Raft itself rather than
// by a command. The leader writes one record before such a change and one after it. If the leader
// loses leadership in between, the next leader determines the outcome and writes the second record.
const (
	AuditRemove   = "member remove"
	AuditTransfer = "member transfer"
)

// AuditRestore is the operation in the audit record with which a restored cluster begins.
const AuditRestore = "snapshot restore"

// finishOpenAudits writes the closing audit record for each removal or transfer that an earlier
// leader began and did not close.
func (n *Node) finishOpenAudits(ctx context.Context) error {
	open := map[uint64]fsm.AuditNote{}
	n.replica.Query(func(m *fsm.Machine) {
		m.Audits(0, func(a *fsm.AuditRecord) bool {
			delete(open, a.Ends)
			if a.Outcome == fsm.AuditBegun && (a.What == AuditRemove || a.What == AuditTransfer) {
				open[a.Number] = a.AuditNote
			}
			return true
		})
	})
	for number, note := range open { // the records are independent, so their order does not matter
		note.Ends = number
		n.fillOutcome(&note)
		if _, err := n.Propose(ctx, &fsm.Audited{Note: note}); err != nil && ctx.Err() == nil {
			n.log.Warn("audit record not closed", "number", number, "err", err)
		}
	}
	return nil
}

// fillOutcome sets the outcome in note for a change that an earlier leader began. By now, each of
// that leader's entries is either committed or lost permanently.
func (n *Node) fillOutcome(note *fsm.AuditNote) {
	note.Outcome = fsm.AuditDone
	if note.What == AuditTransfer {
		note.After = n.cfg.ID
		if to := ident.NodeName(raft.ServerID(note.On)); to != "" && to != n.cfg.ID {
			note.Outcome, note.Reason = fsm.AuditUnknown, "the leader failed meanwhile"
		}
		return
	}
	if _, err := n.resolveServer(cmp.Or(note.Before, note.On), true); !errors.Is(err, membership.ErrUnknownMember) {
		note.Outcome, note.Reason = fsm.AuditRefused, "the leader changed before it was done"
	}
}

// removedServers returns the servers that an operator has removed, oldest first, according to the
// audit records that the cluster still retains. A new leader learns of earlier removals this way,
// even if the previous leader failed before it notified the removed server.
func (n *Node) removedServers() (all []raft.ServerID) {
	n.replica.Query(func(m *fsm.Machine) {
		m.Audits(0, func(a *fsm.AuditRecord) bool {
			id := raft.ServerID(a.Before)
			switch {
			case a.What != AuditRemove || id == "":
			case a.Outcome == fsm.AuditBegun:
				all = append(all, id)
			case a.Outcome == fsm.AuditRefused:
				all = slices.DeleteFunc(all, func(o raft.ServerID) bool { return o == id })
			}
			return true
		})
	})
	conf := n.members.Configuration()
	return slices.DeleteFunc(all, func(id raft.ServerID) bool { _, member := hraft.FindServer(conf, id); return member })
}

// LastRestoredAudit returns the number of the last audit record in the snapshot from which the replica
// started, or 0 if it started empty. Records with higher numbers are new to this process.
func (r *Replica) LastRestoredAudit() uint64 { return r.lastRestoredAudit.Load() }
