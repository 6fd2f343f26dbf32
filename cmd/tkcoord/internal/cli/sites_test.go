package cli

import (
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/internal/health"
	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
)

// statusOfRunning returns the status of each running node of a cluster.
func statusOfRunning(t *testing.T, c *testcluster.Cluster) (results []statusResult) {
	t.Helper()
	for _, n := range c.Nodes {
		if n.Server() != nil {
			res, err := tkcoordv1.NewAdminClient(n.Conn()).Status(t.Context(), &tkcoordv1.StatusRequest{})
			if err != nil {
				t.Fatal(err)
			}
			results = append(results, statusResult{addr: n.Name, res: res})
		}
	}
	return results
}

// wantSites checks that status and doctor say the texts about the sites of a cluster, once its changes have ended. It reports
// whether the cluster has the condition site-critical.
func wantSites(t *testing.T, c *testcluster.Cluster, severity string, critical []string, texts ...string) (hasCondition bool) {
	t.Helper()
	time.Sleep(30 * time.Second)
	r := newStatusReport(statusOfRunning(t, c))
	if s := r.SiteSurvival; s.Survives != (len(critical) == 0) || !slices.Equal(s.CriticalSites, critical) {
		t.Errorf("the JSON has %+v, want the critical sites %v", s, critical)
	}
	var text strings.Builder
	if err := r.write(&text); err != nil {
		t.Fatal(err)
	}
	wantInOutput(t, text.String(), texts...)
	var d diagnosis
	d.examineStatus(r)
	d.wants(t, severity, checkSites, texts...)
	return r.health.Has(health.SiteCritical)
}

func TestStatusAndDoctorJudgeSites(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		root := testcluster.NewCluster(t, "", testcluster.WithNodes(3), testcluster.WithSites("eu", "eu", "us", "ap"))
		texts := []string{"does not survive the loss of site eu, which has 2 of the 3 voters", "add a node at a third site"}
		withoutRegions := wantSites(t, root, severityWarn, []string{"eu"}, texts...)
		region := root.NewRegion("west", testcluster.WithSites("us"))
		withRegions := wantSites(t, root, severityWarn, []string{"eu"}, texts...)
		inRegion := wantSites(t, region, severityOK, []string{"us"}, "the loss of site us, which has its only voter")
		if withoutRegions || !withRegions || inRegion {
			t.Errorf("the condition: %t without regions, %t with them, %t in a region", withoutRegions, withRegions, inRegion)
		}

		third := root.AddNode()
		wantSites(t, root, severityOK, nil, "the cluster survives the loss of any one site")

		// After their restart, the other nodes do not know the site of the node that is down.
		for _, n := range root.Nodes {
			n.Kill()
		}
		for _, n := range root.Nodes[:3] {
			n.Start()
		}
		wantSites(t, root, severityWarn, []string{"eu", "us"}, "site eu or us, because it cannot count on "+third.Name, "repair or replace")
	})
}

// The leader's verdict can be older than the failure of a voter, because the command waits for that voter's response.
func TestNoSurvivalBesideASilentVoter(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := testcluster.NewCluster(t, "", testcluster.WithNodes(3), testcluster.WithSites("eu", "us", "ap"))
		wantSites(t, c, severityOK, nil, "the cluster survives the loss of any one site")
		r := newStatusReport(statusOfRunning(t, c)[:2])
		var d diagnosis
		d.examineStatus(r)
		if slices.ContainsFunc(d.Findings, func(f finding) bool { return f.Check == checkSites }) || r.sitesText() != "unknown" {
			t.Errorf("status says %q, and doctor %+v", r.sitesText(), d.Findings)
		}
	})
}

func TestNonVoterFlag(t *testing.T) {
	t.Parallel()
	a := newNode(t, "a", "e2e").start()
	b := newNode(t, "b", "e2e", a)
	b.cfg.Node.NeverVotes = true
	b.start()
	bootstrap := func(nodes ...string) result {
		return tkcoord(t, slices.Concat([]string{"init", "--timeout", testTimeout.String()}, nodes)...)
	}
	r := bootstrap(a.cfg.GRPCAddress, b.cfg.GRPCAddress)
	if r.code != exitFailed || !contains(r.stderr, b.cfg.GRPCAddress+" was started with --non-voter") {
		t.Errorf("init with both nodes: got %+v", r)
	}
	bootstrap(a.cfg.GRPCAddress).wants(t, exitDone, "")
	within(t, "b has joined", func() bool { return b.Node().CheckJoined() == nil })
	if m := a.status().Members; len(m) != 2 || m[0].NeverVotes || !m[1].NeverVotes || m[1].Voter {
		t.Errorf("the members are %v", m)
	}

	stopAll([]*realNode{a, b})
	serve := []string{"serve", "--non-voter", "--node-id", "a", "--cluster", "e2e", "--data", a.cfg.Node.DataDir}
	for _, listener := range []string{"--grpc", "--raft", "--gossip", "--http"} {
		serve = append(serve, listener, "127.0.0.1:0")
	}
	if r := tkcoord(t, serve...); r.code != exitFailed || !contains(r.stderr, "but it is a voter (start it without --non-voter") {
		t.Errorf("a voter with --non-voter: got %+v", r)
	}
}
