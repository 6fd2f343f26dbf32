package fsm

import (
	"encoding/binary"
	"errors"
	"fmt"
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/escrow/region"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
)

// regionEngine keeps a cluster's place in the tree of clusters. A region is a cluster with a parent,
// and the root has none. To its parent a region is a holder, as an edge is. Package escrow/region has
// the arithmetic, and docs/decisions/regions.md explains the rules.
//
// The parent's side:
//
//	region_members.go     the list of regions, and the commands that change it
//	region_nonmembers.go  clusters that were not added, or were declared destroyed
//	region_exchange.go    the requests of regions
//
// The region's side:
//
//	region_parent.go      the parent's replies, and what they say about the root's clock
//	region_mirror.go      the copies of the root's policies
//	region_escrow.go      the credits that the region holds of the root's budgets
//	region_grant.go       how the region spends them on leases, checks and debits
//	region_share.go       the region's share of a concurrency limit
//
// Both sides:
//
//	region_minimum.go     guaranteed minimums
//	region_local.go       policies that belong to one region
//	region_view.go        queries
type regionEngine struct {
	m *Machine // nil in a View

	topology
	escrows *cow.Table[regionEscrow] // see escrowKey

	// Derived from the escrows and the policies.
	sums                map[string]*escrowSums // by name of the policy
	withMinimums        []string               // the cached result of policiesWithMinimums
	withMinimumsVersion uint64                 // the version of the policies for which it was computed

	// Scratch memory.
	key   []byte // a key of escrows
	offer offer  // passed from findSupply to lend
}

func newRegionEngine(m *Machine) regionEngine {
	return regionEngine{m: m, sums: make(map[string]*escrowSums)}
}

// forView returns the part of the engine's replicated state that is not in a table.
func (e *regionEngine) forView() regionEngine { return regionEngine{topology: e.topology} }

// A topology is what a cluster knows of its parent and its regions.
type topology struct {
	parent  region.ParentState
	regions []RegionState // by name; replaced and never changed, since views share it
	// applicants and destroyed are the clusters that this parent refuses. They are shared like regions.
	applicants, destroyed []RegionState
	steppedAt             clock.Millis // the clock after its last step while there were regions, or 0
	minimumGeneration     uint64       // the newest generation of a reserve
}

// Errors about regions. Nothing was counted.
var (
	// ErrForward: the root decides this.
	ErrForward = errors.New("the root decides this")
	// ErrRegion: this does not fit the place of the cluster in its tree.
	ErrRegion = errors.New("refused")
)

// regionCommands are the commands about parents and regions.
var regionCommands = []commandSpec{
	newCommandSpec(KindRegionExchange, (*reader).regionExchange, asCommand,
		func(m *Machine, c *RegionExchange) Result { return m.regions.runExchange(c) }),
	allowAudited(newCommandSpec(KindChangeRegion, (*reader).changeRegion, asCommand,
		func(m *Machine, c ChangeRegion) Result { return m.regions.changeRegion(c) })),
	newCommandSpec(KindParentReply, (*reader).parentReply, asCommand,
		func(m *Machine, c *ParentReply) Result { return m.regions.applyReply(c) }),
	newCommandSpec(KindParentLost, (*reader).parentLost, asCommand,
		func(m *Machine, c ParentLost) Result { return m.regions.applyParentLost(c) }),
	newCommandSpec(KindMirror, (*reader).mirror, asCommand,
		func(m *Machine, c Mirror) Result { return m.regions.mirrorPolicies(c) }),
	newCommandSpec(KindGiveBack, (*reader).returnCredits, asCommand,
		func(m *Machine, c ReturnCredits) Result { return m.regions.returnCredits(c) }),
}

// applyClockStep follows a step of this cluster's clock. The anchor stays as it is: a step only makes
// the bound of the root's clock later, which is safe.
func (e *regionEngine) applyClockStep(before clock.Millis) {
	if len(e.regions) > 0 {
		e.steppedAt = e.m.now
	}
	e.parent.Step(e.m.now - before)
}

// applyRecovery follows a recovery. The cluster is a new holder to its parent, and so are its
// regions to it.
func (e *regionEngine) applyRecovery() {
	e.parent = region.ParentState{
		Holder: escrow.Holder{Owner: e.parent.Owner, Generation: e.parent.Generation},
		Root:   region.RootClock{Rates: e.parent.Root.Rates},
	}
	e.steppedAt, e.regions = 0, slices.Clone(e.regions)
	for i := range e.regions {
		e.regions[i].LastSeen = 0
	}
	e.applicants, e.destroyed = nil, slices.Clone(e.destroyed)
	for i := range e.destroyed { // a recovery ends all alarms; a region that still runs raises its alarm again
		e.destroyed[i].LastSeen = 0
	}
	e.m.policies.EditAll(func(p *policyState) {
		p.minimum, p.minimums = region.Minimum{}, p.minimums.AfterRecovery(e.rootInputs(p))
	})
}

// appendTopology appends nothing for a cluster that never had a parent or a region.
func (f *topology) appendTopology(b []byte) []byte {
	p := &f.parent
	if *p == (region.ParentState{}) && len(f.regions)+len(f.applicants)+len(f.destroyed) == 0 && f.steppedAt == 0 && f.minimumGeneration == 0 {
		return b
	}
	b = appendRootClock(appendHolder(b, &p.Holder), &p.Root)
	b = appendNumbers(b, p.Term, p.MirroredVersion, f.minimumGeneration)
	b = appendNumbers(b, p.SentAt, p.LastReplyAt, p.EarliestAtReply, f.steppedAt)
	b = appendList(appendBool(appendBool(b, p.Unreachable), p.Removed), f.regions, appendRegion)
	return appendList(appendList(b, f.applicants, appendRegion), f.destroyed, appendRegion)
}

// loadTopology reads what appendTopology has written.
func (e *regionEngine) loadTopology(r *reader) { e.topology = r.topology() }

func (r *reader) topology() (f topology) {
	if len(r.buf) == 0 {
		return f
	}
	p := &f.parent
	p.Holder, p.Root = r.holder(), r.rootClock()
	p.Term, p.MirroredVersion, f.minimumGeneration = r.uvarint(), r.uvarint(), r.uvarint()
	p.SentAt, p.LastReplyAt, p.EarliestAtReply, f.steppedAt = r.millis(), r.millis(), r.millis(), r.millis()
	p.Unreachable, p.Removed = r.bool(), r.bool()
	f.regions = readList(r, MaxRegions, (*reader).region)
	f.applicants = readList(r, maxApplicants, (*reader).region)
	f.destroyed = readList(r, maxDestroyed, (*reader).region)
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

// policyTopology is what a policy has in a tree of clusters.
type policyTopology struct {
	inherited bool                    // it is the root's, and this cluster is a region
	local     bool                    // an operator has declared that it is meant for this cluster alone, see Policies.Local
	minimum   region.Minimum          // in a region
	minimums  region.WithheldMinimums // at the root; replaced and never changed, since views share it
}

// appendPolicyTopology appends nothing for the zero value.
func appendPolicyTopology(b []byte, f *policyTopology) []byte {
	if !f.inherited && !f.local && len(f.minimums) == 0 {
		return b
	}
	return appendList(appendMinimum(appendBool(appendBool(b, f.inherited), f.local), &f.minimum), f.minimums, appendWithheldMinimum)
}

func (r *reader) policyTopology() policyTopology {
	if len(r.buf) == 0 {
		return policyTopology{}
	}
	return policyTopology{r.bool(), r.bool(), r.minimum(), readList(r, MaxRegions, (*reader).withheldMinimum)}
}

// checkPolicyChange returns an error if a change of the policies does not fit the tree.
func (e *regionEngine) checkPolicyChange(c Policies) error {
	check := func(name string, same, sameWindows func(*policyState) bool) error {
		switch p := e.m.policies.Get([]byte(name)); {
		case p == nil || p.deleted || same(p):
		case p.inherited:
			return fmt.Errorf("%w: policy %q belongs to the root, and this cluster is a region: change it there", ErrRegion, name)
		case !sameWindows(p):
			return p.checkNoActiveMinimum()
		}
		return nil
	}
	for i := range c.Put {
		q := &c.Put[i]
		if err := check(q.Name, func(p *policyState) bool { return p.Policy == *q }, func(p *policyState) bool {
			return p.Kind == q.Kind && p.Cadence == q.Cadence
		}); err != nil {
			return err
		}
	}
	no := func(*policyState) bool { return false }
	for _, name := range c.Delete {
		if err := check(name, no, no); err != nil {
			return err
		}
	}
	if e.parent.Owner != "" {
		return e.checkDeclaredLocal(c)
	}
	return nil
}
