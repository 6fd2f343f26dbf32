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

// What the audit records of changes say that raft makes and not the log. The leader keeps
// one record before the change and one after it. If it loses leadership in between, the
// next leader sees what became of the change, and keeps the second one.
const (
	AuditRemove   = "member remove"
	AuditTransfer = "member transfer"
)

// finishOpenAudits ends the records of changes that an earlier leader began.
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
	for number, note := range open { // any order: each is about something else
		note.Ends = number
		n.fillOutcome(&note)
		if _, err := n.Propose(ctx, &fsm.Audited{Note: note}); err != nil && ctx.Err() == nil {
			n.log.Warn("audit record not ended", "number", number, "err", err)
		}
	}
	return nil
}

// fillOutcome says what became of a change that an earlier leader began. All that it did is
// in the log by now, or never will be.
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

// removedServers returns the servers that people had removed, the newest last, as far as the
// cluster still has the audit records. So a leader knows what earlier ones did, also one that failed
// before the server was told.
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

// FirstAudit returns the number of the last audit record that was in the replica when it
// began: those that came later are news to this process.
func (r *Replica) FirstAudit() uint64 { return r.firstAudit.Load() }
