package cli

import (
	"encoding/json"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"
)

// Paths of the monitoring configuration and its documentation.
const (
	alertsFile    = "../../../../deploy/chart/tkcoord/watch/alerts.yaml"
	dashboardFile = "../../../../deploy/chart/tkcoord/watch/dashboard.json"
	runbook       = "../../../../docs/reference/alerts.md"
	metricsPage   = "../../../../docs/reference/metrics.md"
	runbookURL    = "https://github.com/tkcoord/tkcoord/blob/main/docs/reference/alerts.md#"
)

// pageMetrics parses docs/reference/metrics.md and returns the labels of each Prometheus series.
func pageMetrics(t testing.TB) map[string][]string {
	t.Helper()
	page, err := os.ReadFile(metricsPage)
	if err != nil {
		t.Fatal(err)
	}
	all := make(map[string][]string)
	for _, row := range strings.Split(string(page), "\n| ") {
		cells := strings.Split(row, " | ")
		code := regexp.MustCompile("`([a-z0-9_]+)`")
		switch {
		case len(cells) >= 6: // metric, in Prometheus, type, unit, labels, meaning
			cells = []string{cells[1], cells[2], cells[4]}
		case len(cells) == 4: // series, type, labels, meaning
			cells = cells[:3]
		default:
			continue
		}
		name := code.FindStringSubmatch(cells[0])
		if name == nil {
			continue
		}
		labels := []string{}
		for _, l := range code.FindAllStringSubmatch(cells[2], -1) {
			labels = append(labels, l[1])
		}
		if cells[1] != "histogram" {
			all[name[1]] = labels
			continue
		}
		all[name[1]+"_count"], all[name[1]+"_sum"], all[name[1]+"_bucket"] = labels, labels, append(labels, "le")
	}
	if len(all) < 50 {
		t.Fatalf("%s has only %d series", metricsPage, len(all))
	}
	return all
}

var (
	seriesIn   = regexp.MustCompile(`\b((?:tkcoord|throttlekit|process|go)_\w+)(?:\{([^}]*)\})?`)
	matcherIn  = regexp.MustCompile(`(\w+)\s*(?:=~|!~|!=|=)\s*"`)
	groupingIn = regexp.MustCompile(`\b(?:by|on|without|ignoring) \(([^)]*)\)`)
	valueIn    = regexp.MustCompile(`\$labels\.(\w+)|\{\{(\w+)\}\}`)
)

// unknownIn returns the names that docs/reference/metrics.md does not document: series in the query, labels
// that the query selects or groups by, and labels that text refers to.
func unknownIn(known map[string][]string, query, text string) (unknown []string) {
	have := []string{"job", "instance"} // labels of every target
	found := seriesIn.FindAllStringSubmatch(query, -1)
	if found == nil {
		return []string{"no series"}
	}
	for _, s := range found {
		labels, ok := known[s[1]]
		if !ok && !strings.HasPrefix(s[1], "process_") && !strings.HasPrefix(s[1], "go_") {
			unknown = append(unknown, s[1])
		}
		have = append(have, labels...)
		for _, l := range matcherIn.FindAllStringSubmatch(s[2], -1) {
			if !slices.Contains(labels, l[1]) && l[1] != "job" && l[1] != "instance" {
				unknown = append(unknown, s[1]+"{"+l[1]+"}")
			}
		}
	}
	used := []string{}
	for _, g := range groupingIn.FindAllStringSubmatch(query, -1) {
		used = append(used, strings.FieldsFunc(g[1], func(r rune) bool { return r == ',' || r == ' ' })...)
	}
	for _, v := range valueIn.FindAllStringSubmatch(text, -1) {
		used = append(used, v[1]+v[2])
	}
	for _, l := range used {
		if !slices.Contains(have, l) {
			unknown = append(unknown, l)
		}
	}
	return unknown
}

// A panel is a panel of the dashboard. A row is a panel without targets.
type panel struct {
	Title   string
	Targets []struct{ Expr, LegendFormat string }
	// Grafana hides the panels of a collapsed row only if they are nested in it.
	Collapsed bool
	Panels    []panel
}

// readDashboard returns the rows and panels that are shown at first.
func readDashboard(t testing.TB) []panel {
	t.Helper()
	data, err := os.ReadFile(dashboardFile)
	if err != nil {
		t.Fatal(err)
	}
	var d struct{ Panels []panel }
	if err := json.Unmarshal(data, &d); err != nil || len(d.Panels) < 10 {
		t.Fatalf("%s: %d panels, %v", dashboardFile, len(d.Panels), err)
	}
	return d.Panels
}

// allPanels is like readDashboard, but includes the panels of collapsed rows.
func allPanels(t testing.TB) (all []panel) {
	t.Helper()
	for _, p := range readDashboard(t) {
		all = append(append(all, p), p.Panels...)
	}
	return all
}

// The dashboard opens without the panels that would be empty for an installation without some feature.
func TestDashboardCollapsesOptionalPanels(t *testing.T) {
	optional := regexp.MustCompile(`tkcoord_(envoy|region|parent|edge|concurrency|fair|shadowed)`)
	for _, p := range readDashboard(t) {
		if p.Collapsed != (len(p.Panels) > 0) {
			t.Errorf("row %q has %d nested panels, and collapsed is %t", p.Title, len(p.Panels), p.Collapsed)
		}
		for _, target := range p.Targets {
			if optional.MatchString(target.Expr) {
				t.Errorf("panel %q belongs in a collapsed row", p.Title)
			}
		}
	}
}

// Alerts and panels use only series and labels that exist, and each alert has a runbook section
// with its meaning, diagnosis and remedy.
func TestQueries(t *testing.T) {
	t.Parallel()
	known := pageMetrics(t)
	for _, p := range allPanels(t) {
		for _, target := range p.Targets {
			if u := unknownIn(known, target.Expr, target.LegendFormat); u != nil {
				t.Errorf("panel %q: %s does not have %v: %s", p.Title, metricsPage, u, target.Expr)
			}
		}
	}
	text, err := os.ReadFile(runbook)
	if err != nil {
		t.Fatal(err)
	}
	sections := make(map[string]string)
	for _, s := range strings.Split(string(text), "\n## ")[1:] {
		name, body, _ := strings.Cut(s, "\n")
		sections[name] = body
	}
	for _, a := range readAlerts(t) {
		if u := unknownIn(known, a.Expr, a.Annotations.Summary); u != nil {
			t.Errorf("%s: %s does not have %v: %s", a.Alert, metricsPage, u, a.Expr)
		}
		if a.Annotations.Runbook != runbookURL+strings.ToLower(a.Alert) {
			t.Errorf("%s links to %q", a.Alert, a.Annotations.Runbook)
		}
		for _, part := range []string{"**Means.** ", "**Look at** ", "**Do"} {
			if !strings.Contains(sections[a.Alert], "\n"+part) {
				t.Errorf("%s: the section of %s has no %q", runbook, a.Alert, part)
			}
		}
		if s := a.Labels.Severity; s != "critical" && s != "warning" && s != "info" {
			t.Errorf("%s has the severity %q", a.Alert, s)
		}
		delete(sections, a.Alert)
	}
	for name := range sections {
		t.Errorf("%s explains %s, which is no alert", runbook, name)
	}
}

func TestUnknownIn(t *testing.T) {
	known := map[string][]string{"tkcoord_x_total": {"policy"}, "tkcoord_y": {}}
	for query, want := range map[string]string{
		`sum by (policy) (rate(tkcoord_x_total{job="$job", policy!="a"}[5m])) > 2 * tkcoord_y`: "",
		`tkcoord_z > 0`:                           "tkcoord_z",
		`tkcoord_y{policy="a"}`:                   "tkcoord_y{policy}",
		`sum by (polcy) (tkcoord_x_total)`:        "polcy",
		`tkcoord_y / on (instance) tkcoord_total`: "tkcoord_total",
		`vector(1)`:                               "no series",
	} {
		if got := strings.Join(unknownIn(known, query, ""), " "); got != want {
			t.Errorf("%s: %q, want %q", query, got, want)
		}
	}
	if got := unknownIn(known, "tkcoord_y", "{{ $labels.policy }} {{key}}"); !slices.Equal(got, []string{"policy", "key"}) {
		t.Errorf("labels of a text: %v", got)
	}
}
