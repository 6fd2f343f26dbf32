package fsm

import (
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/concurrency"
	"github.com/tkcoord/tkcoord/concurrency/share"
)

// A region has a share of a concurrency limit of the root, as an edge has, and divides it among its
// own edges. It reports as in use all that they may have in flight. Their shares end before its own.

// A Portion is the answer of the parent about one concurrency limit. Holder and Recalls are ignored.
type Portion struct {
	Policy, Key string
	share.Share
}

// A portion is the region's share of one ceiling.
type portion struct {
	applied                  share.Generation
	size                     int64
	ceiling, holders, others int64 // of the whole tree, see share.Share
	// It lasts for ttl from mine, on the clock of the leader of term.
	term      uint64
	mine, ttl clock.Millis
}

// applyShare records an answer of the parent, whose anchor is in force.
func (e *regionEngine) applyShare(x *Portion) {
	p := e.m.policies.Edit([]byte(x.Policy))
	if p == nil || !p.inherited || p.guard == nil {
		return
	}
	c := e.m.concurrency.editCeiling(p, x.Key)
	if c == nil || x.Generation < c.portion.applied {
		return
	}
	c.portion = portion{x.Generation, x.Share.Share, x.Limit, x.Holders, x.Others, e.m.term, e.parent.SentAt, x.TTL}
	// NB: shares are lowered in this entry. The parent may have taken the region's share back after
	// a silence. Then no edge may be told its old share with a new ttl.
	e.m.concurrency.changeCeiling(c, func(t *share.Env) { c.Resize(t, p.concurrencyLimit(c, e.m.now)) })
}

// widen makes a share tell of the whole tree.
func (x *portion) widen(s *share.Share) {
	if x.applied != 0 {
		s.Limit, s.Holders, s.Others = x.ceiling, s.Holders*max(1, x.holders), s.Others+x.others
	}
}

// limitShare makes the answer to a use end before the region's own share.
func (e *regionEngine) limitShare(c *ceiling, a UseAnswer) UseAnswer {
	x := &c.portion
	a.TTL = min(a.TTL, x.ttl-e.m.Rates().MaxElapsed(e.m.now-x.mine))
	if a.TTL <= 0 || x.term != e.m.term {
		return UseAnswer{Err: e.parent.Undecided()}
	}
	x.widen(&a.Share)
	return a
}

// A PortionState is what a region has of one concurrency limit of the root.
type PortionState struct {
	Use       share.Report // to report to the parent
	Share     int64
	Heartbeat clock.Millis
}

// Portion returns the region's part of a concurrency limit. ok is false if no edge has a share of it.
func (m *Machine) Portion(name, key string) (x PortionState, ok bool) {
	p := m.policies.Get([]byte(name))
	if p == nil || !p.inherited || p.guard == nil {
		return x, false
	}
	c := m.concurrency.ceilingAt(p.guard, key)
	if c == nil {
		return x, false
	}
	u := share.Report{
		Applied:   c.portion.applied,
		InUse:     min(c.Outstanding(), share.MaxShare),
		Estimate:  c.estimate,
		UsesSlots: true,
		IsRegion:  true,
	}
	for _, e := range c.Members() {
		u.UsesSlots, u.Waiting = u.UsesSlots && e.UsesSlots, min(u.Waiting+e.Waiting, share.MaxShare)
		if !e.UsesSlots {
			u.Want = min(u.Want+e.Want, share.MaxShare)
		}
	}
	return PortionState{u, c.portion.size, p.Guard.Heartbeat}, true
}

func appendPortion(b []byte, x *Portion) []byte {
	b = appendNumbers(appendString(appendString(b, x.Policy), x.Key), x.Generation)
	return appendNumbers(b, x.Share.Share, x.Limit, x.Holders, x.Others, int64(x.TTL))
}

func (r *reader) portion() Portion {
	return Portion{r.policyName(), r.string(MaxKeyLen), share.Share{
		Generation: share.Generation(r.uvarint()), Share: r.requests(), Limit: r.requests(), Holders: r.requests(), Others: r.requests(),
		TTL: clock.Millis(r.count(uint64(concurrency.MaxShareTTL))),
	}}
}

// append appends nothing for the zero value.
func (x *portion) append(b []byte) []byte {
	if *x == (portion{}) {
		return b
	}
	b = appendNumbers(appendNumbers(b, x.applied), x.size, x.ceiling, x.holders, x.others)
	return appendNumbers(appendNumbers(b, x.term), x.mine, x.ttl)
}

func (r *reader) ownPortion() portion {
	if len(r.buf) == 0 {
		return portion{}
	}
	return portion{
		share.Generation(r.uvarint()), r.requests(), r.requests(), r.requests(), r.requests(), r.uvarint(), r.millis(), r.millis(),
	}
}
