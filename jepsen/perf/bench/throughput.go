package bench

import (
	"context"
	"fmt"
)

// The rows of the report. Each load of tkcoord that writes has a load of etcd with as many callers,
// and as many writes in each call.
const (
	singleGrants     = "tkcoord, 1 lease in each exchange"
	etcdPuts         = "etcd, 1 put in each call"
	batchedGrants    = "tkcoord, 100 leases in each exchange"
	batchedChecks    = "tkcoord, 100 strict checks in each `CheckMany`"
	etcdTransactions = "etcd, 100 puts in each transaction"
	nodeLeasedChecks = "tkcoord, `Check` from a node's lease"
)

// A workload is one load that throughput measures, with its sample from each round.
type workload struct {
	name    string
	perCall int // keys in each call
	measure func() (sample, error)
	samples []sample
}

// throughput compares grants and checks with etcd's puts, in turns.
func (c *Config) throughput(ctx context.Context, r *Report) error {
	cl, err := startCluster(ctx, c, "throughput")
	if err != nil {
		return err
	}
	defer cl.stop()
	workloads := cl.workloads(ctx, c)
	if c.Etcd == "" {
		r.Skipped = append(r.Skipped, noEtcd)
	} else {
		etcd, err := startEtcd(ctx, c)
		if err != nil {
			return err
		}
		defer etcd.stop()
		workloads = append(workloads, etcd.workloads(ctx, c)...)
	}
	for round := range c.Rounds {
		c.logf("round %d of %d", round+1, c.Rounds)
		for _, w := range workloads {
			s, err := w.measure()
			if err != nil {
				return fmt.Errorf("%s: %w", w.name, err)
			}
			w.samples = append(w.samples, s)
		}
	}
	for _, w := range workloads {
		r.Rows = append(r.Rows, middle(w.samples).row(w.name, "keys/s", w.perCall, ""))
	}
	return nil
}

func (cl *cluster) workloads(ctx context.Context, c *Config) []*workload {
	grants := func(name string, callers, budgets int) *workload {
		l := load{callers: callers, budgets: budgets, duration: c.Duration}
		return &workload{name: name, perCall: budgets, measure: func() (sample, error) { return cl.load(ctx, l) }}
	}
	checks := func(name string, l checkLoad) *workload {
		return &workload{name: name, perCall: l.keys, measure: func() (sample, error) { return cl.checks(ctx, l, c.Duration) }}
	}
	return []*workload{
		grants(singleGrants, singleCallers, 1),
		grants(batchedGrants, grantCallers, grantBudgets),
		checks(batchedChecks, checkLoad{policy: strictPolicy, callers: batchCallers, keys: keysPerBatch, spread: strictKeys, warm: 1}),
		checks(nodeLeasedChecks, checkLoad{policy: leasedPolicy, callers: checkCallers, keys: 1, spread: leasedKeys, warm: leasedKeys}),
	}
}

func (e *etcdCluster) workloads(ctx context.Context, c *Config) []*workload {
	puts := func() (sample, error) { return e.puts(ctx, singleCallers, c.Duration) }
	transactions := func() (sample, error) { return e.transactions(ctx, grantCallers, grantBudgets, c.Duration) }
	return []*workload{
		{name: etcdPuts, perCall: 1, measure: puts},
		{name: etcdTransactions, perCall: grantBudgets, measure: transactions},
	}
}
