package share

// A Demand tracks how many requests a holder would like to have in flight: the peak number that
// were in flight or trying to start, over the current second and the previous one. The holder calls
// Rotate once per second. A share is thus sized for the holder's bursts, without following each of
// them up and down. The zero Demand is that of an idle holder.
type Demand struct{ current, previous int64 }

// Observe records that n requests are in flight, are waiting, or were refused since the last
// report.
func (d *Demand) Observe(n int64) { d.current = max(d.current, n) }

// Rotate starts a new second, in which n requests are already in flight or waiting.
func (d *Demand) Rotate(n int64) { d.current, d.previous = n, d.current }

// Want returns the demand, for Holding.Report.
func (d *Demand) Want() int64 { return max(d.current, d.previous) }
