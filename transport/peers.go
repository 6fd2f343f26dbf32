package transport

import (
	"context"
	"slices"
	"sync"
	"time"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/transport/gossip"
)

// Peers puts questions to other nodes of the cluster, by their gRPC address.
// Safe for concurrent use.
type Peers interface {
	// Stats returns the newest entries of a node, and what its wall clock shows.
	Stats(ctx context.Context, address string) (PeerStats, error)
	// Digest returns the digest of a node's state at an index, "" if it has none
	// yet.
	Digest(ctx context.Context, address string, index uint64) (string, error)
	// LeaderGone calls Node.LeaderGone of a node.
	LeaderGone(ctx context.Context, address, id string, term uint64, c Candidate) (LeaderGoneReply, error)
	// PrepareBootstrap and StageBootstrap call the methods of Node with these names, see
	// founding.go.
	PrepareBootstrap(ctx context.Context, address string, req PrepareRequest) (Promise, error)
	StageBootstrap(ctx context.Context, address string, entry []byte) error
}

// PeerStats is what a node says about itself.
type PeerStats struct {
	ID                                string
	LastTerm, LastIndex, AppliedIndex uint64
	Wall                              clock.Millis
	NameConflict                      string     // see Gossip.NameConflict
	Newest                            fsm.Format // newest log format that it reads
}

// peerTimeout bounds one round of questions to the other voters.
const peerTimeout = time.Second

// queryVoters puts a question to all voters other than this node at once and
// returns the answers that came in time.
func queryVoters[A any](ctx context.Context, voters []MemberStatus, ask func(context.Context, MemberStatus) (A, error)) []A {
	ctx, cancel := context.WithTimeout(ctx, peerTimeout)
	defer cancel()
	var mu sync.Mutex
	var answers []A
	var all sync.WaitGroup
	for _, v := range voters {
		all.Go(func() {
			if a, err := ask(ctx, v); err == nil {
				mu.Lock()
				defer mu.Unlock()
				answers = append(answers, a)
			}
		})
	}
	all.Wait()
	return answers
}

// A voterSample is what a voter said last.
type voterSample struct {
	PeerStats
	offset clock.Millis // its wall clock minus the cluster clock
}

// medianLag asks the voters for their wall clocks and returns how far the
// cluster clock lags their median. It reports false unless a majority of the
// voters, this node among them, answered.
func (n *Node) medianLag(ctx context.Context) (clock.Millis, bool) {
	voters, others := n.voters()
	type answer struct {
		id string
		voterSample
	}
	answers := queryVoters(ctx, others, func(ctx context.Context, m MemberStatus) (answer, error) {
		before := n.clock.Now()
		s, err := n.peers.Stats(ctx, m.GRPCAddress)
		// The answer was made about half way between.
		return answer{m.ServerID, voterSample{s, s.Wall - (before+n.clock.Now())/2}}, err
	})
	lags := []clock.Millis{n.clock.WallOffset()}
	samples := make(map[string]voterSample, len(answers))
	for _, a := range answers {
		lags = append(lags, a.offset)
		samples[a.id] = a.voterSample
	}
	n.mu.Lock()
	n.voterStats = samples
	n.mu.Unlock()
	return median(lags), len(lags) > voters/2
}

// lastVoterStats returns what the voters said last, by server id; nothing unless
// this node leads.
func (n *Node) lastVoterStats() map[string]voterSample {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.voterStats
}

// peerLastEntry asks a node for its newest log entry.
func (n *Node) peerLastEntry(ctx context.Context, p gossip.Peer) (lastIndex, lastTerm uint64, err error) {
	s, err := n.peers.Stats(ctx, p.GRPCAddress)
	return s.LastIndex, s.LastTerm, err
}

// median returns the lower median, so that more than half of the clocks must be
// ahead before the cluster clock is moved forward.
func median(v []clock.Millis) clock.Millis {
	slices.Sort(v)
	return v[(len(v)-1)/2]
}
