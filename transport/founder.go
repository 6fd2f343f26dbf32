package transport

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/hashicorp/raft"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/mutant"
	"github.com/tkcoord/tkcoord/transport/internal/hraft"
	"github.com/tkcoord/tkcoord/transport/internal/ident"
	"github.com/tkcoord/tkcoord/transport/membership"
)

const (
	// foundAgain is how often a founder asks again those that are not ready yet.
	foundAgain = 100 * time.Millisecond
	// foundPatience is for how long it does so: nodes may be starting, and have yet
	// to find each other. It is shorter if the caller waits less.
	foundPatience = 10 * time.Second
)

// Found founds a cluster, see founding.go. It may be called again if the answer
// was lost: if the nodes are one cluster already, it returns that one, with
// Before set. ErrNotFounded means that nothing was changed. After any other
// error the cluster may still be founded.
func (n *Node) Found(ctx context.Context, f Founding) (Founded, error) {
	if err := n.check(&f); err != nil {
		return Founded{}, fmt.Errorf("%w: %w", ErrNotFounded, err)
	}
	select {
	case n.founds <- struct{}{}:
		defer func() { <-n.founds }()
	case <-ctx.Done():
		return Founded{}, fmt.Errorf("%w: this node is founding one", ErrNotFounded)
	}
	r := &founder{n: n, id: newClusterID(), named: f.Nodes, pledges: map[string]pledged{}, asked: map[string]bool{}, begun: time.Now()}
	done, err := r.gather(ctx)
	if err == nil && !done.Before {
		err = r.checkPolicyScope(&f)
	}
	if err != nil || done.Before {
		r.giveUp()
	}
	if err != nil {
		return Founded{}, fmt.Errorf("%w: %w", ErrNotFounded, err)
	}
	if !done.Before {
		done = Founded{ClusterID: r.id, Nodes: r.names()}
		g := fsm.Bootstrap{ClusterID: r.id, Settings: f.Settings, Policies: f.Policies, Local: f.Local, At: r.time(), AuditNote: f.By}
		if err := r.begin(ctx, g); err != nil {
			return Founded{}, err
		}
		n.firstElection(ctx)
	}
	if err := n.awaitBirth(ctx); err != nil {
		return Founded{}, fmt.Errorf("cluster %s was founded and has not begun yet: does a majority of %s run? %w",
			done.ClusterID, strings.Join(done.Nodes, ", "), err)
	}
	return done, nil
}

// firstElection calls the first election at once. Without it the cluster would wait for
// as long as for a leader that is silent. If it fails, that is what happens.
func (n *Node) firstElection(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, n.cfg.Heartbeat)
	defer cancel()
	if self, votes := hraft.FindServer(n.members.Configuration(), n.id); votes {
		_ = hraft.AwaitCall(ctx, func() error { return n.elect(self) })
	}
}

// check reports what is wrong with a founding whoever takes part in it.
func (n *Node) check(f *Founding) error {
	slices.Sort(f.Nodes)
	f.Nodes = slices.Compact(f.Nodes)
	if most := membership.DefaultConfig().MaxVoters; len(f.Nodes) == 0 || len(f.Nodes) > most {
		return fmt.Errorf("nodes: %d of them, want 1 to %d: later ones join by themselves", len(f.Nodes), most)
	}
	g := fsm.Bootstrap{ClusterID: "dry run", Settings: f.Settings, Policies: f.Policies}
	if err := g.Validate(); err != nil {
		return err
	}
	if size := len(fsm.Encode(g)); size > n.cfg.Proposer.MaxBytes {
		return fmt.Errorf("policies: %d of them take %d bytes, more than the %d of one log entry: "+
			"begin with fewer and apply the rest later", len(f.Policies), size, n.cfg.Proposer.MaxBytes)
	}
	b := fsm.Batch{Format: fsm.NewestFormat}
	b.Add(g)
	out, err := fsm.New().Apply(1, b.Finish(0, 1), true)
	if err != nil {
		return err
	}
	return out.Results[0].Err
}

// A founder asks the others on behalf of one call of Found.
type founder struct {
	n       *Node
	id      string // of the new cluster
	named   []string
	pledges map[string]pledged // newest answers, by the address that was asked
	asked   map[string]bool    // all addresses that ever were
	begun   time.Time
}

// A pledged is an answer, with the time at which it was given by our own clock.
type pledged struct {
	Pledge
	at clock.Nanos
}

// gather asks until all have pledged and see each other. If the named nodes are
// one cluster already, it returns that one.
func (r *founder) gather(ctx context.Context) (Founded, error) {
	patience := foundPatience
	if end, ok := ctx.Deadline(); ok { // NB: so the caller still hears which node is missing
		patience = min(patience, time.Until(end)*3/4)
	}
	ctx, cancel := context.WithTimeout(ctx, patience)
	defer cancel()
	var waits error
	for {
		silent := r.ask(ctx)
		if ctx.Err() != nil && waits != nil { // the last round was cut short
			return Founded{}, waits
		}
		if done := r.already(); done.Before {
			return done, nil
		}
		if err := r.refused(); err != nil {
			return Founded{}, err
		}
		waits = silent
		if waits == nil {
			waits = r.strangers()
		}
		if waits == nil {
			return Founded{}, nil
		}
		select {
		case <-ctx.Done():
			return Founded{}, waits
		case <-time.After(foundAgain):
		}
	}
}

// ask asks all named nodes, and those that they see, and returns who did not answer.
func (r *founder) ask(ctx context.Context) error {
	req := PledgeRequest{ClusterID: r.id, Founder: string(r.n.id)}
	addresses := slices.Clone(r.named)
	for _, p := range r.pledges {
		req.Meet = append(req.Meet, p.GossipAddress)
		for _, s := range p.Sees {
			if s.GRPCAddress == "" {
				continue // The node has not authenticated yet, which founder.strangers reports.
			}
			if !slices.ContainsFunc(addresses, func(a string) bool { return a == s.GRPCAddress || r.pledges[a].ServerID == s.ServerID }) {
				addresses = append(addresses, s.GRPCAddress)
			}
		}
	}
	type answer struct {
		address string
		pledged
		err error
	}
	answers := make(chan answer)
	for _, a := range addresses {
		r.asked[a] = true
		go func() {
			ctx, cancel := context.WithTimeout(ctx, askTimeout)
			defer cancel()
			before := r.n.cfg.Clocks.Monotonic()
			p, err := r.pledge(ctx, a, req)
			// The answer was made about half way between.
			answers <- answer{a, pledged{p, (before + r.n.cfg.Clocks.Monotonic()) / 2}, err}
		}()
	}
	var silent []error
	for range addresses {
		if a := <-answers; a.err == nil {
			r.pledges[a.address] = a.pledged
		} else {
			delete(r.pledges, a.address)
			silent = append(silent, fmt.Errorf("%s does not answer (%w): start the node there, or leave it out: "+
				"later ones join by themselves", a.address, a.err))
		}
	}
	return errors.Join(silent...)
}

// pledge asks one node, which may be this one.
func (r *founder) pledge(ctx context.Context, address string, req PledgeRequest) (Pledge, error) {
	if address == r.n.cfg.GRPCAddress {
		return r.n.Pledge(req), nil
	}
	if !r.n.running.Load() {
		return Pledge{}, errors.New("this node is starting")
	}
	return r.n.peers.Pledge(ctx, address, req)
}

// already returns the cluster that all named nodes that answer are of.
func (r *founder) already() (f Founded) {
	var members []string
	for _, a := range r.named {
		if p, ok := r.pledges[a]; ok && p.ClusterID != "" {
			f.ClusterID, members = p.ClusterID, append(members, p.Members...)
		}
	}
	for _, a := range r.named {
		p, ok := r.pledges[a]
		if ok && (p.ClusterID != "" && p.ClusterID != f.ClusterID || !slices.Contains(members, p.ServerID)) {
			return Founded{}
		}
	}
	f.Nodes, f.Before = r.names(), f.ClusterID != ""
	return f
}

// refused reports reasons against the founding that will not go away by
// waiting.
func (r *founder) refused() error {
	var errs []error
	by := map[string]string{} // address asked, by what must differ
	differ := func(a, what, value, change string) {
		if other, ok := by[what+value]; ok {
			errs = append(errs, fmt.Errorf("%s and %s have one %s, %s: %s", other, a, what, value, change))
		}
		by[what+value] = a
	}
	self := false
	for _, a := range r.named {
		p, ok := r.pledges[a]
		if !ok {
			continue
		}
		self = self || p.ServerID == string(r.n.id)
		switch us := r.n.cfg; {
		case p.Refusal != "":
			errs = append(errs, fmt.Errorf("%s (node %s) refuses: %s", a, ident.NodeName(raft.ServerID(p.ServerID)), p.Refusal))
		case p.Cluster != us.Cluster || p.Region != us.Region:
			errs = append(errs, fmt.Errorf("%s is told --cluster %s and --region %s, and node %s %s and %s: they must be the same",
				a, p.Cluster, p.Region, us.ID, us.Cluster, us.Region))
		case p.LogVersion < uint32(fsm.OldestFormat):
			errs = append(errs, fmt.Errorf("%s reads log formats up to %d, and node %s needs %d or newer: upgrade it",
				a, p.LogVersion, us.ID, fsm.OldestFormat))
		}
		if id := by["server"+p.ServerID]; id != "" {
			errs = append(errs, fmt.Errorf("%s and %s are one node: name each once", id, a))
			continue
		}
		by["server"+p.ServerID] = a
		differ(a, "name", ident.NodeName(raft.ServerID(p.ServerID)), "give each node a --node-id of its own")
		differ(a, "raft address", p.RaftAddress, "say with --advertise where others reach each of them")
	}
	if !self && len(r.pledges) >= len(r.named) {
		errs = append(errs, fmt.Errorf("node %s was called, and is not one of %s", r.n.cfg.ID, strings.Join(r.named, ", ")))
	}
	for a, p := range r.pledges {
		if !slices.Contains(r.named, a) && p.Refusal != "" {
			errs = append(errs,
				fmt.Errorf("node %s (%s), which they see, refuses: %s", ident.NodeName(raft.ServerID(p.ServerID)), a, p.Refusal))
		}
	}
	return errors.Join(errs...)
}

// checkPolicyScope refuses to bootstrap a region with policies that are not declared local. One node
// with a parent is enough, because the cluster joins that parent as soon as this node leads.
func (r *founder) checkPolicyScope(f *Founding) error {
	if len(f.Policies) == 0 || f.Local {
		return nil
	}
	for _, a := range r.named {
		if r.pledges[a].HasParent {
			return fmt.Errorf("%s was started with --parent, so these policies would count only the requests of this region, and each "+
				"region would admit their whole limits: leave --policies out and apply them at the root, or add --local if that is meant",
				a)
		}
	}
	return nil
}

// strangers reports named nodes that do not see each other, and nodes that were
// not asked yet.
func (r *founder) strangers() error {
	asked := map[string]bool{}
	for _, p := range r.pledges {
		asked[p.ServerID] = true
	}
	for _, a := range r.named {
		p := r.pledges[a]
		for _, s := range p.Sees {
			if !asked[s.ServerID] && s.GRPCAddress == "" {
				return fmt.Errorf("node %s, which %s sees in gossip, does not authenticate at its raft address: "+
					"check its --raft address and its certificate, or stop it", ident.NodeName(raft.ServerID(s.ServerID)), a)
			}
			if !asked[s.ServerID] {
				return fmt.Errorf("node %s, which %s sees, was not asked yet", ident.NodeName(raft.ServerID(s.ServerID)), a)
			}
		}
		for _, b := range r.named {
			o := r.pledges[b]
			if a != b && !slices.ContainsFunc(p.Sees, func(s Sight) bool { return s.ServerID == o.ServerID }) {
				return fmt.Errorf("%s does not find %s by gossip, at %s: do --gossip-key and --cluster agree, "+
					"and does TCP and UDP get there?", a, b, o.GossipAddress)
			}
		}
	}
	return nil
}

func (r *founder) names() (all []string) {
	for _, a := range r.named {
		if p, ok := r.pledges[a]; ok {
			all = append(all, ident.NodeName(raft.ServerID(p.ServerID)))
		}
	}
	slices.Sort(all)
	return all
}

// time returns the median of the voters' wall clocks. Of three, one may be
// wrong.
func (r *founder) time() clock.Millis {
	now := r.n.cfg.Clocks.Monotonic()
	var walls []clock.Millis
	for _, a := range r.named {
		p := r.pledges[a]
		walls = append(walls, p.Wall+clock.Millis((now-p.at)/clock.NanosPerMilli))
	}
	if mutant.Active(mutant.FounderTime) {
		return r.n.cfg.Clocks.Wall()
	}
	return max(0, min(median(walls), clock.MaxInstant))
}

// level returns the level that the cluster begins with: the newest format that all
// its voters read.
func (r *founder) level() fsm.Format {
	level := fsm.NewestFormat
	for _, a := range r.named {
		level = min(level, fsm.Format(min(r.pledges[a].LogVersion, uint32(fsm.NewestFormat))))
	}
	return level
}

// begin is F3 and F4.
func (r *founder) begin(ctx context.Context, g fsm.Bootstrap) error {
	first := fsm.Batch{Format: r.level()}
	first.Add(g)
	entry := first.Finish(g.At, 1)
	var conf raft.Configuration
	for _, a := range r.named {
		p := r.pledges[a]
		conf.Servers = append(conf.Servers, raft.Server{ID: raft.ServerID(p.ServerID), Address: raft.ServerAddress(p.RaftAddress)})
		if err := r.entrust(ctx, a, entry); err != nil {
			r.giveUp()
			return fmt.Errorf("%w: %s: %w: try again", ErrNotFounded, a, err)
		}
	}
	if time.Since(r.begun) > pledgeTime/2 {
		r.giveUp()
		return fmt.Errorf("%w: the nodes took too long to answer: try again", ErrNotFounded)
	}
	if err := r.n.raft.BootstrapCluster(conf).Error(); err != nil {
		r.giveUp()
		return fmt.Errorf("%w: %w", ErrNotFounded, err)
	}
	r.n.log.Info("cluster founded", "cluster", r.n.cfg.Cluster, "cluster_id", g.ClusterID, "voters", r.names())
	return nil
}

func (r *founder) entrust(ctx context.Context, address string, entry []byte) error {
	if r.pledges[address].ServerID == string(r.n.id) {
		return r.n.Entrust(entry)
	}
	ctx, cancel := context.WithTimeout(ctx, askTimeout)
	defer cancel()
	return r.n.peers.Entrust(ctx, address, entry)
}

// giveUp frees the nodes that have pledged. One that is not reached is free after
// pledgeTime.
func (r *founder) giveUp() {
	ctx, cancel := context.WithTimeout(context.Background(), askTimeout)
	defer cancel()
	var all sync.WaitGroup
	for a := range r.asked {
		all.Go(func() { _, _ = r.pledge(ctx, a, PledgeRequest{ClusterID: r.id, Release: true}) })
	}
	all.Wait()
}

// awaitBirth waits until this node has the cluster's first entry.
func (n *Node) awaitBirth(ctx context.Context) error {
	for {
		changed := n.replica.Changed()
		born := false
		n.replica.Query(func(m *fsm.Machine) { born = m.ClusterID() != "" })
		if born {
			return nil
		}
		select {
		case <-ctx.Done():
			return context.Cause(ctx)
		case <-changed:
		}
	}
}
