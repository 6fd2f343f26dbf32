package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"github.com/tkcoord/tkcoord/internal/testing/testenv"
	"github.com/tkcoord/tkcoord/jepsen/host"
	"github.com/tkcoord/tkcoord/jepsen/mutant"
	"github.com/tkcoord/tkcoord/jepsen/report"
	"github.com/tkcoord/tkcoord/jepsen/run"
)

// mutantsFlags holds the flags of the mutants command.
type mutantsFlags struct {
	out     string
	verbose bool
	models  bool
}

func newMutantsCommand() *cobra.Command {
	var f mutantsFlags
	c := &cobra.Command{
		Use:   "mutants [NAME...]",
		Short: "Build tkcoord with deliberate bugs, and check that the suite catches them",
		Long: `Mutants builds tkcoord and the suite with deliberate bugs (mutants). It switches on
one at a time, and runs the scenario that must catch it. A mutant that is not caught
shows a gap in the suite, and the command then exits with status 1.

With --models it tests the model checkers and simulations instead of the fault suite.
Without arguments it runs all mutants that the suites must catch.`,
		RunE: func(cmd *cobra.Command, names []string) error {
			if f.models {
				mutants, err := chooseModelMutants(names)
				if err != nil {
					return err
				}
				return f.runModels(cmd.Context(), cmd.OutOrStdout(), mutants)
			}
			mutants, err := chooseMutants(names)
			if err != nil {
				return err
			}
			return f.run(cmd.Context(), cmd.OutOrStdout(), mutants)
		},
	}
	c.Flags().StringVar(&f.out, "out", "", "`directory` for builds and runs (default: a new temporary one)")
	c.Flags().BoolVarP(&f.verbose, "verbose", "v", false, "show what the runs say")
	c.Flags().BoolVar(&f.models, "models", false, "run the mutants of the model checkers and simulations")
	return c
}

// chooseMutants returns the mutants that have the given names, or whose scenarios do, or all of them if there are no names.
func chooseMutants(names []string) ([]run.Mutant, error) {
	all := run.Mutants()
	if len(names) == 0 {
		return all, nil
	}
	var chosen []run.Mutant
	for _, name := range names {
		named := slices.DeleteFunc(slices.Clone(all), func(p run.Mutant) bool { return p.Name != name && p.Scenario.Name != name })
		if len(named) == 0 {
			return nil, fmt.Errorf("unknown mutant %q; see tkjepsen list", name)
		}
		chosen = append(chosen, named...)
	}
	return chosen, nil
}

// maxMutantRuns is how many runs the suite gets to catch a mutant. Some mutants do harm only if a
// fault happens at the right moment.
const maxMutantRuns = 3

// writeOverlay makes f.out an absolute path, writes the overlay with all mutants below it, and returns the overlay's file.
func (f *mutantsFlags) writeOverlay(ctx context.Context) (overlay string, err error) {
	if why := host.MissingCapability(ctx, host.CanBuild); why != "" {
		return "", fmt.Errorf("all mutants are skipped, because they are built from the source: %s", why)
	}
	if f.out == "" {
		f.out, err = os.MkdirTemp("", "tkjepsen-mutants-")
	} else {
		f.out, err = filepath.Abs(f.out)
	}
	if err != nil {
		return "", err
	}
	return mutant.WriteOverlay(ctx, filepath.Join(f.out, "overlay"), mutant.Bugs()...)
}

func (f *mutantsFlags) run(ctx context.Context, out io.Writer, mutants []run.Mutant) error {
	overlay, err := f.writeOverlay(ctx)
	if err != nil {
		return err
	}
	programs, err := run.BuildMutants(ctx, filepath.Join(f.out, "bin"), overlay)
	if err != nil {
		return err
	}
	missed := 0
	for _, p := range mutants {
		if capability, why := (program{}).lacks(ctx, p.Scenario); why != "" {
			fmt.Fprintf(out, "%-14s skipped: %s\n", p.Name, why)
			if err := testenv.ReportMissing(string(capability), why); err != nil {
				return err
			}
			continue
		}
		began := time.Now()
		bug, _ := mutant.Find(p.Name)
		fmt.Fprintf(out, "%-14s %s\n", p.Scenario.Name, bug.About)
		res, err := runUntilCaught(out, p, func(p run.Mutant) (report.Result, error) { return f.runMutant(ctx, out, programs, p) })
		if err != nil {
			return fmt.Errorf("%s: %w", p.Name, err)
		}
		took := time.Since(began).Seconds()
		if !p.Caught(res) {
			missed++
			fmt.Fprintf(out, "%-14s NOT FOUND in %.0fs: %s, want %s to fail\n",
				p.Scenario.Name, took, verdictOf(res), strings.Join(p.Verdicts, " or "))
			continue
		}
		fmt.Fprintf(out, "%-14s found in %.0fs by %s\n", p.Scenario.Name, took, strings.Join(res.Failed(), ", "))
	}
	if missed > 0 {
		fmt.Fprintf(out, "\n%d of %d mutants were not found\n", missed, len(mutants))
		return errFound
	}
	return nil
}

// errNoVerdict means that a scenario ended before it was judged. A mutant can cause that, for example by
// damaging a log so that its node refuses to start.
var errNoVerdict = errors.New("the run ended without a verdict")

// runUntilCaught runs the scenario of a mutant with up to maxMutantRuns seeds, and returns the outcome of the last run.
func runUntilCaught(out io.Writer, p run.Mutant, runOnce func(run.Mutant) (report.Result, error)) (report.Result, error) {
	for name, runs := p.Scenario.Name, 1; ; runs++ {
		res, err := runOnce(p)
		switch {
		case runs == maxMutantRuns:
			return res, err
		case errors.Is(err, errNoVerdict):
			fmt.Fprintf(out, "%-14s not found with seed %d: %v\n", p.Name, p.Scenario.Seed, err)
		case err == nil && !p.Caught(res):
			fmt.Fprintf(out, "%-14s not found with seed %d: %s\n", p.Name, p.Scenario.Seed, verdictOf(res))
		default:
			return res, err
		}
		p.Scenario.Seed++
		p.Scenario.Name = fmt.Sprintf("%s-%d", name, p.Scenario.Seed)
	}
}

// runMutant runs the scenario of a mutant, with the mutant selected in all programs.
func (f *mutantsFlags) runMutant(ctx context.Context, out io.Writer, programs run.Programs, p run.Mutant) (report.Result, error) {
	dir := filepath.Join(f.out, p.Name)
	if err := os.MkdirAll(dir, 0o755); err != nil {
		return report.Result{}, err
	}
	s := p.Scenario
	args := append(s.Flags(), "--name", s.Name, "--tkcoord", programs.Node, "--out", dir)
	cmd := exec.CommandContext(ctx, programs.Client, append([]string{"run"}, args...)...)
	cmd.Env = append(os.Environ(), mutant.Setting(p.Name))
	cmd.Cancel = func() error { return cmd.Process.Signal(os.Interrupt) }
	log, err := os.Create(filepath.Join(dir, s.Name+".log"))
	if err != nil {
		return report.Result{}, err
	}
	defer log.Close()
	cmd.Stdout, cmd.Stderr = log, log
	if f.verbose {
		cmd.Stdout = io.MultiWriter(log, out)
	}
	err = cmd.Run()
	if ctx.Err() != nil {
		return report.Result{}, ctx.Err()
	}
	if exit, ok := errors.AsType[*exec.ExitError](err); ok && exit.ExitCode() == 1 {
		err = nil // a verdict failed: that is what is wanted
	}
	if err != nil {
		return report.Result{}, fmt.Errorf("%w: %w; see %s", errNoVerdict, err, log.Name())
	}
	data, err := os.ReadFile(filepath.Join(dir, s.Name, report.ResultFile))
	if err != nil {
		return report.Result{}, err
	}
	var res report.Result
	return res, json.Unmarshal(data, &res)
}
