// Package docpage lets tests generate parts of the pages in docs/reference, and fail when a page no
// longer matches the code. CONTRIBUTING.md has the command that rewrites all such pages.
package docpage

import (
	"math"
	"os"
	"slices"
	"strconv"
	"strings"
	"testing"
)

// width is the number of columns at which the pages wrap.
const width = 100

// Read returns the text of a file.
func Read(t testing.TB, path string) string {
	t.Helper()
	data, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	return string(data)
}

// CheckFile fails the test if the file at path does not contain want. If update is true, it rewrites
// the file instead.
func CheckFile(t testing.TB, path, want string, update bool) {
	t.Helper()
	if update {
		if err := os.WriteFile(path, []byte(want), 0o644); err != nil {
			t.Fatal(err)
		}
		return
	}
	// The last element marks the end, so that a missing line differs from it.
	gotLines := append(strings.Split(Read(t, path), "\n"), "the end of the file")
	for i, line := range append(strings.Split(want, "\n"), "the end of the file") {
		if gotLines[i] != line {
			t.Errorf("%s:%d is out of date (-update rewrites it):\n got: %s\nwant: %s", path, i+1, gotLines[i], line)
			return
		}
	}
}

// CheckParts is like CheckFile, for a page of which only some parts are generated. The part NAME
// stands between the lines <!-- begin NAME --> and <!-- end NAME -->.
func CheckParts(t testing.TB, path string, parts map[string]string, update bool) {
	t.Helper()
	page := Read(t, path)
	for name, text := range parts {
		begin, end := "<!-- begin "+name+" -->\n", "<!-- end "+name+" -->\n"
		i, j := strings.Index(page, begin), strings.Index(page, end)
		if i < 0 || j < i {
			t.Fatalf("%s has no part %s", path, name)
		}
		page = page[:i+len(begin)] + text + page[j:]
	}
	CheckFile(t, path, page, update)
}

// Header returns the first two lines of a Markdown table.
func Header(columns ...string) string {
	return Row(columns...) + strings.Repeat("|---", len(columns)) + "|\n"
}

// Row returns a row of a Markdown table. The cells may contain line breaks and vertical bars.
func Row(cells ...string) string {
	row := "|"
	for _, cell := range cells {
		row += " " + strings.ReplaceAll(strings.Join(strings.Fields(cell), " "), "|", `\|`) + " |"
	}
	return row + "\n"
}

// Rows returns the cells of the table rows that begin with code, in the section of a page that has the
// given heading. It removes the backquotes from the cells.
func Rows(t testing.TB, path, heading string) (rows [][]string) {
	t.Helper()
	_, section, _ := strings.Cut(Read(t, path), "\n"+heading+"\n")
	section, _, _ = strings.Cut(section, "\n## ")
	for line := range strings.Lines(section) {
		if strings.HasPrefix(line, "| `") {
			rows = append(rows, strings.Split(strings.Trim(strings.ReplaceAll(line, "`", ""), "| \n"), " | "))
		}
	}
	if len(rows) == 0 {
		t.Fatalf("%s has no table under %q", path, heading)
	}
	return rows
}

var escaper = strings.NewReplacer("*", `\*`, "<", `\<`, "[", `\[`)

// Escape returns Markdown that shows plain text as it is.
func Escape(text string) string { return escaper.Replace(text) }

// Prose converts a help text or a comment to Markdown. A list or another paragraph with indented
// lines keeps its layout, and the others are wrapped anew. Each paragraph of the result ends with an
// empty line.
func Prose(text string) string {
	var b strings.Builder
	for paragraph := range strings.SplitSeq(strings.Trim(text, "\n"), "\n\n") {
		switch {
		case paragraph == "":
		case strings.HasPrefix(paragraph, "  - "):
			b.WriteString(Escape(strings.ReplaceAll(paragraph[2:], "\n  ", "\n")) + "\n\n")
		case strings.Contains("\n"+paragraph, "\n "):
			b.WriteString(Block(paragraph))
		default:
			b.WriteString(wrap(Escape(paragraph)) + "\n\n")
		}
	}
	return b.String()
}

// Block returns a fenced block of text, followed by an empty line.
func Block(text string) string { return "```text\n" + text + "\n```\n\n" }

func wrap(text string) string {
	var lines []string
	for _, word := range strings.Fields(text) {
		if last := len(lines) - 1; last >= 0 && len(lines[last])+1+len(word) <= width {
			lines[last] += " " + word
		} else {
			lines = append(lines, word)
		}
	}
	return strings.Join(lines, "\n")
}

// CheckPercentages compares measured percentages with the table row of a page that begins with the given
// text. The row must have one cell such as "12 %" for each, which may differ by tolerance percentage points.
func CheckPercentages(t testing.TB, path, beginning string, tolerance float64, measured ...float64) {
	t.Helper()
	_, row, _ := strings.Cut(Read(t, path), "\n| "+beginning)
	row, _, _ = strings.Cut(row, "\n")
	var stated []float64
	for cell := range strings.SplitSeq(row, "|") {
		if figure, err := strconv.ParseFloat(strings.Trim(cell, " %"), 64); err == nil {
			stated = append(stated, figure)
		}
	}
	if !slices.EqualFunc(stated, measured, func(a, b float64) bool { return math.Abs(a-b) <= tolerance }) {
		t.Errorf("%s: the row %q has the percentages %v, but %.1f were measured", path, beginning, stated, measured)
	}
}
