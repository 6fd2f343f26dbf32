package fsm

import (
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/concurrency"
	"github.com/tkcoord/tkcoord/concurrency/share"
)

// A region has a share of a concurrency limit of the root, as an edge has, and divides it among its
// own edges. It reports as in use all that they may have in flight. Their shares end before its own.

// A ShareGrant is the answer of the parent about one concurrency limit. Holder and Recalls are ignored.
type ShareGrant struct {
	Policy, Key string
	share.Share
}

// A regionShare is the region's share of one ceiling.
type regionShare struct {
	applied                share.Generation
	size                   int64
	limit, holders, others int64 // of the whole tree, see share.Share
	// It lasts for ttl from mine, on the clock of the leader of term.
	term        uint64
	sentAt, ttl clock.Millis
}

// applyShare records an answer of the parent, whose anchor is in force.
func (e *regionEngine) applyShare(x *ShareGrant) {
	p := e.m.policies.Edit([]byte(x.Policy))
	if p == nil || !p.inherited || p.guard == nil {
		return
	}
	c := e.m.concurrency.editSharedLimit(p, x.Key)
	if c == nil || x.Generation < c.fromParent.applied {
		return
	}
	c.fromParent = regionShare{x.Generation, x.Share.Share, x.Limit, x.Holders, x.Others, e.m.term, e.parent.SentAt, x.TTL}
	// NB: shares are lowered in this entry. The parent may have taken the region's share back after
	// a silence. Then no edge may be told its old share with a new ttl.
	e.m.concurrency.updateSharedLimit(c, func(t *share.Env) { c.Resize(t, p.concurrencyLimit(c, e.m.now)) })
}

// addTreeTotals makes a share tell of the whole tree.
func (x *regionShare) addTreeTotals(s *share.Share) {
	if x.applied != 0 {
		s.Limit, s.Holders, s.Others = x.limit, s.Holders*max(1, x.holders), s.Others+x.others
	}
}

// capShareTTL makes the answer to a use end before the region's own share.
func (e *regionEngine) capShareTTL(c *sharedLimit, a ShareResponse) ShareResponse {
	x := &c.fromParent
	a.TTL = min(a.TTL, x.ttl-e.m.Rates().MaxElapsed(e.m.now-x.sentAt))
	if a.TTL <= 0 || x.term != e.m.term {
		return ShareResponse{Err: e.parent.Undecided()}
	}
	x.addTreeTotals(&a.Share)
	return a
}

// A RegionShareState is what a region has of one concurrency limit of the root.
type RegionShareState struct {
	Report    share.Report // to report to the parent
	Share     int64
	Heartbeat clock.Millis
}

// RegionShare returns the region's part of a concurrency limit. ok is false if no edge has a share of it.
func (m *Machine) RegionShare(name, key string) (x RegionShareState, ok bool) {
	p := m.policies.Get([]byte(name))
	if p == nil || !p.inherited || p.guard == nil {
		return x, false
	}
	c := m.concurrency.findSharedLimit(p.guard, key)
	if c == nil {
		return x, false
	}
	u := share.Report{
		Applied:   c.fromParent.applied,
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
	return RegionShareState{u, c.fromParent.size, p.Guard.Heartbeat}, true
}

func appendShareGrant(b []byte, x *ShareGrant) []byte {
	b = appendNumbers(appendString(appendString(b, x.Policy), x.Key), x.Generation)
	return appendNumbers(b, x.Share.Share, x.Limit, x.Holders, x.Others, int64(x.TTL))
}

func (r *reader) shareGrant() ShareGrant {
	return ShareGrant{r.policyName(), r.string(MaxKeyLen), share.Share{
		Generation: share.Generation(r.uvarint()), Share: r.requestCount(), Limit: r.requestCount(), Holders: r.requestCount(), Others: r.requestCount(),
		TTL: clock.Millis(r.count(uint64(concurrency.MaxShareTTL))),
	}}
}

// append appends nothing for the zero value.
func (x *regionShare) append(b []byte) []byte {
	if *x == (regionShare{}) {
		return b
	}
	b = appendNumbers(appendNumbers(b, x.applied), x.size, x.limit, x.holders, x.others)
	return appendNumbers(appendNumbers(b, x.term), x.sentAt, x.ttl)
}

func (r *reader) regionShare() regionShare {
	if len(r.buf) == 0 {
		return regionShare{}
	}
	return regionShare{
		share.Generation(r.uvarint()), r.requestCount(), r.requestCount(), r.requestCount(), r.requestCount(), r.uvarint(), r.millis(), r.millis(),
	}
}
