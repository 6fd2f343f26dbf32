package main

import (
	"context"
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
	"github.com/tkcoord/tkcoord/jepsen/bench"
	"github.com/tkcoord/tkcoord/jepsen/host"
)

// runOptions are the flags of the run command.
type runOptions struct {
	cfg        bench.Config
	json       string
	etcd       string
	gubernator string
}

func newRunCommand() *cobra.Command {
	o := runOptions{
		etcd: "auto", gubernator: "auto",
		cfg: bench.Config{Nodes: 3, Duration: 5 * time.Second, Rounds: 3, Kills: 50, Holders: 100_000},
	}
	cmd := &cobra.Command{
		Use:   "run",
		Short: "Measure a cluster of real node processes on this machine",
		Args:  cobra.NoArgs,
		Long: `Starts a cluster of node processes on loopback with data in a temporary
directory, puts load on it and prints a table: budget grants with 100 budgets per
exchange, single-budget exchanges, checks of the public contract one by one, in
batches of 100 keys and of a leased policy, what edges admit for each second that the
nodes compute, what shares of a concurrency limit cost and how fast they move,
exchanges with few and with many known holders, exchanges while
snapshots and digests of a million budgets are taken, the time until something new is
granted after the leader is killed, and how often the leader changes for no reason
while all processors are busy.
Where etcd is installed, as many etcd processes do one durable put per grant, and
where Gubernator is, as many of its processes decide the requests of the edges, in
turns in the same run. Compare the ratios: machines differ.

Every grant is replicated and synced. No other machine is involved.`,
		Example: `  tkbench run
  tkbench run --only grants,exchanges,etcd --duration 10s --json bench.json
  tkbench run --only checks,checkmany,leased
  tkbench run --only edges --gubernator ~/go/bin/gubernator
  tkbench run --only freeze
  tkbench run --only failover --kills 10
  tkbench run --only busy --duration 2m --rounds 1`,
		PreRunE: func(*cobra.Command, []string) error { return o.validate() },
		RunE: func(cmd *cobra.Command, _ []string) error {
			return o.run(cmd.Context(), cmd.OutOrStdout(), cmd.ErrOrStderr())
		},
	}
	f := cmd.Flags()
	f.DurationVar(&o.cfg.Duration, "duration", o.cfg.Duration, "how long each measurement runs in each round")
	f.IntVar(&o.cfg.Rounds, "rounds", o.cfg.Rounds, "`rounds` of the measurements; the median counts")
	f.IntVar(&o.cfg.Nodes, "nodes", o.cfg.Nodes, "`number` of nodes")
	f.IntVar(&o.cfg.Kills, "kills", o.cfg.Kills, "how often the leader is killed")
	f.IntVar(&o.cfg.Holders, "holders", o.cfg.Holders, "known holders in the larger measurement")
	f.StringSliceVar(&o.cfg.Only, "only", nil, "`measurements` to make: "+strings.Join(bench.Measurements, ", "))
	f.StringVar(&o.cfg.Binary, "tkcoord", "", "`path` of the tkcoord program to measure; by default it is built from this repository")
	f.StringVar(&o.etcd, "etcd", o.etcd, "`path` of the etcd program; auto looks for it, off leaves it out")
	f.StringVar(&o.gubernator, "gubernator", o.gubernator, "`path` of the gubernator program; auto looks for it, off leaves it out")
	f.StringVar(&o.json, "json", "", "`file` to write the report to as JSON")
	return cmd
}

func (o *runOptions) validate() error {
	var errs []error
	want := func(ok bool, flag string, value any, text string) {
		if !ok {
			errs = append(errs, fmt.Errorf("--%s: got %v, want %s", flag, value, text))
		}
	}
	c := &o.cfg
	want(c.Duration >= 100*time.Millisecond && c.Duration <= 10*time.Minute, "duration", c.Duration, "100ms to 10m")
	want(c.Rounds >= 1 && c.Rounds <= 100, "rounds", c.Rounds, "1 to 100")
	want(c.Nodes == 1 || c.Nodes == 3 || c.Nodes == 5, "nodes", c.Nodes, "1, 3 or 5")
	want(c.Kills >= 1 && c.Kills <= 1000, "kills", c.Kills, "1 to 1000")
	want(c.Holders > 100 && c.Holders <= 200_000, "holders", c.Holders, "101 to 200000")
	for _, m := range c.Only {
		want(slices.Contains(bench.Measurements, m), "only", m, "some of "+strings.Join(bench.Measurements, ", "))
	}
	return errors.Join(errs...)
}

func (o *runOptions) run(ctx context.Context, stdout, stderr io.Writer) (err error) {
	o.cfg.Etcd, err = findProgram("etcd", o.etcd)
	if err != nil {
		return err
	}
	o.cfg.Gubernator, err = findProgram("gubernator", o.gubernator)
	if err != nil {
		return err
	}
	o.cfg.Dir, err = os.MkdirTemp("", "tkbench-")
	if err != nil {
		return err
	}
	defer func() {
		if err != nil && ctx.Err() == nil {
			err = fmt.Errorf("%w\nthe logs and data of the processes are in %s", err, o.cfg.Dir)
			return
		}
		err = errors.Join(err, os.RemoveAll(o.cfg.Dir))
	}()
	if o.cfg.Binary == "" {
		o.cfg.Binary = filepath.Join(o.cfg.Dir, "tkcoord")
		if err := host.Build(ctx, host.BuildOptions{Package: host.Program, NoFaults: true, Out: o.cfg.Binary}); err != nil {
			return err
		}
	}
	o.cfg.Progress = stderr
	report, err := bench.Run(ctx, o.cfg)
	if err != nil {
		return err
	}
	if o.json != "" {
		f, err := os.Create(o.json)
		if err != nil {
			return err
		}
		if err := errors.Join(report.WriteJSON(f), f.Close()); err != nil {
			return err
		}
	}
	return report.WriteTable(stdout)
}

// findProgram returns the path of a program, "" if it is left out or, with auto, not
// installed.
func findProgram(name, path string) (string, error) {
	switch path {
	case "off":
		return "", nil
	case "auto":
		found, err := exec.LookPath(name)
		if err != nil {
			return "", nil
		}
		return found, nil
	}
	found, err := exec.LookPath(path)
	if err != nil {
		return "", fmt.Errorf("--%s: %w", name, err)
	}
	return found, nil
}
