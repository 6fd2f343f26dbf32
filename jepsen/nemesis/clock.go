package nemesis

import (
	"context"
	"errors"
	"fmt"
	"math"
	"math/rand/v2"
	"strings"
	"time"

	"github.com/tkcoord/tkcoord/internal/testing/faulthook"
	"github.com/tkcoord/tkcoord/jepsen/host"
)

// A clockFault is one way in which a clock is wrong. skew sets it in a fault file and
// says what was drawn; the zero value of those fields takes it back.
type clockFault struct {
	name, about string
	skew        func(c *host.Cluster, rng *rand.Rand, f *faulthook.Faults) string
	excuses     []string
}

func clockFaults() []clockFault {
	return []clockFault{
		{"bump", "let wall clocks jump, by milliseconds or by minutes", func(_ *host.Cluster, rng *rand.Rand, f *faulthook.Faults) string {
			f.WallOffsetMS = jump(rng)
			return fmt.Sprintf("%+d ms", f.WallOffsetMS)
		}, []string{clockAhead, clockJumped}},
		{"strobe", "let wall clocks jump to and fro", func(_ *host.Cluster, rng *rand.Rand, f *faulthook.Faults) string {
			f.WallStrobeMS, f.WallStrobePeriodMS = jump(rng), 1+rng.Int64N(1000)
			return fmt.Sprintf("%+d ms each %d ms", f.WallStrobeMS, f.WallStrobePeriodMS)
		}, []string{clockAhead, clockJumped}},
		{"drift", "let both clocks run fast or slow, as far as the cluster was formed to bear",
			func(c *host.Cluster, rng *rand.Rand, f *faulthook.Faults) string {
				f.MonotonicRatePPM = rateWithin(rng, c.Config().DriftPPM)
				f.WallRatePPM = f.MonotonicRatePPM
				return fmt.Sprintf("%+d ppm", f.MonotonicRatePPM)
			}, nil},
		{"backwards", "let wall clocks run backwards", func(_ *host.Cluster, rng *rand.Rand, f *faulthook.Faults) string {
			f.WallRatePPM = -1_000_000 - 1_000 - rng.Int64N(5_000_000)
			return fmt.Sprintf("%.1f times as fast backwards", float64(-1_000_000-f.WallRatePPM)/1_000_000)
		}, []string{clockAhead, clockJumped}},
	}
}

// clockAhead is logged when the voters' wall clocks fall behind the cluster
// clock, which then waits for them.
const clockAhead = "cluster clock is ahead"

// clockJumped is logged when the jumps of a long run add up to more than the cluster clock follows.
const clockJumped = "wall clocks have jumped ahead"

// jump draws a span whose size is as likely to be tens of milliseconds as to be
// minutes: 1.5^6 to 1.5^31 ms, the distribution of jepsen's clock nemesis.
func jump(rng *rand.Rand) int64 {
	size := int64(math.Pow(1.5, 6+25*rng.Float64()))
	if rng.IntN(2) == 0 {
		return -size
	}
	return size
}

// rateWithin draws a rate, one of the extremes every second time: the bounds are
// where the guarantees are tight.
func rateWithin(rng *rand.Rand, bound int64) int64 {
	switch rng.IntN(4) {
	case 0:
		return -bound
	case 1:
		return bound
	default:
		return rng.Int64N(2*bound+1) - bound
	}
}

// clocks are wrong in single processes, through their fault hooks; the machine's own
// clocks are never touched. Edges are lied to as well.
func clocks() []Nemesis {
	var all []Nemesis
	for _, l := range clockFaults() {
		all = append(all, Nemesis{
			Name: "clock-" + l.name, Description: l.about, ExpectedErrors: l.excuses,
			Needs: []host.Capability{host.CanHooks},
			Start: func(ctx context.Context, c *host.Cluster, rng *rand.Rand) (Fault, error) {
				return injectClockFault(ctx, c, rng, l)
			},
		})
	}
	return append(all, Nemesis{
		Name: "clock-step", Description: "let the wall clocks of a majority jump ahead together, so that the cluster clock steps",
		ExpectedErrors: []string{clockAhead, clockJumped},
		Needs:          []host.Capability{host.CanHooks},
		Start:          startStep,
	})
}

// stepTime bounds the wait for a step. Another fault may leave the cluster without a leader.
const stepTime = 8 * time.Second

// startStep sets wall clocks ahead of the cluster clock. That follows after some seconds, so Stop waits for it.
func startStep(ctx context.Context, c *host.Cluster, rng *rand.Rand) (Fault, error) {
	nodes, err := majority().pick(ctx, c, rng)
	if err != nil {
		return Fault{}, err
	}
	ahead := func(ctx context.Context) (most int64) {
		for _, n := range nodes {
			s, _ := n.Status(ctx) // no response is 0
			most = max(most, s.GetClockMs()-time.Now().UnixMilli())
		}
		return most
	}
	by := ahead(ctx) + 2000 + rng.Int64N(58_000)
	f, err := skewClocks(c, rng, clockedNodes(nodes), func(f *faulthook.Faults) string {
		f.WallOffsetMS = by
		return fmt.Sprintf("%+d ms", by)
	})
	if stop, end := f.Stop, time.Now().Add(stepTime); err == nil {
		f.Stop = func(ctx context.Context) error {
			for ahead(ctx) < by-1000 && time.Now().Before(end) && ctx.Err() == nil {
				time.Sleep(100 * time.Millisecond)
			}
			return stop(ctx)
		}
	}
	return f, err
}

// A clockHost host has a fault file.
type clockHost struct {
	name      string
	faultFile *faulthook.File
}

// injectClockFault lies to some nodes and some edges, to each in its own way.
func injectClockFault(ctx context.Context, c *host.Cluster, rng *rand.Rand, l clockFault) (Fault, error) {
	nodes, err := someNodes().pick(ctx, c, rng)
	if err != nil {
		return Fault{}, err
	}
	victims := clockedNodes(nodes)
	if edges, err := someEdges(c, rng); err == nil {
		for _, e := range edges {
			victims = append(victims, clockHost{e.Name(), e.FaultFile})
		}
	}
	return skewClocks(c, rng, victims, func(f *faulthook.Faults) string { return l.skew(c, rng, f) })
}

func clockedNodes(nodes []*host.Node) []clockHost {
	var all []clockHost
	for _, n := range nodes {
		all = append(all, clockHost{n.Name(), n.FaultFile})
	}
	return all
}

// skewClocks sets the clocks of the victims wrong by skew, which says how, for a
// time in which leases end.
func skewClocks(c *host.Cluster, rng *rand.Rand, victims []clockHost, skew func(*faulthook.Faults) string) (Fault, error) {
	f := Fault{Duration: between(rng, c.Config().MaxLease, c.Config().MaxLease*3+time.Second)}
	f.Stop = func(context.Context) error {
		var errs []error
		for _, v := range victims {
			errs = append(errs, v.faultFile.Change(clearSkew))
		}
		return errors.Join(errs...)
	}
	var details []string
	for _, v := range victims {
		if err := v.faultFile.Change(func(s *faulthook.Faults) { details = append(details, v.name+" "+skew(s)) }); err != nil {
			return Fault{}, errors.Join(err, f.Stop(context.Background()))
		}
		f.Targets = append(f.Targets, v.name)
	}
	f.Detail = strings.Join(details, ", ")
	return f, nil
}

// clearSkew takes back every lie about clocks, and nothing else.
func clearSkew(f *faulthook.Faults) {
	f.WallOffsetMS, f.WallRatePPM, f.WallStrobeMS, f.WallStrobePeriodMS, f.MonotonicRatePPM = 0, 0, 0, 0, 0
}
