package transport

import (
	"context"
	"errors"
	"fmt"
	"strings"

	"github.com/hashicorp/raft"

	"github.com/tkcoord/tkcoord/transport/internal/hraft"
	"github.com/tkcoord/tkcoord/transport/internal/ident"
	"github.com/tkcoord/tkcoord/transport/store"
)

// ErrUnsafeToStop is wrapped by every error that gives a reason not to stop a node.
var ErrUnsafeToStop = errors.New("not now")

// CheckSafeToStop returns nil if a server can be stopped now without losing the quorum, for example
// for a restart or to replace its disk. Otherwise it returns the reason. A server can be stopped if
//
//   - the other voters that respond, have caught up and are not stopping are a majority of all voters,
//     where a voter with a slow disk counts only if the server's own disk is slow too, and
//   - no membership change is in progress, and no server is waiting to become a voter.
//
// name is a node name or a server id, or "" for this node. Any node can check any server. The
// result is valid only at the time of the call, so stop one node at a time.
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
		return fmt.Errorf("%w: no leader is known", ErrUnsafeToStop)
	}
	conf := n.members.Configuration()
	for _, s := range conf.Servers {
		if replacement, replaced := ident.Replacement(s); replaced {
			return fmt.Errorf("%w: %s replaces %s and does not vote yet", ErrUnsafeToStop, replacement, s.ID)
		}
		if n.members.Present(s.ID) && n.members.AwaitsVote(s.ID) {
			return fmt.Errorf("%w: %s does not vote yet", ErrUnsafeToStop, s.ID)
		}
	}
	if err := n.checkQuorumWithout(ctx, conf, id); err != nil {
		return err
	}
	// The configuration that was checked above is committed once the current last entry is.
	last := n.raft.LastIndex()
	if hraft.Poll(ctx, func() bool { return n.raft.CommitIndex() >= last }) != nil {
		return fmt.Errorf("%w: nothing is committed at present", ErrUnsafeToStop)
	}
	return nil
}

// checkQuorumWithout returns an error unless the reachable, caught-up voters are still a majority
// when the server with the id `without` is not counted. It returns nil if that server is a
// non-voter.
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
	own := PeerStats{LastIndex: n.raft.LastIndex(), AppliedIndex: n.raft.AppliedIndex(), IsStopping: n.IsStopping()}
	own.Speed = n.stores.Speed()
	answers = append(answers, answer{string(n.id), own})
	newest := uint64(0)
	for _, a := range answers {
		newest = max(newest, a.LastIndex)
	}
	isCaughtUp, isStopping, isSlow := map[string]bool{}, map[string]bool{}, map[string]bool{}
	for _, a := range answers {
		isCaughtUp[a.id], isStopping[a.id] = a.AppliedIndex+n.members.MaxLag() >= newest, a.IsStopping
		isSlow[a.id] = a.Speed.Level == store.Slow
	}
	remaining, lacking := 0, []string(nil)
	for _, s := range hraft.Voters(conf) {
		switch caughtUp, answered := isCaughtUp[string(s.ID)]; {
		case s.ID == without:
		case isStopping[string(s.ID)]:
			lacking = append(lacking, ident.NodeName(s.ID)+" is stopping")
		case isSlow[string(s.ID)] && !isSlow[string(without)]: // One of several slow nodes must be able to stop for its repair.
			lacking = append(lacking, ident.NodeName(s.ID)+" has a slow disk")
		case caughtUp:
			remaining++
		case answered:
			lacking = append(lacking, ident.NodeName(s.ID)+" is behind")
		default:
			lacking = append(lacking, ident.NodeName(s.ID)+" does not answer")
		}
	}
	if remaining >= hraft.Majority(count) {
		return nil
	}
	why := fmt.Sprintf("without it %d of %d voters would be left, and %d are needed", remaining, count, hraft.Majority(count))
	return fmt.Errorf("%w: %s", ErrUnsafeToStop, strings.Join(append([]string{why}, lacking...), "; "))
}

// UnsafeReason splits the result of CheckSafeToStop. It returns the reason not to stop the server,
// which is "" if stopping is safe, or an error if the check itself failed.
func UnsafeReason(err error) (reason string, _ error) {
	if errors.Is(err, ErrUnsafeToStop) {
		return err.Error(), nil
	}
	return "", err
}
