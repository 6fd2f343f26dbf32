package cli

import (
	"strings"
	"testing"
)

func TestClusterVersion(t *testing.T) {
	c := startCluster(t, 2)
	c.golden(c.on("operator", "raise-version", "--dry-run"), "raise-version")
	c.golden(c.on("operator", "raise-version", "--dry-run", "-o", "json"), "raise-version.json")
	if r := c.on("operator", "raise-version", "--yes"); r.stdout != "cluster version 3\n" {
		t.Errorf("raise: %q, %q", r.stdout, r.stderr)
	}
	c.on("operator", "raise-version", "--yes", "--to", "4").wants(t, exitFailed,
		`tkcoord: operator raise-version: .*the cluster version was not raised: n1 reads log formats up to 3: upgrade it\n`)
}

func TestVersion(t *testing.T) {
	if r := tkcoord(t, "version"); r.code != exitDone || !strings.Contains(r.stdout, "commit ") ||
		!strings.Contains(r.stdout, "log formats ") {
		t.Errorf("got %d, %q, %q", r.code, r.stdout, r.stderr)
	}
	var report versionReport
	tkcoord(t, "version", "-o", "json").json(t, &report)
	if report.Version != buildVersion() || report.OldestFormat == 0 || report.NewestFormat < report.OldestFormat {
		t.Errorf("got %+v", report)
	}
}
