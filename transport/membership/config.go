package membership

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/hashicorp/raft"

	"github.com/tkcoord/tkcoord/transport/gossip"
)

// Config says when servers are added, promoted and removed. Begin
// with DefaultConfig, which lacks ID and the functions.
type Config struct {
	ID raft.ServerID // this node

	// MaxVoters bounds the servers that vote. It is odd. With 3, one may fail,
	// with 5 two, but each commit waits for more disks. A server beyond it stays a
	// non-voter: it has the data, and replaces a voter that is removed.
	MaxVoters int
	// MinServers: a dead server is not removed if fewer than so many would remain.
	// So the last copies of the data are never given up without an operator.
	MinServers int
	// DeadAfter is how long a server must be both absent from gossip and not
	// answering raft before it is removed. It must be longer than a restart or the
	// pause of a machine.
	DeadAfter time.Duration

	// A non-voter may vote after it was healthy for StableFor: it gossips, it
	// answered within MaxSilence, and it lacks at most MaxLag entries. StableFor
	// is short, since the cluster can lose one voter less until then. MaxLag is
	// small, since commits may have to wait until a new voter has caught up.
	StableFor  time.Duration
	MaxSilence time.Duration
	MaxLag     uint64

	// RemovedAfter: a server that is not in its own configuration takes itself for
	// removed once it has heard from no leader for so long.
	RemovedAfter time.Duration
	// Interval is how often a node looks at what gossip shows when gossip does not
	// announce a change, and how often the leader asks servers for Stats.
	Interval time.Duration

	// Stats asks another server for its newest log entry.
	Stats func(ctx context.Context, p gossip.Peer) (lastIndex, lastTerm uint64, err error)
	// Elect has another server call an election at once.
	Elect func(raft.Server) error
	// Pause lets new commands wait until resume is called. It returns when none is
	// under way, or with ctx's error. resume is never nil.
	Pause func(ctx context.Context) (resume func(), err error)
	// Removed returns the servers that earlier leaders removed on purpose, as far as that
	// is known. It may be nil.
	Removed func() []raft.ServerID
	// SaveRemoved stores whether this node was removed on purpose, for its next start. It
	// may be nil.
	SaveRemoved func(removed bool)
}

// DefaultConfig suits a local network.
func DefaultConfig() Config {
	return Config{
		MaxVoters:    5,
		MinServers:   3,
		DeadAfter:    5 * time.Minute,
		StableFor:    time.Second,
		MaxSilence:   2 * time.Second,
		MaxLag:       250,
		RemovedAfter: 5 * time.Second,
		Interval:     250 * time.Millisecond,
	}
}

// Validate reports all problems at once.
func (c Config) Validate() error {
	var errs []error
	need := func(ok bool, format string, args ...any) {
		if !ok {
			errs = append(errs, fmt.Errorf(format, args...))
		}
	}
	need(c.ID != "", "no server id")
	need(c.MaxVoters > 0 && c.MaxVoters%2 == 1, "max voters %d, want an odd number", c.MaxVoters)
	need(c.MinServers >= 0, "min servers %d is negative", c.MinServers)
	need(c.DeadAfter > 0 && c.StableFor > 0 && c.MaxSilence > 0 && c.RemovedAfter > 0 && c.Interval > 0, "durations must be positive")
	need(c.Stats != nil && c.Elect != nil && c.Pause != nil, "no way to ask servers for stats or elections, or to pause")
	return errors.Join(errs...)
}
