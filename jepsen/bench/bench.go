// Package bench benchmarks a cluster of real node processes. It measures the throughput of grants,
// exchanges and ThrottleKit checks, the admissions of edges, concurrency limits, the cost of many
// lease holders, the latency during snapshots and digests of a large state, failover times,
// spurious elections on a busy machine, the processor time of an idle cluster, and the rate of
// decisions under overload. If etcd, Gubernator or Redis is installed, it measures them too, for
// comparison.
//
// Systems that are compared take turns within one run, because machines differ and the speed of a
// shared machine changes from minute to minute.
//
// This package is not a stable API.
package bench

import (
	"context"
	"errors"
	"fmt"
	"io"
	"runtime"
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
	Only     []string      // names of measurements; empty means all
	Etcd     string        // path of the etcd program, "" leaves it out
	// Gubernator is the path of that program, "" leaves it out.
	Gubernator string
	// Redis is the path of redis-server or valkey-server, "" leaves it out.
	Redis string
	// Against is the path of another tkcoord program with which the latency of checks is compared, or "".
	Against  string
	Progress io.Writer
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
}

// A Ratio compares two results of one run. If they were measured in several rounds, Value is the
// median of the ratios within each round, and Min and Max are their range.
type Ratio struct {
	Name  string  `json:"name"`
	Value float64 `json:"value"`
	Min   float64 `json:"min"`
	Max   float64 `json:"max"`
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
	Nodes    int       `json:"nodes"`
	Duration string    `json:"duration"`
	Rows     []Row     `json:"rows"`
	Ratios   []Ratio   `json:"ratios,omitempty"`
	// What was asked for and could not be measured, with the reason.
	Skipped []string `json:"skipped,omitempty"`
}

// Measurements in the order in which they run.
var Measurements = []string{
	"grants", "exchanges", "checkmany", "leased", "etcd", "checks", "http", "reservations", "idle", "overload",
	"edges", "gcra", "guards", "holders", "freeze", "failover", "silent", "busy",
}

// Run makes the measurements. The report is complete as far as it got when an
// error is returned.
func Run(ctx context.Context, c Config) (*Report, error) {
	r := &Report{
		When: time.Now().UTC(), Machine: fmt.Sprintf("%d CPUs, %s/%s", runtime.NumCPU(), runtime.GOOS, runtime.GOARCH),
		Go: runtime.Version(), Nodes: c.Nodes, Duration: c.Duration.String(),
	}
	var err error
	if c.wants("grants") || c.wants("exchanges") || c.wants("etcd") || c.wants("checkmany") || c.wants("leased") {
		err = c.throughput(ctx, r)
	}
	if err == nil && c.wants("checks") {
		err = c.strictChecks(ctx, r)
	}
	if err == nil && c.wants("http") {
		err = c.httpChecks(ctx, r)
	}
	if err == nil && c.wants("reservations") {
		err = c.reservations(ctx, r)
	}
	if err == nil && c.wants("idle") {
		err = c.idle(ctx, r)
	}
	if err == nil && c.wants("overload") {
		err = c.overload(ctx, r)
	}
	if err == nil && c.wants("edges") {
		err = c.edges(ctx, r)
	}
	if err == nil && c.wants("gcra") {
		err = c.hotGCRA(ctx, r)
	}
	if err == nil && c.wants("guards") {
		err = c.guards(ctx, r)
	}
	if err == nil && c.wants("holders") {
		err = c.holders(ctx, r)
	}
	if err == nil && c.wants("freeze") {
		err = c.freeze(ctx, r)
	}
	if err == nil && c.wants("failover") {
		err = c.failover(ctx, r)
	}
	if err == nil && c.wants("silent") {
		err = c.silent(ctx, r)
	}
	if err == nil && c.wants("busy") {
		err = c.busy(ctx, r)
	}
	return r, err
}

func (c *Config) wants(name string) bool {
	if len(c.Only) == 0 {
		return true
	}
	for _, n := range c.Only {
		if n == name {
			return true
		}
	}
	return false
}

func (c *Config) logf(format string, args ...any) { fmt.Fprintf(c.Progress, format+"\n", args...) }

// Callers of the measurements, as the published targets have them.
const (
	grantCallers   = 16
	grantBudgets   = 100
	singleCallers  = 64
	etcdCallers    = 64
	benchPolicy    = "bench"
	fewHolders     = 100
	keysPerCaller  = 1000
	measuredWindow = time.Hour
)

// The reasons for which another program is skipped.
const (
	noEtcd       = "etcd: no etcd program found (Debian's package is etcd-server)"
	noGubernator = "Gubernator: no gubernator program found"
	noRedis      = "Redis: no redis-server or valkey-server program found (Debian's package is redis-server)"
)

// Loads of checks, by the name of the measurement.
var checkings = []struct {
	name string
	checkLoad
	row, unit, note string
}{
	{"checkmany", checkLoad{strictPolicy, batchCallers, keysPerBatch, strictKeys, 1}, "strict checks in batches", "keys/s",
		"gcra, CheckMany of 100 keys, callers at all nodes"},
	{"leased", checkLoad{leasedPolicy, checkCallers, 1, leasedKeys, leasedKeys}, "leased checks", "checks/s",
		"twoTier, 200 keys, batch 10000, callers at all nodes"},
}

// throughput compares grants, exchanges and checks with etcd's puts, round by round. A call with
// many budgets or keys is compared with a transaction of as many puts.
func (c *Config) throughput(ctx context.Context, r *Report) error {
	cl, err := startCluster(ctx, c, "throughput")
	if err != nil {
		return err
	}
	defer cl.stop()
	var etcd *etcdCluster
	if c.wants("etcd") {
		if c.Etcd == "" {
			r.Skipped = append(r.Skipped, noEtcd)
		} else {
			etcd, err = startEtcd(ctx, c)
			if err != nil {
				return err
			} else {
				defer etcd.stop()
			}
		}
	}
	var grants, singles, puts, transactions []sample
	checked := make([][]sample, len(checkings))
	for round := range c.Rounds {
		c.logf("round %d of %d", round+1, c.Rounds)
		if c.wants("grants") {
			s, err := cl.load(ctx, load{callers: grantCallers, budgets: grantBudgets, duration: c.Duration})
			if err != nil {
				return fmt.Errorf("grants: %w", err)
			}
			grants = append(grants, s)
		}
		if c.wants("exchanges") {
			s, err := cl.load(ctx, load{callers: singleCallers, budgets: 1, duration: c.Duration})
			if err != nil {
				return fmt.Errorf("exchanges: %w", err)
			}
			singles = append(singles, s)
		}
		for i, m := range checkings {
			if !c.wants(m.name) {
				continue
			}
			s, err := cl.checks(ctx, m.checkLoad, c.Duration)
			if err != nil {
				return fmt.Errorf("%s: %w", m.name, err)
			}
			checked[i] = append(checked[i], s)
		}
		if etcd != nil {
			s, err := etcd.puts(ctx, etcdCallers, c.Duration)
			if err != nil {
				return fmt.Errorf("etcd: %w", err)
			}
			puts = append(puts, s)
			s, err = etcd.transactions(ctx, grantCallers, grantBudgets, c.Duration)
			if err != nil {
				return fmt.Errorf("etcd: %w", err)
			}
			transactions = append(transactions, s)
		}
	}
	etcdRate := map[int]float64{} // calls per second, by the number of puts in a call
	if len(puts) > 0 {
		one, many := middle(puts), middle(transactions)
		etcdRate[1], etcdRate[grantBudgets] = one.rate(), many.rate()
		r.Rows = append(r.Rows,
			one.row("etcd durable puts", "puts/s", 1, fmt.Sprintf("%d callers, one put per call", etcdCallers)),
			many.row("etcd durable puts in transactions", "puts/s", grantBudgets,
				fmt.Sprintf("%d callers, %d puts per transaction", grantCallers, grantBudgets)))
	}
	if len(grants) > 0 {
		m := middle(grants)
		r.Rows = append(r.Rows, m.row("budget grants", "grants/s", grantBudgets,
			fmt.Sprintf("%d callers, %d budgets per exchange%s", grantCallers, grantBudgets, ratio(m.rate(), etcdRate[grantBudgets]))))
	}
	if len(singles) > 0 {
		m := middle(singles)
		r.Rows = append(r.Rows, m.row("single-budget exchanges", "exchanges/s", 1,
			fmt.Sprintf("%d callers%s", singleCallers, ratio(m.rate(), etcdRate[1]))))
	}
	for i, m := range checkings {
		if len(checked[i]) > 0 {
			s := middle(checked[i])
			r.Rows = append(r.Rows,
				s.row(m.row, m.unit, m.keys, fmt.Sprintf("%d callers, %s%s", m.callers, m.note, ratio(s.rate(), etcdRate[m.keys]))))
		}
	}
	return nil
}

func ratio(rate, put float64) string {
	if put == 0 {
		return ""
	}
	return fmt.Sprintf("; %.1f times etcd", rate/put)
}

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
