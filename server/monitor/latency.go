package monitor

import (
	"math"
	"slices"
)

// latencies is a ring buffer of the most recent latency samples, in ms.
type latencies struct {
	// n counts the recorded samples. To avoid overflow, it is reset to MaxLatencySamples when it
	// reaches twice that value.
	n   int
	buf [MaxLatencySamples]float64
}

func (l *latencies) add(ms float64) {
	l.buf[l.n%MaxLatencySamples] = ms
	l.n++
	if l.n == 2*MaxLatencySamples {
		l.n = MaxLatencySamples
	}
}

// all returns a copy of the samples in no particular order, or nil if there are none.
func (l *latencies) all() []float64 {
	if l.n == 0 {
		return nil
	}
	return slices.Clone(l.buf[:min(l.n, MaxLatencySamples)])
}

// A Latency summarizes N latency samples, in ms.
type Latency struct {
	Avg Number `json:"avgMs"`
	P50 Number `json:"p50Ms"`
	P99 Number `json:"p99Ms"`
	Max Number `json:"maxMs"`
	N   int    `json:"n"`
}

// summarize sorts samples in place and returns their summary, which is zero if there are no
// samples. Percentiles use the nearest-rank method.
func summarize(samples []float64) Latency {
	n := len(samples)
	if n == 0 {
		return Latency{}
	}
	slices.Sort(samples)
	sum := 0.0
	for _, s := range samples {
		sum += s
	}
	return Latency{
		Avg: Number(sum / float64(n)), P50: Number(percentile(samples, 50)), P99: Number(percentile(samples, 99)),
		Max: Number(samples[n-1]), N: n,
	}
}

// percentile returns the p-th percentile of sorted samples, for p in (0, 100].
func percentile(sorted []float64, p float64) float64 {
	return sorted[int(math.Ceil(p*float64(len(sorted))/100))-1]
}
