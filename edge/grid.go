package edge

import (
	"sync/atomic"

	"github.com/tkcoord/tkcoord/clock"
)

// A grid finds instants on which all edges of a cluster agree, within a few ms. Exchanges that
// go at the same instant share an entry of the log, without waiting for it at the leader. No
// deadline depends on it. Safe for concurrent use.
type grid struct {
	ahead atomic.Int64 // how much more the cluster clock shows than the edge's own, in ns
}

// heard takes the cluster clock from an answer that arrived at now. A slow answer makes that clock
// look late, so the fastest ones count.
func (g *grid) heard(cluster clock.Millis, now clock.Nanos) {
	ahead, before := int64(clock.Nanos(cluster)*clock.NanosPerMilli-now), g.ahead.Load()
	if late := before - ahead; late > 0 && late < int64(1000*clock.NanosPerMilli) {
		ahead = before - late/16
	}
	g.ahead.Store(ahead)
}

// before returns the last reading up to at when the cluster clock shows a multiple of step.
func (g *grid) before(at, step clock.Nanos) clock.Nanos {
	return at - clock.Nanos(uint64(int64(at)+g.ahead.Load())%uint64(step))
}
