package bench

import (
	"context"
	"debug/buildinfo"
	"encoding/json"
	"fmt"
	"io"
	"os"
	"os/exec"
	"regexp"
	"runtime"
	"slices"
	"strings"
	"text/tabwriter"
	"time"
)

var (
	versionNumber  = regexp.MustCompile(`\d+\.\d+\.\d+`)
	processorModel = regexp.MustCompile(`model name\s*: (.+)`)
)

// newReport returns a report that describes the machine and the programs, and has no results yet.
func newReport(ctx context.Context, c *Config) *Report {
	r := &Report{
		When: time.Now().UTC(), Machine: fmt.Sprintf("%s/%s, %d CPUs", runtime.GOOS, runtime.GOARCH, runtime.NumCPU()),
		Go: runtime.Version(), Commit: outputOf(ctx, "git", "rev-parse", "--short", "HEAD"),
		Nodes: c.Nodes, Duration: c.Duration.String(), Rounds: c.Rounds,
	}
	cpuinfo, _ := os.ReadFile("/proc/cpuinfo") // Only Linux has this file.
	if model := processorModel.FindSubmatch(cpuinfo); model != nil {
		r.Machine += fmt.Sprintf(" (%s)", model[1])
	}
	if c.Redis != "" {
		version := outputOf(ctx, c.Redis, "--version")
		name, _, _ := strings.Cut(version, " ") // Redis or Valkey
		r.Others = append(r.Others, name+" "+versionNumber.FindString(version))
	}
	if info, err := buildinfo.ReadFile(c.Gubernator); err == nil {
		r.Others = append(r.Others, "Gubernator "+versionNumber.FindString(info.Main.Version))
	}
	if info, err := buildinfo.ReadFile(c.Ratelimit); err == nil {
		r.Others = append(r.Others, "envoyproxy/ratelimit "+info.Main.Version[strings.LastIndex(info.Main.Version, "-")+1:])
	}
	if c.Etcd != "" {
		r.Others = append(r.Others, "etcd "+versionNumber.FindString(outputOf(ctx, c.Etcd, "--version")))
	}
	return r
}

// outputOf returns what a program prints, or "unknown" if it fails.
func outputOf(ctx context.Context, program string, args ...string) string {
	out, err := exec.CommandContext(ctx, program, args...).Output()
	if err != nil {
		return "unknown"
	}
	return strings.TrimSpace(string(out))
}

// WriteTable prints the report for people.
func (r *Report) WriteTable(w io.Writer) error {
	fmt.Fprintf(w, "%s, %s, %d nodes, clients on the same machine, every grant replicated and synced\n\n", r.Machine, r.Go, r.Nodes)
	t := tabwriter.NewWriter(w, 0, 0, 2, ' ', 0)
	fmt.Fprintln(t, "measurement\tresult\tunit\tp50 ms\tp99 ms\tserver CPU us\tnote")
	for _, row := range r.Rows {
		fmt.Fprintf(t, "%s\t%.0f\t%s\t%.2f\t%.1f\t%.1f\t%s\n", row.Name, row.Value, row.Unit, row.P50, row.P99, row.CPU, row.Note)
	}
	if len(r.Ratios) > 0 {
		fmt.Fprintln(t, "\nratio\tmedian\trange of the rounds\ttarget")
	}
	for _, ratio := range r.Ratios {
		fmt.Fprintf(t, "%s\t%.2f\t%.2f to %.2f\t%s\n", ratio.Name, ratio.Value, ratio.Min, ratio.Max, ratio.Target)
	}
	if len(r.Skipped) > 0 {
		fmt.Fprintln(t)
	}
	for _, s := range slices.Compact(slices.Sorted(slices.Values(r.Skipped))) {
		fmt.Fprintf(t, "skipped %s\n", s)
	}
	return t.Flush()
}

// WriteJSON prints the report for programs.
func (r *Report) WriteJSON(w io.Writer) error {
	e := json.NewEncoder(w)
	e.SetIndent("", "  ")
	return e.Encode(r)
}
