package transport

import (
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/transport/gossip"
	"github.com/tkcoord/tkcoord/transport/store"
)

// Peers sends requests to other nodes of the cluster, which it identifies by their gRPC addresses.
// Implementations must be safe for concurrent use.
type Peers interface {
	// Stats returns a node's log position and wall clock.
	Stats(ctx context.Context, address string) (PeerStats, error)
	// Tick calls Node.Tick on the node at address. Its error wraps ErrPeerUnreachable if there is no connection.
	Tick(ctx context.Context, address string) (lastIndex uint64, err error)
	// Digest returns the digest of a node's state at a log index, or "" if the node has not
	// computed it yet.
	Digest(ctx context.Context, address string, index uint64) (string, error)
	// LeaderGone calls Node.LeaderGone on the node at address.
	LeaderGone(ctx context.Context, address, id string, term uint64, c Candidate) (LeaderGoneReply, error)
	// Disconnect fails all requests that are waiting for the node at address, including those that
	// were forwarded for clients. Later requests use a new connection.
	Disconnect(address string)
	// PrepareBootstrap and StageBootstrap call the Node methods of the same names on the node at
	// address. See bootstrap.go.
	PrepareBootstrap(ctx context.Context, address string, req PrepareRequest) (Promise, error)
	StageBootstrap(ctx context.Context, address string, entry []byte) error
}

// ErrPeerUnreachable means that no connection to another node could be made.
var ErrPeerUnreachable = errors.New("no connection")

// PeerStats is the status that a node reports to other nodes.
type PeerStats struct {
	ID, ServerID                      string
	LastTerm, LastIndex, AppliedIndex uint64
	// Wall is the node's wall clock and Clock is its estimate of the cluster clock, both in Unix ms,
	// when it responded.
	Wall, Clock  clock.Millis
	Reference    clock.Millis // see NodeStatus.Reference
	NameConflict string       // describes another cluster with the same name; "" if none was seen
	Newest       fsm.Format   // newest log format that the node can read
	Disk         DiskStatus
	Speed        store.Speed
	IsStopping   bool // see Node.AnnounceStop
	NeverVotes   bool // see NodeConfig.NeverVotes
}

// peerTimeout bounds one request to another node, or one round of concurrent requests.
const peerTimeout = time.Second

// queryVoters calls ask concurrently for all the given voters, and returns the results of the calls
// that succeeded within peerTimeout.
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

// A voterSample is the latest PeerStats of a voter, with the clock offset that the leader derived
// from them.
type voterSample struct {
	PeerStats
	offset clock.Millis // the voter's wall clock minus the cluster clock
}

// maxFollowerClockLag is how far a follower's estimate of the cluster clock may lag behind the
// leader's clock, in addition to a round trip.
const maxFollowerClockLag clock.Millis = 250

// medianLag requests the voters' wall clocks and returns how far the cluster clock lags behind
// their median. It returns false unless a majority of the voters, counting this node, responded. It
// also updates n.voterStats and n.silentServers.
//
// A follower that applied the last entry late, for example after a pause, estimates the cluster clock
// too low until the next entry, and would set the clock back if it became the leader. medianLag
// proposes a tick if it finds such a follower, whether or not that follower votes. It also calls
// probeDisk for each follower.
func (n *Node) medianLag(ctx context.Context) (clock.Millis, bool) {
	voters, _ := n.voters()
	others := slices.DeleteFunc(n.Members(), func(m MemberStatus) bool { return m.ServerID == string(n.id) || m.Replaced })
	type answer struct {
		MemberStatus
		voterSample
	}
	answers := queryVoters(ctx, others, func(ctx context.Context, m MemberStatus) (answer, error) {
		before := n.clock.Now()
		s, err := n.peers.Stats(ctx, m.GRPCAddress)
		after := n.clock.Now()
		if err == nil && s.AppliedIndex >= n.raft.LastIndex() && before-s.Clock > maxFollowerClockLag+after-before {
			n.proposer.tick()
		}
		// Assume that the voter read its clock halfway through the round trip.
		return answer{m, voterSample{s, s.Wall - (before+after)/2}}, err
	})
	lags := []clock.Millis{n.clock.WallOffset()}
	samples := make(map[string]voterSample, len(answers))
	silent := make(map[string]bool)
	for _, m := range others {
		silent[m.ServerID] = true
	}
	for _, a := range answers {
		delete(silent, a.ServerID)
		n.probeDisk(a.Speed)
		if a.Voter {
			lags = append(lags, a.offset)
			samples[a.ServerID] = a.voterSample
		}
	}
	n.mu.Lock()
	n.voterStats, n.silentServers = samples, silent
	n.mu.Unlock()
	return median(lags), len(lags) > voters/2
}

// lastVoterStats returns the latest stats of the other voters, by server id. It returns nil unless
// this node is the leader.
func (n *Node) lastVoterStats() map[string]voterSample {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.voterStats
}

// peerLastEntry requests the index and term of the last entry in a node's log.
func (n *Node) peerLastEntry(ctx context.Context, p gossip.Peer) (lastIndex, lastTerm uint64, err error) {
	s, err := n.peers.Stats(ctx, p.GRPCAddress)
	return s.LastIndex, s.LastTerm, err
}

// peerCanVote implements membership.Config.CanVote.
func (n *Node) peerCanVote(ctx context.Context, p gossip.Peer) bool {
	ctx, cancel := context.WithTimeout(ctx, peerTimeout)
	defer cancel()
	s, err := n.peers.Stats(ctx, p.GRPCAddress)
	return err == nil && s.ServerID == p.ID && !s.IsStopping && !s.NeverVotes
}

// median sorts v and returns its lower median, so that more than half of the clocks must be ahead
// before the cluster clock is moved forward.
func median(v []clock.Millis) clock.Millis {
	slices.Sort(v)
	return v[(len(v)-1)/2]
}
