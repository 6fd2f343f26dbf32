package main

import (
	"context"
	"slices"
	"sync"
	"time"

	"github.com/tkcoord/tkcoord/jepsen/history"
	"github.com/tkcoord/tkcoord/jepsen/host/local"
)

// A lagRecord says when the cluster clock may have been more than maxLag behind the wall clock. An
// election can set the cluster clock back by its whole duration, and the leader corrects that only some
// seconds later. The instants in responses cannot be compared with the wall clock meanwhile.
//
// All times are readings of CLOCK_MONOTONIC in ns. A lagRecord is safe for concurrent use.
type lagRecord struct {
	mu sync.Mutex
	// inTimeAt is the time of the latest measurement that was within maxLag.
	inTimeAt int64
	// isLagging is true if a measurement after inTimeAt has exceeded maxLag.
	isLagging bool
	// lags has the earlier periods of lag, from the good measurement before each to the one after it.
	lags [][2]int64
}

// lagInterval is the time between two measurements. A lag lasts for several seconds.
const lagInterval = 250 * time.Millisecond

// watch measures the lag of the leader's clock until ctx ends.
func (l *lagRecord) watch(ctx context.Context, cluster *local.Cluster) {
	for ctx.Err() == nil {
		for _, n := range cluster.Nodes {
			if status, err := n.Status(ctx); err == nil && status.GetLeader().GetNodeId() == n.Name() {
				l.add(int64(history.Now()), status.WallMs-status.ClockMs)
			}
		}
		time.Sleep(lagInterval)
	}
}

// add records that the cluster clock was lagMs behind the wall clock at the given time.
func (l *lagRecord) add(at, lagMs int64) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if lagMs > maxLag {
		l.isLagging = true
		return
	}
	if l.isLagging {
		l.lags = append(l.lags, [2]int64{l.inTimeAt, at})
	}
	l.inTimeAt, l.isLagging = at, false
}

// mayHaveLagged reports whether the clock has lagged at any time from begin to end, or has not been
// found in time since. It is false if l is nil.
func (l *lagRecord) mayHaveLagged(begin, end int64) bool {
	if l == nil {
		return false
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	return end > l.inTimeAt || slices.ContainsFunc(l.lags, func(lag [2]int64) bool { return begin < lag[1] && end > lag[0] })
}
