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
	"github.com/tkcoord/tkcoord/jepsen/perf/bench"
)

// runOptions are the flags of the run command.
type runOptions struct {
	cfg        bench.Config
	json       string
	out        string
	etcd       string
	gubernator string
	redis      string
	ratelimit  string
	wrk        string
}

func newRunCommand() *cobra.Command {
	o := runOptions{
		etcd: "auto", gubernator: "auto", redis: "auto", ratelimit: "off", wrk: "auto",
		cfg: bench.Config{Nodes: 3, Duration: time.Second, Rounds: 5, Kills: 9, Holders: 100_000},
	}
	cmd := &cobra.Command{
		Use:   "run",
		Short: "Measure a cluster of real node processes on this machine",
		Args:  cobra.NoArgs,
		Long: `Starts clusters of node processes on loopback with data in a temporary
directory, puts load on them and prints a table. By default it makes the
measurements of docs/performance.md, which take about nine minutes:

  checks      strict checks through every API, reservations and busy keys over
              HTTP, beside Gubernator, Redis and envoyproxy/ratelimit; also the
              highest rate at which 99.9 % of Envoy's checks take at most 20 ms
  local       decisions that the SDK makes in its process, beside x/time/rate
  throughput  grants of leases, batches of checks and checks that nodes answer
              from their leases, beside etcd
  failover    the time until the next grant after the leader is killed
  silent      the same after the leader hangs, beside etcd
  idle        the processor time of an idle cluster, beside etcd

These run only if --only names them:

  clients     what a check costs a caller in Python and Node.js, beside limits and
              rate-limiter-flexible; it needs Redis, pip and npm
  one-node    the checks and restarts of a standalone node, beside one Redis that
              syncs each write
  edge-process
              HTTP checks at "tkcoord edge" beside the same checks at a node, and
              whether the edge meets its targets; a missed target is not an error
  overload    decisions at three times the capacity of three throttled nodes
  edges       what edges admit for each CPU second of the nodes, beside Gubernator
  gcra        what a hot gcra key costs the nodes with leases, and without
  concurrency what shares of a concurrency limit cost, and how fast they move
  holders     exchanges with few and with many known holders
  freeze      exchanges during snapshots and digests of a million budgets
  busy        how often the leader changes while all processors are busy

Other programs are measured if they are installed, in turns in the same run.
Compare the ratios: machines differ.

Every grant is replicated and synced. No other machine is involved.`,
		Example: `  tkbench run
  tkbench run --out docs --gubernator ~/go/bin/gubernator --ratelimit ~/go/bin/service_cmd
  tkbench run --only clients --out docs
  tkbench run --only one-node --out docs
  tkbench run --only edge-process --out docs
  tkbench run --only throughput --duration 10s --json bench.json
  tkbench run --only edges,freeze --duration 5s --rounds 3
  tkbench run --only failover --kills 50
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
	f.StringSliceVar(&o.cfg.Only, "only", nil, "`measurements` to make: "+strings.Join(bench.Measurements(), ", "))
	registerProgramFlag(cmd, &o.cfg.Binary)
	f.StringVar(&o.etcd, "etcd", o.etcd, "`path` of the etcd program; auto looks for it, off leaves it out")
	f.StringVar(&o.gubernator, "gubernator", o.gubernator, "`path` of the gubernator program; auto looks for it, off leaves it out")
	f.StringVar(&o.redis, "redis", o.redis, "`path` of redis-server or valkey-server; auto looks for them, off leaves them out")
	f.StringVar(&o.ratelimit, "ratelimit", o.ratelimit, "`path` of the server of envoyproxy/ratelimit; off leaves it out")
	f.StringVar(&o.wrk, "wrk", o.wrk, "`path` of the load generator wrk; auto looks for it, off leaves it out")
	f.StringVar(&o.out, "out", "", "`directory` with performance.md, whose tables are replaced; needs all of the other programs")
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
		want(slices.Contains(bench.Measurements(), m), "only", m, "some of "+strings.Join(bench.Measurements(), ", "))
	}
	want(o.out == "" || len(c.Only) == 0 || o.hasOwnTables(), "only", c.Only,
		"none, or exactly one of "+bench.Clients+", "+bench.OneNode+" and "+bench.EdgeProcess+" with --out")
	return errors.Join(errs...)
}

func (o *runOptions) measuresOnly(name string) bool { return slices.Equal(o.cfg.Only, []string{name}) }

// hasOwnTables reports whether the run makes only a measurement that has its own part of the performance page.
func (o *runOptions) hasOwnTables() bool {
	return o.measuresOnly(bench.Clients) || o.measuresOnly(bench.OneNode) || o.measuresOnly(bench.EdgeProcess)
}

// findOthers locates the programs with which tkcoord is compared.
func (o *runOptions) findOthers() (err error) {
	o.cfg.Etcd, err = findProgram("etcd", o.etcd, "etcd")
	if err != nil {
		return err
	}
	o.cfg.Gubernator, err = findProgram("gubernator", o.gubernator, "gubernator")
	if err != nil {
		return err
	}
	o.cfg.Redis, err = findProgram("redis", o.redis, "redis-server", "valkey-server")
	if err != nil {
		return err
	}
	o.cfg.Ratelimit, err = findProgram("ratelimit", o.ratelimit, "ratelimit")
	if err != nil {
		return err
	}
	o.cfg.Wrk, err = findProgram("wrk", o.wrk, "wrk")
	if err != nil {
		return err
	}
	if o.measuresOnly(bench.EdgeProcess) {
		o.cfg.Redis = "" // Unlike the other measurements with their own tables, this one does not run Redis.
	}
	if o.hasOwnTables() {
		o.cfg.Etcd, o.cfg.Gubernator, o.cfg.Ratelimit = "", "", "" // The report must not name programs that have not run.
		return nil
	}
	if o.out != "" && slices.Contains([]string{o.cfg.Etcd, o.cfg.Gubernator, o.cfg.Redis, o.cfg.Ratelimit, o.cfg.Wrk}, "") {
		return errors.New("--out needs etcd, gubernator, redis-server, wrk and --ratelimit; docs/performance.md says how to install them")
	}
	return nil
}

func (o *runOptions) run(ctx context.Context, stdout, stderr io.Writer) (err error) {
	if err := o.findOthers(); err != nil {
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
	o.cfg.Binary, err = prepareProgram(ctx, o.cfg.Binary, o.cfg.Dir, false)
	if err != nil {
		return err
	}
	if o.measuresOnly(bench.OneNode) || o.measuresOnly(bench.Clients) {
		o.cfg.Nodes = 1 // The report names the number of nodes.
	}
	o.cfg.Progress = stderr
	report, err := bench.Run(ctx, o.cfg)
	if err != nil {
		return err
	}
	return o.write(report, stdout)
}

// write prints the report, and then writes the files that the flags name.
func (o *runOptions) write(report *bench.Report, stdout io.Writer) error {
	if err := report.WriteTable(stdout); err != nil {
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
	if o.out == "" {
		return nil
	}
	page := filepath.Join(o.out, "performance.md")
	switch {
	case o.measuresOnly(bench.Clients):
		return report.UpdateClientTable(page)
	case o.measuresOnly(bench.OneNode):
		return report.UpdateOneNodeTables(page)
	case o.measuresOnly(bench.EdgeProcess):
		return report.UpdateEdgeTables(page)
	}
	return report.UpdatePage(page)
}

// findProgram returns the path of the program that a flag selects, or "" if the flag leaves it out.
// With auto, it returns the first of the given names that is installed, or "" if none is.
func findProgram(flag, path string, names ...string) (string, error) {
	switch path {
	case "off":
		return "", nil
	case "auto":
		for _, name := range names {
			if found, err := exec.LookPath(name); err == nil {
				return found, nil
			}
		}
		return "", nil
	}
	found, err := exec.LookPath(path)
	if err != nil {
		return "", fmt.Errorf("--%s: %w", flag, err)
	}
	return found, nil
}
