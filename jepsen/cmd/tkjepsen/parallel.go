package main

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"sync"

	"github.com/tkcoord/tkcoord/jepsen/run"
	"github.com/tkcoord/tkcoord/jepsen/workload"
	"golang.org/x/sync/errgroup"
)

// An outcome is the result of one scenario.
type outcome struct {
	passed bool
	// summary is the scenario's line in the summary of --ci.
	summary string
}

// A scenarioFunc runs one scenario, and writes its output to out. An error means that the scenario
// could not be run to its end, so that there is no verdict.
type scenarioFunc func(ctx context.Context, out io.Writer, s run.Scenario) (outcome, error)

// runScenarios calls runOne for each scenario, with at most parallel calls at once, and returns the
// outcomes in the order of the scenarios. If parallel is above 1, each line of the output begins with
// the name of its scenario.
//
// The scenarios for which needsWholeMachine is true run last, and one at a time.
//
// A failed verdict stops nothing. The first error cancels the running scenarios, and is returned
// once they have ended. No further scenario starts after it.
func runScenarios(ctx context.Context, out io.Writer, scenarios []run.Scenario, parallel int, runOne scenarioFunc) ([]outcome, error) {
	var outMutex sync.Mutex
	outcomes := make([]outcome, len(scenarios))
	runSome := func(withWholeMachine bool, atOnce int) error {
		group, ctx := errgroup.WithContext(ctx)
		group.SetLimit(atOnce)
		for i, s := range scenarios {
			if needsWholeMachine(s) != withWholeMachine {
				continue
			}
			s.SharesMachine = atOnce > 1
			scenarioOut := out
			if parallel > 1 {
				scenarioOut = &prefixWriter{prefix: fmt.Sprintf("%-17s | ", s.Name), mu: &outMutex, out: out}
			}
			group.Go(func() (err error) {
				if err := ctx.Err(); err != nil {
					return err
				}
				outcomes[i], err = runOne(ctx, scenarioOut, s)
				return err
			})
		}
		return group.Wait()
	}
	if err := runSome(false, parallel); err != nil {
		return nil, err
	}
	if err := runSome(true, 1); err != nil {
		return nil, err
	}
	return outcomes, nil
}

// needsWholeMachine reports whether s can keep two cores of a slow machine busy, so that it and a scenario beside it would fail for
// lack of traffic. That holds for the three clusters of a scenario with regions, and for the traffic to all kinds of limits at once.
func needsWholeMachine(s run.Scenario) bool { return s.HasRegions() || s.Workload == workload.AllKinds }

// A prefixWriter lets concurrent scenarios share one writer. It passes on only whole lines, and puts
// a prefix before each. It is safe for concurrent use.
type prefixWriter struct {
	prefix string
	mu     *sync.Mutex // guards out, which all writers with this mutex share, and unfinished
	out    io.Writer
	// unfinished is the beginning of a line whose end has not been written yet.
	unfinished []byte
}

func (w *prefixWriter) Write(p []byte) (int, error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.unfinished = append(w.unfinished, p...)
	for {
		line, rest, isWhole := bytes.Cut(w.unfinished, []byte("\n"))
		if !isWhole {
			return len(p), nil
		}
		w.unfinished = rest
		if _, err := fmt.Fprintf(w.out, "%s%s\n", w.prefix, line); err != nil {
			return 0, err
		}
	}
}
