package check

import (
	"slices"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/jepsen/history"
	"github.com/tkcoord/tkcoord/jepsen/raftlog"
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

		names, text := failingOnKeys(t, s.finish())
		if !slices.Equal(names, tt.want) {
			t.Errorf("%s: the run fails %q, want %q:\n%s", tt.name, names, tt.want, text)
		}
	}
}

// The oracle must follow a key's limit through changes that it cannot replay.
func TestKeyChangesThatAreNotReplayed(t *testing.T) {
	budget := history.Budget{Policy: "p", Key: "k"}
	raise := func(s *fixture, limit int64) {
		change := &history.KeyChange{Policy: "p", Key: "k", Action: history.SetLimit, Amount: limit}
		operator := s.client("operator", history.RoleAdmin)
		call := history.Call{Op: int64(len(operator.Ops) + 1), At: s.at, Kind: history.KindKey, Key: change}
		set := fsm.KeyChange{Key: "k", Fields: fsm.FieldLimit}
		set.Record.Size.Limit = limit
		s.entry(&fsm.SetKeys{Policy: "p", Changes: []fsm.KeyChange{set}})
		operator.Ops = append(operator.Ops, history.Op{Client: "operator", Call: call, Ended: s.at, Outcome: history.OK})
		s.pass(10 * time.Millisecond)
	}
	spendAll := func(s *fixture, edge string, want escrow.Credits) {
		lease := s.exchange(edge, history.RoleEdge, fsm.LeaseRequest{Policy: "p", Key: "k", Need: 100, Want: 100}).Reply.Responses[0]
		if lease.Granted != want {
			s.Errorf("%s is granted %d, want %d", edge, lease.Granted, want)
		}
		s.admit(edge, budget, lease.Start, lease.Granted)
	}
	for name, play := range map[string]func(*fixture){
		"in a gap of the log": func(s *fixture) {
			spendAll(s, "e1", 10)
			kept := len(s.log.Entries)
			raise(s, 15)
			s.pass(time.Second + 100*time.Millisecond) // The recall of e1's credits has ended, and the window has not.
			spendAll(s, "e2", 5)
			s.pass(2 * time.Second)
			s.entry(fsm.Sweep{})
			s.log.Snapshots, s.log.Entries = []raftlog.Snapshot{saveSnapshot(s, s.machine, s.index)}, s.log.Entries[:kept]
			spendAll(s, "e3", 15)
		},
		"lost in a recovery": func(s *fixture) {
			raise(s, 15)
			backup := s.backup()
			raise(s, 20)
			spendAll(s, "e1", 20)
			s.recover(backup)
			s.pass(10 * time.Second)
			spendAll(s, "e2", 15)
		},
	} {
		s := newStage(t, limitPolicy("p", 10, 3000))
		play(s)
		if names, text := failingOnKeys(t, s.finish()); len(names) > 0 {
			t.Errorf("%s: the run fails %q:\n%s", name, names, text)
		}
	}
}

// failingOnKeys is like failing, but names only the verdicts that depend on the limits of keys.
func failingOnKeys(t *testing.T, x *Case) (names []string, text string) {
	t.Helper()
	names, text = failing(t, x)
	return slices.DeleteFunc(names, func(name string) bool {
		return !slices.Contains([]string{"I1 limit", "I2 conservation", "P2 limits", "G8 denials", "K1 keys"}, name)
	}), text
}
