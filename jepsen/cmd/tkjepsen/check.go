package main

import (
	"fmt"
	"io"
	"path/filepath"
	"strings"

	"github.com/spf13/cobra"
	"github.com/tkcoord/tkcoord/jepsen/check"
	"github.com/tkcoord/tkcoord/jepsen/report"
	"github.com/tkcoord/tkcoord/jepsen/run"
)

func newCheckCommand() *cobra.Command {
	return &cobra.Command{
		Use:   "check DIR...",
		Short: "Judge stored runs again and write their reports again",
		Args:  cobra.MinimumNArgs(1),
		RunE: func(cmd *cobra.Command, dirs []string) error {
			failed := 0
			for _, dir := range dirs {
				res, err := run.Check(dir)
				if err != nil {
					return err
				}
				printResult(cmd.OutOrStdout(), res)
				fmt.Fprintf(cmd.OutOrStdout(), "--- %s: %s\n", verdictOf(res), filepath.Join(dir, report.PageFile))
				if !res.OK {
					failed++
				}
			}
			if failed > 0 {
				return errFound
			}
			return nil
		},
	}
}

func verdictOf(r report.Result) string {
	if r.OK {
		return "passed"
	}
	return "FAILED " + strings.Join(r.Failed(), ", ")
}

// shownProblems bounds what is printed of one verdict; the report has more.
const shownProblems = 3

func printResult(w io.Writer, r report.Result) {
	var notExercised []string
	for _, v := range r.Verdicts {
		if v.State() == check.NotExercised {
			notExercised = append(notExercised, v.Name)
			continue
		}
		sign := "ok  "
		if !v.OK {
			sign = "FAIL"
		}
		var stats []string
		for _, s := range v.Stats {
			stats = append(stats, s.Name+" "+s.Value)
		}
		line := strings.Join(stats, "; ")
		if len(line) > 150 {
			line = line[:147] + "..."
		}
		fmt.Fprintf(w, "  %s %-16s %s\n", sign, v.Name, line)
		for i, p := range v.Problems {
			if i == shownProblems {
				fmt.Fprintf(w, "         ... and %d more\n", v.Found-shownProblems)
				break
			}
			fmt.Fprintf(w, "         %s\n", strings.ReplaceAll(p.Text, "\n", "\n         "))
		}
	}
	if len(notExercised) > 0 {
		fmt.Fprintf(w, "  not exercised: %s\n", strings.Join(notExercised, ", "))
	}
	for _, l := range r.Limits {
		fmt.Fprintf(w, "  limit %s: %s: %s\n", l.Name, l.State, l.Detail)
	}
	for _, o := range r.NotJudged {
		fmt.Fprintf(w, "  not judged in %s: %s\n", o.Policy, o.Text)
	}
	if !r.OK {
		fmt.Fprintf(w, "  again: %s\n", r.Command)
	}
}
