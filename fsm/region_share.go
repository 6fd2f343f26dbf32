package fsm

import (
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/concurrency"
	"github.com/tkcoord/tkcoord/concurrency/share"
)

// A region has a share of a concurrency limit of the root, just as an edge does, and divides that
// share among its own edges. It reports to its parent as in use every request that those edges may
// have in flight. The shares of the edges expire before the region's own share does.

// A ShareGrant is the parent's response to a region's report on one concurrency limit. The fields
// Holder and Recalls of the share are ignored.
type ShareGrant struct {
	Policy, Key string
	share.Share
}

// A regionShare is the share of one concurrency limit that a region has from its parent.
type regionShare struct {
	// applied is the generation of the newest share that the region has applied, or 0 if it has
	// none.
	applied share.Generation
	// size is how many requests may be in flight in the region until the share expires.
	size int64
	// limit is the whole concurrency limit, holders is the number of holders that share it, and
	// others estimates the requests in flight outside this region. All three are as the parent has
	// reported them.
	limit, holders, others int64
	// term is the Raft term in which the share was applied. The share is valid only in that term,
	// because the next leader's clock may be behind.
	term uint64
	// sentAt is when the region's leader sent its request, on the region's cluster clock. The share
	// expires ttl ms later, less a margin for clock drift. ttl is set to 0 when the region drops
	// its clock sample.
	sentAt, ttl clock.Millis
	// blocked is true if the parent has said that the key is blocked.
	blocked bool
}

// applyShare records a share that the parent has granted to this region. It ignores a share that is
// older than the present one, or is for a limit of which none of the region's edges has a share.
// The clock sample from the same reply must have been applied already.
func (e *regionEngine) applyShare(x *ShareGrant) {
	p := e.m.editPolicy([]byte(x.Policy))
	if !p.isInheritedConcurrencyLimit() {
		return
	}
	c := e.m.concurrency.editSharedLimit(p, x.Key)
	if c == nil || x.Generation < c.fromParent.applied {
		return
	}
	hasOtherTerms := x.Blocked != c.fromParent.blocked || x.Limit != c.fromParent.limit
	keyChanged := p.Concurrency.PerKey && c.fromParent.applied != 0 && hasOtherTerms
	c.fromParent = regionShare{x.Generation, x.Share.Share, x.Limit, x.Holders, x.Others, e.m.term, e.parent.SentAt, x.TTL, x.Blocked}
	// NB: the shares of the edges are lowered in this same log entry. The parent may have reclaimed
	// the region's share while the region was silent, and in that case no edge may have its old
	// share renewed.
	e.m.concurrency.updateSharedLimit(c, func(t *share.Env) {
		c.Resize(t, e.m.concurrency.limitInForce(p, x.Key, c, e.m.now))
		if keyChanged {
			c.Announce(t)
		}
	})
}

// isInheritedConcurrencyLimit reports whether p, which may be nil, is a region's copy of a
// concurrency limit of the root.
func (p *policyState) isInheritedConcurrencyLimit() bool {
	return p != nil && p.inherited && p.concurrency != nil
}

// addTreeTotals changes a share for one of the region's edges so that its Limit, Holders and Others
// describe the whole tree of clusters, and not only this region. Holders is an estimate, which
// assumes that each holder of the parent has as many holders as this region.
func (x *regionShare) addTreeTotals(s *share.Share) {
	if x.applied != 0 {
		s.Limit, s.Holders, s.Others = x.limit, s.Holders*max(1, x.holders), s.Others+x.others
	}
}

// capShareTTL shortens the TTL of a share for an edge, so that it expires no later than the
// region's own share. If the region's share has expired or is from an earlier term, the response is
// region.ErrNoEscrow or region.ErrParentUnreachable instead.
func (e *regionEngine) capShareTTL(c *sharedLimit, a ShareResponse) ShareResponse {
	x := &c.fromParent
	a.TTL = min(a.TTL, x.ttl-e.m.Rates().MaxElapsed(e.m.now-x.sentAt))
	if a.TTL <= 0 || x.term != e.m.term {
		return ShareResponse{Err: e.parent.NoEscrowError()}
	}
	x.addTreeTotals(&a.Share)
	return a
}

// A RegionShareState describes a region's share of one concurrency limit of the root.
type RegionShareState struct {
	// Report is the concurrency report that the region should send to its parent.
	Report share.Report
	// Share is how many requests may be in flight in the region according to its newest share,
	// which may have expired.
	Share int64
	// Heartbeat is the policy's interval between reports, in ms.
	Heartbeat clock.Millis
}

// RegionShare returns the state of the region's share of a concurrency limit of the root. ok is
// false if the region has inherited no such limit, or none of its edges has a share of it.
func (m *Machine) RegionShare(name, key string) (x RegionShareState, ok bool) {
	p := m.lookUpPolicy([]byte(name))
	if !p.isInheritedConcurrencyLimit() {
		return x, false
	}
	c := m.concurrency.findSharedLimit(p.concurrency, key)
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
			u.Want, u.Spare = min(u.Want+e.Want, share.MaxShare), min(u.Spare+e.Spare, share.MaxShare)
		}
	}
	return RegionShareState{u, c.fromParent.size, p.Concurrency.Heartbeat}, true
}

func appendShareGrant(b []byte, x *ShareGrant) []byte {
	b = appendNumbers(appendString(appendString(b, x.Policy), x.Key), x.Generation)
	return appendBool(appendNumbers(b, x.Share.Share, x.Limit, x.Holders, x.Others, int64(x.TTL)), x.Blocked)
}

func (r *reader) shareGrant() ShareGrant {
	return ShareGrant{r.policyName(), r.string(MaxKeyLen), share.Share{
		Generation: share.Generation(r.uvarint()), Share: r.requestCount(), Limit: r.requestCount(), Holders: r.requestCount(),
		Others: r.requestCount(),
		TTL:    clock.Millis(r.count(uint64(concurrency.MaxShareTTL))), Blocked: r.bool(),
	}}
}

// append appends the share as an optional field.
func (x *regionShare) append(b []byte, tag fieldTag) []byte {
	if *x == (regionShare{}) {
		return b
	}
	b = appendFlagField(b, tag, true)
	b = appendNumbers(appendNumbers(b, x.applied), x.size, x.limit, x.holders, x.others)
	return appendBool(appendNumbers(appendNumbers(b, x.term), x.sentAt, x.ttl), x.blocked)
}

func (r *reader) regionShare(tag fieldTag) regionShare {
	if !r.hasField(tag) {
		return regionShare{}
	}
	return regionShare{
		share.Generation(r.uvarint()), r.requestCount(), r.requestCount(), r.requestCount(), r.requestCount(), r.uvarint(),
		r.millis(), r.millis(), r.bool(),
	}
}
