package bench

import (
	"cmp"
	"fmt"
	"os"
	"slices"
	"strconv"
	"strings"
	"time"
)

// A layout is the columns of a table on the performance page.
type layout struct {
	header string
	cells  func(Row) string
}

var (
	loadLayout = layout{"| | per second | p50 | p99 | server CPU for each |\n|---|--:|--:|--:|--:|", func(r Row) string {
		return fmt.Sprintf("%s | %s ms | %s ms | %s µs", rounded(r.Value), rounded(r.P50), rounded(r.P99), rounded(r.CPU))
	}}
	latencyLayout = layout{"| | p50 | p99 | server CPU for each |\n|---|--:|--:|--:|", func(r Row) string {
		return fmt.Sprintf("%s ms | %s ms | %s µs", rounded(r.P50), rounded(r.P99), rounded(r.CPU))
	}}
	timelyLayout = layout{"| | highest rate | late checks at each rate |\n|---|--:|---|", func(r Row) string {
		return rounded(r.Value) + " | " + r.Note
	}}
	clientLayout = layout{"| | caller's CPU for each | per second | p50 |\n|---|--:|--:|--:|", func(r Row) string {
		return fmt.Sprintf("%s µs | %s | %s ms", rounded(r.CPU), rounded(r.Value), rounded(r.P50))
	}}
	localLayout = layout{"| | time of a decision |\n|---|--:|", func(r Row) string {
		return rounded(r.Value) + " ns"
	}}
	outageLayout = layout{"| | median | worst | trials | |\n|---|--:|--:|--:|---|", func(r Row) string {
		return fmt.Sprintf("%s ms | %s ms | %d | %s", rounded(r.P50), rounded(r.Value), r.Samples, r.Note)
	}}
	restartLayout = layout{"| | median | worst | trials |\n|---|--:|--:|--:|", func(r Row) string {
		return fmt.Sprintf("%s ms | %s ms | %d", rounded(r.P50), rounded(r.Value), r.Samples)
	}}
	idleLayout = layout{"| | CPU time of all processes in a minute |\n|---|--:|", func(r Row) string {
		return rounded(r.Value) + " ms"
	}}
	edgeLayout = layout{"| | per second | p50 | p99 | cluster's CPU for each | edge's CPU for each |\n|---|--:|--:|--:|--:|--:|",
		func(r Row) string { return loadLayout.cells(r) + " | " + edgeCell(r, rounded(r.EdgeCPU)+" µs") }}
	distantLayout = layout{"| | p50 | p99 | decided at the edge |\n|---|--:|--:|--:|", func(r Row) string {
		return fmt.Sprintf("%s ms | %s ms | %s", rounded(r.P50), rounded(r.P99), edgeCell(r, fmt.Sprintf("%.0f %%", 100*r.EdgeShare)))
	}}
	memoryLayout = layout{"| | peak resident memory |\n|---|--:|", func(r Row) string {
		return rounded(r.Value) + " MiB"
	}}
)

// edgeCell returns text if r was measured at an edge process, and a dash otherwise.
func edgeCell(r Row, text string) string {
	if strings.HasSuffix(r.Name, atEdge) {
		return text
	}
	return "–"
}

// A pageTable is a table of the performance page, with the names of its mark and its rows.
type pageTable struct {
	mark   string
	layout layout
	rows   []string
}

// pageTables lists the tables of the default run.
var pageTables = []pageTable{
	{"checks", loadLayout, []string{
		sdkChecks, unaryChecks, httpChecks, wrkChecks, envoyChecks, durableRedis, memoryRedis, gubernatorChecks, ratelimitChecks,
	}},
	{"one-caller", latencyLayout, []string{
		sdkChecks + oneCaller, unaryChecks + oneCaller, httpChecks + oneCaller, envoyChecks + oneCaller,
		durableRedis + oneCaller, memoryRedis + oneCaller, gubernatorChecks + oneCaller, ratelimitChecks + oneCaller,
	}},
	{"timely", timelyLayout, []string{envoyChecks + inTime, ratelimitChecks + inTime}},
	{"low-rates", loadLayout, []string{atRate(lowRates[0]), atRate(lowRates[1])}},
	{"reservations", loadLayout, []string{settledReservations}},
	{"local", localLayout, []string{allowOneKey, allowManyKeys, acquireSlot, localLimiter}},
	{"node-leases", loadLayout, []string{busyHTTPChecks, nodeLeasedChecks}},
	{"batches", loadLayout, []string{singleGrants, etcdPuts, batchedGrants, batchedChecks, etcdTransactions}},
	{"failover", outageLayout, []string{afterKill, afterHang, etcdAfterHang}},
	{"idle", idleLayout, []string{idleCluster, idleEtcd}},
}

// oneNodeTables lists the tables of the measurement OneNode.
var oneNodeTables = []pageTable{
	{"one-node-checks", loadLayout, []string{sdkChecks, unaryChecks, httpChecks, batchedHTTPChecks, busyHTTPChecks, syncedRedis}},
	{"one-node-one-caller", latencyLayout, []string{
		sdkChecks + oneCaller, unaryChecks + oneCaller, httpChecks + oneCaller, batchedHTTPChecks + oneCaller, syncedRedis + oneCaller,
	}},
	{"one-node-restarts", restartLayout, []string{afterStop, afterCrash, afterLoadedStop}},
}

// edgeTables lists the tables of the measurement EdgeProcess.
var edgeTables = []pageTable{
	{"edge-process-checks", edgeLayout, contenderNames(nearLoads)},
	{"edge-process-memory", memoryLayout, []string{idleMemory, loadedMemory}},
	{"edge-process-distant", distantLayout, contenderNames(distantLoads)},
}

// UpdatePage replaces the figures of the default run on the performance page at path. Each table lies
// between the lines "<!-- measured: NAME -->" and "<!-- end -->". If the report lacks a row or the page
// lacks a mark, the page stays unchanged, so that it never mixes two runs.
func (r *Report) UpdatePage(path string) error { return r.updateTables(path, "", pageTables) }

// UpdateOneNodeTables is like UpdatePage, but replaces only the figures of the measurement OneNode.
func (r *Report) UpdateOneNodeTables(path string) error {
	return r.updateTables(path, OneNode+"-", oneNodeTables)
}

// UpdateEdgeTables is like UpdatePage, but replaces only the figures of the measurement EdgeProcess.
func (r *Report) UpdateEdgeTables(path string) error {
	return r.updateTables(path, EdgeProcess+"-", edgeTables)
}

// UpdateClientTable is like UpdatePage, but replaces only the table of the clients, which describes its own run.
func (r *Report) UpdateClientTable(path string) error {
	var names []string
	for _, load := range clientLoads() {
		names = append(names, load.name)
	}
	table, err := r.formatTable(clientLayout, names)
	if err != nil {
		return err
	}
	return replaceParts(path, map[string]string{Clients: table + "\n" + r.describeRun()})
}

// replaceParts replaces the Markdown after each given mark of the page at path.
func replaceParts(path string, parts map[string]string) error {
	old, err := os.ReadFile(path)
	if err != nil {
		return err
	}
	text := string(old)
	for mark, part := range parts {
		begin, end := "<!-- measured: "+mark+" -->\n", "<!-- end -->"
		before, rest, _ := strings.Cut(text, begin)
		_, after, found := strings.Cut(rest, end)
		if !found {
			return fmt.Errorf("%s has no %q with %q after it", path, begin, end)
		}
		text = before + begin + "\n" + part + "\n" + end + after
	}
	return os.WriteFile(path, []byte(text), 0o644)
}

// updateTables replaces the given tables, and the marks "run" and "ratios" with the given prefix.
func (r *Report) updateTables(path, prefix string, tables []pageTable) error {
	parts := map[string]string{prefix + "run": r.describeRun(), prefix + "ratios": r.formatRatios()}
	for _, table := range tables {
		text, err := r.formatTable(table.layout, table.rows)
		if err != nil {
			return err
		}
		parts[table.mark] = text
	}
	return replaceParts(path, parts)
}

// formatRatios returns the Markdown for the ratios. It has a column for targets if any ratio has one.
func (r *Report) formatRatios() string {
	hasTargets := slices.ContainsFunc(r.Ratios, func(ratio Ratio) bool { return ratio.Target != "" })
	lines := []string{"| ratio | median | range of the rounds |", "|---|--:|--:|"}
	if hasTargets {
		lines = []string{lines[0] + " target |", lines[1] + "---|"}
	}
	for _, ratio := range r.Ratios {
		line := fmt.Sprintf("| %s | %.2f | %.2f to %.2f |", ratio.Name, ratio.Value, ratio.Min, ratio.Max)
		if hasTargets {
			line += " " + cmp.Or(ratio.Target, "–") + " |"
		}
		lines = append(lines, line)
	}
	return strings.Join(lines, "\n") + "\n"
}

func (r *Report) describeRun() string {
	nodes := fmt.Sprint(r.Nodes, " nodes")
	if r.Nodes == 1 {
		nodes = "one node"
	}
	programs := strings.Join(append([]string{r.Go}, r.Others...), ", ")
	return fmt.Sprintf("- Date and commit: %s, %s\n- Machine: %s\n- Programs: %s\n- Rounds: %d of %s each, with %s\n",
		r.When.Format(time.DateOnly), r.Commit, r.Machine, programs, r.Rounds, r.Duration, nodes)
}

// formatTable returns the Markdown for the named rows. It fails if the report lacks one.
func (r *Report) formatTable(l layout, names []string) (string, error) {
	lines := []string{l.header + "\n"}
	for _, name := range names {
		i := slices.IndexFunc(r.Rows, func(row Row) bool { return row.Name == name })
		if i < 0 {
			return "", fmt.Errorf("the page needs the row %q, which was not measured", name)
		}
		label := strings.TrimSuffix(strings.TrimSuffix(name, oneCaller), inTime)
		lines = append(lines, fmt.Sprintf("| %s | %s |\n", label, l.cells(r.Rows[i])))
	}
	return strings.Join(lines, ""), nil
}

// rounded formats a number that is not negative with two significant digits, because the rounds of
// a run differ by more than the third.
func rounded(x float64) string {
	x, _ = strconv.ParseFloat(strconv.FormatFloat(x, 'g', 2, 64), 64) // FormatFloat returns a valid number.
	text := strconv.FormatFloat(x, 'f', -1, 64)
	for i := len(text) - 3; x >= 1000 && i > 0; i -= 3 {
		text = text[:i] + "," + text[i:]
	}
	return text
}
