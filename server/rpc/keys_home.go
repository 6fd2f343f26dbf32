package rpc

import (
	"context"
	"slices"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/server/admission"
)

// awaitHomes returns once no home decides a key without the change that c has made, or such homes have had enough time to
// answer. It then brings the response of c up to date. A reset or a refund has waited for its key before it took effect.
func (d *dispatcher) awaitHomes(ctx context.Context, c *call) {
	if d.inRegion() { // Only the root delegates keys, and it has waited already.
		return
	}
	switch res := c.res.(type) {
	case *tkcoordv1.SetKeysResponse:
		res.Status, res.PendingHomes = d.awaitReturns(ctx, c, changedKeys(c.req.(*tkcoordv1.SetKeysRequest)), res.Status)
	case *tkcoordv1.TopUpKeyResponse:
		res.Status, _ = d.awaitReturns(ctx, c, []keyRequest{c.req.(keyRequest)}, res.Status)
	}
}

// awaitReturns implements awaitHomes for the given keys. status is the leader's description of the first key just after the
// change, or nil. awaitReturns returns the status that replaces it, and the sorted names of the homes that still lack the change.
func (d *dispatcher) awaitReturns(
	ctx context.Context, c *call, keys []keyRequest, status *tkcoordv1.KeyStatus,
) (_ *tkcoordv1.KeyStatus, pending []string) {
	replica, hasRegions := d.node.Replica(), false
	replica.Query(func(m *fsm.Machine) { hasRegions = len(m.Regions()) > 0 })
	if !hasRegions || status != nil && !status.Home.GetLacksChange() {
		return status, nil
	}
	admission.Yield(ctx)
	ctx, cancel := context.WithDeadline(ctx, c.parkDeadline(ctx))
	defer cancel()
	isApplied := replica.AwaitApplied(ctx, c.index) == nil
	if !isApplied && status != nil {
		return status, []string{status.Home.Region}
	}
	for _, key := range keys {
		d.awaitReturn(ctx, key)
	}
	for _, key := range keys {
		// A replica that lags cannot tell whether a home has answered.
		if home, _ := d.homeOf(key); home.LacksChange || !isApplied && home.Region != "" {
			pending = append(pending, home.Region)
		}
	}
	if status != nil {
		status = d.statusAfterChange(keys[0])
	}
	slices.Sort(pending)
	return status, slices.Compact(pending)
}

// awaitReturn blocks while the home of a key lacks a change, until the key's recall times out or ctx ends.
func (d *dispatcher) awaitReturn(ctx context.Context, key keyRequest) {
	home, index := d.homeOf(key)
	if !home.LacksChange {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, time.Duration(home.WaitUntil-d.node.ClusterTime())*time.Millisecond)
	defer cancel()
	for home.LacksChange && ctx.Err() == nil && d.node.Replica().AwaitApplied(ctx, index+1) == nil {
		home, index = d.homeOf(key)
	}
}

// homeOf returns the home of a key according to this node's replica, and the index of the last entry that the replica has applied.
func (d *dispatcher) homeOf(key keyRequest) (home fsm.KeyHome, index uint64) {
	stored := escrow.StoredKey(key.GetKey(), key.GetShortened())
	d.node.Replica().Query(func(m *fsm.Machine) { home, index = m.Keys().HomeOf(key.GetPolicy(), stored), m.Index() })
	return home, index
}
