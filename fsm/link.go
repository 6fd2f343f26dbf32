package fsm

import (
	"fmt"
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
)

// A RootClock is what an answer of a parent says about the root. In a region the windows of the
// root's budgets begin and end by that clock, never by the region's own.
type RootClock struct {
	ID        string       // of the root's cluster
	RootStamp clock.Millis // a stamp of the root: its clock has certainly reached it
	// Latest is the most that its clock could show when the parent answered, without steps since
	// Passed. At the root that is Passed. It is 0 if the region must not go by this answer.
	Latest        clock.Millis
	SteppedAt     clock.Millis // its clock after the last step until Passed, or 0
	PolicyVersion uint64       // of its policies at Passed
	Rates         clock.Rates  // the widest of all clusters on the way
}

// ParentState is what a region knows of its parent.
type ParentState struct {
	// Holder is who the region is to its parent. Owner is "" unless the cluster is a region. Seq
	// is that of the newest answer.
	escrow.Holder
	// The anchor: Root was told in the answer to a question that the leader of Term sent when its
	// clock showed Mine, or later.
	Root   RootClock
	Term   uint64
	SentAt clock.Millis

	LastReplyAt, EarliestAtReply clock.Millis // at HeardAt, on the region's clock, Earliest was Reached
	MirroredVersion              uint64       // version of the parent's policies that the region has, or 0
	Unreachable                  bool         // the parent does not answer, or grants nothing
	Removed                      bool         // the parent has removed this region
}

// Parent returns what this cluster knows of its parent.
func (f *family) Parent() ParentState { return f.parent }

// Rates returns the clock rates that holders of this cluster must assume.
func (m *Machine) Rates() clock.Rates { return m.settings.Rates.Widest(m.parent.Root.Rates) }

// Latest returns the most that the root's clock can show when that of the region's leader shows
// now (Lemma 3). Without an anchor of that leader's term it returns 0 and false: the clock of a
// new leader may be behind that of the last one.
func (p *ParentState) Latest(term uint64, now clock.Millis) (at clock.Millis, anchored bool) {
	if p.Root.Latest == 0 || p.Term != term {
		return 0, false
	}
	return min(p.Root.Latest+p.Root.Rates.Most(now-p.SentAt), clock.MaxInstant), true
}

// Earliest returns a lower bound for the root's clock. The bound may not hold after an election or an
// outage of the root. It never runs back. Windows of a reserve begin by it.
func (p *ParentState) Earliest(now clock.Millis) clock.Millis {
	if p.LastReplyAt == 0 {
		return 0
	}
	return min(p.EarliestAtReply+p.Root.Rates.Least(now-p.LastReplyAt), clock.MaxInstant)
}

// Link puts an answer of the parent into the log of a region. It is refused with
// escrow.ErrNotAnswer if it is older than another one, or for another holder or leader.
type Link struct {
	// Term and Mine are the term and the cluster clock of the leader. NB: both are read before the
	// question is sent.
	Term   uint64
	SentAt clock.Millis
	To     escrow.Holder // as the answer names it
	News
	Grants   []Grant
	Portions []Portion
}

func (*Link) kind() Kind { return KindLink }

// Validate reports a field that is out of range.
func (c *Link) Validate() error { return decodes(c, (*reader).link) }

func (c *Link) append(b []byte) []byte {
	b = appendRootClock(appendHolder(appendNumbers(b, c.Term, uint64(c.SentAt)), &c.To), &c.Root)
	b = appendList(appendBool(appendBool(appendNumbers(b, c.Policies), c.Removed), c.Away), c.Handovers, appendMinimumUpdate)
	return appendList(appendList(b, c.Grants, appendGrant), c.Portions, appendPortion)
}

func (r *reader) link() *Link {
	return &Link{
		Term: r.uvarint(), SentAt: r.millis(), To: r.holder(),
		News:   News{Root: r.rootClock(), Policies: r.uvarint(), Removed: r.bool(), Away: r.bool(), Handovers: readList(r, MaxHandovers, (*reader).minimumUpdate)},
		Grants: readList(r, MaxAsks, (*reader).grant), Portions: readList(r, MaxUses, (*reader).portion),
	}
}

func appendRootClock(b []byte, c *RootClock) []byte {
	b = appendNumbers(appendString(b, c.ID), c.RootStamp, c.Latest, c.SteppedAt)
	return appendNumbers(b, c.PolicyVersion, uint64(c.Rates.Drift), uint64(c.Rates.Slew))
}

func (r *reader) rootClock() RootClock {
	rate := func() clock.PPM { return clock.PPM(r.count(uint64(clock.MaxRate))) }
	return RootClock{r.string(maxClusterID), r.millis(), r.millis(), r.millis(), r.uvarint(), clock.Rates{Drift: rate(), Slew: rate()}}
}

func (m *Machine) link(c *Link) Result {
	p := &m.parent
	if c.Term != m.term || c.To.Seq <= p.Seq || p.Incarnation == 0 || c.Root.Latest != 0 && (c.Root.RootStamp < p.Root.RootStamp || c.Root.PolicyVersion < p.Root.PolicyVersion) {
		return Result{Err: fmt.Errorf("%w: it is to question %d of term %d", escrow.ErrNotAnswer, c.To.Seq, c.Term)}
	}
	if p.Owner == "" && m.rules() {
		return Result{Err: fmt.Errorf("%w: this cluster is the root of other regions: take --parent away from it, or remove them first", ErrRegion)}
	}
	h := p.Holder
	h.Seq = c.To.Seq
	if err := h.Hear(c.To); err != nil {
		return Result{Err: err}
	}
	if p.Owner == "" {
		m.endSessions() // regions of its own must forget its clock
	}
	newSession := p.Session == 0
	p.Holder, p.Unreachable, p.Removed = h, c.Away || c.Removed, c.Removed
	if newSession && c.Policies == 0 { // the parent has never had a policy, so no Mirror follows
		m.updateUndeclaredAlarm()
	}
	switch {
	case c.Root.Latest != 0:
		reached, rates := max(p.Earliest(m.now), c.Root.RootStamp), m.Rates().Widest(c.Root.Rates)
		// NB: the anchor is replaced. An edge may keep the later of two deadlines, a region must not: it
		// would lend what it was granted after a step of the root by a clock from before the step.
		p.Root, p.Term, p.SentAt = c.Root, c.Term, min(c.SentAt, m.now)
		p.Root.Rates, p.EarliestAtReply, p.LastReplyAt = rates, reached, m.now
		for i := range c.Grants {
			m.applyGrant(&c.Grants[i])
		}
		for i := range c.Portions {
			m.takePortion(&c.Portions[i])
		}
	case c.Removed:
		m.dropAnchor()
	}
	m.endPolicyAlarm()
	m.alarm(Alarm{Kind: AlarmDestroyed, Clear: true})
	if c.Policies == p.MirroredVersion { // else the region may not know their windows
		for i := range c.Handovers {
			m.takeOver(&c.Handovers[i])
		}
	}
	return Result{}
}

// rules reports whether regions depend on this cluster.
func (m *Machine) rules() bool {
	for _, name := range m.reserving() {
		if p := m.policies.Get([]byte(name)); p != nil && p.checkHandedBack() != nil {
			return true
		}
	}
	return slices.ContainsFunc(m.regions, func(r RegionState) bool { return !r.Removed && r.ClusterID != "" })
}

// Unlink records that a region has lost contact with its parent, its anchor, or its session. See Loss.
type Unlink struct {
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
	// LostAnchor: the leader's clock may have fallen behind, although the term is the same.
	LostAnchor
	// LostSession: the region becomes a new holder, which holds nothing. So do its own holders.
	LostSession
)

func (Unlink) kind() Kind { return KindUnlink }

// Validate reports a field that is out of range.
func (c Unlink) Validate() error { return decodes(c, (*reader).unlink) }

func (c Unlink) append(b []byte) []byte {
	return appendNumbers(b, uint64(c.Lost), c.Incarnation, c.Generation)
}

func (r *reader) unlink() Unlink {
	return Unlink{Loss(r.count(uint64(LostSession))), r.uvarint(), r.count(MaxGeneration)}
}

func (m *Machine) unlink(c Unlink) Result {
	switch p := &m.parent; c.Lost {
	case LostContact:
		p.Unreachable = p.Owner != ""
	case LostAnchor:
		m.dropAnchor()
	case LostSession:
		m.startOver(escrow.Holder{Owner: p.Owner, Generation: max(p.Generation, c.Generation), Incarnation: c.Incarnation})
	}
	return Result{}
}

func (m *Machine) dropAnchor() {
	m.parent.Root.Latest = 0
	m.ceilings.EditAll(func(c *ceiling) { c.portion.ttl = 0 })
}

// startOver makes the region a new holder.
func (m *Machine) startOver(as escrow.Holder) {
	if m.parent.Session != 0 {
		m.endSessions() // their totals are in the escrows
	}
	m.parent = ParentState{Holder: as, Root: RootClock{Rates: m.parent.Root.Rates}}
	m.escrows.Clear()
	m.sumEscrows()
	m.ceilings.EditAll(func(c *ceiling) { c.portion = portion{} })
	m.policies.EditAll(func(p *policyState) { p.minimum = ownReserve{} })
}

// endSessions makes all edges and regions of this cluster start over.
func (m *Machine) endSessions() { m.edges.Clear() }
