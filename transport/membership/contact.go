package membership

import (
	"log/slog"
	"sync"
	"time"

	"github.com/hashicorp/raft"

	"github.com/tkcoord/tkcoord/transport/stream"
)

// A contactTracker knows which followers do not answer this node's heartbeats, and
// since when. Raft tells only observers. The filter of the observer notes it
// here and lets nothing through, so no observation is lost in a full channel.
//
// It also logs when a peer stops answering, when it is back, and every logInterval
// in between. Raft itself would log each attempt.
type contactTracker struct {
	log *slog.Logger

	mu      sync.Mutex // guards lost
	outages map[raft.ServerID]outage
}

// A outage is a follower that does not answer.
type outage struct {
	since       time.Time // last contact
	lastFailure time.Time // when the newest heartbeat failed
	loggedAt    time.Time // when the log heard of it; zero if not yet
}

const (
	// logAfter is how long a peer must be silent before the log hears of it.
	logAfter = time.Second
	// logInterval is when it hears of it once more.
	logInterval = 10 * time.Minute
)

// failureTTL is how long a failed heartbeat counts. Raft sends the next within
// a heartbeat timeout, and waits for its answer at most stream.RPCTimeout. One that
// fails long after its server was removed and added again is the last of its
// kind, and raft tells of no success after it.
const failureTTL = 3 * stream.RPCTimeout

func newContactTracker(log *slog.Logger) *contactTracker {
	return &contactTracker{log: log, outages: map[raft.ServerID]outage{}}
}

// observe is a raft.FilterFn. Raft calls it from several goroutines.
func (c *contactTracker) observe(o *raft.Observation) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	switch d := o.Data.(type) {
	case raft.FailedHeartbeatObservation:
		s, ok := c.outages[d.PeerID]
		if !ok || s.isStale() {
			s.since = d.LastContact
		}
		s.lastFailure = time.Now()
		if elapsed := s.lastFailure.Sub(s.since); elapsed >= logAfter && s.lastFailure.Sub(s.loggedAt) >= logInterval {
			s.loggedAt = s.lastFailure
			c.log.Warn("peer does not answer", "peer", string(d.PeerID), "for", elapsed.Round(100*time.Millisecond).String())
		}
		c.outages[d.PeerID] = s
	case raft.ResumedHeartbeatObservation:
		if s := c.outages[d.PeerID]; !s.loggedAt.IsZero() {
			c.log.Info("peer answers again", "peer", string(d.PeerID), "after", time.Since(s.since).Round(100*time.Millisecond).String())
		}
		delete(c.outages, d.PeerID)
	case raft.PeerObservation: // removed, or added anew
		delete(c.outages, d.Peer.ID)
	}
	return false
}

func (s outage) isStale() bool { return time.Since(s.lastFailure) > failureTTL }

// unreachableFor returns how long a server has not answered, 0 if it does.
func (c *contactTracker) unreachableFor(id raft.ServerID) time.Duration {
	c.mu.Lock()
	defer c.mu.Unlock()
	if s, ok := c.outages[id]; ok && !s.isStale() {
		return max(time.Since(s.since), 1)
	}
	return 0
}
