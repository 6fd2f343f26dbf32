package transport

import (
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
