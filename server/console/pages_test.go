package console_test

import (
	"fmt"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
)

const (
	checkAnn = `{"policy": "api", "key": "ann"}`
	annsPage = "/console/key?policy=api&key=ann"
)

// The pages of one node show the requests of all nodes, and say what is missing without a leader.
func TestClusterOfThree(t *testing.T) {
	run(t, 3, func(b browser) {
		for _, n := range b.cluster.Nodes {
			b.url = n.APIURL()
			b.api(4, "/v1/check", checkAnn)
		}
		reader := b.as("reader")
		reader.get("/").want(200, "Admitted 10", "Limit reached 2", "Overshoot 0", "3 of 3", "Leader", "api 10 2", "!no leader")
		reader.get("/console/policy?name=api").want(200, "Most denied keys", "ann 12", "ann 2")

		for _, n := range b.cluster.Nodes[:2] {
			n.Kill()
		}
		time.Sleep(10 * time.Second)
		reader.get("/").want(200, "The cluster has no leader", "It has had no leader for", "did not respond", "Admitted 2")
		reader.get("/console/policies").want(200, "The cluster has no leader", "hourly")
		reader.get("/console/audit").want(200, "The audit log has no records")
		reader.get(annsPage).want(503, "This needs the cluster's leader")
	})
}

// The busiest keys are one that an edge decides from its lease, and one that is not among the first ten of any node.
func TestBusiestKeys(t *testing.T) {
	run(t, 3, func(b browser) {
		t, cfg := b.t, b.cluster.EdgeConfig()
		b.cluster.ApplyPolicies(strings.Replace(policies, "limit: 10, period: 1h", "limit: 1000000, period: 1h", 1))
		cfg.TokenFile = filepath.Join(t.TempDir(), "token")
		must(0, os.WriteFile(cfg.TokenFile, []byte("token-of-the-operator"), 0o600))
		e := must(edge.Open(t.Context(), cfg))
		defer e.Close()
		limiter := e.Limiter("api")
		for _, n := range b.cluster.Nodes {
			b.url = n.APIURL()
			b.api(2, "/v1/check", checkAnn)
			for i := range 12 {
				b.api(3, "/v1/check", fmt.Sprintf(`{"policy": "api", "key": "%s-%d"}`, n.Name, i))
			}
		}
		must(limiter.Check(t.Context(), "warm-up", 1)) // An edge sends its first request twice.
		var last edge.Decision
		for range 2000 {
			last = must(limiter.Check(t.Context(), "leased", 1))
			time.Sleep(5 * time.Millisecond)
		}
		if last.Source != edge.FromCredits {
			t.Fatalf("the busy key has no lease: %+v", last)
		}
		b.as("reader").get("/console/policy?name=api").want(200, "Requests leased ")
		time.Sleep(30 * time.Second)
		b.as("reader").get("/console/policy?name=api").want(200, "Requests leased 2,000 ann 6", "No other key had more than 3")
	})
}

// Nodes without authentication do not reveal their keys to each other, and the keys of one node are not the busiest.
func TestBusiestKeysNeedAllNodes(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		b := newBrowser(t, testcluster.NewCluster(t, policies, testcluster.WithNodes(3)))
		b.api(1, "/v1/check", checkAnn)
		b.get("/console/policy?name=api").want(200, "Admitted 1", "do not reveal keys to each other", "!Busiest keys")
	})
}

func TestPolicyPages(t *testing.T) {
	run(t, 1, func(b browser) {
		b.api(3, "/v1/check", `{"policy": "trial", "key": "tom"}`)
		b.api(7, "/v1/check", `{"policy": "tenants", "key": "acme"}`)
		b.api(2, "/v1/debit", `{"policy": "tokens", "key": "ann", "cost": 30}`)
		b.api(3, "/v1/permits/acquire", `{"policy": "db"}`)
		b.api(1, "/v1/permits/acquire", `{"policy": "jobs", "key": "ann"}`)
		ops := b.as("operator")
		ops.get("/console/policy?name=trial").want(200, "Shadow mode would have denied 2", "tom 2")
		ops.get("/console/policy?name=tenants").want(200, "Fair shares", "7 of 100 granted", "acme")
		ops.get("/console/policy?name=tokens").want(200, "Admitted 2", "60 100")
		ops.get("/console/policy?name=db").want(200, "3 of 4 in flight")
		ops.get("/console/key?policy=jobs&key=ann").want(200, "1 of 2 in flight")
		ops.get("/console/key?policy=hourly&key=ann").want(200, "second Allowed")
		ops.get("/console/key?policy=trial&key=tom").want(200, "Allowed only by shadow mode")
		ops.get("/console/key?policy=trial&key=t").want(200, "Keys that begin with", "tom")
		ops.get("/console/policy?name=nothing").want(404, "There is no policy")
		ops.get("/console/nothing").want(404, "Page not found")
	})
}

// Exhausted keys without a plan do not hide the paying customers who are about to run out.
func TestNearestKeysByPlanAndPage(t *testing.T) {
	run(t, 1, func(b browser) {
		for i := range 22 {
			b.api(1, "/v1/check", fmt.Sprintf(`{"policy": "api", "key": "free-%02d", "cost": 10}`, i))
		}
		b.api(1, "/v1/keys/set", `{"policy": "api", "key": "acme", "plan": "pro"}`)
		b.api(1, "/v1/check", `{"policy": "api", "key": "acme", "cost": 19}`)
		const path, next = "/console/policy?name=api", `href="([^"#]*)#nearest" rel="next"`
		support := b.as("support")
		first := support.get(path).want(200, "free-00", "free-19", "!free-20", "!acme")
		support.get(first.find(next)).want(200, "!free-19", "free-20", "free-21", "acme", "First", "!Next")
		support.get(path+"&plan=pro").want(200, "acme pro 19 20", "!free-")
		support.get(support.get(path+"&plan=*").find(next)).want(200, "free-21", "!acme")
		support.get(path+"&plan=gold").want(200, `the plans of policy "api" are`, "!acme")
		support.get(path+"&page=AA").want(200, "of the previous page", "First")
	})
}

func TestEdgesAndRegions(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		root := testcluster.NewCluster(t, policies, testcluster.WithNodes(1))
		b := newBrowser(t, root)
		b.get("/console/regions").want(200, "no regions and no parent")
		region := root.NewRegion("eu", testcluster.WithNodes(1))
		for _, cluster := range []*testcluster.Cluster{root, region} {
			limiter := cluster.NewEdge().Limiter("leased")
			for range 5 {
				must(limiter.Check(t.Context(), "ann", 1))
			}
		}
		time.Sleep(3 * time.Second)
		b.get("/").want(200, "Admitted 5")
		busy := region.NewEdge().Limiter("leased")
		for range 600 { // The key earns an escrow.
			must(busy.Check(t.Context(), "bob", 1))
			time.Sleep(5 * time.Millisecond)
		}
		b.get("/console/policy?name=leased").want(200, "eu region all", "Busiest keys")
		b.get("/console/regions").want(200, "eu connected", "round trip", "eu leased")
		inRegion := newBrowser(t, region)
		inRegion.get("/console/regions").want(200, "Parent root", "eu this cluster")
		inRegion.get(annsPage).want(200, "in the console of the root").submit("block", nil).want(409, "in the console of the root")
		region.ApplyPolicies("version: 2\npolicies: {own: {limit: 5, period: 1h}}")
		inRegion.get(customerAnn).submit("block", nil).want(200, "Nothing changes under", "belongs to the root")

		region.Partition()
		time.Sleep(15 * time.Second)
		b.get("/console/regions").want(200, "eu cut off", "silent for")

		b.with("Host: rebound.example").get("/").want(403, "!Overview")
	})
}

func TestSites(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const warning = "The loss of one site can cut all regions off"
		const verdict = "The cluster does not survive the loss of site eu, which has 2 of the 3 voters. " +
			"To change that, add a node at a third site."
		root := testcluster.NewCluster(t, policies, testcluster.WithNodes(3), testcluster.WithSites("eu", "eu", "us", "ap"))
		b := newBrowser(t, root)
		b.get("/").want(200, verdict, "!"+warning)
		region := root.NewRegion("west")
		b.get("/").want(200, verdict, warning)
		newBrowser(t, region).get("/").want(200, "the site of its only voter", "!"+warning)
		root.AddNode()
		time.Sleep(5 * time.Second)
		b.get("/").want(200, "The cluster survives the loss of any one site.", "!To change that", "!"+warning)
	})
}

// A follower's console stops promising survival long before gossip has declared a lost voter dead.
func TestSitesAfterAFailure(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := testcluster.NewCluster(t, policies, testcluster.WithNodes(3), testcluster.WithSites("eu", "us", "ap"))
		leader := c.Leader()
		followers := slices.DeleteFunc(slices.Clone(c.Nodes), func(n *testcluster.Node) bool { return n == leader })
		b := newBrowser(t, c)
		b.url = followers[0].APIURL()
		time.Sleep(5 * time.Second)
		b.get("/").want(200, "The cluster survives the loss of any one site.")
		followers[1].Kill()
		time.Sleep(300 * time.Millisecond)
		b.get("/").want(200, "because it cannot count on "+followers[1].Name)
	})
}

func TestHomeRegion(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		root := testcluster.NewCluster(t, policies)
		region := root.NewRegion("eu")
		atRoot, atHome, e := newBrowser(t, root), newBrowser(t, region), region.NewEdge()
		must(e.Limiter("api").Check(t.Context(), "warm-up", 1)) // An edge sends its first request twice.
		for range 8 {
			must(e.Limiter("hourly").Check(t.Context(), "ann", 1))
			time.Sleep(time.Second)
		}
		time.Sleep(5 * time.Second)
		const ann = "/console/key?policy=hourly&key=ann"
		for _, b := range []browser{atRoot, atHome} {
			b.get("/console/regions").want(200, "eu 1 66.7% 9")
		}
		atHome.get(ann).want(200, "8 of 1,000", "Home region eu", "!Usage as of")
		atRoot.get("/console/key?policy=hourly&key=a").want(200, "2 (eu, ")
		key := atRoot.get(ann).want(200, "2 of 1,000", "Home region eu", "Usage as of", "Unknown here")

		region.Partition()
		key.submit("topup", url.Values{"amount": {"5"}}).confirm().want(200, "applies there only when its link to the root returns")
		key.submit("reset", nil).confirm().want(409, "nothing has changed")
	})
}

func TestManyPolicies(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		file := []string{"version: 2", "policies:"}
		for i := range 10_000 {
			file = append(file, fmt.Sprintf("  p%04d: { strategy: gcra, limit: 5, period: 1m }", i))
		}
		b := newBrowser(t, testcluster.NewCluster(t, strings.Join(file, "\n"), testcluster.WithNodes(1)))
		first := b.get("/console/policies").want(200, "1 to 50 of 10,000", "p0049", "!p0050")
		b.get(first.find(`href="([^"]*)" rel="next"`)).want(200, "51 to 100 of 10,000", "p0050", "!p0049")
		b.get("/console/policies?search=P999").want(200, "1 to 10 of 10", "p9999")
		b.get("/console/policies?search=q&offset=50").want(200, "No policy matches")
		ann := b.get(customerAnn).want(200, "unknown to the policies that were read", "p0199", "!p0200")
		b.get(ann.find(`href="([^"]*)" rel="next"`)).want(200, "p0200", "!p0199")
		ann.find(`data-skipped-updates="(9)"`)
		ann.submit("block", nil).want(422, "at most 1,000 policies")
		for _, path := range []string{"/", "/console/policies", "/console/policy?name=p9999", "/console/history", "/console/audit"} {
			if size := len(b.get(path).want(200).source); size > 64<<10 {
				t.Errorf("%s has %d bytes", path, size)
			}
		}
	})
}

func TestSupportChangesAKey(t *testing.T) {
	run(t, 1, func(b browser) {
		b.api(11, "/v1/check", checkAnn)
		support := b.as("support")
		support.get("/").want(200, "api", "hourly", "!smooth", "!Admitted", "!Regions", "!History")
		for _, from := range []string{"", "https://example.com/console/change", b.url + "/console/sign-in"} {
			support.with("Referer: "+from).get(annsPage+"&done=topup").want(200, "!The key was topped up")
		}
		support.get("/console/policy?name=api").want(200, "This needs the role reader or operator", "ann")
		support.get("/console/key?policy=smooth&key=ann").want(404)
		support.get("/console/audit").want(200, "This needs the role reader or operator")
		key := support.get(annsPage).want(200, "Denied: Limit reached", "10 of 10", "Used up")

		topUp := key.submit("topup", url.Values{"amount": {"5"}}).want(200, "Top up by 5?")
		support.get(annsPage).want(200, "10 of 10")
		topUp.confirm().want(200, "The key was topped up", "10 of 15")
		time.Sleep(45 * time.Second)
		topUp.confirm().want(200, "10 of 15")
		time.Sleep(30 * time.Second) // The cluster has forgotten the idempotency key.
		topUp.confirm().want(200, "The confirmation had expired", "Topped up 5")
		key.submit("topup", url.Values{"amount": {"-1"}}).want(422, "whole number")

		key.submit("plan", url.Values{"plan": {"pro"}}).confirm().want(200, "10 of 25", "plan pro")
		key.submit("plan", url.Values{"plan": {"gold"}}).confirm().want(422, "gold")
		key.submit("plan", nil).confirm().want(200, "10 of 15", "Limit from the policy")
		reset := key.submit("reset", nil)
		reset.confirm().want(200, "The usage was reset", "Usage 0 of")
		b.api(1, "/v1/check", checkAnn)
		reset.confirm().want(200, "Usage 1 of")

		b.api(1, "/v1/keys/batch", `{"policy": "api", "changes": [{"key": "bob", "limit": 7}, {"key": "eve", "limit": 8}]}`)
		reader := b.as("reader")
		reader.get("/console/audit").want(200, "helpdesk support key topup", "key reset", "eve limit=8", "!needs the role")
		reader.get(annsPage).want(200, "This needs the role support or operator", "!Reset usage")
		forbidden := key.submit("reset", nil)
		forbidden.browser = reader
		forbidden.confirm().want(403)
		reader.get(annsPage).want(200, "Usage 1 of")
	})
}

func TestForecast(t *testing.T) {
	run(t, 1, func(b browser) {
		support, reader := b.as("support"), b.as("reader")
		time.Sleep(time.Until(time.Now().Truncate(time.Hour).Add(6*time.Minute + 10*time.Second)))
		b.api(1, "/v1/check", `{"policy": "hourly", "key": "ann", "cost": 400}`)
		b.api(1, "/v1/check", `{"policy": "hourly", "key": "bob", "cost": 50}`)
		support.get("/console/key?policy=hourly&key=ann").want(200, "Runs out in 9 min", "average pace of this window")
		bob := support.get("/console/key?policy=hourly&key=bob").want(200, "Lasts until the reset")
		smooth := reader.get("/console/key?policy=smooth&key=ann").want(200, "Measuring")

		time.Sleep(10 * time.Second)
		b.api(1, "/v1/check", `{"policy": "hourly", "key": "bob", "cost": 100}`)
		b.api(1, "/v1/check", `{"policy": "smooth", "key": "ann", "cost": 10}`)
		support.get(bob.find(`data-update="([^"]*)"`)).want(200, "Runs out in 1 min 25 s", "pace of the last 10 s")
		reader.get(smooth.find(`data-update="([^"]*)"`)).want(200, "Runs out in 1 min 30 s")
	})
}

func TestHistory(t *testing.T) {
	run(t, 1, func(b browser) {
		b.cluster.ApplyPolicies(strings.Replace(policies, "limit: 100, period: 100h", "limit: 150, period: 100h", 1))
		for i := range 60 {
			b.api(1, "/v1/keys/set", fmt.Sprintf(`{"policy": "api", "key": "user-%02d", "plan": "pro"}`, i))
		}
		reader := b.as("reader")
		reader.get("/console/history?policy=smooth").want(200, "limit: 100 → 150", "!tenants")
		newest := reader.get("/console/audit").want(200, "user-59", "user-10", "!user-09")
		reader.get(newest.find(`href="([^"]*)" rel="next"`)).want(200, "user-09", "user-00", "!user-10", "!Older")
	})
}
