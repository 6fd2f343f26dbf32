package transport

import (
	"context"
	"errors"
	"fmt"
	"strings"

	"github.com/hashicorp/raft"

	"github.com/tkcoord/tkcoord/transport/internal/hraft"
	"github.com/tkcoord/tkcoord/transport/internal/ident"
)

// errUnsafeToStop begins each reason not to take a node down.
var errUnsafeToStop = errors.New("not now")

// CheckSafeToStop returns nil if a server may be taken down now, for a restart or for a new
// disk, and otherwise why not. It may be taken down if
//
//   - the other voters that answer and have caught up are a majority of all;
//   - no change of the servers is under way, and no server waits for its vote.
//
// name is that of a node or of a server, "" for this node. Any node can answer for
// all. The answer holds only for the moment, so take down one node at a time.
func (n *Node) CheckSafeToStop(ctx context.Context, name string) error {
	ctx, cancel := context.WithTimeout(ctx, 2*peerTimeout)
	defer cancel()
	id := n.id
	if name != "" {
		var err error
		id, err = n.resolveServer(name, false)
		if err != nil {
			return err
		}
	}
	if _, ok := n.Leader(); !ok || !n.running.Load() {
		return fmt.Errorf("%w: no leader is known", errUnsafeToStop)
	}
	conf := n.members.Configuration()
	for _, s := range conf.Servers {
		if replacement, replaced := ident.Replacement(s); replaced {
			return fmt.Errorf("%w: %s replaces %s and does not vote yet", errUnsafeToStop, replacement, s.ID)
		}
		if n.members.Present(s.ID) && n.members.AwaitsVote(s.ID) {
			return fmt.Errorf("%w: %s does not vote yet", errUnsafeToStop, s.ID)
		}
	}
	if err := n.checkQuorumWithout(ctx, conf, id); err != nil {
		return err
	}
	// What was in the log when the servers were looked at is committed: so are they.
	last := n.raft.LastIndex()
	if hraft.Poll(ctx, func() bool { return n.raft.CommitIndex() >= last }) != nil {
		return fmt.Errorf("%w: nothing is committed at present", errUnsafeToStop)
	}
	return nil
}

// checkQuorumWithout returns an error unless the other voters are a majority without one
// server. A server without a vote is not needed.
func (n *Node) checkQuorumWithout(ctx context.Context, conf raft.Configuration, without raft.ServerID) error {
	if s, _ := hraft.FindServer(conf, without); s.Suffrage != raft.Voter {
		return nil
	}
	count, others := n.voters()
	type answer struct {
		id string
		PeerStats
	}
	answers := queryVoters(ctx, others, func(ctx context.Context, m MemberStatus) (answer, error) {
		s, err := n.peers.Stats(ctx, m.GRPCAddress)
		return answer{m.ServerID, s}, err
	})
	answers = append(answers, answer{string(n.id), PeerStats{LastIndex: n.raft.LastIndex(), AppliedIndex: n.raft.AppliedIndex()}})
	newest := uint64(0)
	for _, a := range answers {
		newest = max(newest, a.LastIndex)
	}
	well := map[string]bool{}
	for _, a := range answers {
		well[a.id] = a.AppliedIndex+n.members.MaxLag() >= newest
	}
	left, lacking := 0, []string(nil)
	for _, s := range hraft.Voters(conf) {
		switch caughtUp, answered := well[string(s.ID)]; {
		case s.ID == without:
		case caughtUp:
			left++
		case answered:
			lacking = append(lacking, ident.NodeName(s.ID)+" is behind")
		default:
			lacking = append(lacking, ident.NodeName(s.ID)+" does not answer")
		}
	}
	if left >= hraft.Majority(count) {
		return nil
	}
	why := fmt.Sprintf("without it %d of %d voters would be left, and %d are needed", left, count, hraft.Majority(count))
	return fmt.Errorf("%w: %s", errUnsafeToStop, strings.Join(append([]string{why}, lacking...), "; "))
}

// UnsafeReason splits the result of CheckSafeToStop into a reason not to take the server down,
// "" for none, and an error if there is no answer.
func UnsafeReason(err error) (reason string, _ error) {
	if errors.Is(err, errUnsafeToStop) {
		return err.Error(), nil
	}
	return "", err
}
