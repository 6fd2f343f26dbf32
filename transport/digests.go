package transport

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/tkcoord/tkcoord/fsm"
)

// A DigestReport compares the replicas at one index.
type DigestReport struct {
	Index uint64
	Equal bool // all nodes that answered agree
	Nodes []NodeDigest
}

// A NodeDigest is one node's digest, or in Err why there is none.
type NodeDigest struct {
	ID     string
	Server string // name/incarnation
	Digest string
	Err    error
}

// errNoDigest: a node did not compute the digest in time.
var errNoDigest = errors.New("no digest in time")

const (
	// digestTimeout is how long nodes may take to hash their state, which they do at
	// leisure: a million budgets take some six seconds, and twice as long beside a snapshot.
	digestTimeout = 4 * time.Minute
	// digestErrorGrace is for how long a node may answer with errors: one that has
	// just restarted is not reached at once.
	digestErrorGrace = 3 * time.Second
)

// CompareDigests makes all replicas compute the digest of their state at one
// index and compares them. If a majority agrees, it raises an alarm against
// each node that differs, which then stops serving. If all agree, it clears
// those alarms. It fails with ErrNotLeader on a node that does not lead.
func (n *Node) CompareDigests(ctx context.Context) (DigestReport, error) {
	if fsm.HasNextFormat { // a call that makes use of a new level, and does without until it is there
		if _, err := n.Propose(ctx, fsm.UpgradeProbe{}); err != nil && !errors.Is(err, ErrClusterVersion) {
			return DigestReport{}, err
		}
	}
	applied, err := n.Propose(ctx, fsm.Digest{})
	if err != nil {
		return DigestReport{}, err
	}
	ctx, cancel := context.WithTimeout(ctx, digestTimeout)
	defer cancel()
	r := DigestReport{Index: applied.Index}
	members := slices.DeleteFunc(n.Members(), func(m MemberStatus) bool { return m.Replaced })
	r.Nodes = make([]NodeDigest, len(members))
	done := make(chan struct{})
	for i, m := range members {
		go func() {
			d, err := n.awaitDigest(ctx, m, applied.Index)
			r.Nodes[i] = NodeDigest{ID: m.ID, Server: m.ServerID, Digest: d, Err: err}
			done <- struct{}{}
		}()
	}
	for range members {
		<-done
	}
	return r, n.updateDigestAlarms(context.WithoutCancel(ctx), &r)
}

// awaitDigest waits for one node's digest.
func (n *Node) awaitDigest(ctx context.Context, m MemberStatus, index uint64) (string, error) {
	for begin := time.Now(); ; {
		var d string
		var err error
		if m.ID == n.cfg.ID {
			d, _ = n.replica.DigestAt(index)
		} else {
			d, err = n.peers.Digest(ctx, m.GRPCAddress, index)
		}
		if d != "" || err != nil && time.Since(begin) > digestErrorGrace {
			return d, err
		}
		select {
		case <-ctx.Done():
			return "", errNoDigest
		case <-time.After(max(20*time.Millisecond, time.Since(begin)/32)):
		}
	}
}

// updateDigestAlarms raises or clears alarms by the majority's digest. Without a majority it is not
// known which are wrong: the report says so, and an operator must decide. Alarms are
// about servers, not nodes: a node with a new disk is a new server without an alarm, and
// the alarms of a server that left are cleared.
func (n *Node) updateDigestAlarms(ctx context.Context, r *DigestReport) error {
	votes := map[string]int{}
	for _, d := range r.Nodes {
		if d.Digest != "" {
			votes[d.Digest]++
		}
	}
	r.Equal = len(votes) == 1
	var errs []error
	for _, d := range r.Nodes {
		diverged := false
		for digest, count := range votes {
			diverged = diverged || digest != d.Digest && count > len(r.Nodes)/2
		}
		if d.Digest == "" || !diverged && !r.Equal || diverged == n.hasAlarm(AlarmDigest, d.Server) {
			continue
		}
		alarm := fsm.Alarm{Kind: AlarmDigest, Node: d.Server, Clear: !diverged}
		if diverged {
			alarm.Detail = fmt.Sprintf("state differs from the majority's at index %d: digest %.16s", r.Index, d.Digest)
			n.log.Error("replica differs", "replica", d.ID, "index", r.Index, "digest", d.Digest)
		}
		if _, err := n.Propose(ctx, alarm); err != nil {
			errs = append(errs, fmt.Errorf("alarm about %s: %w", d.ID, err))
		}
	}
	for _, a := range n.replica.Notice().Alarms {
		if a.Kind != AlarmDigest || slices.ContainsFunc(r.Nodes, func(d NodeDigest) bool { return d.Server == a.Node }) {
			continue
		}
		if _, err := n.Propose(ctx, fsm.Alarm{Kind: AlarmDigest, Node: a.Node, Clear: true}); err != nil {
			errs = append(errs, fmt.Errorf("alarm about %s, which has left: %w", a.Node, err))
		}
	}
	return errors.Join(errs...)
}
