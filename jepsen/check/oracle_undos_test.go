package check

import (
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/jepsen/history"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// checkOnce makes a check with an idempotency key, and returns its command.
func (s *fixture) checkOnce(id byte, policyName string, cost int64) *fsm.Idempotent {
	s.Helper()
	request := &fsm.Idempotent{Key: fsm.IdempotencyKey{id}, Command: &fsm.Charge{
		Mode: fsm.ModeAll, Parts: []fsm.Part{{Policy: policyName, Key: "k", Cost: cost}},
	}}
	c := s.client("c", history.RolePublic)
	call := &history.Public{Method: history.Check, Policy: policyName, Keys: []string{"k"}, Amount: cost}
	o := history.Op{Client: "c", Call: history.Call{Op: int64(len(c.Ops) + 1), At: s.at, Kind: history.KindPublic, Public: call}}
	s.pass(time.Millisecond)
	out := s.entry(request)
	s.pass(time.Millisecond)
	reply := replyOf(&publicEffect{result: out.Results[0]})
	reply.Index, reply.Clock = out.Index, out.Now
	o.Ended, o.Outcome, o.PublicReply = s.at, history.OK, &reply
	c.Ops = append(c.Ops, o)
	s.pass(time.Millisecond)
	return request
}

// The units of an undone check may be admitted again, but a client that has served that check too exceeds the limit.
func TestUndoneUnitsAreAdmittedAgain(t *testing.T) {
	file, err := policy.Parse("policies", []byte(`policies:
  fixed: { limit: 10, period: 1m }
  tenants: { limit: 10, period: 1m, fairShare: true }`))
	if err != nil {
		t.Fatal(err)
	}
	for _, isServed := range []bool{false, true} {
		s := newStage(t, file.Policies...)
		for i, name := range []string{"fixed", "tenants"} {
			id := byte(10 * i)
			s.checkOnce(id+1, name, 3)
			undone := s.checkOnce(id+2, name, 6)
			s.clients["c"].Ops[len(s.clients["c"].Ops)-1].IsUndone = !isServed
			for range 2 {
				if res := s.entry(&fsm.Undo{Request: undone}).Results[0]; res.Undone != fsm.UndoGivenBack {
					t.Fatalf("the undo under %s has the result %+v", name, res)
				}
			}
			s.entry(undone) // A late attempt is refused.
			s.checkOnce(id+3, name, 7)
			s.checkOnce(id+4, name, 1)
		}
		x := s.finish()
		for _, c := range Checkers() {
			switch v := c.Judge(x); c.Name {
			case "I2 conservation", "P1 decided", "P2 limits", "P3 order", "P6 shares", "G8 denials":
				if wantOK := !isServed || c.Name != "P2 limits"; v.OK != wantOK {
					t.Errorf("served %t: %s has the problems %+v, want OK = %t", isServed, c.Name, v.Problems, wantOK)
				}
			}
		}
	}
}

// The oracle reports outcomes that the log does not justify.
func TestWrongUndos(t *testing.T) {
	request := &fsm.Idempotent{Command: &fsm.Charge{Mode: fsm.ModeAll, Parts: []fsm.Part{{Policy: "fixed", Key: "k", Cost: 1}}}}
	n := &replayer{ReplayedLog: &ReplayedLog{oracle: newOracle()}, machine: fsm.New(), charges: make(map[chargeID]chargeRecord)}
	var res fsm.Result
	res.Undone = fsm.UndoGivenBack
	n.applyUndo(&fsm.Undo{Request: request}, &res, Problem{})
	if n.oracle.conserve.found != 1 {
		t.Errorf("the undo of a request that was never executed gives %+v, want one problem", n.oracle.conserve.list)
	}
	n.applyOnce(request, fsm.Result{Decisions: []strategy.Decision{{Allowed: true}}}, Problem{})
	if n.oracle.conserve.found != 2 {
		t.Errorf("an execution after the undo gives %+v, want a second problem", n.oracle.conserve.list)
	}
}
