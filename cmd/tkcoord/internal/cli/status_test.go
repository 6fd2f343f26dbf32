package cli

import (
	"encoding/json"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/health"
)

func TestStatus(t *testing.T) {
	c := startCluster(t, 4).withPolicies(onePolicy)
	t.Run("healthy", func(t *testing.T) {
		r := c.on("status")
		r.wants(t, exitDone, "")
		c.golden(r, "status")
	})
	t.Run("one address is enough", func(t *testing.T) {
		if r := tkcoord(t, "status", "--addr", c.nodes[3].addr); r.stdout != c.on("status").stdout {
			t.Errorf("got %s", r.stdout)
		}
	})
	t.Run("json", func(t *testing.T) {
		r := c.on("status", "-o", "json")
		r.wants(t, exitDone, "")
		c.golden(r, "status.json")
	})
}

func TestStatusInTrouble(t *testing.T) {
	c := startCluster(t, 3)
	c.must(fsm.Alarm{Kind: "digest", Node: "n2", Detail: "its state differs at index 2"})
	c.nodes[2].stop()
	t.Run("a node is down", func(t *testing.T) {
		r := tkcoord(t, "status", "--addr", c.nodes[1].addr)
		r.wants(t, exitDone, "")
		c.golden(r, "status-trouble")
	})
	t.Run("json", func(t *testing.T) {
		c.golden(c.on("status", "-o", "json"), "status-trouble.json")
	})
	t.Run("no leader", func(t *testing.T) {
		c.set(func() { c.leader = -1 })
		r := c.on("status")
		r.wants(t, exitFailed, `tkcoord: status: no leader.*\n`)
		c.golden(r, "status-leaderless")
	})
	t.Run("not formed", func(t *testing.T) {
		young := startCluster(t, 1)
		young.reset("")
		young.set(func() { young.leader = -1 })
		young.golden(young.on("status"), "status-unformed")
		young.on("status").wants(t, exitFailed, `tkcoord: status: no .*\n`)
	})
	t.Run("an address that is no member", func(t *testing.T) {
		c.set(func() { c.leader = 0 })
		other := startCluster(t, 1)
		other.reset("other")
		lost := refusing(t)
		r := tkcoord(t, "status", "-o", "json", "--addr", strings.Join([]string{lost, c.nodes[0].addr, other.nodes[0].addr}, ","))
		r.wants(t, exitDone, "")
		var got struct{ Conditions []struct{ Summary string } }
		if err := json.Unmarshal([]byte(r.stdout), &got); err != nil {
			t.Fatal(err)
		}
		for _, want := range []string{
			lost + " did not answer: connection refused", other.nodes[0].addr + " answers for another cluster, demo (other)",
		} {
			if !strings.Contains(fmt.Sprint(got.Conditions), want) {
				t.Errorf("conditions: %q, want among them %q", got.Conditions, want)
			}
		}
	})
}

func TestStatusShowsSlowDisk(t *testing.T) {
	c := startCluster(t, 3)
	c.nodes[1].hasSlowDisk = true
	if r := c.on("status"); strings.Count(r.stdout, "DISK SLOW") != 1 || !strings.Contains(r.stdout, "its disk is slow") {
		t.Errorf("got %q, %q", r.stdout, r.stderr)
	}
}

// The followers know a leader, but neither they nor the command reach its gRPC port.
func TestStatusWithUnreachableLeader(t *testing.T) {
	members := []*tkcoordv1.Member{{NodeId: "a", GrpcAddress: "a:7700"}, {NodeId: "b", GrpcAddress: "b:7700"}}
	follower := &tkcoordv1.StatusResponse{
		NodeId: "b", ClusterId: "c0ffee", Leader: &tkcoordv1.Leader{NodeId: "a"}, Members: members,
		Conditions: health.Derive(&health.Facts{Node: "b", UnreachedFor: time.Minute}),
	}
	report := newStatusReport([]statusResult{{addr: "b:7700", res: follower}, {addr: "a:7700", err: errors.New("no answer")}})
	if err := report.checkDeciding(); err == nil || !contains(err.Error(), "restart it") {
		t.Errorf("the status has the error %v, want the advice to restart the leader", err)
	}
}

// An alarm without a node and a nonmember without a reason are printed without empty placeholders.
func TestStatusWithoutNodes(t *testing.T) {
	r := newStatusReport([]statusResult{
		{addr: "a", res: &tkcoordv1.StatusResponse{NodeId: "a", ClusterId: "c0ffee", Leader: &tkcoordv1.Leader{NodeId: "a"},
			Members:    []*tkcoordv1.Member{{NodeId: "a", Healthy: true}},
			Conditions: health.Derive(&health.Facts{Alarms: []*tkcoordv1.Alarm{{Kind: "name-conflict", Detail: "another cluster"}}})}},
		{addr: "c", res: &tkcoordv1.StatusResponse{NodeId: "c", ClusterId: "c0ffee"}},
	})
	var out output
	if err := r.write(&out); err != nil {
		t.Fatal(err)
	}
	want := "!!! ALARM name-conflict: another cluster (since 1970-01-01T00:00:00Z)\n" +
		"! node c: it is not a member: it was removed, or is about to join\n\n"
	if !strings.HasPrefix(out.String(), want) {
		t.Errorf("got\n%swant it to begin with\n%s", &out, want)
	}
}

// A node that restarts without a quorum has applied nothing. What it does not know causes no advice.
func TestSurvivorWithoutState(t *testing.T) {
	a := &tkcoordv1.StatusResponse{NodeId: "a", ClusterId: "c0ffee", LastIndex: 40, WallMs: 1_800_000_000_000,
		Members: []*tkcoordv1.Member{{NodeId: "a", Version: "v1"}, {NodeId: "b"}}}
	r := newStatusReport([]statusResult{{addr: "a", res: a}, {addr: "b", res: &tkcoordv1.StatusResponse{NodeId: "b"}}})
	var out output
	if err := r.write(&out); err != nil {
		t.Fatal(err)
	}
	result{stdout: out.String()}.wantOutput(t, `cluster version unknown clock unknown policies unknown in use unknown`)
	var d diagnosis
	d.examineVersions(r)
	d.examineBackups([]*nodeFacts{{StatusResponse: a, DiagnosticsResponse: &tkcoordv1.DiagnosticsResponse{}}}, r)
	if d.has(severityWarn, checkVersions) || d.has(severityWarn, checkBackups) {
		t.Errorf("doctor finds %+v", d.Findings)
	}
}
