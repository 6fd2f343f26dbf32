package bench

import (
	"context"
	"fmt"
	"time"
)

// refillPolicies are the same gcra policy with and without leases. The demand stays below its limit.
const refillPolicies = `  hot-leased: { strategy: gcra, limit: 10000, period: 1s, burst: 10000 }
  hot-strict: { strategy: gcra, limit: 10000, period: 1s, burst: 10000, leasing: never }
`

// hotGCRA compares the processor time that the nodes spend on one busy key under gcra, with leases and
// with strict checks.
func (c *Config) hotGCRA(ctx context.Context, r *Report) error {
	cl, err := startCluster(ctx, c, "gcra")
	if err != nil {
		return err
	}
	defer cl.stop()
	hot := [...]demand{
		{name: "a hot gcra key, leased", policy: "hot-leased", edges: 4, keys: 1, rate: 5000, after: 2 * time.Second},
		{name: "a hot gcra key, strict", policy: "hot-strict", edges: 4, keys: 1, rate: 5000, after: time.Second},
	}
	var samples [len(hot)][]sample
	var ratios []float64
	for round := range c.Rounds {
		for i, d := range hot {
			c.logf("round %d of %d: %s", round+1, c.Rounds, d.name)
			s, err := cl.serve(ctx, d, c.Duration)
			if err != nil {
				return fmt.Errorf("%s: %w", d.name, err)
			}
			samples[i] = append(samples[i], s)
		}
		ratios = append(ratios, samples[0][round].cpuPerOp()/samples[1][round].cpuPerOp())
	}
	for i, d := range hot {
		s := median(samples[i], (*sample).cpuPerOp)
		r.Rows = append(r.Rows, s.perCPU(d.name, fmt.Sprintf("%d edges, %.0f admissions/s", d.edges, s.rate())))
	}
	r.Ratios = append(r.Ratios, newRatio("the nodes' processor time for a hot gcra key, leased / strict", ratios...))
	return nil
}
