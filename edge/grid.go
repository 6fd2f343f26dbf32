package edge

import (
	"sync/atomic"

	"github.com/tkcoord/tkcoord/clock"
)

// A clockGrid finds instants on which all edges of a cluster agree, within a few ms. Exchanges that
// go at the same instant share an entry of the log, without waiting for it at the leader. No
// deadline depends on it. Safe for concurrent use.
type clockGrid struct {
	offset atomic.Int64 // how much more the cluster clock shows than the edge's own, in ns
}

// observe takes the cluster clock from an answer that arrived at now. A slow answer makes that clock
// look late, so the fastest ones count.
func (g *clockGrid) observe(cluster clock.Millis, now clock.Nanos) {
	ahead, before := int64(clock.Nanos(cluster)*clock.NanosPerMilli-now), g.offset.Load()
	if late := before - ahead; late > 0 && late < int64(1000*clock.NanosPerMilli) {
		ahead = before - late/16
	}
	g.offset.Store(ahead)
}

// alignDown returns the last reading up to at when the cluster clock shows a multiple of step.
func (g *clockGrid) alignDown(at, step clock.Nanos) clock.Nanos {
	return at - clock.Nanos(uint64(int64(at)+g.offset.Load())%uint64(step))
}
