package transport

import (
	"context"
	"strings"
	"testing"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/escrow/region"
	"github.com/tkcoord/tkcoord/fsm"
)

// A node may start the leader's work twice in one term. Its clock may then be behind its clock of
// the first run, so it must drop the clock sample from that run.
func TestSecondLeadOfATermDropsItsClockSample(t *testing.T) {
	t.Parallel() // it mostly waits
	c := newTestNodes(t, 1, nil)
	n := c.ready()
	term := n.raft.CurrentTerm()
	c.must(fsm.ParentLost{Lost: fsm.LostSession, Incarnation: 1})
	c.must(&fsm.ParentReply{
		Term: term, To: escrow.Holder{Owner: "root", Generation: 1, Incarnation: 1, Session: 1, Seq: 1},
		ParentStatus: fsm.ParentStatus{Root: region.RootClock{ID: "root", RootStamp: 1000, Latest: 1000, Rates: clock.DefaultRates()}},
	})
	for _, leads := range []uint64{term + 1, term} {
		if err := n.dropOwnClockSample(t.Context(), leads); err != nil {
			t.Fatal(err)
		}
		n.replica.Query(func(m *fsm.Machine) {
			p := m.Parent()
			if _, anchored := p.Latest(term, m.Now()); anchored == (leads == term) {
				t.Errorf("at the start of term %d the clock sample of term %d holds: %t", leads, term, anchored)
			}
		})
	}
}

// A linkedAgent always reaches its parent, and exchanges nothing with it.
type linkedAgent struct{}

func (linkedAgent) Lead(ctx context.Context, _ uint64)      { <-ctx.Done() }
func (linkedAgent) RecordDemand(clock.Millis, []fsm.Demand) {}
func (linkedAgent) Reach() ParentReach                      { return ParentReach{Reached: true} }

// Neither the rule for disks nor the rule for --parent transfers leadership to a node that the other rule
// would take it from.
func TestDiskAndParentRulesAgree(t *testing.T) {
	t.Parallel()
	c, disks := newDiskNodes(t, 3)
	leader := c.ready()
	full, unlinked := c.followers(leader)[0], c.followers(leader)[1]
	disks[full.cfg.ID].available.Store(noSpace)
	c.awaitDiskAlarm(full, true)
	// The disk is only low as long as the reserve file exists, which the node gives up at its next append.
	eventually(t, "the disk is full", func() bool { return full.disk.status().Level == DiskFull })
	c.awaitAddresses()
	// A node that does not respond within peerTimeout has no room either, so only a positive answer is final.
	eventually(t, "the node with room says so in time", func() bool { return leader.hasRoomToLead(t.Context(), unlinked.cfg.ID) })
	if leader.hasRoomToLead(t.Context(), full.cfg.ID) {
		t.Error("the node whose disk is full has room to lead")
	}
	disks[full.cfg.ID].available.Store(plenty)
	c.awaitDiskAlarm(full, false)

	leader.UseAgent(linkedAgent{})
	full.UseAgent(linkedAgent{})
	eventually(t, "the nodes with a parent are the majority", func() bool {
		return len(leader.surveyParents().with) == 1 && !leader.outvoted.Load() && leader.hasBetterParentLink(string(unlinked.id))
	})
	leader.transferToRoom(t.Context(), map[string]DiskStatus{string(leader.id): {Level: DiskLow}, string(unlinked.id): {Level: DiskOK}})
	if strings.Contains(leader.out.String(), "leadership transferred for lack of disk space") {
		t.Error("a leader with a low disk has transferred leadership to a node without a link to the parent")
	}
}
