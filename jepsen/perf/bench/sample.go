package bench

import (
	"cmp"
	"context"
	"math/rand/v2"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"
)

// A sample is one measurement of a load.
type sample struct {
	ops       int
	took      time.Duration
	latencies []time.Duration
	cpu       time.Duration // of the server processes, unless the measurement says otherwise
	// edgeCPU is the processor time of the edge process that was called, if any, and edgeOps is the number of its own decisions.
	edgeCPU time.Duration
	edgeOps int
}

// closedLoop measures callers that each make their next call as soon as the previous one has
// returned. Every caller makes at least one call. call receives the number of the caller and the
// number of its call, and cpu returns the processor time that the servers have used so far.
func closedLoop(
	ctx context.Context, callers int, d time.Duration, cpu func() time.Duration, call func(ctx context.Context, caller, n int) error,
) (sample, error) {
	return pacedLoop(ctx, callers, 0, d, cpu, call)
}

// pacedLoop is like closedLoop, but the calls of each caller are due at random times, with the mean gap meanGap. A call that
// is due before the previous one has returned waits for that.
func pacedLoop(
	ctx context.Context, callers int, meanGap, d time.Duration, cpu func() time.Duration,
	call func(ctx context.Context, caller, n int) error,
) (sample, error) {
	latencies := make([][]time.Duration, callers)
	begin, cpuBefore := time.Now(), cpu()
	g, ctx := errgroup.WithContext(ctx)
	for caller := range callers {
		g.Go(func() error {
			for due, sent, n := begin, time.Now(), 0; n == 0 || sent.Sub(begin) < d; n++ {
				if meanGap > 0 {
					due = due.Add(time.Duration(rand.ExpFloat64() * float64(meanGap)))
					if due.Sub(begin) >= d {
						break
					}
					time.Sleep(time.Until(due))
					sent = time.Now()
				}
				if err := call(ctx, caller, n); err != nil {
					return err
				}
				now := time.Now()
				latencies[caller], sent = append(latencies[caller], now.Sub(sent)), now
			}
			return nil
		})
	}
	if err := g.Wait(); err != nil {
		return sample{}, err
	}
	s := sample{took: time.Since(begin), cpu: cpu() - cpuBefore, latencies: slices.Concat(latencies...)}
	s.ops = len(s.latencies)
	return s, nil
}

// medianLatency is in milliseconds.
func (s *sample) medianLatency() float64 { return ms(quantile(s.latencies, 0.5)) }

func (s *sample) rate() float64 { return float64(s.ops) / s.took.Seconds() }

// cpuPerOp is in microseconds.
func (s *sample) cpuPerOp() float64 {
	return float64(s.cpu.Microseconds()) / float64(max(1, s.ops))
}

func (s *sample) edgeShare() float64 { return float64(s.edgeOps) / float64(max(1, s.ops)) }

// row reports the sample, with per grants in each operation.
func (s *sample) row(name, unit string, per int, note string) Row {
	return Row{
		Name: name, Value: s.rate() * float64(per), Unit: unit, Note: note, Samples: s.ops,
		P50: s.medianLatency(), P99: ms(quantile(s.latencies, 0.99)),
		CPU: s.cpuPerOp() / float64(per), EdgeCPU: float64(s.edgeCPU.Microseconds()) / float64(max(1, s.ops)), EdgeShare: s.edgeShare(),
	}
}

// middle returns the sample with the median rate.
func middle(s []sample) *sample { return median(s, (*sample).rate) }

// median returns the sample that is in the middle by some number.
func median(s []sample, by func(*sample) float64) *sample {
	s = slices.Clone(s)
	slices.SortFunc(s, func(a, b sample) int { return cmp.Compare(by(&a), by(&b)) })
	return &s[len(s)/2]
}

// quantile returns the nearest-rank quantile of unsorted durations.
func quantile(d []time.Duration, q float64) time.Duration {
	if len(d) == 0 {
		return 0
	}
	d = slices.Clone(d)
	slices.Sort(d)
	return d[min(len(d)-1, int(q*float64(len(d))))]
}

func ms(d time.Duration) float64 { return float64(d.Microseconds()) / 1000 }
