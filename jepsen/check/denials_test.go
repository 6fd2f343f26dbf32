package check

import (
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/jepsen/history"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// In each case, an edge leases 8 of 10 credits at 100 ms. The oracle then receives results that are
// made by hand, because the real state machine would not produce the wrong ones.
func TestRecallOracle(t *testing.T) {
	const limit, elsewhere = strategy.ReasonLimit, strategy.ReasonLeasedElsewhere
	p := limitPolicy("p", 10, 10_000)
	lease := func(b *oracle, now clock.Millis, holder escrow.HolderID, used, returned, granted escrow.Credits) {
		edge := string(rune('a' - 1 + holder))
		b.recalls.sessions[edge] = sessionRecord{holder, now}
		e := &effect{now: now, cmd: &fsm.Exchange{EdgeID: edge}, result: fsm.Result{Session: holder}}
		request := fsm.LeaseRequest{Policy: "p", Key: "k", Used: used, Returned: returned, Want: granted}
		b.applyExchange(e, &request, &fsm.LeaseResponse{Window: escrow.Window{End: 10_000}, Granted: granted, Limit: 10}, false)
	}
	deny := func(b *oracle, now clock.Millis, cost int64, reason strategy.Reason, wait *fsm.Wait, notices ...fsm.Recall) {
		res := fsm.Result{Decisions: []strategy.Decision{{Reason: reason}}, Wait: wait}
		b.applyPublic(&publicEffect{now: now, cmd: publicCommandOf(fsm.NewCheck("p", cost, "k")), result: res}, Problem{})
		b.recordNotices(notices, now, Problem{})
	}
	wait := &fsm.Wait{Key: "k", Deadline: 1200}
	recall := func(b *oracle) {
		deny(b, 200, 3, elsewhere, wait, fsm.Recall{Policy: "p", Key: "k", EdgeID: "certificate/a", Return: true})
	}
	// grantAfterRegion grants a lease after a region has answered a recall with 8 unspent credits, of which the given
	// number are unrecoverable.
	grantAfterRegion := func(unrecoverable escrow.Credits) func(*oracle) {
		return func(b *oracle) {
			recall(b)
			e := &effect{now: 300, cmd: &fsm.Exchange{EdgeID: "a"}, result: fsm.Result{Session: 1}}
			request := fsm.LeaseRequest{Policy: "p", Key: "k", Unrecoverable: unrecoverable}
			b.applyExchange(e, &request, &fsm.LeaseResponse{Window: escrow.Window{End: 10_000}, Granted: 8, Limit: 10}, false)
			lease(b, 400, 2, 0, 0, 2)
		}
	}
	for _, tt := range []struct {
		name string
		play func(*oracle)
		want string // part of the problem, or "" for none
	}{
		{"a region can recover nothing", grantAfterRegion(8), ""},
		{"a region can still recover a credit", grantAfterRegion(7), "while the credits of a are recalled"},
		{"the holder has used its credits", func(b *oracle) { recall(b); lease(b, 300, 1, 8, 0, 8); deny(b, 310, 3, limit, nil) }, ""},
		{"the holder is silent", func(b *oracle) { recall(b); deny(b, 1200, 3, elsewhere, nil) }, ""},
		{"the holder's session has ended", func(b *oracle) { clear(b.recalls.sessions); deny(b, 200, 3, elsewhere, nil) }, ""},
		{"a grant after the answer", func(b *oracle) { recall(b); lease(b, 300, 1, 2, 6, 8); lease(b, 400, 2, 0, 0, 2) }, ""},
		{"leased credits count as used", func(b *oracle) { deny(b, 200, 3, limit, nil) }, "reason LIMIT"},
		{"no recall", func(b *oracle) { deny(b, 200, 3, elsewhere, nil) }, "reason LEASED_ELSEWHERE"},
		{"the holder still has time", func(b *oracle) { recall(b); deny(b, 1199, 3, elsewhere, nil) }, "reason LEASED_ELSEWHERE"},
		{"used credits count as leased", func(b *oracle) { lease(b, 300, 1, 8, 0, 8); deny(b, 310, 3, elsewhere, nil) }, "reason LEASED"},
		{"no notice", func(b *oracle) { deny(b, 200, 3, elsewhere, wait) }, "no holder was sent a notice"},
		{"a needless wait", func(b *oracle) { deny(b, 200, 2, elsewhere, wait) }, "a request for 2 waits"},
		{"a grant during the recall", func(b *oracle) { recall(b); lease(b, 300, 2, 0, 0, 2) }, "while the credits of a are recalled"},
		{"a cost above the limit", func(b *oracle) { deny(b, 200, 11, limit, nil) }, "a cost of 11 under the limit 10"},
	} {
		b := newOracle()
		b.maxLeaseTTL, b.recalls.sessionIdle = 10_000, 10_000
		b.applyPolicyChange(&fsm.Policies{Put: []policy.Policy{p}}, 0)
		lease(b, 100, 1, 0, 0, 8)
		tt.play(b)
		if got := b.refused.list; len(got) != min(1, len(tt.want)) || len(got) > 0 && !strings.Contains(got[0].Text, tt.want) {
			t.Errorf("%s: got the problems %+v, want %q", tt.name, got, tt.want)
		}
	}
}

// In each case, a holder leases 8 credits for 5 s at 100 ms, and a session lasts for 1 s. The oracle must accept their write-off from
// the time due, and no earlier.
func TestWriteOffsAreDue(t *testing.T) {
	const end = 10 * escrow.MaxLease
	for _, tt := range []struct {
		name, edge string
		play       func(*oracle)
		due        clock.Millis
	}{
		{"an idle edge", "a", func(*oracle) {}, 5101},
		{"a session that outlasts the lease", "a", func(b *oracle) { b.recalls.sessions["a"] = sessionRecord{1, 7000} }, 8001},
		{"a step during the lease", "a", func(b *oracle) { b.stepLeases(2000, 9000) }, 12_101},
		{"a step during the session", "a", func(b *oracle) {
			b.recalls.sessions["a"] = sessionRecord{1, 7000}
			b.stepLeases(7500, 9500)
		}, 10_001},
		{"a silent region that is replaced", regionEdge + "eu", func(b *oracle) {
			b.dueWriteOffs(20_000)
			b.recalls.sessions[regionEdge+"eu"] = sessionRecord{2, 30_000}
			b.dueWriteOffs(30_000)
		}, 30_001 + escrow.MaxLease},
	} {
		b := newOracle()
		b.maxLeaseTTL, b.recalls.sessionIdle = 5000, 1000
		b.applyPolicyChange(&fsm.Policies{Put: []policy.Policy{limitPolicy("p", 10, end)}}, 0)
		b.recalls.sessions[tt.edge] = sessionRecord{1, 100}
		b.applyExchange(&effect{now: 100, cmd: &fsm.Exchange{EdgeID: tt.edge}, result: fsm.Result{Session: 1}},
			&fsm.LeaseRequest{Policy: "p", Key: "k", Want: 8},
			&fsm.LeaseResponse{Window: escrow.Window{End: end}, Granted: 8, Limit: 10, TTL: 5000}, false)
		tt.play(b)
		if early, due := b.dueWriteOffs(tt.due-1), b.dueWriteOffs(tt.due); len(early) != 0 || len(due) != 1 {
			t.Errorf("%s: %v are due before %d, and %v at that time", tt.name, early, tt.due, due)
		}
	}
}

// An edge may repeat the log's denial of a cost of 3 for a second.
func TestRepeatedDenials(t *testing.T) {
	for _, tt := range []struct {
		name   string
		after  time.Duration
		cost   escrow.Credits
		reason string
		ok     bool
	}{
		{"the same cost", 900 * time.Millisecond, 3, "LIMIT", true},
		{"a higher cost", 0, 4, "LIMIT", true},
		{"nobody decided", time.Minute, 1, "UNAVAILABLE", true},
		{"a lower cost", 0, 2, "LIMIT", false},
		{"during an outage", 2 * time.Second, 3, "LIMIT", true},
		{"too late", 5 * time.Second, 3, "LIMIT", false},
		{"too early", -time.Second, 3, "LIMIT", false},
		{"another reason", 0, 3, "LEASED_ELSEWHERE", false},
		{"no reason", 0, 3, "NONE", false},
	} {
		p := newPlay(t)
		p.entry(fsm.Policies{Put: []policy.Policy{limitPolicy("slow", 4, 60_000)}})
		p.call("caller", history.Check, "slow", 2, "a")
		p.call("caller", history.Check, "slow", 3, "a")
		at, edge := p.at.Add(tt.after), p.clients["e1"]
		edge.Denied = append(edge.Denied, history.Denial{
			Budget: history.Budget{Policy: "slow", Key: "a"},
			Denied: history.Denied{Reason: tt.reason, Cost: tt.cost, Count: 1, First: at, Began: at},
		})
		if names, text := failing(t, p.finish()); tt.ok && len(names) > 0 || !tt.ok && !slices.Equal(names, []string{"G8 denials"}) {
			t.Errorf("%s: fails %q:\n%s", tt.name, names, text)
		}
	}
}

// A holder that does not answer a recall fails a timed run, unless a fault explains it.
func TestUnansweredRecall(t *testing.T) {
	for _, faulty := range []bool{false, true} {
		p := newPlay(t)
		p.entry(fsm.Policies{Put: []policy.Policy{limitPolicy("slow", 4, 60_000)}})
		p.exchange("e1", history.RoleEdge, leaseRequest(history.Budget{Policy: "slow", Key: "a"}, 0, 0, 0, 4, 4))
		p.call("caller", history.Check, "slow", 1, "a")
		p.pass(2 * time.Second)
		p.call("caller", history.Check, "slow", 1, "a")
		if !faulty {
			p.faults, p.meta.Nemeses = nil, nil
		}
		names, text := failing(t, p.finish())
		if faulty && len(names) > 0 || !faulty && !strings.Contains(text, "e1 did not answer a recall") {
			t.Errorf("with a fault: %t, fails %q:\n%s", faulty, names, text)
		}
	}
}

// An edge restarts during a recall, and its expired lease is written off. The recall then ends with the other holder's answer.
func TestRecallOfHolderThatIsWrittenOff(t *testing.T) {
	s := newStage(t, limitPolicy("slow", 8, 3_600_000))
	budget := history.Budget{Policy: "slow", Key: "a"}
	s.exchange("e1", history.RoleEdge, leaseRequest(budget, 0, 0, 0, 4, 4))
	s.pass(time.Duration(fsm.DefaultSettings().MaxLeaseTTL+1000) * time.Millisecond)
	s.exchange("e1", history.RoleEdge)
	s.exchange("e2", history.RoleEdge, leaseRequest(budget, 0, 0, 0, 4, 4))
	s.call("caller", history.Check, "slow", 1, "a")
	s.entry(&fsm.Exchange{EdgeID: "certificate/e1", Incarnation: 8, Seq: 1})
	for range 500 { // Each entry advances the sweep.
		s.pass(time.Millisecond)
		s.entry()
	}
	s.exchange("e2", history.RoleEdge, leaseRequest(budget, s.epoch, 0, 4, 0, 0))
	s.pass(100 * time.Millisecond)
	if r := s.exchange("e3", history.RoleEdge, leaseRequest(budget, 0, 0, 0, 2, 2)).Reply.Responses[0]; r.Granted != 2 {
		t.Fatalf("the recall has not ended: %+v", r)
	}
	if problems := s.finish().Replayed.oracle.refused.list; len(problems) > 0 {
		t.Errorf("got the problems %+v, want none", problems)
	}
}

func TestDenialAsHome(t *testing.T) {
	const second = history.Time(time.Second)
	for name, c := range map[string]struct {
		client, key, reason string
		at                  history.Time
		want                bool
	}{
		"the key is at home":       {"us-e1", "a", "LEASED_ELSEWHERE", 2 * second, true},
		"the key was just at home": {"us-e1", "a", "LEASED_ELSEWHERE", 3*second + second/10, true},
		"another site's client":    {"eu-e1", "a", "LEASED_ELSEWHERE", 2 * second, false},
		"another key":              {"us-e1", "b", "LEASED_ELSEWHERE", 2 * second, false},
		"another reason":           {"us-e1", "a", "LIMIT", 2 * second, false},
		"too long ago":             {"us-e1", "a", "LEASED_ELSEWHERE", 5 * second, false},
		"not at home yet":          {"us-e1", "a", "LEASED_ELSEWHERE", second / 2, false},
	} {
		// The home decides no request for the key during its stay.
		region := &Case{History: history.History{{}}, Replayed: &ReplayedLog{oracle: newOracle()}}
		region.Replayed.oracle.homes.followStay(history.Budget{Policy: "p", Key: "a"}, true, second)
		region.Replayed.oracle.homes.followStay(history.Budget{Policy: "p", Key: "a"}, false, 3*second)
		region.History[0].Client = "us-e1"
		denial := &history.Denial{
			Budget: history.Budget{Policy: "p", Key: c.key}, Denied: history.Denied{Reason: c.reason, Began: c.at, First: c.at},
		}
		if got := region.mayDenyAsHome(c.client, denial); got != c.want {
			t.Errorf("%s: got %v, want %v", name, got, c.want)
		}
	}
}
