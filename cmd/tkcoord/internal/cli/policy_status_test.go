package cli

import (
	"strings"
	"testing"

	"github.com/tkcoord/tkcoord/fsm"
)

// The status of a policy with a plain limit consists of its counters.
func TestPolicyStatusOfLimit(t *testing.T) {
	c := startCluster(t, 1).withPolicies(twoPolicies)
	c.must(fsm.NewCheck("api", 7, "ann"))
	r := c.on("policy", "status", "api")
	r.wants(t, exitDone, "")
	if l := r.lines(); len(l) != 2 || l[0][5] != "USED" || l[1][0] != "api" || l[1][5] != "7" {
		t.Errorf("got\n%swant one row with a usage of 7", r.stdout)
	}
	var report struct {
		Name     string         `json:"name"`
		Counters map[string]any `json:"counters"`
	}
	c.on("policy", "status", "api", "-o", "json").json(t, &report)
	if report.Name != "api" || report.Counters["used_total"] != 7.0 {
		t.Errorf("got %+v", report)
	}
	c.on("policy", "status", "api", "ann").wants(t, exitFailed, `.* takes no KEY \(tkcoord key get shows one key\)\n`)
}

func TestPolicyStatusOfKey(t *testing.T) {
	c := startCluster(t, 1).withPolicies("policies: {exports: {concurrency: {limit: 3, perKey: true}}}")
	c.must(&fsm.Admit{Policy: "exports", Key: "ann"})
	for key, want := range map[string]string{"ann": "slots 1,", "bob": "slots 0,"} {
		if r := c.on("policy", "status", "exports", key); !strings.Contains(r.stdout, want) {
			t.Errorf("%s: got %+v, want %q", key, r, want)
		}
	}
}
