package cli

import (
	"testing"

	"github.com/tkcoord/tkcoord/server/httpapi/jsonv1"
)

// The key bob starts with the estimate of a sketch, because it had no room at first.
func TestPolicyReleaseAssumed(t *testing.T) {
	t.Parallel()
	const policies = "version: 2\npolicies: {api: {limit: 10, period: 87600h, maxKeys: 1}, rate: {strategy: gcra, limit: 5, period: 1h}}"
	c := startReal(t, 1, policies)
	c.must("check", "api", "ann")
	c.must("check", "api", "bob", "--cost", "4")
	c.must("key", "set", "api", "bob", "--limit", "20")
	c.must("check", "api", "bob")
	wantSays(t, c.on("key", "get", "api", "bob"), exitDone, "4 more, which may or may not have been admitted")
	wantSays(t, c.on("key", "list", "api"), exitDone, "1 + 4 assumed")

	wantSays(t, c.on("policy", "release-assumed", "api", "--dry-run"), exitDone, "would release 4 assumed units of 1 key", "by at most 4")
	if r := c.on("policy", "release-assumed", "api"); r.code == exitDone {
		t.Errorf("the release needs no confirmation: %+v", r)
	}
	wantSays(t, c.on("policy", "release-assumed", "rate", "--yes"), exitFailed, "no fixed windows")
	var released jsonv1.AssumedReleased
	c.on("policy", "release-assumed", "api", "--yes", "-o", "json").json(t, &released)
	var status jsonv1.KeyStatus
	c.on("key", "get", "api", "bob", "-o", "json").json(t, &status)
	if released.Units != 4 || !released.Sketch || status.Used != 1 || status.Assumed != 0 || status.Remaining != 19 {
		t.Errorf("the release has returned %+v, and has left %+v", released, status)
	}
	wantSays(t, c.on("key", "get", "api", "bob"), exitDone, "4 more, which no longer count")
	var page jsonv1.KeyPage
	c.on("key", "list", "api", "-o", "json").json(t, &page)
	if len(page.Incomplete) != 1 || page.Incomplete[0].Reason != "assumed" || page.Keys[0].Released != 4 {
		t.Errorf("after the release, the list is %+v", page)
	}
	wantSays(t, c.on("policy", "release-assumed", "api"), exitDone, "nothing to release")
	wantSays(t, c.on("audit"), exitDone, "policy release-assumed")
}

// Under billing periods, a key's period may have ended at any time, so a list of ended periods shows even the latest gap.
func TestIncompleteListFails(t *testing.T) {
	t.Parallel()
	const policies = "version: 2\npolicies: {api: {limit: 10, period: month, billingPeriods: true}}"
	c := startReal(t, 1, policies)
	c.must("check", "api", "ann")
	c.on("key", "list", "api", "--previous").wants(t, exitDone, "")
	c.must("policy", "delete", "api", "--yes", "--forget-usage", "api")
	c.must("policy", "apply", "-f", fileOf(t, "policies.yaml", policies), "--yes")

	const warning = `(?s)warning: the list is incomplete \(forgotten\): .*`
	r := c.on("key", "list", "api", "--previous", "-o", "json")
	r.wants(t, exitFailed, warning+"--allow-incomplete.*")
	var page jsonv1.KeyPage
	r.json(t, &page)
	if len(page.Incomplete) != 1 || page.Incomplete[0].Reason != "forgotten" || page.Incomplete[0].EndMs == 0 {
		t.Errorf("the list is %+v", page)
	}
	c.on("key", "list", "api", "--previous", "--allow-incomplete").wants(t, exitDone, warning)
	c.on("key", "list", "api", "--all").wants(t, exitDone, warning)
}
