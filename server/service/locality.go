package service

import (
	"context"
	"maps"
	"sync"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
)

// Each node of a region counts how many of its requests the region decides itself. The region's leader adds the counts up and sends them
// with its exchanges, and the parent's leader keeps the latest ones. They are only for display, so neither cluster writes them to its log.

const (
	// localityInterval is how often the leader of a region asks its nodes for their counts, and how long it waits for them.
	localityInterval = 2 * time.Second
	// maxLocalityAge is for how long a parent shows the counts of a region that has fallen silent.
	maxLocalityAge = 10 * time.Second
)

// RecentRequests returns how many of its recent requests this node has had decided without the parent.
func (s *Services) RecentRequests() *tkcoordv1.RecentRequests {
	_, recent := s.decider.Locality()
	return &tkcoordv1.RecentRequests{Total: recent.Total, Local: recent.Local}
}

// reportLocality keeps the link to the parent supplied with the counts of the whole region while this node leads it, until ctx ends.
func (s *Services) reportLocality(ctx context.Context) {
	if s.cfg.Parent == nil {
		return
	}
	t := time.NewTicker(localityInterval)
	defer t.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case <-t.C:
		}
		var sum *tkcoordv1.RecentRequests
		if s.node.IsLeading() {
			sum = s.sumRecentRequests(ctx)
		}
		s.cfg.Parent.SetRecentRequests(sum)
	}
}

// sumRecentRequests returns the sum of the counts of all nodes that respond.
func (s *Services) sumRecentRequests(ctx context.Context) *tkcoordv1.RecentRequests {
	ctx, cancel := context.WithTimeout(ctx, localityInterval)
	defer cancel()
	sum := s.RecentRequests()
	for _, res := range askPeers(ctx, s, statsTimeout, tkcoordv1.NewNodeClient, tkcoordv1.NodeClient.Stats) {
		sum.Total += res.GetRecentRequests().GetTotal()
		sum.Local += res.GetRecentRequests().GetLocal()
	}
	return sum
}

// regionLocalities has the counts from the exchanges that this node has executed as the leader. It is safe for concurrent use.
type regionLocalities struct {
	mu       sync.Mutex // guards byRegion
	byRegion map[string]reportedLocality
}

type reportedLocality struct {
	requests   *tkcoordv1.RecentRequests
	receivedAt time.Time
}

func (r reportedLocality) isStale() bool { return time.Since(r.receivedAt) > maxLocalityAge }

// put stores the counts from a successful exchange of a region, unless they are nil.
func (l *regionLocalities) put(region string, requests *tkcoordv1.RecentRequests) {
	if requests == nil {
		return
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.byRegion == nil {
		l.byRegion = make(map[string]reportedLocality)
	}
	maps.DeleteFunc(l.byRegion, func(_ string, r reportedLocality) bool { return r.isStale() })
	l.byRegion[region] = reportedLocality{requests, time.Now()}
}

// get returns the current counts of a region, or nil. The caller must not modify them.
func (l *regionLocalities) get(region string) *tkcoordv1.RecentRequests {
	l.mu.Lock()
	defer l.mu.Unlock()
	if r := l.byRegion[region]; !r.isStale() {
		return r.requests
	}
	return nil
}

// RecentRequestsOf returns the counts that a region has reported to this node as the leader within the last 10 s, or nil. The caller
// must not modify them.
func (s *Services) RecentRequestsOf(region string) *tkcoordv1.RecentRequests {
	return s.localities.get(region)
}
