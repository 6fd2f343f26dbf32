package cli

import (
	"net/http"
	"os"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"

	"go.yaml.in/yaml/v3"
)

// An alert is a Prometheus alerting rule.
type alert struct {
	Alert, Expr, For string
	Labels           struct{ Severity string }
	Annotations      struct {
		Summary string
		Runbook string `yaml:"runbook_url"`
	}
}

func readAlerts(t *testing.T) []alert {
	t.Helper()
	data, err := os.ReadFile(alertsFile)
	if err != nil {
		t.Fatal(err)
	}
	var file struct{ Groups []struct{ Rules []alert } }
	if err := yaml.Unmarshal(data, &file); err != nil || len(file.Groups) != 1 || len(file.Groups[0].Rules) < 5 {
		t.Fatalf("alerts: %v, %v", file, err)
	}
	return file.Groups[0].Rules
}

// A sample is one line of /metrics.
type sample struct {
	name, labels string
	value        float64
}

func scrapeOf(t testing.TB, address string) (all []sample) {
	t.Helper()
	code, body := httpGet(t, address, "/metrics")
	if code != http.StatusOK {
		t.Fatalf("/metrics: %d: %s", code, body)
	}
	for _, m := range regexp.MustCompile(`(?m)^(\w+)(\{.*\})? (\S+)$`).FindAllStringSubmatch(body, -1) {
		v, err := strconv.ParseFloat(m[3], 64)
		if err != nil {
			t.Fatal(err)
		}
		all = append(all, sample{m[1], m[2], v})
	}
	return all
}

var comparison = regexp.MustCompile(
	`^(?:abs\(|m(?:ax|in) by \([\w, ]+\) \()?(tkcoord_\w+)(?:\{.*\})?\)? (>|<|==) (?:([\d.]+)|([\d.]+) \* (tkcoord_\w+))$`)

// aggregatedComparison matches a comparison inside an aggregation, which holds if the comparison does.
// The closing parenthesis is missing if the aggregation has been cut off at an exception.
var aggregatedComparison = regexp.MustCompile(`^max by \([\w, ]+\) \( ?([^()]* > [^()]*)\)?$`)

var labelMatcher = regexp.MustCompile(`(\w+)(!?)=~?"([^"]*)"`)

// matches reports whether the sample satisfies all label matchers in expr.
func (s sample) matches(expr string) bool {
	return !slices.ContainsFunc(labelMatcher.FindAllStringSubmatch(expr, -1), func(m []string) bool {
		return regexp.MustCompile(m[1]+`="(`+m[3]+`)"`).MatchString(s.labels) == (m[2] == "!")
	})
}

// firing returns the samples for which the rule's comparison of gauges holds, as PromQL would.
// Rules over a time range need history, so they cannot fire at startup.
func (a *alert) firing(t testing.TB, all []sample) (by []sample) {
	t.Helper()
	expr := strings.Join(strings.Fields(a.Expr), " ")
	expr, _, _ = strings.Cut(expr, " unless ") // An exception could only hide a false alert.
	if left, right, ok := strings.Cut(expr, " or ("); ok && !strings.Contains(a.Expr, "[") {
		right, _, _ = strings.Cut(strings.TrimSuffix(right, ")"), " and ") // So could a further condition.
		first, second := alert{Alert: a.Alert, Expr: left}, alert{Alert: a.Alert, Expr: right}
		return append(first.firing(t, all), second.firing(t, all)...)
	}
	m := comparison.FindStringSubmatch(aggregatedComparison.ReplaceAllString(expr, "$1"))
	if m == nil {
		if !strings.Contains(a.Expr, "[") {
			t.Errorf("%s: the test cannot read %s", a.Alert, a.Expr)
		}
		return nil
	}
	for _, s := range all {
		if s.name != m[1] || !s.matches(expr) {
			continue
		}
		v, bound := s.value, 0.0
		if strings.HasPrefix(a.Expr, "abs(") {
			v = max(v, -v)
		}
		if m[5] == "" {
			bound, _ = strconv.ParseFloat(m[3], 64)
		}
		for _, other := range all {
			if other.name == m[5] && other.labels == s.labels {
				factor, _ := strconv.ParseFloat(m[4], 64)
				bound = factor * other.value
			}
		}
		if m[2] == ">" && v > bound || m[2] == "<" && v < bound || m[2] == "==" && v == bound {
			by = append(by, s)
		}
	}
	return by
}

// No documented alert fires on a healthy node: not before bootstrap (except the alert that says
// so), not after bootstrap, and not after a restart.
func TestNoFalseAlerts(t *testing.T) {
	t.Parallel()
	alerts := readAlerts(t)
	without := []string{"TkcoordNodeUnhealthy"}
	// The condition of an alert that waits a minute may hold for a few seconds: a starting node is
	// not ready, and a cluster that was down takes time to step its clock.
	firing := func(at string) (names []string) {
		all := scrapeOf(t, at)
		for _, a := range alerts {
			if by := a.firing(t, all); len(by) > 0 {
				names = append(names, a.Alert)
				if a.For == "" {
					t.Errorf("%s fires by %v", a.Alert, by)
				}
			}
		}
		return names
	}
	if got := firing(startAlone(t)); !slices.Equal(got, without) {
		t.Errorf("without a cluster %v fire, want %v", got, without)
	}
	n := newNode(t, "n1", "e2e")
	for range 2 { // the second start finds an existing cluster
		n.start()
		bootstrapNodes(t, nil, n)
		within(t, "no alert fires, and the node reports how far its wall clock is off", func() bool {
			_, body := httpGet(t, n.cfg.HTTPAddress, "/metrics")
			return len(firing(n.cfg.HTTPAddress)) == 0 && strings.Contains(body, "\ntkcoord_clock_wall_offset_milliseconds ")
		})
		n.stop()
	}
}
