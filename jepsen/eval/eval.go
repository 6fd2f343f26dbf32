// Package eval measures what fraction of a shared budget edges manage to use, and how many
// exchanges with the cluster they need for it. It runs the real SDK and the real state machine on
// virtual time, so a simulated minute of many edges takes about a second, and the results are the
// same on every machine. It also generates docs/evaluation.md.
//
// This package is not a stable API.
package eval

import (
	"context"
	"fmt"
	"runtime"
	"time"

	"github.com/tkcoord/tkcoord/policy"
	"golang.org/x/sync/errgroup"
)

// A Case describes one budget and the demand for it.
type Case struct {
	Shape     Shape
	Load      float64 // demand of all edges, as part of the limit
	Edges     int
	Limit     int           // of a window
	Window    time.Duration // its length, a part of 1000 s
	Windows   int           // with the warm-up
	RoundTrip time.Duration // mean time from an edge to the cluster and back
	Seed      uint64
}

// warmUp is how many windows at the begin do not count: edges learn the demand in them.
const warmUp = 3

// A Rule determines how many credits an edge requests.
type Rule struct {
	Name             string
	Batch            int64 // always so many; 0: what it expects to need
	ShrinkWhenScarce bool  // as a node under a federated policy, see private.EdgeHooks
	// Sizing is that of the policy, which tells the edges.
	Sizing policy.Sizing
}

// Rules of the evaluation. Hindsight and Clairvoyant are no rules that an edge could follow.
const (
	Forecast    = "tkcoord"        // the rule of the SDK
	EOQ         = "eoq"            // the learner of the ThrottleKit contract
	Predicted   = "eoq-predicted"  // its predictive variant
	Hindsight   = "best batch"     // for each case that fixed batch with the fewest exchanges that uses 0.99 of the budget
	Clairvoyant = "knows requests" // one exchange for each edge and window with a request that is admitted
)

// batches are the fixed sizes that Hindsight chooses from.
var batches = []int64{1, 2, 5, 10, 20, 50, 100, 200, 500, 1000, 2000}

// enough is the part of a budget that should be used.
const enough = 0.99

// A Result holds the measurements of one Rule in one Case.
type Result struct {
	Used         float64 // of what a central counter would have admitted
	Exchanges    float64 // for each window
	MinExchanges float64 // exchanges that Clairvoyant needs
	Over         int     // the most that was admitted in a window beyond the limit: always 0 or less
}

// Run plays one case.
func Run(c Case, r Rule) (Result, error) {
	t, err := newSimulation(c, r)
	if err != nil {
		return Result{}, fmt.Errorf("%v: %w", c, err)
	}
	t.run(c.Shape.demand(t))
	return t.result(), nil
}

func (c Case) String() string {
	return fmt.Sprintf("%s demand of %v times the limit from %d edges", c.Shape, c.Load, c.Edges)
}

// A Row has the results of all rules for a case.
type Row struct {
	Case
	Results map[string]Result
}

// Grid returns the cases of the evaluation: all shapes, from less demand than there is to three
// times as much, and from 2 to 512 edges. A budget has 10,000 credits for a second.
func Grid() (all []Case) {
	for _, shape := range Shapes {
		for _, load := range []float64{0.8, 1, 1.5, 3} {
			for _, edges := range []int{2, 8, 32, 128, 512} {
				all = append(all, Case{shape, load, edges, 10_000, time.Second, warmUp + 5, 5 * time.Millisecond, 1})
			}
		}
	}
	return all
}

// Distant returns one case of Grid with ever longer ways to the cluster.
func Distant() (all []Case) {
	for _, trip := range []time.Duration{1, 5, 20, 50, 150} {
		all = append(all, Case{Even, 1.5, 32, 10_000, time.Second, warmUp + 5, trip * time.Millisecond, 1})
	}
	return all
}

// Published returns the cases that the authors of ThrottleKit published for their leases: 1000 credits for
// 100 ms, and three times the demand.
func Published() (all []Case) {
	for _, edges := range []int{2, 8, 32, 128, 256, 512} {
		all = append(all, Case{Even, 3, edges, 1000, 100 * time.Millisecond, warmUp + 20, 5 * time.Millisecond, uint64(42 + edges)})
	}
	return all
}

// Compare plays all cases with the SDK's rule, the contract's learner, and fixed batches, on all processors. It calls
// done after each.
func Compare(ctx context.Context, cases []Case, fixed []int64, done func(Row)) ([]Row, error) {
	rows := make([]Row, len(cases))
	work, ctx := errgroup.WithContext(ctx)
	work.SetLimit(runtime.GOMAXPROCS(0))
	said := make(chan struct{}, 1) // one at a time
	for i, c := range cases {
		work.Go(func() error {
			row, err := compare(ctx, c, fixed)
			if err != nil {
				return err
			}
			rows[i] = row
			said <- struct{}{}
			done(row)
			<-said
			return nil
		})
	}
	return rows, work.Wait()
}

func compare(ctx context.Context, c Case, fixed []int64) (Row, error) {
	row := Row{c, map[string]Result{}}
	play := func(r Rule) (Result, error) {
		if err := context.Cause(ctx); err != nil {
			return Result{}, err
		}
		if res, ok := row.Results[r.Name]; ok {
			return res, nil
		}
		res, err := Run(c, r)
		row.Results[r.Name] = res
		return res, err
	}
	ours, err := play(Rule{Name: Forecast})
	if err != nil {
		return row, err
	}
	row.Results[Clairvoyant] = Result{Used: 1, Exchanges: ours.MinExchanges, MinExchanges: ours.MinExchanges}
	for _, r := range []Rule{{Name: EOQ, Sizing: policy.EOQ}, {Name: Predicted, Sizing: policy.PredictiveEOQ}} {
		if _, err := play(r); err != nil {
			return row, err
		}
	}
	for _, b := range fixed {
		if _, err := play(BatchOf(b)); err != nil {
			return row, err
		}
	}
	// The larger a batch, the fewer exchanges there are, and the more credits lie unused at some edge.
	low, high := 0, len(batches) // batches[low] will do, or nothing does
	for high-low > 1 {
		middle := (low + high) / 2
		res, err := play(BatchOf(batches[middle]))
		if err != nil {
			return row, err
		}
		if res.Used >= enough {
			low = middle
		} else {
			high = middle
		}
	}
	best, err := play(BatchOf(batches[low]))
	row.Results[Hindsight] = best
	return row, err
}

// BatchOf returns the rule of a fixed size.
func BatchOf(n int64) Rule { return Rule{Name: fmt.Sprintf("batches of %d", n), Batch: n} }
