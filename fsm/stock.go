package fsm

import (
	"fmt"
	"math"
	"strings"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/internal/bug"
	"github.com/tkcoord/tkcoord/policy"
)

// A regionEscrow is the escrow of one budget of the root: what the region was granted of one window,
// and a ledger of what it has given out of that. The window has the root's Start, so one number names it
// in all clusters. It is kept by the name of its policy, and outlives that: the parent may name
// the same total again.
//
// Invariant: Out() <= own + granted − returned.
type regionEscrow struct {
	budget            // longest is for how long after a stamp of the root credits may be spent; 0 while recalled
	sums              *escrowSums
	granted, returned escrow.Credits
	own               escrow.Credits // the reserve in this window

	version uint64       // of the root's policies at the newest answer; 0 if there was none
	heardAt clock.Millis // when that came, on the region's clock
	Upstream

	// When it may be forgotten, see over. They are about earlier windows of the key, too.
	grantEnd, grantSpan, ownEnd clock.Millis
}

// An Upstream is what the parent says about the rest of a budget.
type Upstream struct {
	ParentLeft     escrow.Credits // that it could still grant to this region; 1 for 0 while the region means to ask again
	Part, Headroom escrow.Credits // see Answer
	Others         escrow.Outlook // of all its holders
}

// A Grant is the answer of the parent about one budget.
type Grant struct {
	Policy, Key string
	Window      escrow.Window
	Granted     escrow.Credits
	TTL         clock.Millis // counted from RootClock.Latest
	Upstream
}

// escrowSums are sums over the escrows of one policy that have a record.
type escrowSums struct {
	policy          string
	keys            int64
	held, out, used sum
}

var escrowEngine = records[regionEscrow]{
	name: "escrow", record: recordEscrow, shards: budgetShards, part: func(s *regionEscrow) { s.Ledger = s.Clone() },
	table:  func(s *state) **cow.Table[regionEscrow] { return &s.escrows },
	append: appendEscrow,
	read:   (*loader).regionEscrow,
	valid: func(_ *Machine, key string, s *regionEscrow) error {
		if w := s.Window(); s.free() < 0 || s.returned > s.granted || w.Start >= w.End {
			return fmt.Errorf("escrow %q in %v: %d are out of %d + %d − %d", key, w, s.Out(), s.own, s.granted, s.returned)
		}
		return nil
	},
	over: (*Machine).over,
	gone: func(m *Machine, s *regionEscrow) {
		if s.uncount(); s.sums.keys == 0 {
			delete(m.escrowSums, s.sums.policy)
		}
	},
	image: func(*Image, int) imageOf[regionEscrow] { return nil }, // the explorer has them by Pack
	hooks: hooks{commands: familyCommands, keyed: true, remake: (*Machine).sumEscrows},
}

// escrowKey appends the key of an escrow. Names of policies have no control characters.
func escrowKey[K string | []byte](b []byte, name string, key K) []byte {
	return append(append(append(b, name...), 0), key...)
}

// escrowOf returns the escrow of a key for writing, or nil. Its key is in the scratch buffer then.
func (m *Machine) escrowOf(name string, key []byte) *regionEscrow {
	m.scratch = escrowKey(m.scratch[:0], name, key)
	return m.escrows.Edit(m.scratch)
}

// holding returns the totals of the region as a holder; they are zero if s is nil.
func (s *regionEscrow) holding() escrow.Holding {
	if s == nil {
		return escrow.Holding{}
	}
	return escrow.Holding{Window: s.Window(), Allotment: escrow.Allotment{Granted: s.granted, Returned: s.returned, Used: min(s.Used(), s.granted-s.returned)}}
}

// free returns what the region can still give out.
func (s *regionEscrow) free() escrow.Credits {
	return min(s.own+s.granted-s.returned, escrow.MaxCredits) - s.Out()
}

// giveBack returns all but keep of the granted credits that are not out.
func (s *regionEscrow) giveBack(keep escrow.Credits) {
	n := max(0, s.granted-s.returned-s.Out()-keep)
	s.uncount()
	s.returned, s.ParentLeft = s.returned+n, min(s.ParentLeft+n, escrow.MaxCredits)
	s.count()
}

// over reports whether an escrow may be forgotten. The root must have left its window: otherwise it
// would name the same total again, also if all was returned. A step may have stretched the window,
// by no more than its length and the longest lease.
func (m *Machine) over(s *regionEscrow) bool {
	p := &m.parent
	if bug.Planted(bug.OwnSweep) {
		return m.now >= s.Window().End
	}
	if p.Root.RootStamp < s.grantEnd || s.grantEnd != 0 && p.Root.RootStamp <= p.Root.SteppedAt+s.grantSpan {
		return false
	}
	return p.Earliest(m.now) >= max(s.Window().End, s.ownEnd)
}

// openStock begins a later window of a key. Call it after escrowOf, which returned s.
func (m *Machine) openStock(p *policyState, s *regionEscrow, w escrow.Window) *regionEscrow {
	if s == nil {
		s = m.escrows.Put(m.scratch, &regionEscrow{sums: m.sumsOf(p.Name)})
	} else {
		s.uncount()
	}
	*s = regionEscrow{
		budget: budget{Ledger: s.Next(w, escrow.MaxCredits)}, sums: s.sums, own: p.ownIn(w.Start, m.parent.Earliest(m.now)),
		Upstream: Upstream{ParentLeft: p.Limit, Others: s.Others}, grantEnd: s.grantEnd, grantSpan: s.grantSpan, ownEnd: s.ownEnd,
	}
	if s.own > 0 {
		s.ownEnd = max(s.ownEnd, min(p.Cadence.At(w.Start).End, clock.MaxInstant))
	}
	s.count()
	return s
}

// applyGrant records an answer of the parent, whose anchor is in force.
func (m *Machine) applyGrant(g *Grant) {
	p, root := m.policies.Get([]byte(g.Policy)), &m.parent.Root
	if p == nil || !p.inherited {
		return
	}
	m.newKeys++
	s := m.escrowOf(g.Policy, []byte(g.Key))
	held, current := s.holding().Hear(escrow.Answer{Window: g.Window, Granted: g.Granted})
	switch {
	case s == nil || g.Window.Start > s.Window().Start:
		if s = m.openStock(p, s, g.Window); g.Window.Start <= root.RootStamp {
			s.grantEnd, s.grantSpan = 0, 0 // the parent has left all earlier windows
		}
	case !current: // the reserve is ahead of the root
		s.heardAt, s.ParentLeft = m.now, 0
		return
	}
	s.uncount()
	s.Stretch(g.Window.End)
	s.Shorten(g.Window.End)
	s.granted, s.version, s.heardAt, s.Upstream, s.longest = held.Granted, root.PolicyVersion, m.now, g.Upstream, 0
	if s.count(); s.granted > 0 {
		s.grantEnd, s.grantSpan = max(s.grantEnd, g.Window.End), max(s.grantSpan, min(g.Window.End-g.Window.Start, longestLease+clock.Resolution))
	}
	if g.TTL > 0 {
		// While the root's policies stay, it would renew the lease for as long at any later stamp.
		s.longest = uint32(min(max(0, root.Latest+g.TTL-root.RootStamp), longestLease))
	}
}

// GiveBack takes credits out of a region's escrows. NB: the region reports them as returned only
// after this is in its log. Otherwise its next leader could lend them again.
type GiveBack struct{ Keeps []Keep }

// A Keep says how many credits the region keeps for one window, in addition to those that it has given
// out.
type Keep struct {
	Policy, Key string
	Window      clock.Millis // its start
	Credits     escrow.Credits
}

func (GiveBack) kind() Kind { return KindGiveBack }

// Validate reports a field that is out of range.
func (c GiveBack) Validate() error { return decodes(c, (*reader).giveBack) }

func (c GiveBack) append(b []byte) []byte {
	return appendList(b, c.Keeps, func(b []byte, k *Keep) []byte {
		return appendNumbers(appendAmount(b, k.Policy, k.Key, int64(k.Window)), k.Credits)
	})
}

func (r *reader) giveBack() GiveBack {
	return GiveBack{readList(r, MaxAsks, func(r *reader) Keep { return Keep{r.policyName(), r.string(MaxKeyLen), r.millis(), r.credits()} })}
}

func (m *Machine) giveBack(c GiveBack) Result {
	for _, k := range c.Keeps {
		if s := m.escrowOf(k.Policy, []byte(k.Key)); s != nil && s.Window().Start == k.Window {
			s.giveBack(k.Credits)
		}
	}
	return Result{}
}

// count adds an escrow to the sums of its policy, and uncount takes it out again.
func (s *regionEscrow) count() {
	s.sums.keys++
	s.sums.held.add(s.own + s.granted - s.returned)
	s.sums.out.add(s.Out())
	s.sums.used.add(s.Used())
}

func (s *regionEscrow) uncount() {
	s.sums.keys--
	s.sums.held.sub(s.own + s.granted - s.returned)
	s.sums.out.sub(s.Out())
	s.sums.used.sub(s.Used())
}

func (m *Machine) sumsOf(name string) *escrowSums {
	if m.escrowSums[name] == nil {
		m.escrowSums[name] = &escrowSums{policy: name}
	}
	return m.escrowSums[name]
}

// sumEscrows forgets the sums after all escrows were dropped.
func (m *Machine) sumEscrows() {
	if m.escrows.Len() == 0 {
		clear(m.escrowSums)
	}
}

func appendUpstream(b []byte, s *Upstream) []byte {
	return appendNumbers(appendNumbers(b, s.ParentLeft, s.Part, s.Headroom, s.Others.Demand), s.Others.Holders, s.Others.Refusals)
}

func (r *reader) upstream() Upstream {
	return Upstream{r.credits(), r.credits(), r.credits(), escrow.Outlook{Demand: escrow.Credits(r.int()), Holders: int64(r.count(math.MaxInt32)), Refusals: int64(r.count(math.MaxInt32))}}
}

func appendGrant(b []byte, g *Grant) []byte {
	b = appendAmount(b, g.Policy, g.Key, int64(g.Granted))
	return appendUpstream(appendNumbers(b, g.Window.Start, g.Window.End, g.TTL), &g.Upstream)
}

func (r *reader) grant() Grant {
	g := Grant{Policy: r.policyName(), Key: r.string(MaxKeyLen), Granted: r.credits(), Window: escrow.Window{Start: r.millis(), End: r.millis()}, TTL: r.millis(), Upstream: r.upstream()}
	if g.Window.Start >= g.Window.End {
		r.fail("a window is empty")
	}
	return g
}

func appendEscrow(b []byte, key string, s *regionEscrow) []byte {
	b = appendNumbers(appendBudget(appendString(b, key), &s.budget), s.granted, s.returned, s.own)
	return appendUpstream(appendNumbers(appendNumbers(b, s.version), s.heardAt, s.grantEnd, s.grantSpan, s.ownEnd), &s.Upstream)
}

func (l *loader) regionEscrow(r *reader) ([]byte, *regionEscrow) {
	key := r.bytes(policy.MaxNameLen + 1 + MaxKeyLen)
	b := r.budget(0)
	if r.err != nil {
		return nil, nil
	}
	name, _, _ := strings.Cut(string(key), "\x00")
	s := &regionEscrow{
		budget: *b, sums: l.m.sumsOf(name), granted: r.credits(), returned: r.credits(), own: r.credits(),
		version: r.uvarint(), heardAt: r.millis(), grantEnd: r.millis(), grantSpan: r.millis(), ownEnd: r.millis(), Upstream: r.upstream(),
	}
	s.count()
	return key, s
}
