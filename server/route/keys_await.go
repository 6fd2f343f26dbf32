package route

import (
	"context"
	"slices"
	"sync"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/server/admission"
	"github.com/tkcoord/tkcoord/server/decide"
	"github.com/tkcoord/tkcoord/transport"
)

// A node stops repeating the denials of a key when its replica applies a change of that key, and then
// notifies its edges and regions. See docs/decisions/strict-checks.md.

// awaitInForce returns once the change that c has made is in force at all reachable nodes and homes. It brings
// the response up to date.
func (c *MessageCall[Q, R]) awaitInForce(ctx context.Context, r *Router) {
	if c.op.awaitHomes != nil && !r.InRegion() { // Only the root delegates keys, and it has waited for a region's call already.
		c.op.awaitHomes(ctx, r, c)
	}
	r.awaitKeyChange(ctx, &c.Call)
}

// deadNodeTimeout is how long awaitKeyChange tries to reach a node that gossip has declared dead.
const deadNodeTimeout = 50 * time.Millisecond

// awaitKeyChange returns once no node of this cluster repeats a denial from before the change of
// keys that c has made. That is so when every node has applied the change, and at the latest after
// decide.MaxDenialAge.
//
// If the parent has executed c, the nodes of this region get the parent's notice, which was sent before
// the parent's response.
func (r *Router) awaitKeyChange(ctx context.Context, c *Call) {
	if inherited, _ := r.policiesByOwner(c); inherited != "" {
		r.node.Replica().KeyChanges().Add(r.keyChangesOf(c, inherited))
		return
	}
	r.awaitAppliedEverywhere(ctx, c.index)
}

// keyChangesOf returns what the call c has changed at the parent. inherited is the name of a policy that c names.
func (r *Router) keyChangesOf(c *Call, inherited string) (changes []transport.KeyChange) {
	switch req := c.Request.Value().(type) {
	case *tkcoordv1.SetKeysRequest:
		for _, key := range r.withDependents(ChangedKeys(req)) {
			changes = append(changes, transport.KeyChange{Policy: key.GetPolicy(), Key: escrow.StoredKey(key.GetKey(), key.GetShortened())})
		}
		return changes
	case interface{ GetKey() string }:
		return []transport.KeyChange{{Policy: inherited, Key: req.GetKey()}}
	}
	return []transport.KeyChange{{Policy: inherited, AllKeys: true}}
}

// withDependents returns the keys, followed by the same keys under the policies that take their plans from the keys' policies.
func (r *Router) withDependents(keys []KeyRequest) []KeyRequest {
	all := slices.Clone(keys)
	r.node.Replica().Query(func(m *fsm.Machine) {
		for _, key := range keys {
			for _, name := range m.Keys().Dependents(key.GetPolicy()) {
				all = append(all, &tkcoordv1.GetKeyRequest{Policy: name, Key: key.GetKey(), Shortened: key.GetShortened()})
			}
		}
	})
	return all
}

// awaitAppliedEverywhere returns when every node has applied the entry with the given index, and at the latest after decide.MaxDenialAge.
func (r *Router) awaitAppliedEverywhere(ctx context.Context, index uint64) {
	admission.Yield(ctx)
	ctx, cancel, _ := WithTimeout(ctx)
	defer cancel()
	ctx, cancel = context.WithTimeout(ctx, decide.MaxDenialAge)
	defer cancel()
	var all sync.WaitGroup
	for _, m := range r.node.Members() {
		if m.ID != r.node.ID() && m.GRPCAddress != "" {
			all.Go(func() { r.awaitAppliedAt(ctx, &m, index) })
		}
	}
	_ = r.node.Replica().AwaitApplied(ctx, index) // It fails only when ctx ends.
	all.Wait()
}

// awaitAppliedAt returns when the member m has applied the entry with the given index, or ctx ends.
// It gives up early on a member that neither gossip nor gRPC can reach, because such a node gets no
// denials from the leader. Otherwise every change would take decide.MaxDenialAge for as long as a
// node is down.
func (r *Router) awaitAppliedAt(ctx context.Context, m *transport.MemberStatus, index uint64) {
	isDown := m.Gossip != "alive" && m.Gossip != "suspect"
	if isDown {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, deadNodeTimeout)
		defer cancel()
	}
	conn, err := r.forwarder.ConnTo(m.GRPCAddress)
	if err == nil {
		_, err = tkcoordv1.NewNodeClient(conn).AwaitApplied(ctx, &tkcoordv1.AwaitAppliedRequest{Index: index})
	}
	if err != nil && !isDown {
		<-ctx.Done()
	}
}

func awaitHomesOfRecords(ctx context.Context, r *Router, c *MessageCall[*tkcoordv1.SetKeysRequest, *tkcoordv1.SetKeysResponse]) {
	c.Out.Status, c.Out.PendingHomes = r.awaitReturns(ctx, &c.Call, r.withDependents(ChangedKeys(c.In)), c.Out.Status)
}

func awaitHomeOfTopUp(ctx context.Context, r *Router, c *MessageCall[*tkcoordv1.TopUpKeyRequest, *tkcoordv1.TopUpKeyResponse]) {
	c.Out.Status, _ = r.awaitReturns(ctx, &c.Call, []KeyRequest{c.In}, c.Out.Status)
}

// awaitReturns returns once no home decides one of the keys without the change that c has made, or such homes have had
// enough time to answer. status is the leader's description of the first key just after the
// change, or nil. awaitReturns returns the status that replaces it, and the sorted names of the homes that still lack the change.
func (r *Router) awaitReturns(
	ctx context.Context, c *Call, keys []KeyRequest, status *tkcoordv1.KeyStatus,
) (_ *tkcoordv1.KeyStatus, pending []string) {
	replica, hasRegions := r.node.Replica(), false
	replica.Query(func(m *fsm.Machine) { hasRegions = len(m.Regions()) > 0 })
	describesAll := status != nil && len(keys) == 1
	isKnownToHome := describesAll && !status.Home.GetLacksChange()
	if !hasRegions || isKnownToHome {
		return status, nil
	}
	admission.Yield(ctx)
	ctx, cancel := context.WithDeadline(ctx, c.parkDeadline(ctx))
	defer cancel()
	isApplied := replica.AwaitApplied(ctx, c.index) == nil
	if !isApplied && describesAll {
		return status, []string{status.Home.Region}
	}
	for _, key := range keys {
		r.awaitReturn(ctx, key)
	}
	for _, key := range keys {
		home, _ := r.homeOf(key)
		isInDoubt := !isApplied && home.Region != "" // A replica that lags cannot tell whether a home has answered.
		if home.LacksChange || isInDoubt {
			pending = append(pending, home.Region)
		}
	}
	if status != nil && isApplied {
		status = r.statusAfterChange(keys[0])
	}
	slices.Sort(pending)
	return status, slices.Compact(pending)
}

// awaitReturn blocks while the home of a key lacks a change, until the key's recall times out or ctx ends.
func (r *Router) awaitReturn(ctx context.Context, key KeyRequest) {
	home, index := r.homeOf(key)
	if !home.LacksChange {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, time.Duration(home.WaitUntil-r.node.ClusterTime())*time.Millisecond)
	defer cancel()
	for home.LacksChange && ctx.Err() == nil {
		if r.node.Replica().AwaitApplied(ctx, index+1) != nil {
			return
		}
		home, index = r.homeOf(key)
	}
}

// homeOf returns the home of a key according to this node's replica, and the index of the last entry that the replica has applied.
func (r *Router) homeOf(key KeyRequest) (home fsm.KeyHome, index uint64) {
	stored := escrow.StoredKey(key.GetKey(), key.GetShortened())
	r.node.Replica().Query(func(m *fsm.Machine) { home, index = m.Keys().HomeOf(key.GetPolicy(), stored), m.Index() })
	return home, index
}
