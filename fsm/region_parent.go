package fsm

import (
	"fmt"
	"math"
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/escrow/region"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
)

// Parent returns what this cluster knows about its parent. The Owner field of the result is the
// parent's cluster ID, or "" if this cluster is not a region.
func (s *state) Parent() region.ParentState { return s.regions.parent }

// Rates returns the bounds on clock rate error that holders of this cluster must assume: the widest
// of this cluster's setting and those of its ancestors.
func (m *Machine) Rates() clock.Rates { return m.settings.Rates.Widest(m.regions.parent.Root.Rates) }

// ParentReply is the command that commits a reply of the parent to the log of a region. It fails
// with escrow.ErrUnexpectedResponse if this reply or a newer one was applied already, or if the
// reply is addressed to another holder or to the leader of another term. It fails with
// escrow.ErrOtherOwner if the reply comes from a cluster other than the region's parent, and with
// ErrRegion if this cluster is a root on which other regions still depend.
type ParentReply struct {
	// Term and SentAt are the Raft term and the cluster clock of the region's leader.
	//
	// NB: the leader reads both before it sends the request. A later reading would extend the
	// region's leases.
	Term   uint64
	SentAt clock.Millis
	// To is the holder to which the parent has addressed the reply.
	To escrow.Holder
	ParentStatus
	// Grants holds the parent's responses to the region's lease requests, except those that are
	// errors.
	Grants []region.Grant
	// Shares holds the shares that the parent has granted in response to the region's concurrency
	// reports.
	Shares []ShareGrant
}

func (*ParentReply) kind() Kind { return KindParentReply }

// Validate returns an error if a field is out of range.
func (c *ParentReply) Validate() error { return validateByDecoding(c, (*reader).parentReply) }

func (c *ParentReply) append(b []byte) []byte {
	b = appendRootClock(appendHolder(appendNumbers(b, c.Term, uint64(c.SentAt)), &c.To), &c.Root)
	b = appendBool(appendBool(appendBool(appendNumbers(b, c.PolicyVersion), c.Removed), c.Draining), c.Unreachable)
	b = appendNumbers(b, uint64(c.UnreportedDivisor))
	b = appendStructs(appendStructs(b, c.Grants, appendGrant), c.Shares, appendShareGrant)
	return append(appendFlagField(b, tagParentReplyHomes, !c.Homes.IsEmpty()), c.Homes.Encode()...)
}

// tagParentReplyHomes is the optional field of a ParentReply that has its HomeReply.
const tagParentReplyHomes fieldTag = 1

func (r *reader) parentReply() *ParentReply {
	c := &ParentReply{
		Term: r.uvarint(), SentAt: r.millis(), To: r.holder(),
		ParentStatus: ParentStatus{
			Root:              r.rootClock(),
			PolicyVersion:     r.uvarint(),
			Removed:           r.bool(),
			Draining:          r.bool(),
			Unreachable:       r.bool(),
			UnreportedDivisor: uint32(r.count(math.MaxUint32)),
		},
		Grants: readStructs(r, MaxLeaseRequests, (*reader).grant), Shares: readStructs(r, MaxConcurrencyReports, (*reader).shareGrant),
	}
	if r.hasField(tagParentReplyHomes) {
		c.Homes = r.homeReply()
	}
	return c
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

// applyReply executes a ParentReply command. It records the region's session. If the reply has a
// clock sample, it records the sample and then applies the grants and shares.
func (e *regionEngine) applyReply(c *ParentReply) Result {
	p := &e.parent
	if c.Term != e.m.term || p.Incarnation == 0 || p.IsStale(c.To.Seq, &c.Root) {
		return Result{Err: fmt.Errorf("%w: the reply is to request %d of term %d", escrow.ErrUnexpectedResponse, c.To.Seq, c.Term)}
	}
	if p.Owner == "" && e.hasDependents() {
		return Result{
			Err: fmt.Errorf("%w: this cluster is the root of other regions: remove its --parent flag, or remove those regions first",
				ErrRegion),
		}
	}
	h := p.Holder
	h.Seq = c.To.Seq
	if err := h.Apply(c.To); err != nil {
		return Result{Err: err}
	}
	if p.Owner == "" {
		// This cluster has just become a region. All sessions end, so that its own regions drop
		// their clock samples, which treat this cluster as the root.
		e.m.sessions.endAll()
	}
	newSession := p.Session == 0
	p.Holder, p.Unreachable, p.Removed = h, c.Unreachable || c.Removed, c.Removed
	p.ParentCutOff, p.UnreportedDivisor = c.Unreachable && !c.Removed, c.UnreportedDivisor
	e.seeksParent, e.draining, e.isRefused, e.acceptedBy = false, c.Draining, c.Removed, h.Generation
	if newSession && c.PolicyVersion == 0 {
		// The parent has never had a policy, so no Mirror command will follow to update the alarm.
		e.updateUndeclaredAlarm()
		e.hasRootPolicies = true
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
	e.m.homes.applyReply(&c.Homes, c.PolicyVersion == p.MirroredVersion)
	e.expirePolicyAlarm()
	e.m.applyAlarm(Alarm{Kind: AlarmDestroyed, Clear: true})
	return Result{}
}

// hasDependents reports whether this cluster is the root of other regions, or any region may still use
// a key from it.
func (e *regionEngine) hasDependents() bool {
	return e.isRootOfRegions() || !e.m.delegations.isEmpty()
}

// ParentLost is the command that records that a region has lost contact with its parent, its clock
// sample, its session at the parent, or the parent's acceptance. Lost says which.
type ParentLost struct {
	Lost Loss
	// Incarnation and Generation are used only with LostSession. Incarnation is the region's new
	// incarnation, a random number other than 0. Generation is the parent's new generation if the
	// parent was recovered, and 0 otherwise.
	Incarnation, Generation uint64
}

// A Loss says what a region has lost in a ParentLost command.
type Loss uint8

const (
	// LostContact means that the parent does not reply. Until it does, requests that need the
	// parent fail at once and do not wait for it.
	LostContact Loss = iota
	// LostClockSample discards the clock sample, so that the region spends and leases no granted
	// credits until the next reply. A leader uses it if its clock may have fallen behind within one
	// Raft term.
	LostClockSample
	// LostSession means that the region starts a new session at its parent, without credits or
	// shares. The region's own holders lose their sessions too.
	LostSession
	// LostAcceptance means that the parent refuses the region. Until the parent accepts it again, the region uses no fallbacks.
	LostAcceptance
)

func (ParentLost) kind() Kind { return KindParentLost }

// Validate returns an error if a field is out of range.
func (c ParentLost) Validate() error { return validateByDecoding(c, (*reader).parentLost) }

func (c ParentLost) append(b []byte) []byte {
	return appendNumbers(b, uint64(c.Lost), c.Incarnation, c.Generation)
}

func (r *reader) parentLost() ParentLost {
	return ParentLost{Loss(r.count(uint64(LostAcceptance))), r.uvarint(), r.count(MaxGeneration)}
}

func (e *regionEngine) applyParentLost(c ParentLost) Result {
	switch p := &e.parent; c.Lost {
	case LostContact:
		p.Unreachable, p.ParentCutOff = p.Owner != "", false
	case LostAcceptance:
		e.isRefused = true
	case LostClockSample:
		e.dropClockSample()
	case LostSession:
		e.m.review.begin() // The region returns its delegated keys.
		e.resetHolder(escrow.Holder{Owner: p.Owner, Generation: max(p.Generation, c.Generation), Incarnation: c.Incarnation})
	}
	return Result{}
}

// dropClockSample invalidates the clock sample, and with it the region's leases of pending units
// and its shares of concurrency limits, until the parent replies again.
func (e *regionEngine) dropClockSample() {
	e.parent.DropSample()
	e.expirePendingLeases()
	e.m.concurrency.expireRegionShares()
}

// resetHolder gives the region a new identity at its parent, and drops all escrows and shares that it
// had under the old one.
func (e *regionEngine) resetHolder(as escrow.Holder) {
	if e.parent.Session != 0 || e.escrows.Len() > 0 {
		// The region's own holders must start new sessions, because their totals are stored in the
		// escrows.
		e.m.sessions.endAll()
	}
	e.m.concurrency.dropRegionShares()
	cow.Clear(e.escrows)
	e.resetEmptySums()
	e.parent = region.ParentState{Holder: as, Root: region.RootClock{Rates: e.parent.Root.Rates}}
}

// hasParent reports whether this cluster is a region that has heard from its parent.
func (e *regionEngine) hasParent() bool { return e.parent.Owner != "" }

// A membership is the part of a region's state that outlasts its sessions at the parent.
type membership struct {
	// seeksParent is true from LeaveParent until the cluster has a new parent, or until BecomeRoot. Its
	// regions do not keep it from joining a parent during that time, because it was never their root.
	seeksParent bool
	// hasRootPolicies is true once the region has made a complete copy of the root's policies.
	hasRootPolicies bool
	// draining is true if the parent's newest reply said that the region is being drained.
	draining bool
	// isRefused is true if the parent's newest answer has refused the region, or has said that the region is removed.
	isRefused bool
	// acceptedBy is the parent's generation in its newest reply to this generation of the region, or 0.
	acceptedBy uint64
}

// A Position describes the place of a cluster in the tree of clusters.
type Position struct {
	// IsRegion is true if a parent has accepted the cluster, and HasRootPolicies if the cluster has then
	// copied the root's policies.
	IsRegion, HasRootPolicies bool
	// Draining is true if an operator is draining the region. Removed is true if an operator has removed
	// it or declared it destroyed.
	Draining, Removed bool
	// IsRefused is true if the parent's newest answer has refused the region, or has said that the region is removed.
	IsRefused bool
	// AcceptedBy is the value for RegionExchange.AcceptedBy.
	AcceptedBy uint64
	// SeeksParent is true if the cluster has left a parent, and has neither joined another one nor become
	// a root.
	SeeksParent bool
	// IsRootOfRegions is true if the cluster is a root that regions have joined. It cannot join a parent.
	IsRootOfRegions bool
}

// Position returns the place of this cluster in the tree of clusters.
func (s *state) Position() Position {
	e := &s.regions
	destroyed := slices.ContainsFunc(s.alarms, func(a RaisedAlarm) bool { return a.Kind == AlarmDestroyed })
	return Position{
		IsRegion: e.hasParent(), HasRootPolicies: e.hasRootPolicies, Draining: e.draining, Removed: e.parent.Removed || destroyed,
		IsRefused: e.isRefused, AcceptedBy: e.acceptedBy, SeeksParent: e.seeksParent, IsRootOfRegions: e.isRootOfRegions(),
	}
}

// HasUndeclaredPolicies reports whether this cluster has policies of its own that were not declared local.
// Only a cluster that has run without a parent can have any.
func (s *state) HasUndeclaredPolicies() bool {
	for _, p := range cow.Sorted(s.policies) {
		if p.isUndeclared() {
			return true
		}
	}
	return false
}

func (f *topology) isRootOfRegions() bool {
	return f.parent.Owner == "" && !f.seeksParent &&
		slices.ContainsFunc(f.regions, func(r RegionState) bool { return !r.Removed && r.ClusterID != "" })
}

func appendMembership(b []byte, m *membership) []byte {
	b = appendBool(appendBool(b, m.seeksParent), m.hasRootPolicies)
	return appendNumbers(appendBool(appendBool(b, m.draining), m.isRefused), m.acceptedBy)
}

func (r *reader) membership() membership {
	return membership{r.bool(), r.bool(), r.bool(), r.bool(), r.uvarint()}
}
