package check

import (
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/jepsen/history"
	"github.com/tkcoord/tkcoord/jepsen/raftlog"
	"github.com/tkcoord/tkcoord/policy"
)

// backup saves the state as `tkcoord snapshot save` does.
func (s *fixture) backup() raftlog.Snapshot {
	b := saveSnapshot(s, s.machine, s.index)
	b.Backup = true
	return b
}

// recover loses the cluster and restores it from an older state.
func (s *fixture) recover(from raftlog.Snapshot) {
	s.Helper()
	m, err := from.Restore()
	if err != nil {
		s.Fatal(err)
	}
	if from.Backup {
		s.log.Snapshots = append(s.log.Snapshots, from)
	}
	began := s.at
	s.pass(20 * time.Millisecond)
	index, entry := m.RecoveryEntry(fsm.Recover{
		Generation: m.NextGeneration(s.clock()), To: s.clock(), AuditNote: fsm.AuditNote{What: "snapshot restore"},
	})
	if _, err := m.Apply(max(index, s.index+1), entry, true); err != nil {
		s.Fatal(err)
	}
	s.machine, s.index = m, m.Index()
	s.log.Snapshots = append(s.log.Snapshots, saveSnapshot(s, m, s.index))
	clear(s.session)
	s.faults = append(s.faults, Fault{Nemesis: "recover-backup", From: began, To: s.at})
}

// newRestored is a run in which a backup is saved, a budget spent, and the cluster restored. Then
// the budget is asked for at once, and once more when it is given out again.
func newRestored(t testing.TB) *play {
	p := newPlay(t)
	b := p.backup()
	p.pass(time.Second)
	o := p.exchange("e2", history.RoleEdge, leaseRequest(hot, 0, 0, 0, 100, 100))
	p.window = o.Reply.Responses[0].Start
	p.admit("e2", hot, p.window, 60)
	p.recover(b)
	for range 2 {
		p.exchange("e2", history.RoleEdge, leaseRequest(hot, 0, 0, 0, 100, 100))
		p.pass(2 * time.Second)
	}
	now := p.exchange("e2", history.RoleEdge, leaseRequest(hot, 0, 0, 0, 100, 100)).Reply.Responses[0]
	p.admit("e2", hot, now.Start, 100)
	return p
}

func TestRecovery(t *testing.T) {
	for _, tt := range []struct {
		name  string
		spoil func(*play)
		want  string // verdict
		text  string
	}{
		{"restored from a backup", func(*play) {}, "", ""},
		{"a backup that is not the state as it was", func(p *play) {
			other := newPlay(t)
			other.exchange("e2", history.RoleEdge)
			p.log.Snapshots[0].Path = other.backup().Path
		}, "I9 replicas", "the snapshot of n1 at"},
		{"an older state than that of the newest disk", func(p *play) {
			p.log.Snapshots[0].Backup = false
		}, "I9 replicas", "begins with a state"},
		{"credits of the lost cluster are spent when they are given out again", func(p *play) {
			p.admit("e2", hot, p.window, 1)
		}, "I1 owner", "had ended at its owner"},
		{"a recovery that the log does not show", func(p *play) {
			p.faults = append(p.faults, Fault{Nemesis: "recover-newest", From: p.at, To: p.at})
		}, "evidence", "recovered 2 times, the log shows it 1 times"},
	} {
		t.Run(tt.name, func(t *testing.T) {
			p := newRestored(t)
			tt.spoil(p)
			x := p.finish()
			names, text := failing(t, x)
			if tt.want == "" && len(names) > 0 || tt.want != "" && !slices.Equal(names, []string{tt.want}) ||
				!strings.Contains(text, tt.text) {
				t.Errorf("fails %q, want %q with %q:\n%s", names, tt.want, tt.text, text)
			}
			if len(x.Replayed.Recoveries) != 1 || len(x.Replayed.Bridged) != 0 {
				t.Errorf("recoveries %+v, bridged %v", x.Replayed.Recoveries, x.Replayed.Bridged)
			}
		})
	}
}

// TestWindowGoesOn: what is admitted in a window before a recovery and after it has one limit.
func TestWindowGoesOn(t *testing.T) {
	x := newRestored(t).finish()
	var lost, next *Window
	for _, w := range x.Replayed.Windows {
		if w.Budget == hot && w.Recoveries == 1 {
			if next == nil || w.Start > next.Start {
				next = w
			}
		} else if w.Budget == hot && (lost == nil || w.Start > lost.Start) {
			lost = w
		}
	}
	next.Continues = lost
	names, text := failing(t, x)
	if !slices.Equal(names, []string{"I1 limit"}) || !strings.Contains(text, "60 units were admitted in window") {
		t.Errorf("fails %q:\n%s", names, text)
	}
	b := newOracle()
	b.before = map[history.Budget]*Window{hot: lost}
	for _, start := range []clock.Millis{lost.Start, lost.End - 1, lost.End} {
		w := &Window{WindowID: WindowID{Budget: hot, Start: start, Recoveries: 1}}
		b.addWindow(w)
		if (w.Continues == lost) != (start < lost.End) {
			t.Errorf("a window from %d on continues %v, the lost one is [%d, %d)", start, w.Continues, lost.Start, lost.End)
		}
	}
}

// TestClockSetBack: a recovery puts a clock right that was ahead, and windows come again.
func TestClockSetBack(t *testing.T) {
	const ahead = 3000
	p := newPlay(t)
	from := p.at
	p.entry(fsm.Step{To: p.clock() + ahead})
	p.epoch += ahead
	p.pass(4 * time.Second) // the windows that the step made longer are over
	o := p.exchange("e2", history.RoleEdge, leaseRequest(hot, 0, 0, 0, 100, 100))
	first := o.Reply.Responses[0]
	p.admit("e2", hot, first.Start, first.Granted)
	p.epoch -= ahead
	p.recover(saveSnapshot(t, p.machine, p.index))
	p.faults = append(p.faults[:1], Fault{Nemesis: "recover-clock", From: from, To: p.at})
	p.pass(time.Duration(first.Start+10-p.clock()) * time.Millisecond)
	again := p.exchange("e2", history.RoleEdge, leaseRequest(hot, 0, 0, 0, 100, 100)).Reply.Responses[0]
	p.admit("e2", hot, again.Start, 100)
	if again.Start != first.Start || again.Granted != 100 {
		t.Fatalf("granted %+v, and before the recovery %+v: want the same window", again, first)
	}
	if names, text := failing(t, p.finish()); len(names) > 0 {
		t.Errorf("fails %q:\n%s", names, text)
	}
}

// TestRepeatedOverRecovery: a call whose answer the lost cluster owes counts once more in the
// new one, which does not know its idempotency key.
func TestRepeatedOverRecovery(t *testing.T) {
	for once, want := range map[string][]string{"key": nil, "": {"P1 decided"}} {
		p := newPlay(t)
		b := p.backup()
		sent := *p.call("c1", history.Check, "hot", 1, "z")
		p.recover(b)
		p.pass(2 * time.Second)
		answered := p.call("c1", history.Check, "hot", 1, "z")
		answered.At, answered.Public.IdempotencyKey = sent.At, once
		p.clients["c1"].Ops = []history.Op{*answered}
		if names, text := failing(t, p.finish()); !slices.Equal(names, want) {
			t.Errorf("with the key %q it fails %q, want %q:\n%s", once, names, want, text)
		}
	}
}

// TestRevokedAndLost: a recovery has to wait for leases of a period that was corrected.
func TestRevokedAndLost(t *testing.T) {
	p := newPlay(t)
	p.entry(fsm.Policies{Put: []policy.Policy{limitPolicy("slow", 100, 60_000)}})
	slow := history.Budget{Policy: "slow", Key: "a"}
	p.exchange("e2", history.RoleEdge, leaseRequest(slow, 0, 0, 0, 10, 10))
	p.entry(fsm.Policies{Put: []policy.Policy{limitPolicy("slow", 100, 1000)}})
	p.recover(saveSnapshot(t, p.machine, p.index))
	x := p.finish()
	if names, text := failing(t, x); len(names) > 0 {
		t.Errorf("fails %q:\n%s", names, text)
	}
	if r := x.Replayed.Recoveries[0]; r.HoldUntil["slow"] < r.Clock+20_000 {
		t.Errorf("it serves again %d ms after the recovery, edges may have leases for 30 s", r.HoldUntil["slow"]-r.Clock)
	}
}
