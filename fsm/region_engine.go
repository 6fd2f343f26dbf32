package fsm

import (
	"encoding/binary"
	"errors"
	"fmt"
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/escrow/region"
)

// Clusters form a tree. A region is a cluster with a parent, and the root has none. To its parent a
// region is a holder, as an edge is. docs/decisions/regions.md has the rules.
//
//	region.go      the parent's side: which regions there are, and their exchanges
//	nonmembers.go  the parent's side: clusters that were not added, or were declared destroyed
//	handover.go    reserves, on both sides
//	link.go        the region's side: answers of the parent, and what they say of the root's clock
//	mirror.go      the root's policies in a region
//	local.go       a region's own policies, on both sides
//	stock.go       the escrow: credits that a region has of the root's budgets
//	relend.go      how a region gives them to edges, checks and debits
//	portion.go     the region's share of a concurrency limit

// A family is what a cluster knows of its parent and its regions.
type family struct {
	parent  region.ParentState
	regions []RegionState // by name; replaced and never changed, since views share it
	// applicants and destroyed are the clusters that this parent refuses. They are shared like regions.
	applicants, destroyed []RegionState
	stepped               clock.Millis // the clock after its last step while there were regions, or 0
	handovers             uint64       // the newest generation of a reserve
}

// Errors about regions. Nothing was counted.
var (
	// ErrForward: the root decides this.
	ErrForward = errors.New("the root decides this")
	// ErrRegion: this does not fit the place of the cluster in its tree.
	ErrRegion = errors.New("refused")
)

// familyCommands are the commands about parents and regions.
var familyCommands = []command{
	commandOf(KindRegionExchange, (*reader).regionExchange, itself, (*Machine).regionExchange),
	byHand(commandOf(KindChangeRegion, (*reader).changeRegion, itself, (*Machine).changeRegion)),
	commandOf(KindLink, (*reader).link, itself, (*Machine).link),
	commandOf(KindUnlink, (*reader).unlink, itself, (*Machine).unlink),
	commandOf(KindMirror, (*reader).mirror, itself, (*Machine).mirror),
	commandOf(KindGiveBack, (*reader).giveBack, itself, (*Machine).giveBack),
}

// stepFamily follows a step of this cluster's clock. The anchor stays as it is: a step only makes
// the bound of the root's clock later, which is safe.
func (m *Machine) stepFamily(before clock.Millis) {
	if len(m.regions) > 0 {
		m.stepped = m.now
	}
	m.parent.Step(m.now - before)
}

// recoverFamily follows a recovery. The cluster is a new holder to its parent, and so are its
// regions to it.
func (m *Machine) recoverFamily() {
	m.parent = region.ParentState{
		Holder: escrow.Holder{Owner: m.parent.Owner, Generation: m.parent.Generation},
		Root:   region.RootClock{Rates: m.parent.Root.Rates},
	}
	m.stepped, m.regions = 0, slices.Clone(m.regions)
	for i := range m.regions {
		m.regions[i].Seen = 0
	}
	m.applicants, m.destroyed = nil, slices.Clone(m.destroyed)
	for i := range m.destroyed { // a recovery ends all alarms; a region that still runs raises its alarm again
		m.destroyed[i].Seen = 0
	}
	m.policies.EditAll(func(p *policyState) {
		p.minimum, p.minimums = region.Minimum{}, p.minimums.AfterRecovery(m.rootInputs(p))
	})
}

// appendFamily appends nothing for a cluster that never had a parent or a region.
func (f *family) appendFamily(b []byte) []byte {
	p := &f.parent
	if *p == (region.ParentState{}) && len(f.regions)+len(f.applicants)+len(f.destroyed) == 0 && f.stepped == 0 && f.handovers == 0 {
		return b
	}
	b = appendRootClock(appendHolder(b, &p.Holder), &p.Root)
	b = appendNumbers(b, p.Term, p.MirroredVersion, f.handovers)
	b = appendNumbers(b, p.SentAt, p.LastReplyAt, p.EarliestAtReply, f.stepped)
	b = appendList(appendBool(appendBool(b, p.Unreachable), p.Removed), f.regions, appendRegion)
	return appendList(appendList(b, f.applicants, appendRegion), f.destroyed, appendRegion)
}

func (r *reader) family() (f family) {
	if len(r.buf) == 0 {
		return f
	}
	p := &f.parent
	p.Holder, p.Root = r.holder(), r.rootClock()
	p.Term, p.MirroredVersion, f.handovers = r.uvarint(), r.uvarint(), r.uvarint()
	p.SentAt, p.LastReplyAt, p.EarliestAtReply, f.stepped = r.millis(), r.millis(), r.millis(), r.millis()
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
	return escrow.Holder{Owner: r.string(maxClusterID), Incarnation: r.u64(), Generation: r.uvarint(), Session: escrow.HolderID(r.uvarint()), Seq: r.uvarint()}
}

// policyFamily is what a policy has in a tree of clusters.
type policyFamily struct {
	inherited bool                    // it is the root's, and this cluster is a region
	local     bool                    // an operator has declared that it is meant for this cluster alone, see Policies.Local
	minimum   region.Minimum          // in a region
	minimums  region.WithheldMinimums // at the root; replaced and never changed, since views share it
}

// appendPolicyFamily appends nothing for the zero value.
func appendPolicyFamily(b []byte, f *policyFamily) []byte {
	if !f.inherited && !f.local && len(f.minimums) == 0 {
		return b
	}
	return appendList(appendMinimum(appendBool(appendBool(b, f.inherited), f.local), &f.minimum), f.minimums, appendWithheldMinimum)
}

func (r *reader) policyFamily() policyFamily {
	if len(r.buf) == 0 {
		return policyFamily{}
	}
	return policyFamily{r.bool(), r.bool(), r.minimum(), readList(r, MaxRegions, (*reader).withheldMinimum)}
}

// checkFamily returns an error if a change of the policies does not fit the tree.
func (m *Machine) checkFamily(c Policies) error {
	check := func(name string, same, sameWindows func(*policyState) bool) error {
		switch p := m.policies.Get([]byte(name)); {
		case p == nil || p.deleted || same(p):
		case p.inherited:
			return fmt.Errorf("%w: policy %q belongs to the root, and this cluster is a region: change it there", ErrRegion, name)
		case !sameWindows(p):
			return p.checkHandedBack()
		}
		return nil
	}
	for i := range c.Put {
		q := &c.Put[i]
		if err := check(q.Name, func(p *policyState) bool { return p.Policy == *q }, func(p *policyState) bool { return p.Kind == q.Kind && p.Cadence == q.Cadence }); err != nil {
			return err
		}
	}
	no := func(*policyState) bool { return false }
	for _, name := range c.Delete {
		if err := check(name, no, no); err != nil {
			return err
		}
	}
	if m.parent.Owner != "" {
		return m.checkDeclaredLocal(c)
	}
	return nil
}
