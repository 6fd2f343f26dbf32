package main

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"sync"

	"github.com/tkcoord/tkcoord/jepsen/run"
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
// outcomes in the order of the scenarios. If parallel is above 1, it holds back the output of each
// scenario until that scenario has ended, so that the outputs do not interleave.
//
// A failed verdict stops nothing. The first error cancels the running scenarios, and is returned
// once they have ended. No further scenario starts after it.
func runScenarios(ctx context.Context, out io.Writer, scenarios []run.Scenario, parallel int, runOne scenarioFunc) ([]outcome, error) {
	if parallel > 1 {
		runOne = withBufferedOutput(runOne)
	}
	outcomes := make([]outcome, len(scenarios))
	group, ctx := errgroup.WithContext(ctx)
	group.SetLimit(parallel)
	for i, s := range scenarios {
		group.Go(func() (err error) {
			if err := ctx.Err(); err != nil {
				return err
			}
			outcomes[i], err = runOne(ctx, out, s)
			return err
		})
	}
	return outcomes, group.Wait()
}

// withBufferedOutput returns a scenarioFunc whose concurrent calls may share one writer. Each call
// announces its scenario at once, and writes the output of runOne when runOne has returned.
func withBufferedOutput(runOne scenarioFunc) scenarioFunc {
	var mu sync.Mutex // guards the shared writer
	return func(ctx context.Context, out io.Writer, s run.Scenario) (outcome, error) {
		write := func(text string) {
			mu.Lock()
			defer mu.Unlock()
			fmt.Fprint(out, text)
		}
		write("started " + s.Name + "\n")
		var buffer bytes.Buffer
		result, err := runOne(ctx, &buffer, s)
		write(buffer.String())
		return result, err
	}
}
