package membership

import (
	"log/slog"
	"sync"
	"time"

	"github.com/hashicorp/raft"

	"github.com/tkcoord/tkcoord/transport/stream"
)

// A contactTracker records which followers do not respond to this leader's heartbeats, and since
// when. Raft reports that only to observers. The tracker records each observation in the observer's
// filter function and passes none on, so no observation is lost to a full channel.
//
// The tracker also logs when a peer stops responding, when it responds again, and every logInterval
// in between. Raft itself would log every failed attempt.
type contactTracker struct {
	log *slog.Logger

	mu      sync.Mutex // guards outages
	outages map[raft.ServerID]outage
}

// An outage is a period in which a follower does not respond.
type outage struct {
	since       time.Time // last successful contact
	lastFailure time.Time // when the latest heartbeat failed
	loggedAt    time.Time // when the outage was last logged; zero if it never was
}

const (
	// logAfter is how long an outage must last before it is logged.
	logAfter = time.Second
	// logInterval is how often a continuing outage is logged again.
	logInterval = 10 * time.Minute
)

// failureTTL is how long a failed heartbeat counts as evidence of an outage. In a real outage,
// failures keep arriving: Raft sends the next heartbeat within a heartbeat timeout, and waits at
// most stream.RPCTimeout for the response. But a heartbeat from before a server was removed and
// added again may fail late, and Raft reports no success after such a failure, so the failure has
// to expire.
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
	case raft.PeerObservation: // the peer was removed or added
		delete(c.outages, d.Peer.ID)
	}
	return false
}

func (s outage) isStale() bool { return time.Since(s.lastFailure) > failureTTL }

// unreachableFor returns how long a server has not responded to heartbeats, or 0 if it is
// reachable.
func (c *contactTracker) unreachableFor(id raft.ServerID) time.Duration {
	c.mu.Lock()
	defer c.mu.Unlock()
	if s, ok := c.outages[id]; ok && !s.isStale() {
		return max(time.Since(s.since), 1)
	}
	return 0
}
