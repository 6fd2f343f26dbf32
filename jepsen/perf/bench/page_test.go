package bench

import (
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
)

// TestUpdatePage checks that the default run and those of the clients, of one node and of an edge together
// replace every table of the real performance page and none of its prose, and that an incomplete report
// replaces nothing.
func TestUpdatePage(t *testing.T) {
	page, err := os.ReadFile("../../../docs/performance.md")
	if err != nil {
		t.Fatal(err)
	}
	tables := regexp.MustCompile(`(?s)(<!-- measured: \S+ -->\n).*?(<!-- end -->)`)
	stale := tables.ReplaceAllString(string(page), "${1}STALE\n$2")
	path := filepath.Join(t.TempDir(), "performance.md")
	if err := os.WriteFile(path, []byte(stale), 0o600); err != nil {
		t.Fatal(err)
	}
	update := func(method func(*Report, string) error, rows []Row) (string, error) {
		updateErr := method(&Report{Rows: rows}, path)
		text, err := os.ReadFile(path)
		if err != nil {
			t.Fatal(err)
		}
		return string(text), updateErr
	}
	var rows []Row
	for _, table := range slices.Concat(pageTables, oneNodeTables, edgeTables) {
		for _, name := range table.rows {
			rows = append(rows, Row{Name: name, Value: 1_234_567, P50: 0.0456, P99: 20.9, CPU: 997})
		}
	}
	var clientRows []Row
	for _, load := range clientLoads() {
		clientRows = append(clientRows, Row{Name: load.name, Value: 4321, P50: 0.234, CPU: 123})
	}

	if got, err := update((*Report).UpdateClientTable, clientRows[1:]); err == nil || got != stale {
		t.Errorf("an incomplete report of the clients returned %v, and changed the page: %t", err, got != stale)
	}
	if got, err := update((*Report).UpdatePage, rows[:len(rows)/2]); err == nil || got != stale {
		t.Errorf("an incomplete report returned %v, and changed the page: %t", err, got != stale)
	}
	got, err := update((*Report).UpdateClientTable, clientRows)
	if err != nil || strings.Count(got, "STALE") != strings.Count(stale, "STALE")-1 {
		t.Errorf("the report of the clients returned %v, or did not replace exactly one table:\n%s", err, got)
	}
	if want := "| Node.js: tkcoord | 120 µs | 4,300 | 0.23 ms |\n"; !strings.Contains(got, want) {
		t.Errorf("the page lacks %q:\n%s", want, got)
	}
	got, err = update((*Report).UpdateOneNodeTables, rows)
	if err != nil || !strings.Contains(got, "<!-- measured: run -->\nSTALE") {
		t.Errorf("the report of one node returned %v, or replaced the description of the default run:\n%s", err, got)
	}
	got, err = update((*Report).UpdateEdgeTables, rows)
	if err != nil || !strings.Contains(got, "<!-- measured: run -->\nSTALE") {
		t.Errorf("the report of an edge returned %v, or replaced the description of the default run:\n%s", err, got)
	}
	got, err = update((*Report).UpdatePage, rows)
	if err != nil {
		t.Fatal(err)
	}
	if strings.Contains(got, "STALE") || tables.ReplaceAllString(got, "${1}STALE\n$2") != stale {
		t.Errorf("a table was kept, or the prose was changed:\n%s", got)
	}
	if want := "| Gubernator | 1,200,000 | 0.046 ms | 21 ms | 1,000 µs |\n"; !strings.Contains(got, want) {
		t.Errorf("the page lacks %q:\n%s", want, got)
	}
}
