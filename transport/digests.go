package transport

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/tkcoord/tkcoord/fsm"
)

// A DigestReport compares the state digests of all replicas at one log index.
type DigestReport struct {
	Index uint64
	Equal bool // all nodes that returned a digest agree
	Nodes []NodeDigest
}

// A NodeDigest is the state digest of one node. If the node returned no digest, Err is the reason.
type NodeDigest struct {
	ID     string
	Server string // name/incarnation
	Digest string
	Err    error
}

// errNoDigest means that a node did not compute its digest within digestTimeout.
var errNoDigest = errors.New("no digest in time")

const (
	// digestTimeout is how long nodes may take at least to hash their state. Hashing is paced, so a million
	// budgets take about six seconds, and twice as long while a snapshot is being written.
	digestTimeout = 4 * time.Minute
	// digestTimeoutPerUnit is how long they may take for each stateBytesPerDigestInterval of a large state.
	digestTimeoutPerUnit = 20 * time.Second
	// digestErrorGrace is how long failed requests for a node's digest are retried, because a node
	// that has just restarted is not reachable immediately.
	digestErrorGrace = 3 * time.Second
)

// maxSkippedDigests is the number of consecutive periodic comparisons that an idle cluster omits.
// The next one takes place, because faulty memory can change a state without a log entry.
const maxSkippedDigests = 59

// stateBytesPerDigestInterval is the size of the state up to which digests are compared every NodeConfig.DigestEvery. Beyond it the
// interval grows in proportion, so that hashing takes a constant part of a node's time.
const stateBytesPerDigestInterval = 64 << 20

// scaleByState multiplies a duration by the size of the state in units of stateBytesPerDigestInterval, if that is more than 1.
func (n *Node) scaleByState(d time.Duration) time.Duration {
	used, _ := n.replica.StateBytes()
	return time.Duration(float64(d) * max(1, float64(used)/stateBytesPerDigestInterval))
}

// compareDigestsPeriodically calls CompareDigests every NodeConfig.DigestEvery, scaled by the state, until ctx ends. It
// omits a comparison if all replicas agreed in the last one, and only routine entries have followed.
// A node that restarts requests a tick, and so causes a comparison too.
func (n *Node) compareDigestsPeriodically(ctx context.Context) error {
	if n.cfg.DigestEvery <= 0 {
		<-ctx.Done()
		return nil
	}
	t := time.NewTicker(n.cfg.DigestEvery)
	defer t.Stop()
	agreedAt, skipped := uint64(0), 0 // agreedAt is the log index of the last comparison that found no fault
	comparedAt := time.Now()
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-t.C:
		}
		// Half a tick of tolerance keeps the ticker's jitter from postponing a comparison by a whole tick.
		if time.Since(comparedAt)+n.cfg.DigestEvery/2 < n.scaleByState(n.cfg.DigestEvery) {
			continue
		}
		comparedAt = time.Now()
		if n.replica.lastChange.Load() < agreedAt && skipped < maxSkippedDigests {
			skipped++
			continue
		}
		agreedAt, skipped = 0, 0
		r, err := n.CompareDigests(ctx)
		if err != nil && ctx.Err() == nil {
			n.log.Warn("digests not compared", "err", err)
		}
		if err == nil && r.Equal && !slices.ContainsFunc(r.Nodes, func(d NodeDigest) bool { return d.Digest == "" }) {
			agreedAt = r.Index
		}
	}
}

// CompareDigests makes all replicas compute the digest of their state at the same log index, and
// compares the digests. If a majority agrees, it raises AlarmDigest for each node that differs, and
// that node stops serving. If all nodes agree, it clears those alarms. It fails with ErrNotLeader
// if this node is not the leader.
func (n *Node) CompareDigests(ctx context.Context) (DigestReport, error) {
	if err := n.replica.AwaitRoomForView(ctx); err != nil {
		return DigestReport{}, err
	}
	applied, err := n.Propose(ctx, fsm.Digest{})
	if err != nil {
		return DigestReport{}, err
	}
	ctx, cancel := context.WithTimeout(ctx, max(digestTimeout, n.scaleByState(digestTimeoutPerUnit)))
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

// awaitDigest polls member m until it returns its digest at index.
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

// updateDigestAlarms sets r.Equal, and raises or clears AlarmDigest for each server by comparing
// its digest with that of the majority. Without a majority it is unknown which replicas are wrong,
// so no alarm is raised and an operator must decide.
//
// An alarm names a server id rather than a node. A node with a new disk is a new server and has no
// alarm, and the alarms of servers that have left the cluster are cleared.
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
