package fsm

import (
	"encoding/binary"
	"errors"
	"fmt"
	"math"
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/escrow/region"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/policy"
)

// regionEngine keeps a cluster's place in the tree of clusters. A region is a cluster with a parent,
// and the root has none. To its parent a region is a holder, as an edge is. Package escrow/region has
// the arithmetic, and docs/decisions/regions.md explains the rules.
//
// The parent's side:
//
//	region_members.go     the list of regions, and the commands that change it
//	region_access.go      what each region may do
//	region_nonmembers.go  clusters that were not added, or were declared destroyed
//	region_members.go      restored copies of regions
//	region_exchange.go    the requests of regions
//
// The region's side:
//
//	region_parent.go      the parent's replies, and what they say about the root's clock
//	region_parent.go    whether the cluster is a region, and should be sent traffic
//	region_mirror.go      the copies of the root's policies
//	region_escrow.go      the credits that the region holds of the root's budgets
//	region_grant.go       how the region leases them to its own holders
//	region_grant.go     the rules for strategies without fixed windows
//	region_decide.go      how it spends them on checks and stacks, or forwards those
//	region_share.go       the region's share of a concurrency limit
//
// Both sides:
//
//	region_home.go        regions as the homes of keys; see delegationEngine
//	region_local.go       policies that belong to one region
//	region_view.go        queries
type regionEngine struct {
	// m is the machine that owns the engine. It is nil in a View.
	m *Machine

	topology
	// escrows holds the credits that this region has of the root's budgets. See escrowKey for the
	// table key.
	escrows *cow.Table[regionEscrow]

	// sums holds the totals over the escrows of each policy, by policy name. It is not in snapshots.
	sums map[string]*escrowSums

	// The following fields are scratch memory, which is valid only during one command.
	// key is a buffer for building keys of the escrows table.
	key []byte
	// offer carries the result of findSupply to the method that then grants the lease request.
	offer offer
}

func newRegionEngine(m *Machine) regionEngine {
	return regionEngine{m: m, sums: make(map[string]*escrowSums)}
}

// forView returns a copy of the engine for a View. The copy contains only the topology, which is
// the part of the engine's replicated state that is not in a table.
func (e *regionEngine) forView() regionEngine { return regionEngine{topology: e.topology} }

// A topology is what a cluster knows about its parent and its regions. Frozen views share its
// slices, so a change must replace a slice and never modify one in place.
type topology struct {
	// parent is this cluster's state as a region. parent.Owner is "" if the cluster is a root.
	parent region.ParentState
	membership
	// regions lists the regions that an operator has added to this cluster, sorted by name. A
	// removed region stays in the list until it is declared destroyed.
	regions []RegionState
	// applicants lists the clusters that have tried to join without having been added. destroyed
	// lists the former regions that an operator has declared destroyed. This cluster refuses
	// requests from both.
	applicants, destroyed []RegionState
	// steppedAt is this cluster's clock just after the most recent clock step that happened while
	// the cluster had regions. It is 0 if there was no such step, and a recovery resets it to 0.
	steppedAt clock.Millis
}

// Errors that concern regions. A command that fails with one of them has spent no credits.
var (
	// ErrForward means that a region cannot decide the request, and must forward it to the root.
	ErrForward = errors.New("only the root cluster can decide this request")
	// ErrRegion means that the command conflicts with the cluster's position in the tree of
	// clusters, for example because it changes an inherited policy or comes from an unknown region.
	ErrRegion = errors.New("refused")
)

// regionCommands are the commands about parents and regions.
var regionCommands = []commandSpec{
	chargeCaller(newCommandSpec(KindRegionExchange, (*reader).regionExchange, asCommand, (*Machine).runRegionExchange)),
	allowAudited(newCommandSpec(KindChangeRegion, (*reader).changeRegion, asCommand,
		func(m *Machine, c ChangeRegion) Result { return m.regions.changeRegion(c) })),
	newCommandSpec(KindParentReply, (*reader).parentReply, asCommand,
		func(m *Machine, c *ParentReply) Result { return m.regions.applyReply(c) }),
	newCommandSpec(KindParentLost, (*reader).parentLost, asCommand,
		func(m *Machine, c ParentLost) Result { return m.regions.applyParentLost(c) }),
	newCommandSpec(KindMirror, (*reader).mirror, asCommand,
		func(m *Machine, c Mirror) Result { return m.regions.mirrorPolicies(c) }),
	newCommandSpec(KindReturnCredits, (*reader).returnToBalance, asCommand,
		func(m *Machine, c ReturnCredits) Result { return m.regions.returnToBalance(c) }),
}

// applyClockStep updates the topology after this cluster's clock has jumped forward from before to
// its present value. A region's sample of the root's clock stays valid: the step only raises the
// upper bound on that clock, which is safe.
func (e *regionEngine) applyClockStep(before clock.Millis) {
	if len(e.regions) > 0 {
		e.steppedAt = e.m.now
	}
	e.parent.Step(e.m.now - before)
}

// applyRecovery updates the topology after this cluster was recovered from a backup or a lost
// quorum. The cluster keeps its parent and its list of regions. It starts a new session at its
// parent, without credits, and its own regions must start new sessions with it.
func (e *regionEngine) applyRecovery() {
	e.parent = region.ParentState{
		Holder: escrow.Holder{Owner: e.parent.Owner, Generation: e.parent.Generation},
		Root:   region.RootClock{Rates: e.parent.Root.Rates},
	}
	e.steppedAt, e.regions = 0, slices.Clone(e.regions)
	for i := range e.regions {
		e.regions[i].LastSeen, e.regions[i].Claims = 0, nil
	}
	e.acceptedBy = 0
	e.applicants, e.destroyed = nil, slices.Clone(e.destroyed)
	for i := range e.destroyed {
		// A recovery clears all alarms. A destroyed region that still runs raises its alarm again
		// with its next request.
		e.destroyed[i].LastSeen = 0
	}
}

// appendTopology appends the topology as an optional field. It appends nothing if the topology is
// empty, as it is in a standalone cluster that no other cluster has tried to join.
func (f *topology) appendTopology(b []byte, tag fieldTag) []byte {
	p := &f.parent
	knowsRegions := len(f.regions)+len(f.applicants)+len(f.destroyed) > 0 || f.membership != (membership{})
	if *p == (region.ParentState{}) && !knowsRegions && f.steppedAt == 0 {
		return b
	}
	b = appendFlagField(b, tag, true)
	b = appendRootClock(appendHolder(b, &p.Holder), &p.Root)
	b = appendNumbers(b, p.Term, p.MirroredVersion, uint64(p.UnreportedDivisor))
	b = appendNumbers(b, p.SentAt, p.LastReplyAt, p.EarliestAtReply, p.ForgottenStart, f.steppedAt)
	b = appendStructs(appendBool(appendBool(appendBool(b, p.Unreachable), p.ParentCutOff), p.Removed), f.regions, appendRegion)
	b = appendMembership(b, &f.membership)
	return appendStructs(appendStructs(b, f.applicants, appendRegion), f.destroyed, appendRegion)
}

// loadTopology restores the topology from the encoding that appendTopology has written.
func (e *regionEngine) loadTopology(r *reader, tag fieldTag) { e.topology = r.topology(tag) }

func (r *reader) topology(tag fieldTag) (f topology) {
	if !r.hasField(tag) {
		return f
	}
	p := &f.parent
	p.Holder, p.Root = r.holder(), r.rootClock()
	p.Term, p.MirroredVersion = r.uvarint(), r.uvarint()
	p.UnreportedDivisor = uint32(r.count(math.MaxUint32))
	p.SentAt, p.LastReplyAt, p.EarliestAtReply, p.ForgottenStart, f.steppedAt = r.millis(), r.millis(), r.millis(), r.millis(), r.millis()
	p.Unreachable, p.ParentCutOff, p.Removed = r.bool(), r.bool(), r.bool()
	f.regions = readStructs(r, MaxRegions, (*reader).region)
	f.membership = r.membership()
	f.applicants = readStructs(r, maxApplicants, (*reader).region)
	f.destroyed = readStructs(r, maxDestroyed, (*reader).region)
	return f
}

func appendHolder(b []byte, h *escrow.Holder) []byte {
	b = binary.LittleEndian.AppendUint64(appendString(b, h.Owner), h.Incarnation)
	return appendNumbers(b, h.Generation, uint64(h.Session), h.Seq)
}

func (r *reader) holder() escrow.Holder {
	return escrow.Holder{
		Owner:       r.string(maxClusterID),
		Incarnation: r.u64(),
		Generation:  r.uvarint(),
		Session:     escrow.HolderID(r.uvarint()),
		Seq:         r.uvarint(),
	}
}

// policyTopology is the part of a policy's state that matters only in a tree of clusters.
type policyTopology struct {
	// inherited is true if this cluster is a region and the policy is a copy of one of the root's.
	inherited bool
	// local is true if an operator has declared, with Policies.Local, that the policy is meant to
	// count only the requests of this cluster.
	local bool
}

// appendPolicyTopology appends f as an optional field.
func appendPolicyTopology(b []byte, tag fieldTag, f *policyTopology) []byte {
	if !f.inherited && !f.local {
		return b
	}
	b = appendFlagField(b, tag, true)
	return appendBool(appendBool(b, f.inherited), f.local)
}

func (r *reader) policyTopology(tag fieldTag) policyTopology {
	if !r.hasField(tag) {
		return policyTopology{}
	}
	return policyTopology{r.bool(), r.bool()}
}

// checkPolicyChange returns an error that wraps ErrRegion if c is not allowed at this cluster's
// position in the tree. A region may not change an inherited policy, and may add or change its own
// policies only if they are declared local.
func (e *regionEngine) checkPolicyChange(c Policies) error {
	// q is nil for a deletion.
	check := func(name string, q *policy.Policy) error {
		p := e.m.lookUpPolicy([]byte(name))
		if !p.isInherited() || (q != nil && p.Policy.Equal(*q)) {
			return nil
		}
		return fmt.Errorf("%w: policy %q belongs to the root, and this cluster is a region: change it there", ErrRegion, name)
	}
	all := e.m.withDerived(c, false)
	for i := range all.Put {
		if err := check(all.Put[i].Name, &all.Put[i]); err != nil {
			return err
		}
	}
	for _, name := range all.Delete {
		if err := check(name, nil); err != nil {
			return err
		}
	}
	if e.parent.Owner != "" {
		return e.checkDeclaredLocal(c)
	}
	return nil
}
