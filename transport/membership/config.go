package membership

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/hashicorp/raft"

	"github.com/tkcoord/tkcoord/transport/gossip"
)

// Config determines when servers are added, promoted and removed. Start from DefaultConfig, and set
// ID and the functions.
type Config struct {
	ID raft.ServerID // this node's server id

	// MaxVoters is the maximum number of voters, and must be odd. Three voters tolerate one failure
	// and five tolerate two, but each commit then waits for more disks. Further servers stay
	// non-voters. They replicate the data, and take the place of a voter that is removed.
	MaxVoters int
	// MinServers is the number of servers below which dead servers are not removed automatically,
	// so that only an operator can give up the last copies of the data.
	MinServers int
	// DeadAfter is how long a server must be both absent from gossip and unresponsive to Raft
	// before it is removed. It must be longer than a restart or a pause of a machine.
	DeadAfter time.Duration

	// A non-voter can be promoted after it has been healthy for StableFor. It is healthy if it is
	// present in gossip, has responded within MaxSilence, and lags by at most MaxLag entries.
	// StableFor is short because the cluster may tolerate one failure fewer until the promotion.
	// MaxLag is small because commits may have to wait until a new voter has caught up.
	StableFor  time.Duration
	MaxSilence time.Duration
	MaxLag     uint64

	// RemovedAfter is how long a server that appears to have been removed must be without contact
	// with a leader before it considers itself removed.
	RemovedAfter time.Duration
	// Interval is how often a node checks gossip when no change is signaled, and how often the
	// leader calls Stats for each non-voter, and for each voter that may lack entries.
	Interval time.Duration

	// Stats requests the index and term of the last entry in another server's log.
	Stats func(ctx context.Context, p gossip.Peer) (lastIndex, lastTerm uint64, err error)
	// CanVote asks another server whether it may become a voter now. It returns false if the server
	// does not respond soon, is about to stop, or never votes, and if another server has its address.
	CanVote func(ctx context.Context, p gossip.Peer) bool
	// CheckGrowth returns an error if a cluster with one voter must not add the node p. It must not block.
	CheckGrowth func(p gossip.Peer) error
	// PrepareGrowth is called before a cluster with one voter adds the node p, which it does only if the call succeeds.
	PrepareGrowth func(ctx context.Context, p gossip.Peer) error
	// Elect makes another server start an election immediately.
	Elect func(raft.Server) error
	// Pause holds back new commands until resume is called. It returns when no command is in
	// flight, or with ctx's error. resume is never nil.
	Pause func(ctx context.Context) (resume func(), err error)
	// VoteDelay returns how long a slow disk delays the vote of another server, or 0 if its disk is
	// not slow. isTooLate is true if no election waits for that long. VoteDelay must not block.
	VoteDelay func(raft.ServerID) (d time.Duration, isTooLate bool)
	// Removed returns the servers that an operator is known to have removed under earlier leaders.
	// It may be nil.
	Removed func() []raft.ServerID
	// SaveRemoved persists whether an operator has removed this node, so that the node still knows
	// after a restart. It may be nil.
	SaveRemoved func(removed bool)
}

// DefaultConfig returns settings that suit a local network.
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
		VoteDelay:    func(raft.ServerID) (time.Duration, bool) { return 0, false },

		CheckGrowth:   func(gossip.Peer) error { return nil },
		PrepareGrowth: func(context.Context, gossip.Peer) error { return nil },
	}
}

// Validate returns an error that lists every invalid setting, or nil.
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
	need(c.Stats != nil && c.CanVote != nil && c.Elect != nil && c.Pause != nil, "no way to query servers, to start elections, or to pause")
	return errors.Join(errs...)
}
