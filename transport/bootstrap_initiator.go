package transport

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/hashicorp/raft"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/capacity"
	"github.com/tkcoord/tkcoord/transport/internal/hraft"
	"github.com/tkcoord/tkcoord/transport/internal/ident"
	"github.com/tkcoord/tkcoord/transport/membership"
)

const (
	// prepareRetryInterval is how often the initiator repeats PrepareBootstrap while some nodes are
	// not ready.
	prepareRetryInterval = 100 * time.Millisecond
	// prepareTimeout is how long the initiator waits for all nodes to be ready. Nodes may still be
	// starting, or may not have found each other through gossip yet. The wait is shorter if the
	// caller's deadline requires it.
	prepareTimeout = 10 * time.Second
)

// Bootstrap creates a new cluster with this node as the initiator. bootstrap.go describes the
// protocol.
//
// It is safe to retry: if the named nodes already form one cluster, Bootstrap returns that cluster
// with AlreadyExisted set. ErrBootstrapAborted means that nothing was changed. After any other
// error, the bootstrap may still complete.
func (n *Node) Bootstrap(ctx context.Context, f BootstrapConfig) (BootstrapResult, error) {
	if err := n.validateBootstrap(&f); err != nil {
		return BootstrapResult{}, fmt.Errorf("%w: %w", ErrBootstrapAborted, err)
	}
	select {
	case n.initiating <- struct{}{}:
		defer func() { <-n.initiating }()
	case <-ctx.Done():
		return BootstrapResult{}, fmt.Errorf("%w: this node is running another bootstrap", ErrBootstrapAborted)
	}
	r := &initiator{
		n:         n,
		clusterID: newClusterID(),
		named:     f.Nodes,
		promises:  map[string]timedPromise{},
		contacted: map[string]bool{},
		startedAt: time.Now(),
	}
	done, err := r.collectPromises(ctx)
	if err == nil && !done.AlreadyExisted {
		err = r.checkPolicyScope(&f)
	}
	if err != nil || done.AlreadyExisted {
		r.abort()
	}
	if err != nil {
		return BootstrapResult{}, fmt.Errorf("%w: %w", ErrBootstrapAborted, err)
	}
	if !done.AlreadyExisted {
		done = BootstrapResult{ClusterID: r.clusterID, Nodes: r.voterNames()}
		g := fsm.Bootstrap{
			ClusterID: r.clusterID,
			Settings:  f.Settings,
			Policies:  f.Policies,
			Local:     f.Local,
			At:        r.medianWallClock(),
			AuditNote: f.By,
		}
		g.Settings.MaxStateBytes = cmp.Or(f.Settings.MaxStateBytes, r.defaultMaxStateSize())
		_, _ = rand.Read(g.Secret[:]) // crypto/rand.Read never fails.
		if err := r.commit(ctx, g); err != nil {
			return BootstrapResult{}, err
		}
		n.startElection(ctx)
	}
	if err := n.awaitInitialized(ctx); err != nil {
		return BootstrapResult{}, fmt.Errorf("cluster %s was bootstrapped but is not initialized yet: is a majority of %s running? %w",
			done.ClusterID, strings.Join(done.Nodes, ", "), err)
	}
	return done, nil
}

// startElection makes this node start an election immediately. Otherwise, or if the attempt fails,
// the election starts after Raft's heartbeat timeout.
func (n *Node) startElection(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, n.cfg.Heartbeat)
	defer cancel()
	if self, votes := hraft.FindServer(n.members.Configuration(), n.id); votes {
		_ = hraft.AwaitCall(ctx, func() error { return n.triggerElection(self) })
	}
}

// validateBootstrap sorts and deduplicates f.Nodes, and performs the checks of f that need no other
// node. They include a dry run of the first log entry.
func (n *Node) validateBootstrap(f *BootstrapConfig) error {
	slices.Sort(f.Nodes)
	f.Nodes = slices.Compact(f.Nodes)
	if maxVoters := membership.DefaultConfig().MaxVoters; len(f.Nodes) == 0 || len(f.Nodes) > maxVoters {
		return fmt.Errorf("nodes: %d of them, want 1 to %d: further nodes join automatically", len(f.Nodes), maxVoters)
	}
	g := fsm.Bootstrap{ClusterID: "dry run", Settings: f.Settings, Policies: f.Policies}
	g.Settings.MaxStateBytes = cmp.Or(f.Settings.MaxStateBytes, capacity.LowestMaxStateSize)
	if err := g.Validate(); err != nil {
		return err
	}
	if size := len(fsm.Encode(g)); size > n.cfg.Proposer.MaxPolicyBytes {
		return fmt.Errorf("policies: %d of them take %d bytes, more than the %d of one log entry: "+
			"begin with fewer and apply the rest later", len(f.Policies), size, n.cfg.Proposer.MaxPolicyBytes)
	}
	b := fsm.Batch{Format: fsm.NewestFormat}
	b.Add(g)
	out, err := fsm.New().Apply(1, b.Finish(0, 1), true)
	if err != nil {
		return err
	}
	return out.Results[0].Err
}

// An initiator holds the state of one call of Node.Bootstrap.
type initiator struct {
	n         *Node
	clusterID string // id of the new cluster
	// named lists the gRPC addresses of the initial voters, sorted.
	named     []string
	promises  map[string]timedPromise // latest responses, by the gRPC address that was contacted
	contacted map[string]bool         // every gRPC address that was ever sent a request
	startedAt time.Time
}

// A timedPromise is a Promise with the estimated time at which the node created it, on the
// initiator's monotonic clock.
type timedPromise struct {
	Promise
	at clock.Nanos
}

// collectPromises repeats PrepareBootstrap until all nodes have promised and the named nodes see
// each other in gossip. If the named nodes already form one cluster, it returns that cluster.
func (r *initiator) collectPromises(ctx context.Context) (BootstrapResult, error) {
	timeout := prepareTimeout
	if deadline, ok := ctx.Deadline(); ok { // NB: time out first, so the caller learns which node is missing
		timeout = min(timeout, time.Until(deadline)*3/4)
	}
	end := time.Now().Add(timeout)
	ctx, cancel := context.WithDeadline(ctx, end)
	defer cancel()
	var pending error
	for {
		unreachable := r.prepareAll(ctx)
		// NB: A call can fail at the deadline before the timer of ctx has fired.
		wasInterrupted := ctx.Err() != nil || !time.Now().Before(end)
		if wasInterrupted && pending != nil { // The errors of this round would blame nodes that do respond.
			return BootstrapResult{}, pending
		}
		if done := r.existingCluster(); done.AlreadyExisted {
			return done, nil
		}
		if err := r.checkRefusals(); err != nil {
			return BootstrapResult{}, err
		}
		pending = unreachable
		if pending == nil {
			pending = r.checkVisibility()
		}
		if pending == nil {
			return BootstrapResult{}, nil
		}
		select {
		case <-ctx.Done():
			return BootstrapResult{}, pending
		case <-time.After(prepareRetryInterval):
		}
	}
}

// prepareAll sends PrepareBootstrap to all named nodes and to all nodes that are visible to the
// nodes that have responded. It returns an error that lists the nodes that did not respond.
func (r *initiator) prepareAll(ctx context.Context) error {
	req := PrepareRequest{ClusterID: r.clusterID, Initiator: string(r.n.id)}
	addresses := slices.Clone(r.named)
	for _, p := range r.promises {
		req.GossipAddresses = append(req.GossipAddresses, p.GossipAddress)
		for _, s := range p.Visible {
			if s.GRPCAddress == "" {
				continue // The node has not authenticated yet, which checkVisibility reports.
			}
			if !slices.ContainsFunc(addresses, func(a string) bool { return a == s.GRPCAddress || r.promises[a].ServerID == s.ServerID }) {
				addresses = append(addresses, s.GRPCAddress)
			}
		}
	}
	type answer struct {
		address string
		timedPromise
		err error
	}
	answers := make(chan answer)
	for _, a := range addresses {
		r.contacted[a] = true
		go func() {
			ctx, cancel := context.WithTimeout(ctx, peerTimeout)
			defer cancel()
			before := r.n.cfg.Clocks.Monotonic()
			p, err := r.prepareOne(ctx, a, req)
			// Assume that the node created its response halfway through the round trip.
			answers <- answer{a, timedPromise{p, (before + r.n.cfg.Clocks.Monotonic()) / 2}, err}
		}()
	}
	var unreachable []error
	for range addresses {
		if a := <-answers; a.err == nil {
			r.promises[a.address] = a.timedPromise
		} else {
			delete(r.promises, a.address)
			unreachable = append(unreachable, fmt.Errorf("%s does not answer (%w): start the node there, or leave it out: "+
				"further nodes join automatically", a.address, a.err))
		}
	}
	return errors.Join(unreachable...)
}

// prepareOne sends PrepareBootstrap to the node at address, which may be this node.
func (r *initiator) prepareOne(ctx context.Context, address string, req PrepareRequest) (Promise, error) {
	if address == r.n.cfg.GRPCAddress {
		return r.n.PrepareBootstrap(req), nil
	}
	if !r.n.running.Load() {
		return Promise{}, errors.New("this node is starting")
	}
	return r.n.peers.PrepareBootstrap(ctx, address, req)
}

// existingCluster returns the cluster to which all named nodes that responded already belong.
// AlreadyExisted is false in the result if there is no such cluster.
func (r *initiator) existingCluster() (f BootstrapResult) {
	var members []string
	for _, a := range r.named {
		if p, ok := r.promises[a]; ok && p.ClusterID != "" {
			f.ClusterID, members = p.ClusterID, append(members, p.Members...)
		}
	}
	for _, a := range r.named {
		p, ok := r.promises[a]
		if ok && (p.ClusterID != "" && p.ClusterID != f.ClusterID || !slices.Contains(members, p.ServerID)) {
			return BootstrapResult{}
		}
	}
	f.Nodes, f.AlreadyExisted = r.voterNames(), f.ClusterID != ""
	return f
}

// checkRefusals returns the obstacles to the bootstrap that waiting will not remove: refusals,
// mismatched settings, and duplicate nodes, names or addresses.
func (r *initiator) checkRefusals() error {
	var errs []error
	by := map[string]string{} // maps each value that must be unique to the address that reported it
	requireUnique := func(a, what, value, change string) {
		if other, ok := by[what+value]; ok {
			errs = append(errs, fmt.Errorf("%s and %s have the same %s, %s: %s", other, a, what, value, change))
		}
		by[what+value] = a
	}
	self := false
	for _, a := range r.named {
		p, ok := r.promises[a]
		if !ok {
			continue
		}
		self = self || p.ServerID == string(r.n.id)
		switch us := r.n.cfg; {
		case p.Refusal != "":
			errs = append(errs, fmt.Errorf("%s (node %s) refuses: %s", a, ident.NodeName(raft.ServerID(p.ServerID)), p.Refusal))
		case p.NeverVotes:
			errs = append(errs, fmt.Errorf("%s was started with --non-voter, and all named nodes become voters: leave it out, "+
				"and it joins automatically", a))
		case p.Cluster != us.Cluster:
			errs = append(errs, fmt.Errorf("%s has --cluster %s, but node %s has %s: they must be the same",
				a, p.Cluster, us.ID, us.Cluster))
		case p.LogVersion < uint32(fsm.OldestFormat):
			errs = append(errs, fmt.Errorf("%s reads log formats up to %d, and node %s needs %d or newer: upgrade it",
				a, p.LogVersion, us.ID, fsm.OldestFormat))
		}
		if id := by["server"+p.ServerID]; id != "" {
			errs = append(errs, fmt.Errorf("%s and %s are the same node: name each node once", id, a))
			continue
		}
		by["server"+p.ServerID] = a
		requireUnique(a, "name", ident.NodeName(raft.ServerID(p.ServerID)), "give each node a --node-id of its own")
		requireUnique(a, "raft address", p.RaftAddress, "give each node its own address with --advertise")
	}
	if !self && len(r.promises) >= len(r.named) {
		errs = append(errs, fmt.Errorf("node %s received the request, but is not one of %s", r.n.cfg.ID, strings.Join(r.named, ", ")))
	}
	for a, p := range r.promises {
		if !slices.Contains(r.named, a) && p.Refusal != "" {
			errs = append(errs,
				fmt.Errorf("node %s (%s), which the named nodes see in gossip, refuses: %s",
					ident.NodeName(raft.ServerID(p.ServerID)), a, p.Refusal))
		}
	}
	return errors.Join(errs...)
}

// checkPolicyScope returns an error if the new cluster would be a region and has policies that are
// not declared local (BootstrapConfig.Local). One node with a parent is enough, because the cluster
// joins that parent as soon as that node leads.
func (r *initiator) checkPolicyScope(f *BootstrapConfig) error {
	if len(f.Policies) == 0 || f.Local {
		return nil
	}
	for _, a := range r.named {
		if r.promises[a].HasParent {
			return fmt.Errorf("%s was started with --parent, so these policies would count only the requests of this region, and each "+
				"region would admit their whole limits: leave --policies out and apply them at the root, or add --local if that is meant",
				a)
		}
	}
	return nil
}

// checkVisibility returns an error if two named nodes do not see each other in gossip, or if a
// named node sees a node that has not promised yet.
func (r *initiator) checkVisibility() error {
	asked := map[string]bool{}
	for _, p := range r.promises {
		asked[p.ServerID] = true
	}
	for _, a := range r.named {
		p := r.promises[a]
		for _, s := range p.Visible {
			if !asked[s.ServerID] && s.GRPCAddress == "" {
				return fmt.Errorf("node %s, which %s sees in gossip, does not authenticate at its raft address: "+
					"check its --raft address and its certificate, or stop it", ident.NodeName(raft.ServerID(s.ServerID)), a)
			}
			if !asked[s.ServerID] {
				return fmt.Errorf("node %s, which %s sees, has not been contacted yet", ident.NodeName(raft.ServerID(s.ServerID)), a)
			}
		}
		for _, b := range r.named {
			o := r.promises[b]
			if a != b && !slices.ContainsFunc(p.Visible, func(s VisibleNode) bool { return s.ServerID == o.ServerID }) {
				return fmt.Errorf("%s does not find %s by gossip, at %s: do --gossip-key and --cluster agree, "+
					"and is that address reachable over TCP and UDP?", a, b, o.GossipAddress)
			}
		}
	}
	return nil
}

// voterNames returns the sorted node names of the named nodes that have responded.
func (r *initiator) voterNames() (all []string) {
	for _, a := range r.named {
		if p, ok := r.promises[a]; ok {
			all = append(all, ident.NodeName(raft.ServerID(p.ServerID)))
		}
	}
	slices.Sort(all)
	return all
}

// medianWallClock returns the median of the voters' current wall clocks, so that one wrong clock
// out of three has no effect.
func (r *initiator) medianWallClock() clock.Millis {
	now := r.n.cfg.Clocks.Monotonic()
	var walls []clock.Millis
	for _, a := range r.named {
		p := r.promises[a]
		walls = append(walls, p.Wall+clock.Millis((now-p.at)/clock.NanosPerMilli))
	}
	return max(0, min(median(walls), clock.MaxInstant))
}

// defaultMaxStateSize returns the highest maximum state size that suits all nodes that have promised, including those that will join. It
// ignores nodes that do not know their memory.
func (r *initiator) defaultMaxStateSize() int {
	layout := capacity.Replicated
	if r.n.cfg.IsStandalone { // Any other node expects further members.
		layout = capacity.SingleNode
	}
	var sizes []int64
	for _, p := range r.promises {
		if p.MemoryBytes > 0 {
			sizes = append(sizes, layout.MaxStateSizeFor(p.MemoryBytes))
		}
	}
	if len(sizes) == 0 {
		return fsm.DefaultSettings().MaxStateBytes
	}
	return int(min(slices.Min(sizes), fsm.HighestMaxStateSize))
}

// clusterVersion returns the initial cluster version, which is the newest log format that all
// voters can read.
func (r *initiator) clusterVersion() fsm.Format {
	version := fsm.NewestFormat
	for _, a := range r.named {
		version = min(version, fsm.Format(min(r.promises[a].LogVersion, uint32(fsm.NewestFormat))))
	}
	return version
}

// commit stages g on every named node and then bootstraps Raft on this node (steps B3 and B4 in
// bootstrap.go).
func (r *initiator) commit(ctx context.Context, g fsm.Bootstrap) error {
	first := fsm.Batch{Format: r.clusterVersion()}
	first.Add(g)
	entry := first.Finish(g.At, 1)
	var conf raft.Configuration
	for _, a := range r.named {
		p := r.promises[a]
		conf.Servers = append(conf.Servers, raft.Server{ID: raft.ServerID(p.ServerID), Address: raft.ServerAddress(p.RaftAddress)})
		if err := r.stageOne(ctx, a, entry); err != nil {
			r.abort()
			return fmt.Errorf("%w: %s: %w: try again", ErrBootstrapAborted, a, err)
		}
	}
	if time.Since(r.startedAt) > promiseTTL/2 {
		r.abort()
		return fmt.Errorf("%w: the nodes took too long to answer: try again", ErrBootstrapAborted)
	}
	if err := r.n.raft.BootstrapCluster(conf).Error(); err != nil {
		r.abort()
		return fmt.Errorf("%w: %w", ErrBootstrapAborted, err)
	}
	r.n.cfg.consensusLog().Info("cluster bootstrapped", "cluster", r.n.cfg.Cluster, "cluster_id", g.ClusterID, "voters", r.voterNames())
	return nil
}

// stageOne sends StageBootstrap to the node at address, which may be this node.
func (r *initiator) stageOne(ctx context.Context, address string, entry []byte) error {
	if r.promises[address].ServerID == string(r.n.id) {
		return r.n.StageBootstrap(entry)
	}
	ctx, cancel := context.WithTimeout(ctx, peerTimeout)
	defer cancel()
	return r.n.peers.StageBootstrap(ctx, address, entry)
}

// abort releases the promises of all contacted nodes. The promise of an unreachable node expires
// after promiseTTL.
func (r *initiator) abort() {
	ctx, cancel := context.WithTimeout(context.Background(), peerTimeout)
	defer cancel()
	var all sync.WaitGroup
	for a := range r.contacted {
		all.Go(func() { _, _ = r.prepareOne(ctx, a, PrepareRequest{ClusterID: r.clusterID, Release: true}) })
	}
	all.Wait()
}

// awaitInitialized waits until this node has applied the cluster's fsm.Bootstrap command.
func (n *Node) awaitInitialized(ctx context.Context) error {
	for {
		changed := n.replica.Changed()
		initialized := false
		n.replica.Query(func(m *fsm.Machine) { initialized = m.ClusterID() != "" })
		if initialized {
			return nil
		}
		select {
		case <-ctx.Done():
			return context.Cause(ctx)
		case <-changed:
		}
	}
}
