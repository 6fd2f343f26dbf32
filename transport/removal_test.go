package transport

import (
	"context"
	"strings"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/transport/internal/hraft"
	"github.com/tkcoord/tkcoord/transport/internal/rafttest"
)

// audited writes an audit record as the leader does.
func (n *testNode) audited(note fsm.AuditNote) (number uint64, err error) {
	a, err := n.Propose(n.cluster.t.Context(), &fsm.Audited{Note: note})
	return a.Audit, err
}

// openAudits returns the changes that have no closing audit record.
func (n *testNode) openAudits() (open []string) {
	ended := map[uint64]bool{}
	n.replica.Query(func(m *fsm.Machine) {
		m.Audits(0, func(a *fsm.AuditRecord) bool { ended[a.Ends] = true; return true })
		m.Audits(0, func(a *fsm.AuditRecord) bool {
			if a.Outcome == fsm.AuditBegun && !ended[a.Number] {
				open = append(open, a.What)
			}
			return true
		})
	})
	return open
}

// The leader may fail after any step of a removal, and a retry must complete it: the server is
// removed and notified, so that no leader adds it again, and the audit record is closed. A majority
// of the voters is available at every step.
func TestLeaderFailsInARemoval(t *testing.T) {
	steps := []string{"the record of its beginning", "the configuration", "what the server is told", "the record of its end"}
	for last, name := range steps {
		t.Run(name, func(t *testing.T) {
			t.Parallel() // it mostly waits
			c := newTestNodes(t, 4, nil)
			lead := c.ready()
			gone := c.followers(lead)[0]
			begun := fsm.AuditNote{What: AuditRemove, On: gone.cfg.ID, Before: string(gone.id), Outcome: fsm.AuditBegun}
			var number uint64
			for i, step := range []func() error{
				func() (err error) { number, err = lead.audited(begun); return err },
				func() error { return lead.raft.RemoveServer(gone.id, 0, time.Minute).Error() },
				func() error { return lead.directory.NotifyRemoved(t.Context(), string(gone.id)) },
				func() error {
					end := begun
					end.Outcome, end.Ends = fsm.AuditDone, number
					_, err := lead.audited(end)
					return err
				},
			} {
				if i > last {
					break
				}
				if err := step(); err != nil {
					t.Fatalf("%s: %v", steps[i], err)
				}
			}
			lead.halt()
			c.drop(lead)
			ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
			defer cancel()
			c.remove(gone)
			eventually(t, "the server knows", func() bool {
				p, _ := c.leader().gossip.Load().Peer(string(gone.id))
				return p.Removed
			})
			eventually(t, "the audit has its end", func() bool { return len(c.leader().openAudits()) == 0 })
			if conf := c.leader().members.Configuration(); strings.Contains(rafttest.FormatConfiguration(conf), string(gone.id)) ||
				len(hraft.Voters(conf)) != 3 {
				t.Errorf("the cluster has %s", rafttest.FormatConfiguration(conf))
			}
			if err := c.leader().Remove(ctx, "stranger"); err == nil {
				t.Error("a node that never was a member was removed")
			}
		})
	}
}

// If the leader fails during a transfer, any voter may win the election. The audit record must not
// report success if the winner is not the target.
func TestLeaderFailsInATransfer(t *testing.T) {
	t.Parallel() // it mostly waits
	c := newTestNodes(t, 3, nil)
	lead := c.ready()
	to := c.followers(lead)[0]
	if _, err := lead.audited(fsm.AuditNote{What: AuditTransfer, On: to.cfg.ID, Before: lead.cfg.ID, Outcome: fsm.AuditBegun}); err != nil {
		t.Fatal(err)
	}
	lead.halt()
	c.drop(lead)
	eventually(t, "the audit has its end", func() bool { return len(c.leader().openAudits()) == 0 })
	var end fsm.AuditRecord
	c.leader().replica.Query(func(m *fsm.Machine) {
		m.Audits(0, func(a *fsm.AuditRecord) bool { end = *a; return true })
	})
	want := fsm.AuditUnknown
	if end.After == to.cfg.ID {
		want = fsm.AuditDone
	}
	if end.Outcome != want {
		t.Errorf("after %s took over instead of %s the outcome is %v", end.After, to.cfg.ID, end.Outcome)
	}
}
