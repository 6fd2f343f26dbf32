package rpc_test

import (
	"context"
	"errors"
	"log/slog"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/security/access"
	"github.com/tkcoord/tkcoord/server"
	"github.com/tkcoord/tkcoord/server/internal/incoming"
	"github.com/tkcoord/tkcoord/server/service"
)

func summarizeRecord(r *tkcoordv1.AuditRecord) string {
	return strings.TrimSpace(r.Action+" "+r.Target) + ": " + r.Outcome
}

// TestAuditSurvivesALeader sends changes to a follower. The audit records name the receiving node
// and the outcome, even for a leadership transfer, whose first and second record are written by
// different leaders. A reader at another node sees every record exactly once.
func TestAuditSurvivesALeader(t *testing.T) {
	t.Parallel()
	c := startNodes(t, 3, `{"version": 2, "policies": {"a": {"strategy": "gcra", "limit": 1, "period": "1s"}}}`, nil)
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute) // The timeout only ends a test that hangs.
	defer cancel()
	lead := slices.IndexFunc(c.nodes, func(n *testNode) bool { return n.node.Status().Leading })
	asked, reader := c.nodes[(lead+1)%3], c.nodes[(lead+2)%3]
	admin := tkcoordv1.NewAdminClient(asked.conn)
	var seen []string
	after := uint64(0)
	await := func(want ...string) {
		t.Helper()
		for len(seen) < len(want) {
			res, err := tkcoordv1.NewAdminClient(reader.conn).GetAudit(ctx, &tkcoordv1.GetAuditRequest{After: after, WaitMs: 20_000})
			if err != nil || res.Missed > 0 {
				t.Fatalf("got %v, %v after %v", res, err, seen)
			}
			for _, r := range res.Records {
				if r.Number != after+1 {
					t.Fatalf("record %d follows %d", r.Number, after)
				}
				if r.Node != asked.cfg.ID || r.WallMs != int64(noon) || r.From == "" {
					t.Errorf("%v was taken by %s", r, asked.cfg.ID)
				}
				after, seen = r.Number, append(seen, summarizeRecord(r))
			}
			after = res.NextAfter
		}
		if !slices.Equal(seen, want) {
			t.Fatalf("got %q, want %q", seen, want)
		}
		seen = nil
	}
	b := &tkcoordv1.Policy{
		Name: "b", Strategy: "fixedWindow", Limit: 5, MaxKeys: 10, Cadence: &tkcoordv1.Cadence{Kind: "fixed", PeriodMs: 1000},
	}
	if _, err := admin.ApplyPolicies(ctx, &tkcoordv1.ApplyPoliciesRequest{Put: []*tkcoordv1.Policy{b}}); err != nil {
		t.Fatal(err)
	}
	if _, err := admin.ApplyPolicies(ctx, &tkcoordv1.ApplyPoliciesRequest{Delete: []string{"c"}}); err == nil {
		t.Error("a policy that does not exist was deleted")
	}
	b.Limit = -1
	if _, err := admin.ApplyPolicies(ctx, &tkcoordv1.ApplyPoliciesRequest{Put: []*tkcoordv1.Policy{b}}); err == nil {
		t.Error("a limit of -1 was taken")
	}
	await("policy apply: done", "policy apply: refused", "policy apply: refused")

	if _, err := admin.TransferLeadership(ctx, &tkcoordv1.TransferLeadershipRequest{NodeId: reader.cfg.ID}); err != nil {
		t.Fatal(err)
	}
	transfer := "member transfer " + reader.cfg.ID
	await(transfer+": begun", transfer+": done")
	within(t, "the third node has heard from the new leader", func() bool {
		return asked.node.AppliedIndex() >= reader.node.AppliedIndex()
	})

	broken := errors.New("the disk is full")
	run := incoming.WithCaller(ctx, &incoming.Caller{Address: "here", Node: asked.cfg.ID, Wall: int64(noon)})
	if err := reader.Services().Auditor().RunAsLeader(run, service.Change{Action: "snapshot save", Target: "a\x1bfile"},
		func() error { return broken }); !errors.Is(err, broken) {
		t.Errorf("got %v", err)
	}
	await("snapshot save a?file: begun", "snapshot save a?file: refused")

	const deniedBurst, deniedInterval = 10, 10 * time.Second
	begin := time.Now()
	for range 3 * deniedBurst {
		asked.Services().Auditor().RecordDenied(run, tkcoordv1.Admin_RemoveMember_FullMethodName, "no")
	}
	maxDenied := deniedBurst + int(time.Since(begin)/deniedInterval) // The rate limit runs on real time.
	countDenied := func() (denied int) {
		reader.node.Replica().Query(func(m *fsm.Machine) {
			m.Audits(after, func(r *fsm.AuditRecord) bool {
				if r.Denied {
					denied++
				}
				return true
			})
		})
		return denied
	}
	within(t, "a burst of denied requests is in the log", func() bool { return countDenied() >= deniedBurst })
	// The records are committed in the background. Committing a change gives any excess records time to
	// reach the log too, although it does not guarantee that.
	if _, err := admin.ApplyPolicies(ctx, &tkcoordv1.ApplyPoliciesRequest{Delete: []string{"b"}}); err != nil {
		t.Fatal(err)
	}
	if got := countDenied(); got > maxDenied {
		t.Errorf("%d denied requests are in the log, want at most %d", got, maxDenied)
	}
	// The anonymous requests have not used up the records of known callers.
	before := countDenied()
	known := incoming.WithCaller(ctx, &incoming.Caller{Via: incoming.ByToken})
	for range deniedBurst {
		asked.Services().Auditor().RecordDenied(known, tkcoordv1.Admin_RemoveMember_FullMethodName, "no")
	}
	within(t, "the denied requests of a known caller are in the log", func() bool { return countDenied() >= before+deniedBurst })
	countLines := func() int { return strings.Count(c.said.String(), "the disk is full\" denied=false") }
	within(t, "each node logs the record", func() bool { return countLines() >= len(c.nodes) })
	if got := countLines(); got != len(c.nodes) {
		t.Errorf("%d nodes have logged one record %d times", len(c.nodes), got)
	}
}

// Editing the callers file to change a role produces an audit record.
func TestRolesAreAudited(t *testing.T) {
	t.Parallel()
	path := filepath.Join(t.TempDir(), "callers.yaml")
	write := func(role string) {
		t.Helper()
		text := "- {name: nodes, role: node, token: nodes-0123456789}\n- {name: ann, role: " + role + ", token: ann-0123456789ab}\n"
		writeFile(t, path, text)
	}
	write("reader")
	callers, err := access.OpenCallers(path, slog.New(slog.DiscardHandler))
	if err != nil {
		t.Fatal(err)
	}
	n := startNodes(t, 1, contractPolicies, func(c *server.Config) { c.Callers = callers }).nodes[0]
	write("operator")
	var found *fsm.AuditRecord
	within(t, "there is a record", func() bool {
		n.node.Replica().Query(func(m *fsm.Machine) {
			m.Audits(0, func(r *fsm.AuditRecord) bool {
				if r.What == "roles" {
					found = new(*r) // Copy r, which belongs to the state machine.
				}
				return true
			})
		})
		return found != nil
	})
	if found.Before != "ann: reader by token" || found.After != "ann: operator by token" || found.Node != n.cfg.ID ||
		found.Outcome != fsm.AuditDone {
		t.Errorf("the record is %+v", found)
	}
}
