package transport

import (
	"context"
	"time"

	"github.com/hashicorp/raft"
)

// This file detects a leader that is silent, because it hangs or has lost its power or its network.
//
// Raft's own detection is slow. A follower looks at the time of its last contact only once in one to
// two timeouts, and refuses pre-votes until it has done so, so an election waits for the slower of
// two followers: more than two timeouts on average. The followers therefore measure the silence
// themselves, and agree on an election as they do after the leader's exit; see leadergone.go.

// silenceTimeout returns how long a follower may receive nothing from the leader, for the setting
// NodeConfig.Heartbeat. Raft pauses for at least a tenth of the timeout between two heartbeats, and
// the leader is not late until that pause has passed.
func silenceTimeout(heartbeat time.Duration) time.Duration { return heartbeat + heartbeat/10 }

// silenceSteps is the number of steps in which awaitSilence observes a whole timeout.
const silenceSteps = 20

// A leaderContact is a follower's most recent contact with the leader of a term.
type leaderContact struct {
	term uint64
	at   time.Time
}

func (n *Node) lastContact() leaderContact {
	return leaderContact{n.raft.CurrentTerm(), n.raft.LastContact()}
}

// leaderSilent reports whether this node has found the leader silent, and has had no contact with a
// leader since.
func (n *Node) leaderSilent() bool {
	c := n.silentAfter.Load()
	return c != nil && *c == n.lastContact()
}

// watchLeaderSilence tries to replace the leader whenever it falls silent, until ctx ends.
func (n *Node) watchLeaderSilence(ctx context.Context) error {
	for ctx.Err() == nil {
		changed, contact := n.LeaderChanged(), n.lastContact()
		timeout := n.raft.ReloadableConfig().HeartbeatTimeout
		_, leader := n.raft.LeaderWithID()
		if leader == "" || leader == n.id || n.leaderSilent() {
			select {
			case <-ctx.Done():
			case <-changed:
			case <-time.After(timeout):
			}
			continue
		}
		unchanged := func() bool { return n.lastContact() == contact }
		if !sleep(ctx, timeout/2-time.Since(contact.at)) || !unchanged() {
			continue
		}
		if awaitSilence(ctx, contact.at, timeout, unchanged) {
			n.silentAfter.Store(&contact)
			n.disconnect(leader)
			if n.replaceLeader(ctx) {
				n.log.Warn("the leader is silent: starting an election", "leader", string(leader), "term", contact.term)
			}
		} else if n.raft.CurrentTerm() != contact.term {
			n.disconnect(leader) // The other voters have noticed the silence first.
		}
	}
	return nil
}

// awaitSilence reports whether stillSilent keeps returning true until timeout has passed since the
// last contact. The caller has waited for the first half of the timeout.
//
// A process that is paused or starved may have the leader's messages in its buffers. So the second
// half is observed in short steps, and a step does not count if it ends late. A node that is always
// late is left with Raft's own timeout.
func awaitSilence(ctx context.Context, contact time.Time, timeout time.Duration, stillSilent func() bool) bool {
	step := timeout / silenceSteps
	for observed := min(time.Since(contact), timeout/2+step); observed < timeout; {
		begin, planned := time.Now(), min(step, timeout-observed)
		if !sleep(ctx, planned) || !stillSilent() {
			return false
		}
		if took := time.Since(begin); took <= planned+step {
			observed += took
		}
	}
	return true
}

// disconnect fails the requests that wait for a response from a silent leader, so that their callers
// can retry at the next one.
func (n *Node) disconnect(leader raft.ServerID) {
	if p, ok := n.directory.lookup(leader); ok {
		n.peers.Disconnect(p.GRPCAddress)
	}
}

// sleep waits for d. It returns false if ctx ends first.
func sleep(ctx context.Context, d time.Duration) bool {
	select {
	case <-ctx.Done():
		return false
	case <-time.After(d):
		return true
	}
}
