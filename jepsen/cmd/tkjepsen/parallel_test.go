package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"regexp"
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
	fmt.Fprint(out, "began\nand ")
	select {
	case <-time.After(s.Time):
		fmt.Fprintln(out, "ended")
		return outcome{passed: s.Name != "b", summary: s.Name}, nil
	case <-ctx.Done():
		fmt.Fprintln(out, "was canceled")
		return outcome{}, ctx.Err()
	}
}

func TestScenariosRunInParallel(t *testing.T) {
	for parallel, wantTime := range map[int]time.Duration{1: 55 * time.Second, 2: 30 * time.Second, 8: 25 * time.Second} {
		synctest.Test(t, func(t *testing.T) {
			began := time.Now()
			got, err := runScenarios(t.Context(), io.Discard, waitingScenarios, parallel, waitForScenario)
			if want := []outcome{{true, "a"}, {false, "b"}, {true, "c"}, {true, "d"}}; err != nil || !slices.Equal(got, want) {
				t.Errorf("with %d at once, the outcomes are %v, %v; want %v", parallel, got, err, want)
			}
			if took := time.Since(began); took != wantTime {
				t.Errorf("with %d at once, the scenarios took %v, want %v", parallel, took, wantTime)
			}
		})
	}
}

func TestScenariosKnowWhetherTheyShareTheMachine(t *testing.T) {
	scenarios := []run.Scenario{{Name: "a", Workload: "hot"}, {Name: "b", Workload: "regions"}}
	for _, parallel := range []int{1, 2} {
		check := func(_ context.Context, _ io.Writer, s run.Scenario) (outcome, error) {
			if want := parallel > 1 && s.Name == "a"; s.SharesMachine != want {
				t.Errorf("with %d at once, SharesMachine of %s is %v, want %v", parallel, s.Name, s.SharesMachine, want)
			}
			return outcome{}, nil
		}
		if _, err := runScenarios(t.Context(), io.Discard, scenarios, parallel, check); err != nil {
			t.Error(err)
		}
	}
}

func TestHeavyScenariosRunAlone(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		scenarios := []run.Scenario{
			{Name: "w", Workload: "hot", Time: time.Second}, {Name: "x", Workload: "regions", Time: 10 * time.Second},
			{Name: "y", Workload: "homes", Time: 20 * time.Second}, {Name: "z", Workload: "hot", Time: 5 * time.Second},
			{Name: "all", Workload: "all-kinds", Time: 40 * time.Second},
		}
		began := time.Now()
		got, err := runScenarios(t.Context(), io.Discard, scenarios, 2, waitForScenario)
		if want := []outcome{{true, "w"}, {true, "x"}, {true, "y"}, {true, "z"}, {true, "all"}}; err != nil || !slices.Equal(got, want) {
			t.Errorf("the outcomes are %v, %v; want %v", got, err, want)
		}
		if took, want := time.Since(began), 75*time.Second; took != want {
			t.Errorf("the scenarios took %v, want %v", took, want)
		}
	})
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
		// Each line is whole and names its scenario. Scenarios c and d do not begin.
		got := strings.Split(strings.TrimSpace(regexp.MustCompile(" +").ReplaceAllString(out.String(), " ")), "\n")
		slices.Sort(got)
		if want := []string{"a | and was canceled", "a | began", "b | and ended", "b | began"}; !slices.Equal(got, want) {
			t.Errorf("got the lines %q, want %q", got, want)
		}
	})
}
