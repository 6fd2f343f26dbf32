package eval

import (
	"cmp"
	_ "embed"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"text/template"

	"github.com/tkcoord/tkcoord/jepsen/plot"
)

// A Report is the whole evaluation.
type Report struct {
	Grid, Distant, Published []Row
}

// page is the document with places for the tables.
//
//go:embed evaluation.md.tmpl
var page string

// kept begins the part of the document that "tkjepsen regions" measures.
const kept = "\n## Regions\n"

// Write writes the document and its plots into a directory. Its part about regions stays.
func (r *Report) Write(dir string) error {
	t, err := template.New("page").Parse(page)
	if err != nil {
		return err
	}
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
		err := t.Execute(w, r)
		if _, rest, ok := strings.Cut(string(old), kept); ok && err == nil {
			_, err = io.WriteString(w, kept+rest)
		}
		return err
	}); err != nil {
		return err
	}
	for _, p := range r.plots() {
		if err := write(p.file, func(w io.Writer) error { _, err := p.WriteTo(w); return err }); err != nil {
			return err
		}
	}
	return nil
}

// A sum is what a rule made of several cases.
type sum struct {
	used, least, exchanges float64
}

// sumOf sums the results of a rule up, over the rows that fit.
func sumOf(rows []Row, rule string, fits func(Row) bool) sum {
	s, n := sum{least: 1}, 0.0
	for _, r := range rows {
		if res, ok := r.Results[rule]; ok && (fits == nil || fits(r)) {
			s.used += res.Used
			s.exchanges += res.Exchanges
			s.least = min(s.least, res.Used)
			n++
		}
	}
	s.used, s.exchanges = s.used/max(n, 1), s.exchanges/max(n, 1)
	return s
}

// compared are the rules of Summary. The plots leave Predicted out, whose lines would hide those of EOQ.
var compared = []string{Forecast, EOQ, Predicted, "batches of 20", "batches of 100", Hindsight, Clairvoyant}

// Summary returns a table with a line for each rule, over the whole grid.
func (r *Report) Summary() string {
	var b strings.Builder
	b.WriteString("| rule | used, mean | used, worst case | exchanges for each window |\n|---|--:|--:|--:|\n")
	for _, rule := range compared {
		s := sumOf(r.Grid, rule, nil)
		fmt.Fprintf(&b, "| %s | %.4f | %.4f | %.0f |\n", rule, s.used, s.least, s.exchanges)
	}
	return b.String()
}

// Cases returns a table for each shape of demand: a line for each number of edges, a column
// for each load.
func (r *Report) Cases() string {
	var b strings.Builder
	for _, shape := range Shapes {
		rows := slices.Clone(r.Grid)
		rows = slices.DeleteFunc(rows, func(r Row) bool { return r.Shape != shape })
		slices.SortStableFunc(rows, func(a, b Row) int { return cmp.Or(cmp.Compare(a.Edges, b.Edges), cmp.Compare(a.Load, b.Load)) })
		fmt.Fprintf(&b, "| %s |", shape)
		for _, r := range rows {
			if r.Edges != rows[0].Edges {
				break
			}
			fmt.Fprintf(&b, " %v |", r.Load)
		}
		columns := strings.Count(b.String()[strings.LastIndex(b.String(), "\n")+1:], "|") - 2
		b.WriteString("\n|---|" + strings.Repeat("--:|", columns))
		for i, r := range rows {
			if i%columns == 0 {
				fmt.Fprintf(&b, "\n| %d edges |", r.Edges)
			}
			ours, best := r.Results[Forecast], r.Results[Hindsight]
			fmt.Fprintf(&b, " %.4f, %.0f (%.0f) |", ours.Used, ours.Exchanges, best.Exchanges)
		}
		b.WriteString("\n\n")
	}
	return strings.TrimSuffix(b.String(), "\n")
}

// Trips returns a table with a line for each round trip.
func (r *Report) Trips() string {
	var b strings.Builder
	b.WriteString("| round trip | tkcoord | eoq | best batch |\n|--:|--:|--:|--:|\n")
	for _, row := range r.Distant {
		fmt.Fprintf(&b, "| %d ms |%s\n", row.RoundTrip.Milliseconds(), row.cells(Forecast, EOQ, Hindsight))
	}
	return b.String()
}

// cells returns what some rules made of a case, for a table.
func (r Row) cells(rules ...string) (text string) {
	for _, rule := range rules {
		text += fmt.Sprintf(" %.3f, %.0f |", r.Results[rule].Used, r.Results[rule].Exchanges)
	}
	return text
}

// theirs are the numbers that were published for batches of 20: the part of the budget that was
// used and the exchanges for each window, by the number of edges.
var theirs = map[int][2]float64{2: {0.808, 41}, 8: {1, 127}, 32: {1, 338}, 128: {0.844, 920}, 256: {0.700, 1361}, 512: {0.387, 1908}}

// Theirs returns the table that repeats the published evaluation.
func (r *Report) Theirs() string {
	var b strings.Builder
	b.WriteString("| edges | published | batches of 20, here | eoq | eoq-predicted | tkcoord |\n|--:|--:|--:|--:|--:|--:|\n")
	for _, row := range r.Published {
		they := theirs[row.Edges]
		fmt.Fprintf(&b, "| %d | %.3f, %.0f |%s\n", row.Edges, they[0], they[1], row.cells("batches of 20", EOQ, Predicted, Forecast))
	}
	return b.String()
}

type namedPlot struct {
	*plot.Plot
	file string
}

func (r *Report) plots() []namedPlot {
	used := &plot.Plot{Title: "Part of the budget that is used, in the worst case", XLabel: "edges", YLabel: "used", Low: 0, High: 1}
	exchanges := &plot.Plot{Title: "Exchanges for each window", XLabel: "edges", YLabel: "exchanges", Low: 1, High: 10_000, Log: true}
	var edges []int
	for _, row := range r.Grid {
		if !slices.Contains(edges, row.Edges) {
			edges = append(edges, row.Edges)
		}
	}
	slices.Sort(edges)
	for _, rule := range compared {
		if rule == Predicted {
			continue
		}
		u, e := plot.Line{Name: rule}, plot.Line{Name: rule}
		for _, n := range edges {
			s := sumOf(r.Grid, rule, func(r Row) bool { return r.Edges == n })
			u.Y, e.Y = append(u.Y, s.least), append(e.Y, s.exchanges)
		}
		used.Lines, exchanges.Lines = append(used.Lines, u), append(exchanges.Lines, e)
	}
	for _, n := range edges {
		used.X, exchanges.X = append(used.X, float64(n)), append(exchanges.X, float64(n))
	}
	return []namedPlot{{used, "evaluation-used.svg"}, {exchanges, "evaluation-exchanges.svg"}}
}
