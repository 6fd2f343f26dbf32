package check

import (
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/jepsen/history"
	"github.com/tkcoord/tkcoord/jepsen/raftlog"
	"github.com/tkcoord/tkcoord/policy"
)

// newSharedPlay is a public play in which tenants share two budgets: one by checks, the other
// also by an edge.
func newSharedPlay(t *testing.T) *publicPlay {
	p := newPublicPlay(t)
	f, err := policy.Parse("test", []byte(`version: 2
policies:
  team: { limit: 20, period: 1s, fairShare: true }
  mixed: { limit: 20, period: 1s, fairShare: true }
`))
	if err != nil {
		t.Fatal(err)
	}
	p.entry(fsm.Policies{Put: f.Policies})
	for range 2 {
		p.pass(time.Duration(1000-p.clock()%1000) * time.Millisecond) // a new window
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
	p.pass(time.Duration(1000-p.clock()%1000) * time.Millisecond)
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
