package edge

import (
	"sync/atomic"
	"time"

	"github.com/tkcoord/tkcoord/clock"
)

// A clockGrid computes instants on which all edges of a cluster agree to within a few milliseconds.
// Exchanges that are sent at the same instant can share one Raft log entry without lingering at the
// leader. No lease deadline depends on the grid. It is safe for concurrent use.
type clockGrid struct {
	// offset estimates the cluster clock minus the edge's clock, in nanoseconds.
	offset atomic.Int64
}

// observe updates the offset from the cluster time in a response that arrived at now. A slow
// response makes the cluster clock appear to be behind, so the offset rises immediately but falls
// only gradually, unless it drops by a second or more.
func (g *clockGrid) observe(cluster clock.Millis, now clock.Nanos) {
	ahead, before := int64(clock.Nanos(cluster)*clock.NanosPerMilli-now), g.offset.Load()
	if late := before - ahead; late > 0 && late < int64(1000*clock.NanosPerMilli) {
		ahead = before - late/16
	}
	g.offset.Store(ahead)
}

// alignDown returns the latest time on the edge's clock, no later than the argument at, when the
// estimated cluster clock shows a multiple of step.
func (g *clockGrid) alignDown(at, step clock.Nanos) clock.Nanos {
	return at - clock.Nanos(uint64(int64(at)+g.offset.Load())%uint64(step))
}

// clusterTime estimates the cluster clock at the time at on the edge's clock. Before the first response
// it returns this machine's wall clock.
func (g *clockGrid) clusterTime(at clock.Nanos) clock.Millis {
	if offset := g.offset.Load(); offset != 0 {
		return clock.Millis((at + clock.Nanos(offset)) / clock.NanosPerMilli)
	}
	return clock.Millis(time.Now().UnixMilli())
}
