package cli

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"time"
	"unicode/utf8"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/policy"
)

func (n *testNode) GetAudit(ctx context.Context, req *tkcoordv1.GetAuditRequest) (*tkcoordv1.GetAuditResponse, error) {
	if req.WaitMs > 0 {
		select {
		case <-ctx.Done():
		case <-time.After(10 * time.Millisecond):
		}
	}
	c := n.cluster
	c.mu.Lock()
	defer c.mu.Unlock()
	res := &tkcoordv1.GetAuditResponse{ClusterId: c.fake.Machine().ClusterID(), NextAfter: req.After}
	s := c.fake.Machine().Audits(req.After, func(r *fsm.AuditRecord) bool {
		res.Records, res.NextAfter = append(res.Records, wire.AuditRecordToProto(r)), r.Number
		return len(res.Records) < 2 // forces several pages
	})
	res.Last, res.Dropped, res.Missed = s.Last, s.Dropped, s.Missed
	return res, nil
}

func noteOf(who string) fsm.AuditNote {
	return fsm.AuditNote{Who: who, Role: "operator", Auth: "certificate", From: "10.0.0.7:5", Node: "n2", Wall: noon, What: "policy apply"}
}

func TestAudit(t *testing.T) {
	c := startCluster(t, 2)
	limit := func(n int) policy.Policy {
		f, err := policy.Parse("test", []byte(strings.Replace(onePolicy, "100", fmt.Sprint(n), 1)))
		if err != nil {
			t.Fatal(err)
		}
		return f.Policies[0]
	}
	c.must(&fsm.Audited{Command: fsm.Policies{Put: []policy.Policy{limit(100)}}, Note: noteOf("ann")})
	c.must(&fsm.Audited{Command: fsm.Policies{Put: []policy.Policy{limit(50)}}, Note: noteOf("bob")})
	// The command is refused, which the audit log records.
	_, _ = c.apply(&fsm.Audited{Command: fsm.Policies{Delete: []string{"other"}}, Note: noteOf("bob")})
	far := noteOf("spiffe://example.org/ns/payments/sa/limits")
	far.From, far.What, far.On, far.Before = "[2001:db8:85a3::8a2e:370:7334]:52148", "member remove", "c", "c/1f2e3d4c"
	far.Reason = "c is one of two voters that are left, and the other one has not caught up"
	c.must(&fsm.Audited{Note: far})
	// a recovery has no node
	c.must(&fsm.Audited{Note: fsm.AuditNote{Who: "root", From: "vm", Wall: noon, What: "recover", On: "a"}})
	r := c.on("audit")
	r.wants(t, exitDone, "")
	c.golden(r, "audit")
	r = c.on("audit", "--output", "json")
	r.wants(t, exitDone, "")
	c.golden(r, "audit-json")
	for line := range strings.Lines(c.on("audit").stdout) {
		if n := utf8.RuneCountInString(strings.TrimSpace(line)); n > terminalWidth {
			t.Errorf("%d columns: %s", n, line)
		}
	}
	c.on("audit", "--since", "yesterday").wants(t, exitUsage, `tkcoord: audit: --since: got "yesterday", .*\n`)
}

func TestAuditOfBatch(t *testing.T) {
	w := &tkcoordv1.AuditRecord{Action: "key set", Target: "api", After: "12 changes"}
	for i := range 12 {
		w.KeyChanges = append(w.KeyChanges, &tkcoordv1.AuditedKeyChange{Policy: "api", Key: fmt.Sprint("key", i), After: "limit=5"})
	}
	r, err := auditRecordFromProto(w)
	if err != nil {
		t.Fatal(err)
	}
	for format, want := range map[string]string{
		formatTable: "    api key9 limit=5\n    and 2 other changes", formatJSON: `{"policy":"api","key":"key11","after":"limit=5"}`,
	} {
		var out strings.Builder
		a := &cli{stdout: &out, opts: options{output: format}}
		if err := a.showAudit(&r); err != nil || !strings.Contains(out.String(), want) {
			t.Errorf("the %s is %q, %v; want %q", format, out.String(), err, want)
		}
	}
}

// A node fails during audit --follow. Each record is printed once, and Ctrl-C exits successfully.
func TestAuditFollow(t *testing.T) {
	t.Parallel()
	c := startCluster(t, 2)
	put := func(n int) {
		c.must(&fsm.Audited{Note: noteOf(fmt.Sprintf("caller-%d-", n))})
	}
	put(1)
	ctx, interrupt := context.WithCancel(t.Context())
	var out, errs output
	done := make(chan int, 1)
	go func() {
		done <- run(ctx, []string{"audit", "--follow", "--addr", strings.Join(c.addrs(), ",")}, strings.NewReader(""), &out, &errs)
	}()
	for n := 1; n <= 9; n++ {
		within(t, "the record is shown", func() bool { return strings.Contains(out.String(), fmt.Sprintf("caller-%d-", n)) })
		if n == 4 {
			c.nodes[0].stop()
		}
		put(n + 1)
	}
	within(t, "the last record is shown", func() bool { return strings.Contains(out.String(), "caller-10-") })
	interrupt()
	if code := <-done; code != exitDone || strings.Count(out.String(), "  done  ") != 10 {
		t.Errorf("exit code %d, stdout:\n%sstderr:\n%s", code, out.String(), errs.String())
	}
}
