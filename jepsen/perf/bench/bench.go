// Package bench benchmarks a cluster of real node processes. It measures the throughput of grants,
// exchanges and ThrottleKit checks, the admissions of edges, concurrency limits, the cost of many
// lease holders, the latency during snapshots and digests of a large state, failover times,
// spurious elections on a busy machine, the processor time of an idle cluster, the rate of
// decisions under overload, the checks and restarts of a standalone node, the checks at an edge
// process, and what a check costs a caller in Python or Node.js. If etcd, Gubernator, Redis or
// envoyproxy/ratelimit is installed, it measures them too, for comparison.
//
// Systems that are compared take turns within one run, because machines differ and the speed of a
// shared machine changes from minute to minute.
//
// This package is not a stable API.
package bench

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"time"
)

// Config selects the measurements and their durations.
type Config struct {
	Binary   string        // the tkcoord program that runs the nodes
	Dir      string        // scratch; removed by the caller
	Nodes    int           // of each cluster
	Duration time.Duration // of each measurement in each round
	Rounds   int           // of the measurements that are compared; the median counts
	Kills    int           // of the leader
	Holders  int           // known holders in the larger of two measurements
	Only     []string      // names of measurements; empty means those of the performance page
	Etcd     string        // path of the etcd program, "" leaves it out
	// Gubernator is the path of that program, "" leaves it out.
	Gubernator string
	// Redis is the path of redis-server or valkey-server, "" leaves it out.
	Redis string
	// Ratelimit is the path of the server of envoyproxy/ratelimit, "" leaves it out. It needs Redis.
	Ratelimit string
	// Wrk is the path of the HTTP load generator wrk, "" leaves it out.
	Wrk      string
	Progress io.Writer

	// standalone makes the only node of each cluster run with --standalone.
	standalone bool
}

// A Row is one line of the report.
type Row struct {
	Name    string  `json:"name"`
	Value   float64 `json:"value"`
	Unit    string  `json:"unit"`
	P50     float64 `json:"p50_ms,omitempty"`
	P99     float64 `json:"p99_ms,omitempty"`
	CPU     float64 `json:"server_cpu_us_per_op,omitempty"`
	Note    string  `json:"note,omitempty"`
	Samples int     `json:"samples,omitempty"`
	// EdgeCPU is like CPU, but for an edge process. EdgeShare is the share of the checks that it has decided itself, from 0 to 1.
	EdgeCPU   float64 `json:"edge_cpu_us_per_op,omitempty"`
	EdgeShare float64 `json:"edge_share,omitempty"`
}

// A Ratio compares two results of one run. If they were measured in several rounds, Value is the
// median of the ratios within each round, and Min and Max are their range.
type Ratio struct {
	Name  string  `json:"name"`
	Value float64 `json:"value"`
	Min   float64 `json:"min"`
	Max   float64 `json:"max"`
	// Target is empty, or names the target for Value and says whether it was met. A missed target is not an error.
	Target string `json:"target,omitempty"`
}

func (r *Ratio) setTarget(target string, isMet bool) {
	r.Target = target + ": missed"
	if isMet {
		r.Target = target + ": met"
	}
}

// newRatio summarizes the ratios of one or more rounds.
func newRatio(name string, rounds ...float64) Ratio {
	slices.Sort(rounds)
	return Ratio{Name: name, Value: rounds[len(rounds)/2], Min: rounds[0], Max: rounds[len(rounds)-1]}
}

// A Report holds the results of a benchmark run.
type Report struct {
	When     time.Time `json:"when"`
	Machine  string    `json:"machine"`
	Go       string    `json:"go"`
	Commit   string    `json:"commit"`
	Others   []string  `json:"others,omitempty"` // the other programs, with their versions
	Nodes    int       `json:"nodes"`
	Duration string    `json:"duration"`
	Rounds   int       `json:"rounds"`
	Rows     []Row     `json:"rows"`
	Ratios   []Ratio   `json:"ratios,omitempty"`
	// What was asked for and could not be measured, with the reason.
	Skipped []string `json:"skipped,omitempty"`
}

// measurements lists all measurements in the order in which they run. Those with onPage are the
// default, and fill the tables of the performance page.
var measurements = []struct {
	name   string
	onPage bool
	run    func(*Config, context.Context, *Report) error
}{
	{"checks", true, (*Config).strictChecks},
	{"local", true, (*Config).localDecisions},
	{"throughput", true, (*Config).throughput},
	{"failover", true, (*Config).failover},
	{"silent", true, (*Config).silent},
	{"idle", true, (*Config).idle},
	{Clients, false, (*Config).clients},
	{OneNode, false, (*Config).oneNode},
	{EdgeProcess, false, (*Config).edgeProcess},
	{"overload", false, (*Config).overload},
	{"edges", false, (*Config).edges},
	{"gcra", false, (*Config).hotGCRA},
	{"concurrency", false, (*Config).concurrency},
	{"holders", false, (*Config).holders},
	{"freeze", false, (*Config).freeze},
	{"busy", false, (*Config).busy},
}

// Measurements returns the names that Config.Only accepts.
func Measurements() (names []string) {
	for _, m := range measurements {
		names = append(names, m.name)
	}
	return names
}

// Run makes the measurements. With an error, it returns the results that it had until then.
func Run(ctx context.Context, c Config) (*Report, error) {
	r := newReport(ctx, &c)
	for _, m := range measurements {
		selected := slices.Contains(c.Only, m.name) || len(c.Only) == 0 && m.onPage
		if !selected {
			continue
		}
		c.logf("%v: measuring %s", time.Since(r.When).Round(time.Second), m.name)
		if err := m.run(&c, ctx, r); err != nil {
			// An interrupted measurement fails with errors that only follow from the interruption.
			return r, fmt.Errorf("%s: %w", m.name, cmp.Or(ctx.Err(), err))
		}
	}
	return r, nil
}

func (c *Config) logf(format string, args ...any) { fmt.Fprintf(c.Progress, format+"\n", args...) }

// The callers and keys of the measurements.
const (
	grantCallers   = 16
	grantBudgets   = 100
	singleCallers  = 64
	benchPolicy    = "bench"
	fewHolders     = 100
	keysPerCaller  = 1000
	measuredWindow = time.Hour
)

// The reasons for which another program is skipped.
const (
	noEtcd       = "etcd: no etcd program found (Debian's package is etcd-server)"
	noGubernator = "Gubernator: no gubernator program found"
	noRatelimit  = "envoyproxy/ratelimit: it needs --ratelimit, and Redis"
	noWrk        = "wrk: no wrk program found (Debian's package is wrk)"
	noRedis      = "Redis: no redis-server or valkey-server program found (Debian's package is redis-server)"
)

// holders compares the cost of an exchange when few and when many holders of one
// budget are known.
func (c *Config) holders(ctx context.Context, r *Report) error {
	var few, many []sample
	for _, n := range []int{fewHolders, c.Holders} {
		s, err := c.knownHolders(ctx, n)
		if err != nil {
			return fmt.Errorf("%d holders: %w", n, err)
		}
		if n == fewHolders {
			few = s
		} else {
			many = s
		}
	}
	a, b := middle(few), middle(many)
	r.Rows = append(r.Rows,
		a.row(fmt.Sprintf("exchanges, %d holders known", fewHolders), "exchanges/s", 1, "one budget"),
		b.row(fmt.Sprintf("exchanges, %d holders known", c.Holders), "exchanges/s", 1,
			fmt.Sprintf("one budget; cost %.2f times that of %d (server CPU)", b.cpuPerOp()/a.cpuPerOp(), fewHolders)))
	return nil
}

// knownHolders measures exchanges of one budget with n holders, who take turns.
func (c *Config) knownHolders(ctx context.Context, n int) (all []sample, err error) {
	cl, err := startCluster(ctx, c, fmt.Sprintf("holders-%d", n))
	if err != nil {
		return nil, err
	}
	defer cl.stop()
	c.logf("making %d holders of one budget known", n)
	callers, closeAll, err := cl.introduce(ctx, load{callers: singleCallers, budgets: 1, holders: n})
	if err != nil {
		return nil, err
	}
	defer closeAll()
	for range c.Rounds {
		s, err := cl.measure(ctx, callers, c.Duration)
		if err != nil {
			return nil, err
		}
		all = append(all, s)
	}
	return all, nil
}

var errNoSamples = errors.New("nothing was measured")
