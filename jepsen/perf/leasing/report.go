package leasing

import (
	"context"
	_ "embed"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"text/template"

	"github.com/tkcoord/tkcoord/jepsen/perf/plot"
)

// A Report is the whole evaluation. Its methods return the tables for evaluation.md.tmpl.
type Report struct {
	slow, shortLived, local, grid, rules, distant, regions, populations, refill, published []Row
}

// comparedRules are the rules of the table Rules and of the plots.
var comparedRules = []Rule{Default, EOQ, Predicted, BatchOf(20), BatchOf(100)}

// Evaluate plays all cases. It calls progress with the name of each table before it begins that table.
func Evaluate(ctx context.Context, progress func(table string)) (*Report, error) {
	r := new(Report)
	for _, table := range []struct {
		name  string
		rows  *[]Row
		cases []Case
		rules []Rule
	}{
		{"many slow keys", &r.slow, slowCases(3, 10, 50), []Rule{Default}},
		{"short-lived processes", &r.shortLived, shortLivedCases(), []Rule{Default, NoLeases}},
		{"populations in a region that is cut off", &r.populations, populationCases(), []Rule{Default}},
		{"local decisions", &r.local, localCases(), []Rule{Default}},
		{"shapes of demand", &r.grid, grid(Shapes, gridLoads), []Rule{Default}},
		{"lease sizes", &r.rules, grid([]Shape{Drift}, []float64{0.8, 1.5}), comparedRules},
		{"long round trips", &r.distant, distantCases(), []Rule{Default}},
		{"regions", &r.regions, regionCases(), []Rule{Default}},
		{"strategies without fixed windows", &r.refill, refillCases(), []Rule{Default}},
		{"the published evaluation", &r.published, publishedCases(), []Rule{BatchOf(20), Default}},
	} {
		progress(table.name)
		rows, err := compare(ctx, table.cases, table.rules...)
		if err != nil {
			return nil, err
		}
		*table.rows = rows
	}
	return r, nil
}

// page is the document with places for the tables.
//
//go:embed evaluation.md.tmpl
var page string

// kept begins the part of the document that "tkbench regions" measures.
const kept = "\n## Regions\n"

// Print writes the document, without its part about regions on real processes.
func (r *Report) Print(w io.Writer) error {
	t, err := template.New("page").Parse(page)
	if err != nil {
		return err
	}
	return t.Execute(w, r)
}

// Write writes the document and its plots into a directory. Its part about regions on real processes stays.
func (r *Report) Write(dir string) error {
	write := func(name string, f func(io.Writer) error) error {
		var b strings.Builder
		if err := f(&b); err != nil {
			return err
		}
		return os.WriteFile(filepath.Join(dir, name), []byte(b.String()), 0o644)
	}
	old, err := os.ReadFile(filepath.Join(dir, "evaluation.md"))
	if err != nil && !errors.Is(err, os.ErrNotExist) {
		return err
	}
	if err := write("evaluation.md", func(w io.Writer) error {
		err := r.Print(w)
		if _, rest, ok := strings.Cut(string(old), kept); ok && err == nil {
			_, err = io.WriteString(w, kept+rest)
		}
		return err
	}); err != nil {
		return err
	}
	return write("evaluation-messages.svg", func(w io.Writer) error { _, err := r.plotMessages().WriteTo(w); return err })
}

// A table is a Markdown table under construction.
type table struct{ strings.Builder }

// newTable returns a table whose header has the given cells, separated by "|".
func newTable(format string, args ...any) *table {
	t := new(table)
	t.addRow(format, args...)
	t.WriteString("|---|" + strings.Repeat("--:|", strings.Count(t.String(), "|")-2) + "\n")
	return t
}

func (t *table) addRow(format string, args ...any) { fmt.Fprintf(t, "| "+format+" |\n", args...) }

// measures names the cells that Result.cells returns.
const measures = "used | false denials | local, % | waited, % | messages"

func (r Result) cells() string {
	return fmt.Sprintf("%.4f | %d | %.1f | %.2f | %.1f",
		r.Used, r.FalseDenials, r.percent(r.Local), r.percent(r.Waited), r.percent(r.Messages))
}

// Slow returns the table of the workloads with many slow keys.
func (r *Report) Slow() string {
	t := newTable("workload | edges | requests | %s", measures)
	for _, row := range r.slow {
		t.addRow("%s", row.slowCells())
	}
	return t.String()
}

func (r Row) slowCells() string {
	return fmt.Sprintf("%v | %d | %d | %s", r.Traffic, r.Edges, r.Results[Default].Requests, r.Results[Default].cells())
}

// ShortLived returns the table of the processes that exit without closing their edges.
func (r *Report) ShortLived() string {
	t := newTable("workload | %s | used with `NoLeases`", measures)
	for _, row := range r.shortLived {
		t.addRow("%v | %s | %.4f", row.Traffic, row.Results[Default].cells(), row.Results[NoLeases].Used)
	}
	return t.String()
}

// Populations returns the table of the users of a region that is cut off.
func (r *Report) Populations() string {
	t := newTable("population | fallback | waited for the root, %% | requests in the cut | served, %% | users in the cut | refused, %%")
	for _, row := range r.populations {
		res, fallback := row.Results[Default], "none"
		if row.Fallback > 0 {
			fallback = fmt.Sprint(row.Fallback, " a minute")
		}
		cut := res.InCut
		t.addRow("%v | %s | %.1f | %d | %.1f | %d | %.1f", row.Traffic, fallback, res.percent(res.WaitedForRoot),
			cut.Requests, percentOf(cut.Admitted, cut.Requests), cut.Users, percentOf(cut.RefusedUsers, cut.Users))
	}
	return t.String()
}

// Local returns the table of the local decisions of a busy key.
func (r *Report) Local() string {
	t := newTable("edges | window | %s", measures)
	for _, row := range r.local {
		t.addRow("%d | %.0f s | %s", row.Edges, row.Window.Seconds(), row.Results[Default].cells())
	}
	return t.String()
}

// Grid returns a table with a row for each shape of demand and a column for each number of edges. A cell has
// the range of the messages under all loads.
func (r *Report) Grid() string {
	header := "shape"
	for _, edges := range gridEdges {
		header += fmt.Sprintf(" | %d edges", edges)
	}
	t := newTable("%s", header)
	for sameShape := range slices.Chunk(r.grid, len(gridEdges)*len(gridLoads)) {
		cells := string(sameShape[0].Traffic.(BusyKey).Shape)
		for sameEdges := range slices.Chunk(sameShape, len(gridLoads)) {
			messages := percentages(sameEdges, func(res Result) int { return res.Messages })
			cells += fmt.Sprintf(" | %.1f to %.1f", slices.Min(messages), slices.Max(messages))
		}
		t.addRow("%s", cells)
	}
	return t.String()
}

// GridSummary returns two lines about all cases of Grid.
func (r *Report) GridSummary() string {
	all, worst := sumOf(r.grid, Default)
	mostWaited := 0.0
	for _, waited := range percentages(r.grid, func(res Result) int { return res.Waited }) {
		mostWaited = max(mostWaited, waited)
	}
	return fmt.Sprintf("In the %d cases, %d of %.1f million requests were falsely denied. The worst case used %.4f.\n"+
		"In no case did more than %.1f %% of the requests wait.",
		len(r.grid), all.FalseDenials, float64(all.Requests)/1e6, worst, mostWaited)
}

// percentages returns a count of each row under the default rule, for each 100 requests.
func percentages(rows []Row, count func(Result) int) (all []float64) {
	for _, row := range rows {
		res := row.Results[Default]
		all = append(all, res.percent(count(res)))
	}
	return all
}

// sumOf returns the sum of the counts of a rule in all rows with the mean of Used, and the least Used.
func sumOf(rows []Row, rule Rule) (sum Result, worst float64) {
	worst = 1
	for _, row := range rows {
		r := row.Results[rule]
		sum.Requests, sum.Local, sum.Waited = sum.Requests+r.Requests, sum.Local+r.Local, sum.Waited+r.Waited
		sum.Messages, sum.FalseDenials = sum.Messages+r.Messages, sum.FalseDenials+r.FalseDenials
		sum.Used, worst = sum.Used+r.Used/float64(len(rows)), min(worst, r.Used)
	}
	return sum, worst
}

// Rules returns a table with a row for each rule.
func (r *Report) Rules() string {
	t := newTable("rule | %s", measures)
	for _, rule := range comparedRules {
		sum, _ := sumOf(r.rules, rule)
		t.addRow("%s | %s", rule.Name, sum.cells())
	}
	return t.String()
}

// Distant returns a table with a row for each round trip.
func (r *Report) Distant() string {
	t := newTable("round trip | %s", measures)
	for _, row := range r.distant {
		t.addRow("%d ms | %s", row.RoundTrip.Milliseconds(), row.Results[Default].cells())
	}
	return t.String()
}

// Regions returns the table of one key in three regions.
func (r *Report) Regions() string {
	t := newTable("demand | limit | %s | forwarded, %% | messages at the root", measures)
	for _, row := range r.regions {
		res := row.Results[Default]
		t.addRow("%v | %d | %s | %.1f | %.1f",
			row.Traffic, row.Limit, res.cells(), res.percent(res.Forwarded), res.percent(res.RootMessages))
	}
	return t.String()
}

// Refill returns the table of the strategies without fixed windows.
func (r *Report) Refill() string {
	t := newTable("strategy | demand | edges | %s", measures)
	for _, row := range r.refill {
		key := row.Traffic.(BusyKey)
		t.addRow("%s | %s, %v | %d | %s", row.Strategy, key.Shape, key.Load, row.Edges, row.Results[Default].cells())
	}
	return t.String()
}

// publishedUse is the fraction of the budget that ThrottleKit's evaluation used, by the number of edges.
var publishedUse = map[int]float64{2: 0.808, 8: 1, 32: 1, 128: 0.844, 256: 0.700, 512: 0.387}

// Published returns the table that repeats the published evaluation.
func (r *Report) Published() string {
	t := newTable("edges | published | batches of 20, here | tkcoord")
	for _, row := range r.published {
		t.addRow("%d | %.3f | %.3f | %.3f", row.Edges, publishedUse[row.Edges], row.Results[BatchOf(20)].Used, row.Results[Default].Used)
	}
	return t.String()
}

func (r *Report) plotMessages() *plot.Plot {
	p := &plot.Plot{Title: "Messages for each 100 requests", XLabel: "edges", YLabel: "messages", Low: 0.1, High: 100, Log: true}
	for _, edges := range gridEdges {
		p.X = append(p.X, float64(edges))
	}
	for _, rule := range comparedRules {
		if rule == Predicted { // Its line would hide that of EOQ.
			continue
		}
		line := plot.Line{Name: rule.Name}
		for _, edges := range gridEdges {
			sum, _ := sumOf(slices.DeleteFunc(slices.Clone(r.rules), func(r Row) bool { return r.Edges != edges }), rule)
			line.Y = append(line.Y, max(p.Low, sum.percent(sum.Messages)))
		}
		p.Lines = append(p.Lines, line)
	}
	return p
}
