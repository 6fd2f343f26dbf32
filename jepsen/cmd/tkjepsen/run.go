package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"github.com/tkcoord/tkcoord/internal/testing/testenv"
	"github.com/tkcoord/tkcoord/jepsen/host"
	"github.com/tkcoord/tkcoord/jepsen/mutant"
	"github.com/tkcoord/tkcoord/jepsen/mutant/active"
	"github.com/tkcoord/tkcoord/jepsen/report"
	"github.com/tkcoord/tkcoord/jepsen/run"
)

// runFlags are those of the commands that do runs.
type runFlags struct {
	scenario run.Scenario
	ci       bool
	// only and except select among the standard scenarios, by name.
	only, except []string
	// parallel is the number of standard scenarios that run at once.
	parallel int
	out      string
	tkcoord  string
	keep     bool
	// program is the executable that the flag tkcoord selects.
	program program
}

func newRunCommand() *cobra.Command {
	return newRunCommandWith(&runFlags{scenario: run.DefaultScenario()})
}

// newRunCommandWith returns the command with its flags in f, which has the
// defaults.
func newRunCommandWith(f *runFlags) *cobra.Command {
	c := &cobra.Command{
		Use:   "run",
		Short: "Run a cluster under traffic and faults, and judge what happened",
		Long: `Run starts a cluster of real tkcoord processes, puts traffic on it, injects
faults, heals them, and judges the run by what the clients recorded, by the
committed log and by the nodes' logs. The directory of the run keeps all of it,
with a report in report.html.

Without flags it draws workload, faults and setup from a new seed, which the
report and the last line name. With --ci it runs the standard scenarios
instead, with --untimed and with seed 1 unless --seed is given. Most scenarios need
at most about one core, so --parallel may be the number of cores. Scenarios with
regions or with the workload all-kinds need two, and always run one at a time.

With --policies it tests your own policy file, on a cluster, a --standalone node
or --regions. It sends traffic above and below each limit through the Go SDK, the
HTTP API and tkcoord edge, and judges only what those clients saw. It lists the
settings that it does not judge and the limits that it could not reach, and fails
if it has judged nothing. Without --nemesis it picks faults that suit the clusters.
The traffic goes on for at least 5 s after --time, and for two windows of a fair
share whose period is at most a minute.

A released tkcoord has no hooks for faults of its clocks and log writes. Such
faults are reported as skipped. In a checkout, tkcoord is built with the hooks.

Exit status: 0 if all verdicts are good, 1 if one is not, 2 if a run could not be
done or the only scenario was skipped.`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			return f.run(cmd)
		},
	}
	s := &f.scenario
	c.Flags().BoolVar(&f.ci, "ci", false, "run the standard scenarios")
	c.Flags().StringSliceVar(&f.only, "only", nil, "with --ci, run only the scenarios with these `names`, see tkjepsen list")
	c.Flags().StringSliceVar(&f.except, "except", nil, "with --ci, leave out the scenarios with these `names`")
	c.Flags().IntVar(&f.parallel, "parallel", 1, "with --ci, the `number` of scenarios that may run at once")
	c.Flags().Uint64Var(&s.Seed, "seed", 0, "`seed` of what is drawn; 0 draws one")
	c.Flags().StringVar(&s.Workload, "workload", s.Workload, "`name` of the workload, see tkjepsen list")
	c.Flags().StringSliceVar(&s.Policies, "policies", nil, "`files` with your own policies, to test instead of a workload")
	c.Flags().BoolVar(&s.Standalone, "standalone", false, "with --policies, run one standalone node")
	c.Flags().StringSliceVar(&s.Regions, "regions", nil,
		"with --policies, run regions with these `names`, and a root that spans their sites; each cluster has --nodes nodes")
	c.Flags().StringSliceVar(&s.Nemeses, "nemesis", nil, "`names` of nemeses, taken in turns; a plus sign combines two")
	c.Flags().DurationVar(&s.Time, "time", s.Time, "`duration` of the traffic")
	c.Flags().IntVar(&s.Nodes, "nodes", s.Nodes, "`number` of nodes")
	c.Flags().IntVar(&s.Edges, "edges", s.Edges, "`number` of edges with the SDK")
	c.Flags().Int64Var(&s.DriftPPM, "drift-ppm", s.DriftPPM, "`rate` by which clocks may be off, in millionths")
	c.Flags().DurationVar(&s.InitiatorClock, "initiator-clock", 0,
		"`duration` by which the wall clock of the bootstrapping node is wrong, such as 87600h for ten years")
	c.Flags().BoolVar(&s.Netns, "netns", false, "hosts are network namespaces: needs root, and packets can be mistreated")
	c.Flags().BoolVar(&s.TLS, "tls", false, "secure all connections")
	c.Flags().StringVar(&s.LogStore, "log-store", "", "`store` of the nodes' logs: wal (the default) or boltdb")
	c.Flags().BoolVar(&s.Compact, "compact", false, "most nodes take many snapshots and, unless there are regions, keep little log")
	c.Flags().BoolVar(&s.Untimed, "untimed", false, "do not judge latency and throughput, which depend on the speed of this machine")
	c.Flags().BoolVar(&s.Race, "race", false, "build the programs with the race detector")
	c.Flags().StringVar(&f.out, "out", "", "`directory` for runs (default: a new temporary one)")
	c.Flags().BoolVar(&f.keep, "keep", false, "keep the nodes' data also if the run passes")
	registerProgramFlag(c.Flags(), &f.tkcoord)
	c.Flags().StringVar(&s.Name, "name", "", "`name` of the run and its directory")
	return c
}

func (f *runFlags) run(cmd *cobra.Command) (err error) {
	ctx, out := cmd.Context(), cmd.OutOrStdout()
	f.program, err = findProgram(ctx, f.tkcoord)
	if err != nil {
		return err
	}
	if err := f.program.checkCommit(ownCommit()); err != nil {
		return err
	}
	if f.scenario.Race && f.program.path != "" {
		return fmt.Errorf("--race applies only to a tkcoord that is built from a checkout, not to %s", f.program.path)
	}
	scenarios, err := f.scenarios(cmd)
	if err != nil {
		return err
	}
	scenarios, skipped, err := f.skipUnsupported(ctx, scenarios)
	if err != nil {
		return err
	}
	if len(scenarios) == 0 {
		return errors.New(strings.Join(skipped, "; "))
	}
	if f.out == "" {
		f.out, err = os.MkdirTemp("", "tkjepsen-")
		if err != nil {
			return err
		}
	}
	if removed, err := host.Reap(); err != nil {
		return fmt.Errorf("clean up after earlier runs: %w", err)
	} else if len(removed) > 0 {
		fmt.Fprintf(out, "removed what earlier runs left behind: %s\n", strings.Join(removed, ", "))
	}
	return f.runAll(ctx, out, scenarios, skipped)
}

// runAll runs the scenarios and prints a summary, which includes the lines in skipped.
func (f *runFlags) runAll(ctx context.Context, out io.Writer, scenarios []run.Scenario, skipped []string) error {
	options, err := f.options(ctx, out)
	if err != nil {
		return err
	}
	runOne := func(ctx context.Context, out io.Writer, s run.Scenario) (outcome, error) {
		return f.runScenario(ctx, out, s, options)
	}
	outcomes, err := runScenarios(ctx, out, scenarios, f.parallel, runOne)
	if err != nil {
		return err
	}
	failed := 0
	var summary []string
	for _, o := range outcomes {
		summary = append(summary, o.summary)
		if !o.passed {
			failed++
		}
	}
	if f.ci {
		fmt.Fprintf(out, "\n%s\n", strings.Join(append(summary, skipped...), "\n"))
	}
	fmt.Fprintf(out, "\n%d passed, %d failed, %d skipped\n", len(scenarios)-failed, failed, len(skipped))
	if failed > 0 {
		return errFound
	}
	return nil
}

// skipUnsupported returns the scenarios that can run, and a line with the reason for each of the
// others. With --ci, the faults of a skipped scenario that need no fault hooks run as a scenario with
// another name, so that the original is never reported as passed.
func (f *runFlags) skipUnsupported(ctx context.Context, all []run.Scenario) (supported []run.Scenario, skipped []string, err error) {
	for _, s := range all {
		capability, why := f.program.lacks(ctx, s)
		if why == "" {
			supported = append(supported, s)
			continue
		}
		rest, left := s.Without(capability)
		if len(left) > 0 {
			why = strings.Join(left, ", ") + ": " + why
		}
		skipped = append(skipped, fmt.Sprintf("%s skipped: %s", s.Name, why))
		if err := testenv.ReportMissing(string(capability), why); err != nil {
			return nil, nil, err
		}
		if _, why := f.program.lacks(ctx, rest); f.ci && why == "" && len(rest.Nemeses) > 0 {
			rest.Name += "-rest"
			supported = append(supported, rest)
		}
	}
	return supported, skipped, nil
}

// narrow removes from a drawn scenario the faults that cannot be injected, and names them. If no
// fault would remain, it returns the scenario unchanged, which is then skipped. It also keeps an
// --initiator-clock that the user asked for.
func (f *runFlags) narrow(cmd *cobra.Command, drawn run.Scenario) run.Scenario {
	s := drawn
	for _, c := range drawn.Requires() {
		why := f.program.missing(cmd.Context(), c)
		if why == "" {
			continue
		}
		var left []string
		s, left = s.Without(c)
		fmt.Fprintf(cmd.OutOrStdout(), "skipped: %s: %s\n", strings.Join(left, ", "), why)
	}
	if len(s.Nemeses) == 0 {
		return drawn
	}
	if cmd.Flags().Changed("initiator-clock") {
		s.InitiatorClock = drawn.InitiatorClock
	}
	return s
}

// scenarios are those that the flags ask for.
func (f *runFlags) scenarios(cmd *cobra.Command) ([]run.Scenario, error) {
	if f.ci {
		for _, name := range []string{"policies", "regions", "standalone"} {
			if cmd.Flags().Changed(name) {
				return nil, fmt.Errorf("--%s does not apply to --ci", name)
			}
		}
		if cmd.Flags().Changed("only") && len(f.only) == 0 {
			return nil, errors.New("--only names no scenario; tkjepsen list shows them")
		}
		return f.standardScenarios()
	}
	for _, name := range []string{"only", "except", "parallel"} {
		if cmd.Flags().Changed(name) {
			return nil, fmt.Errorf("--%s applies only to --ci", name)
		}
	}
	if f.scenario.Seed == 0 {
		f.scenario.Seed = uint64(time.Now().UnixNano()) % 1_000_000_000
	}
	s := f.scenario
	if s.Standalone && !cmd.Flags().Changed("nodes") {
		s.Nodes = 1
	}
	if cmd.Flags().Changed("policies") {
		return scenarioForPolicies(cmd, s)
	}
	if !slices.ContainsFunc([]string{"workload", "nemesis", "regions", "standalone"}, cmd.Flags().Changed) {
		mix := run.RandomScenario(s.Seed)
		for _, flag := range []struct {
			name string
			keep func()
		}{
			{"time", func() { mix.Time = s.Time }}, {"nodes", func() { mix.Nodes = s.Nodes }}, {"edges", func() { mix.Edges = s.Edges }},
			{"drift-ppm", func() { mix.DriftPPM = s.DriftPPM }}, {"tls", func() { mix.TLS = s.TLS }},
			{"log-store", func() { mix.LogStore = s.LogStore }},
			{"compact", func() { mix.Compact = s.Compact }},
			{"initiator-clock", func() { mix.InitiatorClock = s.InitiatorClock }},
		} {
			if cmd.Flags().Changed(flag.name) {
				flag.keep()
			}
		}
		if mix.Nodes < 3 && !cmd.Flags().Changed("initiator-clock") {
			mix.InitiatorClock = 0 // two nodes cannot tell whose clock is right
		}
		mix = f.narrow(cmd, mix)
		mix.Netns, mix.Race, mix.Untimed = s.Netns, s.Race, s.Untimed
		s = mix
	}
	if s.Name == "" {
		s.Name = s.Workload
		if len(s.Nemeses) > 0 {
			s.Name += "-" + strings.Join(s.Nemeses, "-")
		}
	}
	return []run.Scenario{s}, s.Validate()
}

// scenarioForPolicies completes s, which tests a user's policies, with the defaults of such a run.
func scenarioForPolicies(cmd *cobra.Command, s run.Scenario) ([]run.Scenario, error) {
	changed := cmd.Flags().Changed
	if len(s.Policies) == 0 || changed("workload") {
		return nil, errors.New("--policies needs a file, and excludes --workload")
	}
	s.Name = cmp.Or(s.Name, "policies")
	if !changed("time") {
		s.Time = run.BlackBoxTime
	}
	if !changed("edges") && len(s.Regions) > 0 {
		s.Edges = 1 // Each cluster has that many.
	}
	if !changed("nemesis") {
		s.Nemeses = s.DefaultNemeses()
	}
	return []run.Scenario{s}, s.Validate()
}

// standardScenarios returns the scenarios of --ci that --only and --except select.
func (f *runFlags) standardScenarios() ([]run.Scenario, error) {
	if f.parallel < 1 {
		return nil, fmt.Errorf("--parallel is %d, and must be at least 1", f.parallel)
	}
	all := run.CI()
	for _, name := range slices.Concat(f.only, f.except) {
		if !slices.ContainsFunc(all, func(s run.Scenario) bool { return s.Name == name }) {
			return nil, fmt.Errorf("there is no standard scenario named %q; tkjepsen list shows them", name)
		}
	}
	var selected []run.Scenario
	for _, s := range all {
		isIncluded := len(f.only) == 0 || slices.Contains(f.only, s.Name)
		if isIncluded && !slices.Contains(f.except, s.Name) {
			s.Seed = cmp.Or(f.scenario.Seed, s.Seed)
			s.Race, s.LogStore = f.scenario.Race, f.scenario.LogStore
			selected = append(selected, s)
		}
	}
	if len(selected) == 0 {
		return nil, errors.New("--except names all selected scenarios, so none is left to run")
	}
	return selected, nil
}

// options prepares the program under test, and returns the options that all runs share. The clients
// are processes of tkjepsen itself.
func (f *runFlags) options(ctx context.Context, out io.Writer) (run.Options, error) {
	self, err := os.Executable()
	if err != nil {
		return run.Options{}, err
	}
	command := "tkjepsen run"
	if f.program.path == "" {
		command = "go run ./jepsen/cmd/tkjepsen run"
	} else if f.tkcoord != "" {
		command += " --tkcoord " + f.program.path
	}
	if active.Name != "" {
		command = mutant.Setting(active.Name) + " " + self + " run --tkcoord " + f.program.path
	}
	p, err := f.program.prepare(ctx, out, f.out, f.scenario.Race)
	return run.Options{
		Node: p.path, NoFaultHooks: p.noHooks, Client: self, Version: p.version, Command: command,
		Mutant: active.Name, KeepData: f.keep,
	}, err
}

// runScenario runs one scenario, and writes its progress and its verdicts to out.
func (f *runFlags) runScenario(ctx context.Context, out io.Writer, s run.Scenario, o run.Options) (outcome, error) {
	began := time.Now()
	fmt.Fprintf(out, "\n=== %s: %s with %s\n", s.Name, s.Subject(), orNone(s.Nemeses))
	o.Dir, o.Progress = filepath.Join(f.out, s.Name), out
	res, err := run.Run(ctx, s, o)
	if err != nil {
		return outcome{}, err
	}
	printResult(out, res)
	line := fmt.Sprintf("%s in %.1fs: %s", verdictOf(res), time.Since(began).Seconds(), filepath.Join(o.Dir, report.PageFile))
	fmt.Fprintf(out, "--- %s\n", line)
	return outcome{passed: res.OK, summary: fmt.Sprintf("%-15s %s", s.Name, line)}, nil
}

func orNone(names []string) string {
	if len(names) == 0 {
		return "no faults"
	}
	return strings.Join(names, ", ")
}
