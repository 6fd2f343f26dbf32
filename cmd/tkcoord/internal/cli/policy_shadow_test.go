package cli

import (
	"regexp"
	"strings"
	"testing"
)

func TestPolicyShadowAndEnforce(t *testing.T) {
	t.Parallel()
	c := startReal(t, 1, `
version: 2
policies:
  api: {strategy: gcra, limit: 1, period: 100h, windows: {trial: {strategy: gcra, limit: 1, period: 100h}}}
domains: {shop: {user: {policy: api}}}
`)
	run := func(exit int, want, args string) {
		t.Helper()
		r := tkcoord(t, append(strings.Fields(args), "--addr", c.members[0].addresses().GRPC)...)
		r.wants(t, exit, `(?s).*`)
		if !regexp.MustCompile(want).MatchString(strings.Join(strings.Fields(r.stdout+r.stderr), " ")) {
			t.Errorf("%s printed\n%s%s\nwant %s", args, r.stdout, r.stderr, want)
		}
	}
	run(exitFailed, `no policy or window is named "api@typo"`, "policy shadow api api@typo --yes")
	run(exitFailed, `does not apply to a domain`, "policy shadow shop/ --yes")
	run(exitDone, `shadow: none -> true # enforcement stops`, "policy shadow api --yes")
	run(exitDone, `yes 1 0 .* shadow 1 0 .* limit`, "check api ann --repeat 2")
	run(exitDone, `now shadow \(LIMIT\).*If it were enforced: .*denied`, "key get api ann")
	run(exitDone, `api \(shadow\)`, "policy get --counters")
	run(exitFailed, `while its policy "api" is in shadow mode`, "policy enforce api@trial --yes")
	run(exitDone, `shadow: true -> none # enforcement starts`, "policy enforce api --yes")
	run(exitNo, `NO 1 0 .* limit`, "check api ann")
	run(exitDone, `window trial: enforcement stops`, "policy shadow api@trial --yes")
}

func TestTopListsWouldBeDenials(t *testing.T) {
	view, err := newTopView(`{"policies": [{"name": "api", "shadow": true, "analytics": {
		"shadowedByReason": {"LIMIT": 5, "BLOCKED": 2}, "topShadowed": [{"key": "ann", "count": 7}]}}]}`, unlimitedScreen)
	got := strings.Join(strings.Fields(view), " ")
	for _, want := range []string{"api (shadow)", "WOULD BE DENIED FOR api 7 limit 5, blocked 2", "MOST TIMES POLICY ann 7 api"} {
		if err != nil || !strings.Contains(got, want) {
			t.Errorf("got %v and\n%s\nwant %q", err, view, want)
		}
	}
}
