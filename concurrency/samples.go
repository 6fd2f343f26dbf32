package concurrency

import "math"

// Samples summarizes the requests that have finished during some period. Summaries can be merged
// without loss, so an estimator learns the same from them however they are divided into reports.
// The zero value has no requests.
type Samples struct {
	// Latencies describes the requests that were not dropped.
	Latencies
	// Work is the sum of those latencies, in ms, each multiplied by the units of the limit that its
	// request occupied. Work divided by the length of the period is the average load (Little's law).
	Work float64
	// Dropped is the number of requests that failed in a way that indicates overload.
	Dropped float64
	// Age is how many ms ago the first of the requests finished.
	Age Millis
}

// Latencies has the number of some latencies, their sum in ms, and the sum of their squares.
type Latencies struct{ Count, Sum, Squares float64 }

// maxSum bounds each sum in valid Samples. It is far above what requests can produce, and so far
// below the range of a double that the estimator's arithmetic cannot overflow.
const maxSum = 1e30

// Add adds a request that occupied the given units of the limit for latency ms.
func (s *Samples) Add(latency float64, units int64, dropped bool) {
	if dropped {
		s.Dropped++
		return
	}
	s.Count, s.Sum, s.Squares = s.Count+1, s.Sum+latency, s.Squares+float64(latency*latency)
	s.Work += float64(latency * float64(units))
}

// Merge adds the requests of t. If s and t are valid, so is the result.
func (s *Samples) Merge(t Samples) {
	s.Latencies = s.plus(t.Latencies)
	s.Work, s.Dropped, s.Age = min(s.Work+t.Work, maxSum), min(s.Dropped+t.Dropped, maxSum), max(s.Age, t.Age)
}

// IsEmpty reports whether no request has finished.
func (s *Samples) IsEmpty() bool { return s.Count+s.Dropped == 0 }

// IsValid reports whether all numbers are in range. Only valid Samples may be passed to a Limiter.
func (s *Samples) IsValid() bool {
	return s.isValid() && isSum(s.Work) && isCount(s.Dropped) && s.Age >= 0 && s.Age <= math.MaxInt32
}

func isSum(x float64) bool   { return x >= 0 && x <= maxSum && !math.Signbit(x) }
func isCount(x float64) bool { return isSum(x) && (x == 0 || x >= 1) }

func (a Latencies) isValid() bool { return isCount(a.Count) && isSum(a.Sum) && isSum(a.Squares) }

func (a Latencies) plus(b Latencies) Latencies {
	return Latencies{min(a.Count+b.Count, maxSum), min(a.Sum+b.Sum, maxSum), min(a.Squares+b.Squares, maxSum)}
}

// mean returns the mean latency in ms. It is at least 1, because the cluster clock cannot measure
// shorter latencies, and because scheduling alone makes them vary by more than any tolerance.
func (a Latencies) mean() float64 { return min(max(1, a.Sum/max(1, a.Count)), math.MaxInt32) }

// spread returns the variance of the latencies divided by the square of their mean.
func (a Latencies) spread() float64 {
	n, mean := max(1, a.Count), a.mean()
	return max(0, a.Squares/n/float64(mean*mean)-1)
}

// relativeError returns the standard error of the mean as a fraction of the mean. A few latencies
// can be alike by chance, so it assumes a spread of at least minSpread, and adds a term that
// matters only while Count is small.
func (a Latencies) relativeError(minSpread float64) float64 {
	n := max(1, a.Count)
	return math.Sqrt((max(a.spread(), minSpread) + 4/n) / n)
}

// atMost returns latencies that have the same mean and spread, and a count of at most n.
func (a Latencies) atMost(n float64) Latencies {
	if a.Count <= n {
		return a
	}
	return Latencies{n, float64(a.Sum / a.Count * n), float64(a.Squares / a.Count * n)}
}
