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
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// newSharedPlay is a public play in which tenants share two budgets: one by checks, the other
// also by an edge. The policy "large" is reserved for the calling test.
func newSharedPlay(t *testing.T) *publicPlay {
	p := newPublicPlay(t)
	f, err := policy.Parse("test", []byte(`version: 2
policies:
  team: { limit: 20, period: 1s, fairShare: true }
  mixed: { limit: 20, period: 1s, fairShare: true }
  large: { limit: 100, period: 1s, fairShare: true }
`))
	if err != nil {
		t.Fatal(err)
	}
	p.entry(fsm.Policies{Put: f.Policies})
	for range 2 {
		p.beginSecond()
		p.call("team", history.CheckMany, "team", 1, slices.Repeat([]string{"a"}, 25)...)
		p.call("team", history.Check, "team", 1, "b")
		p.call("mixed", history.Check, "mixed", 5, "a")
	}
	b := history.Budget{Policy: "mixed", Key: "b"}
	a := p.exchange("e1", history.RoleEdge, leaseRequest(b, 0, 0, 0, 5, 5)).Reply.Responses[0]
	p.admit("e1", b, a.Start, a.Granted)
	p.exchange("e1", history.RoleEdge, leaseRequest(b, a.Start, a.Granted, 0, 0, 0))
	p.call("mixed", history.CheckMany, "mixed", 1, slices.Repeat([]string{"a"}, 12)...)
	return p
}

// beginSecond lets time pass until the next whole second of the cluster clock, when all fair
// shares begin a window.
func (p *publicPlay) beginSecond() {
	p.pass(time.Duration(1000-p.clock()%1000) * time.Millisecond)
}

// TestShares spoils a good run with tenants in one way at a time.
func TestShares(t *testing.T) {
	for _, tt := range []struct {
		name  string
		spoil func(*publicPlay)
		want  []string
		text  string
	}{
		{"none", func(*publicPlay) {}, nil, ""},
		{"a tenant that gets all and more", func(p *publicPlay) {
			for i := range p.op("team", 2).PublicReply.Decisions {
				p.op("team", 2).PublicReply.Decisions[i].Allowed = true
			}
		}, []string{"P1 decided", "P6 shares"}, "21 units were admitted for all tenants of team"},
		{"a tenant that comes late to nothing", func(p *publicPlay) {
			p.op("team", 3).PublicReply.Decisions[0].Allowed = false
		}, []string{"P1 decided", "P6 shares"}, `tenant "b" is denied 1 and has 0`},
		{"checks that do not see what edges have of another tenant", func(p *publicPlay) {
			for i := range p.op("mixed", 2).PublicReply.Decisions {
				p.op("mixed", 2).PublicReply.Decisions[i].Allowed = true
			}
		}, []string{"P1 decided", "P6 shares"}, "checks and edges admitted more than 20 for all tenants of mixed"},
	} {
		t.Run(tt.name, func(t *testing.T) {
			p := newSharedPlay(t)
			tt.spoil(p)
			names, text := failing(t, p.finish())
			if !slices.Equal(names, tt.want) || !strings.Contains(text, tt.text) {
				t.Errorf("fails %q, want %q with %q:\n%s", names, tt.want, tt.text, text)
			}
		})
	}
}

// The checks that tenants made in a gap of the log still count in the rest of their window.
func TestTenantChecksInGap(t *testing.T) {
	p := newSharedPlay(t)
	p.beginSecond()
	b := history.Budget{Policy: "mixed", Key: "b"}
	p.call("mixed", history.Check, "mixed", 3, "a")
	p.exchange("e1", history.RoleEdge, leaseRequest(b, 0, 0, 0, 2, 2))
	s := saveSnapshot(t, p.machine, p.index)
	p.exchange("e2", history.RoleEdge, leaseRequest(b, 0, 0, 0, 1, 1))
	p.log.Snapshots = []raftlog.Snapshot{s}
	p.log.Entries = slices.Delete(p.log.Entries, 0, int(s.Index))
	if names, text := failing(t, p.finish()); slices.Contains(names, "I2 conservation") {
		t.Errorf("fails %q:\n%s", names, text)
	}
}

// demand lets a tenant of the policy "large" make n checks of cost 1.
func (p *publicPlay) demand(tenant string, n int) *history.Op {
	return p.call("large", history.CheckMany, "large", 1, slices.Repeat([]string{tenant}, n)...)
}

// inGap calls f and replaces the entries that f appends by a snapshot.
func (p *publicPlay) inGap(f func()) {
	kept := len(p.log.Entries)
	f()
	p.log.Entries = p.log.Entries[:kept]
	p.log.Snapshots = append(p.log.Snapshots, saveSnapshot(p, p.machine, p.index))
	p.meta.Need.Covered = 0.1
}

// interruptions are correct runs in which a gap in the log or a recovery hides why a tenant is denied.
var interruptions = map[string]func(*publicPlay){
	"the other tenant checks only in a gap": func(p *publicPlay) {
		p.inGap(func() { p.demand("b", 1) })
		p.demand("a", 1)
		p.beginSecond()
		p.demand("a", 100)
	},
	"the tenant takes its share in a gap": func(p *publicPlay) {
		p.demand("a", 1)
		p.beginSecond()
		p.inGap(func() { p.demand("a", 100) })
		p.demand("a", 1)
	},
	"a gap in the middle of a window": func(p *publicPlay) {
		p.demand("a", 1)
		p.beginSecond()
		p.demand("a", 1)
		p.inGap(func() { p.demand("a", 100) })
		p.demand("a", 1)
	},
	"a recovery from a backup that lacks the tenants": func(p *publicPlay) {
		backup := p.backup()
		p.demand("a", 1)
		p.demand("b", 1)
		p.recover(backup)
		p.pass(1100 * time.Millisecond) // The hold ends early in the next window.
		p.competeFor(1)
	},
	"checks during a recovery hold that ends with a window": func(p *publicPlay) {
		backup := p.backup()
		p.pass(979 * time.Millisecond) // The recovery takes 20 ms, and the hold 1,001 ms.
		p.recover(backup)
		p.competeFor(2)
	},
	"a recovery that sets the clock back": func(p *publicPlay) {
		backup := p.backup()
		p.entry(fsm.Step{To: p.clock() + 10_000})
		p.epoch += 10_000
		p.demand("a", 100)
		p.epoch -= 10_000
		p.recover(backup)
		p.pass(10 * time.Second) // The window that the lost cluster has spent begins again.
		p.competeFor(2)
	},
}

// competeFor lets two tenants demand the whole budget of "large" in each of some windows.
func (p *publicPlay) competeFor(windows int) {
	for range windows {
		p.demand("a", 100)
		p.demand("b", 100)
		p.beginSecond()
	}
}

// The checker accepts the denials around an interruption of the log, and judges later denials again.
func TestSharesAfterInterruption(t *testing.T) {
	for name, interrupt := range interruptions {
		t.Run(name, func(t *testing.T) {
			p := newSharedPlay(t)
			p.beginSecond()
			interrupt(p)
			p.beginSecond()
			p.competeFor(1)
			last := p.demand("b", 1)
			names, text := failing(t, p.finish())
			if slices.Contains(names, "P6 shares") || slices.Contains(names, "I2 conservation") {
				t.Errorf("a correct run fails %q:\n%s", names, text)
			}

			last.PublicReply.Decisions[0].Allowed = false
			if _, text := failing(t, p.finish()); !strings.Contains(text, `tenant "b" is denied 1 and has 0`) {
				t.Errorf("an unfair denial is not reported:\n%s", text)
			}
		})
	}
}

// An edge that leased for a tenant only in a gap of the log makes that tenant expected afterwards.
func TestTenantLeaseInGap(t *testing.T) {
	p := newSharedPlay(t)
	p.beginSecond()
	p.inGap(func() {
		p.exchange("e1", history.RoleEdge, leaseRequest(history.Budget{Policy: "large", Key: "b"}, 0, 0, 0, 5, 5))
	})
	p.demand("a", 1)
	p.beginSecond()
	p.demand("a", 100)
	if names, text := failing(t, p.finish()); slices.Contains(names, "P6 shares") {
		t.Errorf("fails %q:\n%s", names, text)
	}
}

// The oracle reports an admission during the hold of a fair share, and a denial by the hold after its end.
func TestTenantChecksAroundHold(t *testing.T) {
	admitted, held := strategy.Decision{Allowed: true}, strategy.Decision{Reason: strategy.ReasonRecovering}
	for _, tt := range []struct {
		now      clock.Millis
		decision strategy.Decision
		problems int
	}{{1999, held, 0}, {1999, admitted, 1}, {2000, held, 1}, {2000, admitted, 0}} {
		b, p := newOracle(), limitPolicy("team", 20, 1000)
		b.reopens = map[string]clock.Millis{"team": 2000}
		e := &publicEffect{now: tt.now, result: fsm.Result{Decisions: []strategy.Decision{tt.decision}}}
		b.applyTenantCheck(&p, &loggedCheck{Policy: "team", Keys: []string{"a"}, Cost: 1}, e, Problem{})
		if b.conserve.found != tt.problems {
			t.Errorf("%+v at %d: got the problems %v, want %d", tt.decision, tt.now, b.conserve.list, tt.problems)
		}
	}
}
