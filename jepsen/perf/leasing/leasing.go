// Package leasing measures how many requests edges deny although the limit has room for them, how many
// requests wait, and how many messages the edges need. It runs the real SDK and the real state machine
// on virtual time, so the results are the same on every machine. It also generates docs/evaluation.md.
//
// This package is not a stable API.
package leasing

import (
	"context"
	"fmt"
	"runtime"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// A Case describes a policy, its edges and their traffic.
type Case struct {
	Traffic Traffic
	// Strategy is gcra or slidingWindowLog, with Limit for each Window and a burst of Limit. If it
	// is empty, the policy has fixed windows.
	Strategy strategy.Name
	Edges    int
	Limit    int           // Limit is the limit of one key in one window.
	Window   time.Duration // Window must divide 6,000 s.
	// WarmUp is the number of windows that are not measured, and Windows the number that follow.
	WarmUp, Windows int
	RoundTrip       time.Duration // RoundTrip is the mean time from an edge to its cluster and back.
	// Regions is the number of regions, to which the edges are assigned in round-robin order. If it is 0,
	// the edges use the root. Otherwise the policy has a leasing block, unless the Traffic is a population.
	Regions       int
	RootRoundTrip time.Duration // RootRoundTrip is the time from a region to the root and back.
	// Cut is for how long the traffic goes on after the last window, while the links between the regions and
	// the root lose all messages.
	Cut time.Duration
	// Fallback is the limit of the policy's fallback for each Window, or 0 if the policy has none.
	Fallback int
	Seed     uint64
}

func (c Case) String() string { return fmt.Sprintf("%v, %d edges", c.Traffic, c.Edges) }

// A Traffic generates the requests of a Case.
type Traffic interface {
	fmt.Stringer
	// start schedules the requests, or the events that will schedule them.
	start(*simulation)
}

// A Rule determines how many credits an edge requests.
type Rule struct {
	Name string
	// Batch is the fixed size of each lease request, or 0 for the SDK's forecast.
	Batch int64
	// Sizing is that of the policy, which tells the edges.
	Sizing policy.Sizing
	// NoLeases is edge.Config.NoLeases.
	NoLeases bool
}

// These are the rules that the evaluation compares.
var (
	Default   = Rule{Name: "tkcoord"}
	EOQ       = Rule{Name: "eoq", Sizing: policy.EOQ}
	Predicted = Rule{Name: "eoq-predicted", Sizing: policy.PredictiveEOQ}
	NoLeases  = Rule{Name: "no leases", NoLeases: true}
)

// BatchOf returns the rule of a fixed size.
func BatchOf(n int64) Rule { return Rule{Name: fmt.Sprintf("batches of %d", n), Batch: n} }

// Counts are the events in the measured windows of one run.
type Counts struct {
	Requests int
	// Admitted counts the requests that were admitted.
	Admitted int
	// Local counts the requests that an edge decided without a message.
	Local int
	// Waited counts the requests that waited for a recall.
	Waited int
	// Forwarded counts the requests that a region sent on to the root.
	Forwarded int
	// WaitedForRoot counts the requests whose decision took more than half of a Case.RootRoundTrip.
	WaitedForRoot int
	// Messages counts the strict checks, exchanges and recall notices between edges and their cluster.
	// A real edge sends concurrent strict checks in one batch, but each counts as a message here.
	Messages int
	// RootMessages counts the same between the regions and the root.
	RootMessages int
}

// A Result holds the measurements of one Rule in one Case.
type Result struct {
	Counts
	// FalseDenials counts the denied requests that a central limiter would have admitted too, because
	// they fit into what their key had left at the end of their window. Under a Case.Strategy, it is how
	// many more requests a central limiter admits.
	FalseDenials int
	// Used is the admitted cost, as a fraction of the admitted and the falsely denied cost.
	Used float64
	// Over is the most that one key was admitted beyond the limit in one window. It must be 0.
	Over int64
	// InCut counts the requests that arrived during the Case.Cut.
	InCut CutCounts
}

// CutCounts describe what the clients have got during a cut.
type CutCounts struct {
	Requests, Admitted int
	// Users counts the keys that had a request, and RefusedUsers those that had one which was not admitted.
	Users, RefusedUsers int
}

// percent returns n for each 100 requests.
func (r Result) percent(n int) float64 { return percentOf(n, r.Requests) }

func percentOf(part, whole int) float64 { return 100 * float64(part) / float64(max(1, whole)) }

// Run plays one case. It returns an error if the limit was exceeded.
func Run(c Case, r Rule) (Result, error) {
	t, err := newSimulation(c, r)
	if err != nil {
		return Result{}, fmt.Errorf("%v: %w", c, err)
	}
	res := t.run()
	if res.Over > 0 {
		return res, fmt.Errorf("%v, %s: a key was admitted %d beyond its limit", c, r.Name, res.Over)
	}
	return res, nil
}

// A Row is a Case with the results of some rules.
type Row struct {
	Case
	Results map[Rule]Result
}

// compare plays each case with each rule, on all processors.
func compare(ctx context.Context, cases []Case, rules ...Rule) ([]Row, error) {
	rows := make([]Row, len(cases))
	work, ctx := errgroup.WithContext(ctx)
	work.SetLimit(runtime.GOMAXPROCS(0))
	for i, c := range cases {
		rows[i] = Row{c, map[Rule]Result{}}
		work.Go(func() (err error) {
			for _, r := range rules {
				if ctx.Err() != nil {
					return context.Cause(ctx)
				}
				rows[i].Results[r], err = Run(c, r)
				if err != nil {
					return err
				}
			}
			return nil
		})
	}
	return rows, work.Wait()
}

// usualRoundTrip is the time from an edge to its cluster and back, unless a case says otherwise.
const usualRoundTrip = 5 * time.Millisecond

// The grid has a case for each shape, load and number of edges.
var (
	gridLoads = []float64{0.8, 1, 1.5}
	gridEdges = []int{2, 8, 32, 128, 512}
)

// gridCase returns a case with one key that has 10,000 credits for each second.
func gridCase(shape Shape, load float64, edges int) Case {
	return Case{
		Traffic: BusyKey{shape, load}, Edges: edges, Limit: 10_000, Window: time.Second, WarmUp: 2, Windows: 4,
		RoundTrip: usualRoundTrip, Seed: 1,
	}
}

// grid returns the cases for the given shapes and loads, ordered by shape, edges and load.
func grid(shapes []Shape, loads []float64) (all []Case) {
	for _, shape := range shapes {
		for _, edges := range gridEdges {
			for _, load := range loads {
				all = append(all, gridCase(shape, load, edges))
			}
		}
	}
	return all
}

var (
	localEdges   = []int{1, 3, 10, 50}
	localWindows = []time.Duration{time.Second, 10 * time.Second, time.Minute}
)

// localCase returns a case of a new key at 80 % of a limit of 100,000, which edges should decide locally.
func localCase(edges int, window time.Duration) Case {
	return Case{Traffic: BusyKey{Even, 0.8}, Edges: edges, Limit: 100_000, Window: window, Windows: 5, RoundTrip: usualRoundTrip, Seed: 1}
}

func localCases() (all []Case) {
	for _, edges := range localEdges {
		for _, window := range localWindows {
			all = append(all, localCase(edges, window))
		}
	}
	return all
}

// distantCases returns one case of the grid with ever longer round trips.
func distantCases() (all []Case) {
	for _, trip := range []time.Duration{1, 5, 20, 50, 150} {
		c := gridCase(Even, 1.5, 32)
		c.RoundTrip = trip * time.Millisecond
		all = append(all, c)
	}
	return all
}

// publishedCases returns the cases that the authors of ThrottleKit published for their leases: 1,000
// credits for 100 ms, and three times that demand.
func publishedCases() (all []Case) {
	for _, edges := range []int{2, 8, 32, 128, 256, 512} {
		all = append(all, Case{
			Traffic: BusyKey{Even, 3}, Edges: edges, Limit: 1000, Window: 100 * time.Millisecond, WarmUp: 3, Windows: 20,
			RoundTrip: usualRoundTrip, Seed: uint64(42 + edges),
		})
	}
	return all
}
