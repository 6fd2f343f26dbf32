//go:build faults

package cli

import (
	"encoding/json"
	"net"
	"net/http"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/tkcoord/tkcoord/internal/testing/debs"
	"github.com/tkcoord/tkcoord/internal/testing/testenv"
)

// A watcher is a real Prometheus that runs the project's rules with shortened durations.
type watcher struct {
	t       testing.TB
	address string
	dir     string   // has the configuration, and region.json with the targets of the job region
	before  []string // the alerts that had fired when expect last returned
}

// startPrometheus starts a Prometheus that scrapes the edges, and the nodes as the production tutorial
// describes.
func startPrometheus(t testing.TB, root string, nodes []string, edges string) *watcher {
	t.Helper()
	dir := t.TempDir()
	config := prometheusConfig(t, nodes, edges)
	for name, text := range map[string]string{"prometheus.yml": config, "alerts.yaml": shortened(t)} {
		if err := os.WriteFile(filepath.Join(dir, name), []byte(text), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	w := &watcher{t: t, dir: dir, address: l.Addr().String()}
	l.Close()
	out := &output{}
	cmd := exec.Command(filepath.Join(root, "usr", "bin", "prometheus"), "--config.file="+filepath.Join(dir, "prometheus.yml"),
		"--storage.tsdb.path="+filepath.Join(dir, "data"), "--web.listen-address="+w.address)
	cmd.Stdout, cmd.Stderr = out, out
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		_ = cmd.Process.Kill()
		_ = cmd.Wait() // killed
		if t.Failed() {
			t.Logf("Prometheus said:\n%s", out)
		}
	})
	within(t, "Prometheus scrapes everything", func() bool { return len(w.query(`up == 1`)) == len(nodes)+1 })
	return w
}

// shortened returns the rules with seconds in place of minutes. A window of an hour
// becomes one that is longer than the test.
func shortened(t testing.TB) string {
	t.Helper()
	text, err := os.ReadFile(alertsFile)
	if err != nil {
		t.Fatal(err)
	}
	rules := regexp.MustCompile(`for: \d+m`).ReplaceAllString(string(text), "for: 8s")
	return strings.NewReplacer("[2m]", "[4s]", "[5m]", "[10s]", "[1h]", "[5m]", "> 93600", "> 5", "> 60000", "> 5000").Replace(rules)
}

// query returns the label sets of a query's current result.
func (w *watcher) query(q string) []map[string]string {
	w.t.Helper()
	code, body := httpGet(w.t, w.address, "/api/v1/query?query="+url.QueryEscape(q))
	if code == 0 || code == http.StatusServiceUnavailable {
		return nil // Prometheus is not up yet
	}
	var res struct {
		Error string
		Data  struct {
			Result []struct{ Metric map[string]string }
		}
	}
	if err := json.Unmarshal([]byte(body), &res); err != nil || code != http.StatusOK {
		w.t.Fatalf("%s: %d %s %v", q, code, res.Error, err)
	}
	all := []map[string]string{}
	for _, r := range res.Data.Result {
		all = append(all, r.Metric)
	}
	return all
}

// fired returns which alerts have fired at any time.
func (w *watcher) fired() (names []string) {
	w.t.Helper()
	for _, m := range w.query(`max_over_time(ALERTS{alertstate="firing"}[10m])`) {
		names = append(names, m["alertname"])
	}
	slices.Sort(names)
	return slices.Compact(names)
}

// installPrometheus returns the directory of a Prometheus with its promtool, or skips the
// test and says why there is none.
func installPrometheus(t testing.TB) string {
	t.Helper()
	root, err := debs.Get(t.Context(), "prometheus")
	if err != nil {
		testenv.SkipMissing(t, "prometheus", err)
	}
	return root
}

// promtool runs the unit tests of the rules, with their real times. Each alert has one.
func TestRules(t *testing.T) {
	if !*long {
		t.Skip("installs Prometheus: run with -long")
	}
	t.Parallel()
	tool := filepath.Join(installPrometheus(t), "usr", "bin", "promtool")
	for _, args := range [][]string{{"check", "rules", "tkcoord/watch/alerts.yaml"}, {"test", "rules", "alerts_test.yaml"}} {
		cmd := exec.CommandContext(t.Context(), tool, args...)
		cmd.Dir = "../../../../deploy/chart"
		if out, err := cmd.CombinedOutput(); err != nil {
			t.Errorf("promtool %v: %v\n%s", args, err, out)
		}
	}
	tests, err := os.ReadFile("../../../../deploy/chart/alerts_test.yaml")
	if err != nil {
		t.Fatal(err)
	}
	for _, a := range readAlerts(t) {
		if !strings.Contains(string(tests), "\n        alertname: "+a.Alert+"\n") {
			t.Errorf("alerts_test.yaml does not make %s fire", a.Alert)
		}
	}
}
