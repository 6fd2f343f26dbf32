package check

import (
	"slices"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/jepsen/history"
)

// In each case an operator sends one top-up of 5 for a key with a limit of 10. An edge then leases all that
// it can, and admits some units.
func TestKeyChanges(t *testing.T) {
	budget := history.Budget{Policy: "p", Key: "k"}
	for _, tt := range []struct {
		name    string
		outcome history.Outcome
		// during and after count the entries that have the top-up, before and after the call has returned.
		during, after int
		admitted      escrow.Credits
		want          []string // the verdicts that fail
	}{
		{"acknowledged", history.OK, 1, 0, 15, nil},
		{"one unit too many", history.OK, 1, 0, 16, []string{"I1 limit"}},
		{"acknowledged and lost", history.OK, 0, 0, 10, []string{"K1 keys"}},
		{"acknowledged too early", history.OK, 0, 1, 15, []string{"K1 keys"}},
		{"applied twice", history.OK, 2, 0, 15, []string{"K1 keys"}},
		{"unknown and lost", history.Info, 0, 0, 10, nil},
		{"unknown, lost and still spent", history.Info, 0, 0, 11, []string{"I1 limit"}},
		{"unknown and late", history.Info, 0, 1, 15, nil},
		{"unknown and applied twice", history.Info, 1, 1, 15, []string{"K1 keys"}},
	} {
		s := newStage(t, limitPolicy("p", 10, 60_000))
		topUp := func(times int) {
			s.pass(10 * time.Millisecond)
			for range times {
				s.entry(&fsm.AdjustKey{Policy: "p", Key: "k", Kind: fsm.TopUp, Amount: 5})
			}
			s.pass(10 * time.Millisecond)
		}
		operator := s.client("operator", history.RoleAdmin)
		change := &history.KeyChange{Policy: "p", Key: "k", Action: history.TopUp, Amount: 5}
		call := history.Call{Op: 1, At: s.at, Kind: history.KindKey, Key: change}
		topUp(tt.during)
		operator.Ops = append(operator.Ops, history.Op{Client: "operator", Call: call, Ended: s.at, Outcome: tt.outcome, Adjusted: 5})
		topUp(tt.after)
		lease := s.exchange("e1", history.RoleEdge, fsm.LeaseRequest{Policy: "p", Key: "k", Need: 100, Want: 100})
		s.admit("e1", budget, lease.Reply.Responses[0].Start, tt.admitted)

		names, text := failing(t, s.finish())
		names = slices.DeleteFunc(names, func(name string) bool {
			return !slices.Contains([]string{"I1 limit", "I2 conservation", "G8 denials", "K1 keys"}, name)
		})
		if !slices.Equal(names, tt.want) {
			t.Errorf("%s: the run fails %q, want %q:\n%s", tt.name, names, tt.want, text)
		}
	}
}
