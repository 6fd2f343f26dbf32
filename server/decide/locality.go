package decide

import (
	"sync"
	"time"

	"github.com/tkcoord/tkcoord/fsm"
)

// Locality counts the requests under the root's policies that a node of a region has received from its clients, or that edges have
// reported to it. Tests are not counted.
type Locality struct {
	// Local is how many of the Total requests the region has decided itself. The others were decided by the parent, or not at all.
	Total, Local int64
}

func (l *Locality) add(more Locality) { l.Total, l.Local = l.Total+more.Total, l.Local+more.Local }

// The recent requests are those of the last localityBuckets intervals of localityBucketWidth, including the current one.
const (
	localityBucketWidth = 5 * time.Second
	localityBuckets     = 12
)

// A localityCounter keeps the Locality of a node. It is safe for concurrent use.
type localityCounter struct {
	mu  sync.Mutex // guards the fields below
	all Locality
	// buckets is a ring. The bucket with the index current began at begunAt.
	buckets [localityBuckets]Locality
	current int
	begunAt time.Time
}

// advance makes the current bucket the one that contains now. c.mu must be held.
func (c *localityCounter) advance(now time.Time) {
	if now.Sub(c.begunAt) >= localityBuckets*localityBucketWidth {
		clear(c.buckets[:])
		c.begunAt = now
	}
	for now.Sub(c.begunAt) >= localityBucketWidth {
		c.current, c.begunAt = (c.current+1)%localityBuckets, c.begunAt.Add(localityBucketWidth)
		c.buckets[c.current] = Locality{}
	}
}

// countInRegion counts q if it has a policy of the root. err is its error before any fail mode was applied.
func (d *Decider) countInRegion(q *request, err error) {
	if q.isDecidedByParent == nil || q.Mode == fsm.ModeTest {
		return
	}
	if isRejected := err != nil && !IsUndecided(err); isRejected {
		return
	}
	one := Locality{Total: 1}
	if err == nil && !q.isDecidedByParent.Load() {
		one.Local = 1
	}
	d.AddLocality(one)
}

// AddLocality counts requests under the root's policies. It is for those that the region's edges have answered by themselves.
func (d *Decider) AddLocality(more Locality) {
	c := &d.locality
	c.mu.Lock()
	defer c.mu.Unlock()
	c.advance(time.Now())
	c.all.add(more)
	c.buckets[c.current].add(more)
}

// Locality returns the counts since the node has started, and those of about the last minute.
func (d *Decider) Locality() (all, recent Locality) {
	c := &d.locality
	c.mu.Lock()
	defer c.mu.Unlock()
	c.advance(time.Now())
	for _, b := range c.buckets {
		recent.add(b)
	}
	return c.all, recent
}
