package membership

import (
	"log/slog"
	"sync"
	"time"

	"github.com/hashicorp/raft"

	"github.com/tkcoord/tkcoord/transport/stream"
)

// A contact knows which followers do not answer this node's heartbeats, and
// since when. Raft tells only observers. The filter of the observer notes it
// here and lets nothing through, so no observation is lost in a full channel.
//
// It also logs when a peer stops answering, when it is back, and every sayAgain
// in between. Raft itself would log each attempt.
type contact struct {
	log *slog.Logger

	mu   sync.Mutex // guards lost
	lost map[raft.ServerID]silence
}

// A silence is a follower that does not answer.
type silence struct {
	since time.Time // last contact
	told  time.Time // when the newest heartbeat failed
	said  time.Time // when the log heard of it; zero if not yet
}

const (
	// sayAfter is how long a peer must be silent before the log hears of it.
	sayAfter = time.Second
	// sayAgain is when it hears of it once more.
	sayAgain = 10 * time.Minute
)

// silenceHolds is how long a failed heartbeat counts. Raft sends the next within
// a heartbeat timeout, and waits for its answer at most stream.RPCTimeout. One that
// fails long after its server was removed and added again is the last of its
// kind, and raft tells of no success after it.
const silenceHolds = 3 * stream.RPCTimeout

func newContact(log *slog.Logger) *contact {
	return &contact{log: log, lost: map[raft.ServerID]silence{}}
}

// observe is a raft.FilterFn. Raft calls it from several goroutines.
func (c *contact) observe(o *raft.Observation) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	switch d := o.Data.(type) {
	case raft.FailedHeartbeatObservation:
		s, ok := c.lost[d.PeerID]
		if !ok || s.over() {
			s.since = d.LastContact
		}
		s.told = time.Now()
		if away := s.told.Sub(s.since); away >= sayAfter && s.told.Sub(s.said) >= sayAgain {
			s.said = s.told
			c.log.Warn("peer does not answer", "peer", string(d.PeerID), "for", away.Round(100*time.Millisecond).String())
		}
		c.lost[d.PeerID] = s
	case raft.ResumedHeartbeatObservation:
		if s := c.lost[d.PeerID]; !s.said.IsZero() {
			c.log.Info("peer answers again", "peer", string(d.PeerID), "after", time.Since(s.since).Round(100*time.Millisecond).String())
		}
		delete(c.lost, d.PeerID)
	case raft.PeerObservation: // removed, or added anew
		delete(c.lost, d.Peer.ID)
	}
	return false
}

func (s silence) over() bool { return time.Since(s.told) > silenceHolds }

// lostFor returns how long a server has not answered, 0 if it does.
func (c *contact) lostFor(id raft.ServerID) time.Duration {
	c.mu.Lock()
	defer c.mu.Unlock()
	if s, ok := c.lost[id]; ok && !s.over() {
		return max(time.Since(s.since), 1)
	}
	return 0
}
