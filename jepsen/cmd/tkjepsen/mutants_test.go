package main

import (
	"context"
	"errors"
	"io"
	"testing"

	"github.com/tkcoord/tkcoord/jepsen/check"
	"github.com/tkcoord/tkcoord/jepsen/report"
	"github.com/tkcoord/tkcoord/jepsen/run"
)

func TestAMutantRunsWithNewSeedsUntilItIsCaught(t *testing.T) {
	type outcome struct {
		caught bool
		err    error
	}
	caught, missed, aborted := outcome{caught: true}, outcome{}, outcome{err: errNoVerdict}
	for name, outcomes := range map[string][]outcome{
		"caught at once":              {caught},
		"caught after a miss":         {missed, caught},
		"caught after an aborted run": {aborted, caught},
		"never caught":                {missed, aborted, missed},
		"always aborted":              {aborted, aborted, aborted},
		"interrupted":                 {{err: context.Canceled}},
	} {
		t.Run(name, func(t *testing.T) {
			mutant, runs := run.Mutant{Verdicts: []string{"I1 limit"}}, 0
			res, err := runUntilCaught(io.Discard, mutant, func(m run.Mutant) (report.Result, error) {
				runs++
				o := outcomes[m.Scenario.Seed]
				return report.Result{Verdicts: []check.Verdict{{Name: "I1 limit", OK: !o.caught}}}, o.err
			})
			if want := outcomes[len(outcomes)-1]; runs != len(outcomes) || mutant.Caught(res) != want.caught || !errors.Is(err, want.err) {
				t.Errorf("got caught %t and error %v after %d runs, want %+v after %d", mutant.Caught(res), err, runs, want, len(outcomes))
			}
		})
	}
}
