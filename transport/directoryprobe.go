package transport

import (
	"context"
	"log/slog"
	"slices"
	"sync"
	"time"

	"github.com/hashicorp/raft"

	"github.com/tkcoord/tkcoord/transport/gossip"
	"github.com/tkcoord/tkcoord/transport/internal/ident"
	"github.com/tkcoord/tkcoord/transport/membership"
)

const (
	// While a node needs probing, the delay between its probes doubles from minProbeDelay to maxProbeDelay.
	minProbeDelay = 100 * time.Millisecond
	maxProbeDelay = 2 * time.Second
	// maxUnknownProbes is the number of running probes, of any nodes, at which nodes that only
	// gossip knows must wait for their probe. Forged gossip can name any number of such nodes.
	// Servers and authenticated nodes never wait.
	maxUnknownProbes = 16
	// probesBeforeWarning is the number of probes after which a disagreement with gossip is logged. Until then,
	// gossip may merely be late.
	probesBeforeWarning = 5
)

// A probeTarget is a node whose directory entry is missing or in doubt.
type probeTarget struct {
	gossiped   *gossip.NodeInfo // nil unless gossip shows the node as present
	configured string           // the address in the raft configuration; "" if the node is not a server
	unknown    bool             // the node is neither a server nor in the directory
}

// A probeSchedule is the backoff state of the probes of one probeTarget.
type probeSchedule struct {
	running  bool
	attempts int
	// next is the earliest time at which the next probe may start.
	next time.Time
}

// Run keeps the directory up to date until ctx ends, and then returns nil. configuration returns raft's newest
// configuration.
func (d *directory) Run(ctx context.Context, configuration func() raft.Configuration) error {
	var probes sync.WaitGroup
	defer probes.Wait()
	schedules := map[raft.ServerID]*probeSchedule{}
	finished := make(chan *probeSchedule)
	running := 0
	gossiped := d.gossip().Changed()
	for {
		changed := d.Changed()
		targets := d.probeTargets(configuration())
		for id, s := range schedules {
			if _, wanted := targets[id]; !wanted && !s.running {
				delete(schedules, id)
			}
		}
		for id, target := range targets {
			if schedules[id] == nil {
				schedules[id] = &probeSchedule{}
			}
			s := schedules[id]
			if s.running || time.Now().Before(s.next) || target.unknown && running >= maxUnknownProbes {
				continue
			}
			s.running = true
			s.attempts++
			running++
			warn := s.attempts >= probesBeforeWarning
			probes.Go(func() {
				d.probe(ctx, id, target, warn)
				select {
				case finished <- s:
				case <-ctx.Done():
				}
			})
		}
		wait := maxProbeDelay // Changes of the raft configuration are not signaled, so they are polled.
		if len(targets) > 0 {
			wait = minProbeDelay
		}
		select {
		case <-ctx.Done():
			return nil
		case s := <-finished:
			running--
			s.running, s.next = false, time.Now().Add(min(minProbeDelay<<min(s.attempts-1, 8), maxProbeDelay))
		case <-gossiped:
			gossiped = d.gossip().Changed()
			d.mu.Lock()
			d.notify()
			d.mu.Unlock()
		case <-changed:
		case <-time.After(wait):
		}
	}
}

// probeTargets returns the nodes to probe: those about which gossip and the directory disagree, servers that gossip
// does not show, and nodes that claim a new address.
func (d *directory) probeTargets(conf raft.Configuration) map[raft.ServerID]probeTarget {
	all := map[raft.ServerID]probeTarget{}
	for _, s := range conf.Servers {
		if _, replaced := ident.Replacement(s); !replaced {
			all[s.ID] = probeTarget{configured: string(s.Address)}
		}
	}
	for _, p := range d.gossip().Members() {
		if p.Present() {
			all[raft.ServerID(p.ID)] = probeTarget{gossiped: &p.NodeInfo, configured: all[raft.ServerID(p.ID)].configured}
		}
	}
	delete(all, d.self)
	d.mu.Lock()
	defer d.mu.Unlock()
	for id, target := range all {
		e := d.entries[id]
		switch {
		case e == nil:
			target.unknown = target.configured == ""
			all[id] = target
		case e.claimed == "" && target.gossiped != nil && *target.gossiped == e.info:
			delete(all, id)
		}
	}
	return all
}

// probe asks a node for its NodeInfo and records the answer. It tries the authenticated address first, so an address
// from gossip is dialled only if the node is unknown or no longer answers. With warn, probe logs a contradiction
// between the result and gossip.
func (d *directory) probe(ctx context.Context, id raft.ServerID, target probeTarget, warn bool) {
	before, _ := d.entry(id)
	addresses := []string{before.info.RaftAddress, before.claimed}
	if target.gossiped != nil {
		addresses = append(addresses, target.gossiped.RaftAddress)
	}
	info, err := d.firstAnswer(ctx, id, append(addresses, target.configured))

	d.mu.Lock()
	e := d.entries[id]
	if err == nil {
		e = d.record(id, info)
	}
	if e != nil {
		e.answered = time.Time{}
		if err == nil && target.configured != "" {
			e.answered = time.Now()
		}
		if e.claimed == before.claimed {
			e.claimed = ""
		}
	}
	d.mu.Unlock()

	switch g := target.gossiped; {
	case !warn || g == nil || ctx.Err() != nil:
	case err != nil:
		key := "unauthenticated"
		if !target.unknown { // forged gossip must not flood the log with names
			key += string(id)
		}
		d.limitedLog.Log(slog.LevelWarn, key, "gossip: a node does not authenticate at its raft address, so its gossip is ignored",
			"peer", string(id), "address", g.RaftAddress, "err", err)
	case g.GRPCAddress != info.GRPCAddress || g.RaftAddress != info.RaftAddress:
		d.limitedLog.Log(slog.LevelWarn, "unconfirmed"+string(id),
			"gossip: ignoring addresses that their node does not confirm; the gossip is outdated or forged",
			"peer", string(id), "grpc", g.GRPCAddress, "raft", g.RaftAddress)
	}
}

// firstAnswer tries raft addresses in order, and returns the NodeInfo from the first one at which the node
// authenticates. The result has the addresses that the node itself advertises, so a relay in between gains nothing.
func (d *directory) firstAnswer(ctx context.Context, id raft.ServerID, addresses []string) (gossip.NodeInfo, error) {
	err := membership.ErrUnknownMember
	for i, address := range addresses {
		if address == "" || slices.Contains(addresses[:i], address) {
			continue
		}
		var info []byte
		info, err = d.stream.Probe(ctx, id, address)
		if err == nil {
			return gossip.DecodeNodeInfo(info)
		}
	}
	return gossip.NodeInfo{}, err
}
