// Package regions produces the tables in the section "Regions" of docs/evaluation.md, which
// explains them. The root cluster and three regions run as real processes. Their clients and edges
// run in the calling process.
//
// This package is not a stable API.
package regions

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/jepsen/host"
	"github.com/tkcoord/tkcoord/jepsen/perf/plot"
	"github.com/tkcoord/tkcoord/transport"
)

// Options select and configure the measurements.
type Options struct {
	Dir      string   // for what the nodes write
	Binary   string   // tkcoord, with its fault hooks
	Loopback bool     // instead of network namespaces
	Only     []string // of Names; none for all
	Docs     string   // directory of evaluation.md; "" writes to Out only
	Out      io.Writer
}

const page = "evaluation.md"

// Names lists the tables.
func Names() (all []string) {
	for _, e := range experiments {
		all = append(all, e.name)
	}
	return all
}

// Validate reports what is wrong with Only and Docs.
func (o Options) Validate() (err error) {
	for _, name := range o.Only {
		if !slices.Contains(Names(), name) {
			return fmt.Errorf("there is no table %q, want one of %s", name, strings.Join(Names(), ", "))
		}
	}
	if o.Docs != "" {
		_, err = os.Stat(filepath.Join(o.Docs, page))
	}
	return err
}

// start starts a root with the given policy file and regions. The caller must close it.
func (o Options) start(ctx context.Context, policies []byte, regions ...string) (*host.Cluster, error) {
	cfg, node, settings := host.DefaultConfig(), transport.DefaultNodeConfig(), fsm.DefaultSettings()
	cfg.Dir, cfg.RunID, cfg.Binary, cfg.Policies = o.Dir, host.NewRunID(), o.Binary, filepath.Join(o.Dir, "policies.yaml")
	cfg.NoFaultHooks = true
	cfg.Regions, cfg.Heartbeat, cfg.Tick = regions, node.Heartbeat, node.Tick
	cfg.MaxLease, cfg.SessionIdle = time.Duration(settings.MaxLeaseTTL)*ms, time.Duration(settings.SessionIdle)*ms
	if !o.Loopback {
		cfg.Mode = host.Netns
	}
	if err := os.MkdirAll(o.Dir, 0o755); err != nil {
		return nil, err
	}
	if err := os.WriteFile(cfg.Policies, policies, 0o644); err != nil {
		return nil, err
	}
	root, err := host.Open(cfg)
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(ctx, 2*time.Minute)
	defer cancel()
	fmt.Fprintf(o.Out, "starting %d nodes (%s)\n", cfg.Nodes*(1+len(regions)), cfg.Mode)
	if err := root.Start(ctx); err != nil {
		return nil, errors.Join(err, root.Close())
	}
	return root, nil
}

// Run measures, and reports whether a target was missed.
func Run(ctx context.Context, o Options) (missed bool, err error) {
	ctx, cancel := context.WithTimeout(ctx, 15*time.Minute)
	defer cancel()
	root, err := o.start(ctx, policies, "us", "eu", "ap")
	if err != nil {
		return false, err
	}
	defer func() { err = errors.Join(err, root.Close()) }()
	for _, e := range experiments {
		if len(o.Only) > 0 && !slices.Contains(o.Only, e.name) {
			continue
		}
		fmt.Fprintf(o.Out, "\n=== %s\n", e.name)
		t, err := e.measure(ctx, root)
		if err != nil {
			return false, fmt.Errorf("%s: %w", e.name, err)
		}
		fmt.Fprint(o.Out, t)
		missed = missed || len(t.missed) > 0
		if o.Docs != "" {
			if err := t.write(o.Docs); err != nil {
				return false, err
			}
		}
	}
	return missed, nil
}

// A table is the result of one experiment.
type table struct {
	name   string
	rows   []string // the first is the head; cells are divided by " | "
	missed []string
	plot   *plot.Plot // may be nil
}

func (t *table) row(format string, args ...any) {
	t.rows = append(t.rows, fmt.Sprintf(format, args...))
}

// want notes a target that is not met.
func (t *table) want(met bool, format string, args ...any) {
	if !met {
		t.missed = append(t.missed, fmt.Sprintf(format, args...))
	}
}

// point adds a value to each line of the plot.
func (t *table) point(x float64, ys ...float64) {
	t.plot.X = append(t.plot.X, x)
	for i, y := range ys {
		t.plot.Lines[i].Y = append(t.plot.Lines[i].Y, y)
	}
}

// String returns Markdown.
func (t *table) String() (text string) {
	for i, row := range t.rows {
		text += "| " + row + " |\n"
		if i == 0 {
			text += strings.Repeat("|--:", strings.Count(row, "|")+1) + "|\n"
		}
	}
	if len(t.missed) > 0 {
		text += "\n**Missed:** " + strings.Join(t.missed, "; ") + ".\n"
	}
	return text
}

// write puts the table between its marks in the page, and the plot beside it.
func (t *table) write(dir string) error {
	text, err := os.ReadFile(filepath.Join(dir, page))
	if err != nil {
		return err
	}
	begin, end := "<!-- measured: "+t.name+" -->\n", "\n<!-- end -->"
	before, rest, _ := strings.Cut(string(text), begin)
	_, after, ok := strings.Cut(rest, end)
	if !ok {
		return fmt.Errorf("%s has no %q with %q after it", page, begin, end)
	}
	if err := os.WriteFile(filepath.Join(dir, page), []byte(before+begin+"\n"+t.String()+end+after), 0o644); err != nil || t.plot == nil {
		return err
	}
	var svg bytes.Buffer
	_, _ = t.plot.WriteTo(&svg) // a buffer takes all
	return os.WriteFile(filepath.Join(dir, "evaluation-regions-"+t.name+".svg"), svg.Bytes(), 0o644)
}
