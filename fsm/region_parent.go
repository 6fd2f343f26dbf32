package fsm

import (
	"fmt"
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/escrow/region"
)

// Parent returns what this cluster knows of its parent.
func (s *state) Parent() region.ParentState { return s.regions.parent }

// Rates returns the clock rates that holders of this cluster must assume.
func (m *Machine) Rates() clock.Rates { return m.settings.Rates.Widest(m.regions.parent.Root.Rates) }

// ParentReply puts an answer of the parent into the log of a region. It is refused with
// escrow.ErrUnexpectedResponse if it is older than another one, or for another holder or leader.
type ParentReply struct {
	// Term and Mine are the term and the cluster clock of the leader. NB: both are read before the
	// question is sent.
	Term   uint64
	SentAt clock.Millis
	To     escrow.Holder // as the answer names it
	ParentStatus
	Grants []region.Grant
	Shares []ShareGrant
}

func (*ParentReply) kind() Kind { return KindParentReply }

// Validate reports a field that is out of range.
func (c *ParentReply) Validate() error { return validateByDecoding(c, (*reader).parentReply) }

func (c *ParentReply) append(b []byte) []byte {
	b = appendRootClock(appendHolder(appendNumbers(b, c.Term, uint64(c.SentAt)), &c.To), &c.Root)
	b = appendList(appendBool(appendBool(appendNumbers(b, c.PolicyVersion), c.Removed), c.Unreachable), c.MinimumUpdates, appendMinimumUpdate)
	return appendList(appendList(b, c.Grants, appendGrant), c.Shares, appendShareGrant)
}

func (r *reader) parentReply() *ParentReply {
	return &ParentReply{
		Term: r.uvarint(), SentAt: r.millis(), To: r.holder(),
		ParentStatus: ParentStatus{
			Root:           r.rootClock(),
			PolicyVersion:  r.uvarint(),
			Removed:        r.bool(),
			Unreachable:    r.bool(),
			MinimumUpdates: readList(r, MaxMinimumUpdates, (*reader).minimumUpdate),
		},
		Grants: readList(r, MaxLeaseRequests, (*reader).grant), Shares: readList(r, MaxConcurrencyReports, (*reader).shareGrant),
	}
}

func appendRootClock(b []byte, c *region.RootClock) []byte {
	b = appendNumbers(appendString(b, c.ID), c.RootStamp, c.Latest, c.SteppedAt)
	return appendNumbers(b, c.PolicyVersion, uint64(c.Rates.Drift), uint64(c.Rates.Slew))
}

func (r *reader) rootClock() region.RootClock {
	rate := func() clock.PPM { return clock.PPM(r.count(uint64(clock.MaxRate))) }
	return region.RootClock{
		ID: r.string(maxClusterID), RootStamp: r.millis(), Latest: r.millis(), SteppedAt: r.millis(), PolicyVersion: r.uvarint(),
		Rates: clock.Rates{Drift: rate(), Slew: rate()},
	}
}

func (e *regionEngine) applyReply(c *ParentReply) Result {
	p := &e.parent
	if c.Term != e.m.term || p.Incarnation == 0 || p.IsStale(c.To.Seq, &c.Root) {
		return Result{Err: fmt.Errorf("%w: it is to question %d of term %d", escrow.ErrUnexpectedResponse, c.To.Seq, c.Term)}
	}
	if p.Owner == "" && e.hasDependents() {
		return Result{
			Err: fmt.Errorf("%w: this cluster is the root of other regions: take --parent away from it, or remove them first", ErrRegion),
		}
	}
	h := p.Holder
	h.Seq = c.To.Seq
	if err := h.Apply(c.To); err != nil {
		return Result{Err: err}
	}
	if p.Owner == "" {
		e.m.sessions.endAll() // regions of its own must forget its clock
	}
	newSession := p.Session == 0
	p.Holder, p.Unreachable, p.Removed = h, c.Unreachable || c.Removed, c.Removed
	if newSession && c.PolicyVersion == 0 { // the parent has never had a policy, so no Mirror follows
		e.updateUndeclaredAlarm()
	}
	switch {
	case c.Root.Latest != 0:
		root := c.Root
		root.Rates = e.m.Rates().Widest(root.Rates)
		p.ApplySample(root, c.Term, c.SentAt, e.m.now)
		for i := range c.Grants {
			e.applyGrant(&c.Grants[i])
		}
		for i := range c.Shares {
			e.applyShare(&c.Shares[i])
		}
	case c.Removed:
		e.dropClockSample()
	}
	e.expirePolicyAlarm()
	e.m.applyAlarm(Alarm{Kind: AlarmDestroyed, Clear: true})
	if c.PolicyVersion == p.MirroredVersion { // else the region may not know their windows
		for i := range c.MinimumUpdates {
			e.applyMinimumUpdate(&c.MinimumUpdates[i])
		}
	}
	return Result{}
}

// hasDependents reports whether regions depend on this cluster.
func (e *regionEngine) hasDependents() bool {
	for _, name := range e.policiesWithMinimums() {
		if p := e.m.policies.Get([]byte(name)); p != nil && p.checkNoActiveMinimum() != nil {
			return true
		}
	}
	return slices.ContainsFunc(e.regions, func(r RegionState) bool { return !r.Removed && r.ClusterID != "" })
}

// ParentLost records that a region has lost contact with its parent, its anchor, or its session. See Loss.
type ParentLost struct {
	Lost Loss
	// For LostSession: the region's new incarnation, a random number other than 0, and the generation of
	// the parent if that was recovered.
	Incarnation, Generation uint64
}

// A Loss is what an Unlink is about.
type Loss uint8

const (
	// LostContact: the parent does not answer. Nobody waits for it until it does again.
	LostContact Loss = iota
	// LostClockSample: the leader's clock may have fallen behind, although the term is the same.
	LostClockSample
	// LostSession: the region becomes a new holder, which holds nothing. So do its own holders.
	LostSession
)

func (ParentLost) kind() Kind { return KindParentLost }

// Validate reports a field that is out of range.
func (c ParentLost) Validate() error { return validateByDecoding(c, (*reader).parentLost) }

func (c ParentLost) append(b []byte) []byte {
	return appendNumbers(b, uint64(c.Lost), c.Incarnation, c.Generation)
}

func (r *reader) parentLost() ParentLost {
	return ParentLost{Loss(r.count(uint64(LostSession))), r.uvarint(), r.count(MaxGeneration)}
}

func (e *regionEngine) applyParentLost(c ParentLost) Result {
	switch p := &e.parent; c.Lost {
	case LostContact:
		p.Unreachable = p.Owner != ""
	case LostClockSample:
		e.dropClockSample()
	case LostSession:
		e.resetHolder(escrow.Holder{Owner: p.Owner, Generation: max(p.Generation, c.Generation), Incarnation: c.Incarnation})
	}
	return Result{}
}

func (e *regionEngine) dropClockSample() {
	e.parent.DropSample()
	e.m.concurrency.expireRegionShares()
}

// resetHolder makes the region a new holder.
func (e *regionEngine) resetHolder(as escrow.Holder) {
	if e.parent.Session != 0 {
		e.m.sessions.endAll() // their totals are in the escrows
	}
	e.parent = region.ParentState{Holder: as, Root: region.RootClock{Rates: e.parent.Root.Rates}}
	e.escrows.Clear()
	e.resetEmptySums()
	e.m.concurrency.dropRegionShares()
	e.m.policies.EditAll(func(p *policyState) { p.minimum = region.Minimum{} })
}
