package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/jepsen/run"
)

// waitingScenarios end in the order b, c, a, d if two run at once.
var waitingScenarios = []run.Scenario{
	{Name: "a", Time: 25 * time.Second}, {Name: "b", Time: 10 * time.Second},
	{Name: "c", Time: 10 * time.Second}, {Name: "d", Time: 10 * time.Second},
}

// waitForScenario is a scenarioFunc that only waits for the scenario's time. Scenario b fails.
func waitForScenario(ctx context.Context, out io.Writer, s run.Scenario) (outcome, error) {
	fmt.Fprintln(out, s.Name, "begins")
	select {
	case <-time.After(s.Time):
		fmt.Fprintln(out, s.Name, "ends")
		return outcome{passed: s.Name != "b", summary: s.Name}, nil
	case <-ctx.Done():
		fmt.Fprintln(out, s.Name, "is canceled")
		return outcome{}, ctx.Err()
	}
}

func TestScenariosRunInParallel(t *testing.T) {
	for parallel, wantTime := range map[int]time.Duration{1: 55 * time.Second, 2: 30 * time.Second, 8: 25 * time.Second} {
		synctest.Test(t, func(t *testing.T) {
			var out strings.Builder
			began := time.Now()
			got, err := runScenarios(t.Context(), &out, waitingScenarios, parallel, waitForScenario)
			if want := []outcome{{true, "a"}, {false, "b"}, {true, "c"}, {true, "d"}}; err != nil || !slices.Equal(got, want) {
				t.Errorf("with %d at once, the outcomes are %v, %v; want %v", parallel, got, err, want)
			}
			if took := time.Since(began); took != wantTime {
				t.Errorf("with %d at once, the scenarios took %v, want %v", parallel, took, wantTime)
			}
			for _, s := range waitingScenarios {
				if !strings.Contains(out.String(), s.Name+" begins\n"+s.Name+" ends\n") {
					t.Errorf("with %d at once, the output of %s is not in one piece:\n%s", parallel, s.Name, &out)
				}
			}
		})
	}
}

func TestErrorStopsParallelScenarios(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		errDiskFull := errors.New("the disk is full")
		runOne := func(ctx context.Context, out io.Writer, s run.Scenario) (outcome, error) {
			result, err := waitForScenario(ctx, out, s)
			if s.Name == "b" {
				return result, errDiskFull
			}
			return result, err
		}
		var out strings.Builder
		if _, err := runScenarios(t.Context(), &out, waitingScenarios, 2, runOne); !errors.Is(err, errDiskFull) {
			t.Errorf("got the error %v, want %v", err, errDiskFull)
		}
		if !strings.HasSuffix(out.String(), "b begins\nb ends\na begins\na is canceled\n") {
			t.Errorf("want the output of b and of the canceled a, and nothing after them:\n%s", &out)
		}
	})
}
