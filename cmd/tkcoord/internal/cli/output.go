package cli

import (
	"encoding/json"
	"fmt"
	"io"
	"strings"
	"text/tabwriter"
	"time"
	"unicode/utf8"
)

// writeJSON writes v as one indented JSON document.
func writeJSON(w io.Writer, v any) error {
	enc := json.NewEncoder(w)
	enc.SetEscapeHTML(false)
	enc.SetIndent("", "  ")
	if err := enc.Encode(v); err != nil {
		return fmt.Errorf("write the output: %w", err)
	}
	return nil
}

// A table is text in aligned columns. Rows of different lengths are allowed.
type table struct {
	rows     [][]string
	minWidth int // minimum width of a column, including padding
}

// labelWidth is the width of the first column in lists of labels and values, so that consecutive
// lists align.
const labelWidth = 11

// row appends a row. Cells are formatted with fmt.Sprint, and an empty cell is shown as "-".
func (t *table) row(cells ...any) {
	row := make([]string, len(cells))
	for i, c := range cells {
		row[i] = oneLine(fmt.Sprint(c))
		if row[i] == "" {
			row[i] = "-"
		}
	}
	t.rows = append(t.rows, row)
}

// write writes the table to w.
func (t *table) write(w io.Writer) error {
	tw := tabwriter.NewWriter(w, t.minWidth, 8, 2, ' ', 0)
	for _, row := range t.rows {
		_, _ = fmt.Fprintln(tw, strings.Join(row, "\t")) // Flush reports write errors
	}
	if err := tw.Flush(); err != nil {
		return fmt.Errorf("write the output: %w", err)
	}
	return nil
}

// terminalWidth is the default width of a terminal, in columns.
const terminalWidth = 80

// wrapText wraps text into lines of at most terminalWidth columns. Every line begins with indent,
// and continuation lines have four more spaces. A word that is too long for a line is not split.
func wrapText(indent, text string) string {
	var b strings.Builder
	words := strings.Split(text, " ")
	line := indent + words[0]
	for _, word := range words[1:] {
		switch {
		case utf8.RuneCountInString(line)+1+utf8.RuneCountInString(word) <= terminalWidth:
			line += " " + word
		case word != "":
			b.WriteString(line + "\n")
			line = indent + "    " + word
		}
	}
	return b.String() + line + "\n"
}

// wrapParagraph is like wrapText, but indents no line.
func wrapParagraph(text string) string { return strings.ReplaceAll(wrapText("", text), "\n    ", "\n") }

// print writes formatted text to stdout.
func (a *cli) print(format string, args ...any) error {
	if _, err := fmt.Fprintf(a.stdout, format, args...); err != nil {
		return fmt.Errorf("write the output: %w", err)
	}
	return nil
}

// formatMillis formats a time in Unix ms as UTC, with milliseconds. It returns "" for 0.
func formatMillis(ms int64) string {
	if ms == 0 {
		return ""
	}
	return time.UnixMilli(ms).UTC().Format("2006-01-02T15:04:05.000Z")
}

// formatSeconds is like formatMillis but omits the milliseconds, for wide tables.
func formatSeconds(ms int64) string {
	if ms == 0 {
		return ""
	}
	return time.UnixMilli(ms).UTC().Format(time.RFC3339)
}

// formatDuration formats a duration in ms.
func formatDuration(ms int64) string { return (time.Duration(ms) * time.Millisecond).String() }

func yesNo(b bool) string {
	if b {
		return "yes"
	}
	return "NO"
}

// pluralize formats a count with its noun: "1 edge", "2 edges".
func pluralize[N int | int64 | uint64](n N, thing string) string {
	if n == 1 {
		return "1 " + thing
	}
	return fmt.Sprintf("%d %ss", n, thing)
}
