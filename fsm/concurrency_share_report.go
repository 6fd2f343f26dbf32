package fsm

import (
	"fmt"
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/concurrency"
	"github.com/tkcoord/tkcoord/concurrency/share"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/policy"
)

const (
	// MaxConcurrencyReports bounds the number of concurrency reports in one exchange.
	MaxConcurrencyReports = 1024
	// maxShareHolders bounds the number of edges and regions that have a share of one limit. Each
	// takes about 128 bytes of memory plus its name.
	maxShareHolders = 20_000
	// contentionTime is for how many ms a concurrency limit stays contended after the needs of its
	// edges last exceeded it.
	contentionTime clock.Millis = 1000
	// refreshTime is how many ms edges have to report their need after their limit became contended.
	refreshTime clock.Millis = 40
)

// A ConcurrencyReport is the report of an edge or a region on its use of the concurrency limit of
// one key. It corresponds to the message ConcurrencyReport of tkcoord.v1. The embedded fields Seq,
// Name and IsRegion are not encoded: the state machine fills them in from the enclosing exchange.
type ConcurrencyReport struct {
	Policy, Key string
	share.Report
	// Samples describes the requests that have finished since the previous report. It is empty unless
	// the cluster computes an adaptive limit from them.
	Samples concurrency.Samples
}

// Validate returns an error for the first field that is out of range.
func (u *ConcurrencyReport) Validate() error {
	for _, f := range [...]struct {
		name string
		n    int64
	}{
		{"in_use", u.InUse}, {"want", u.Want}, {"spare", u.Spare}, {"waiting", u.Waiting}, {"estimate", u.Estimate},
	} {
		if f.n < 0 || f.n > share.MaxShare {
			return fieldError(f.name, f.n, "0 to %d", int64(share.MaxShare))
		}
	}
	if !u.Samples.IsValid() {
		return fieldError("samples", u.Samples, "numbers from 0 to 1e30")
	}
	return validateRequest(u.Policy, u.Key, "cost", 1)
}

// A ShareResponse is the response to one ConcurrencyReport. If Err is not nil, the other fields are
// zero, and the report had no effect unless Err is region.ErrNoEscrow or
// region.ErrParentUnreachable. All fields except Holder are zero if the report had Leave set, or if
// it came from an edge without a share and a newer exchange of that edge was applied first.
type ShareResponse struct {
	Err error
	share.Share
	// Config is the policy's concurrency configuration, with the key's own limit, and with a longer
	// Heartbeat if many edges share the limit.
	Config concurrency.Config
}

// applyReports applies the concurrency reports of the Exchange x, whose session is res.Session, and adds the
// responses to res.
func (e *concurrencyEngine) applyReports(x *exchangeView, reports []ConcurrencyReport, res *Result) {
	name := string(x.edgeID)
	for i := range reports {
		reports[i].Seq, reports[i].Name = x.seq, name
		_, reports[i].IsRegion = RegionOf(name)
		if a := e.applyReport(res.Session, &reports[i]); e.m.wantResults {
			res.Shares = append(res.Shares, a)
		}
	}
}

// applyReport applies one concurrency report of the holder h. It returns the holder's current
// share, an empty share if the holder is leaving or must not get one, or an error.
func (e *concurrencyEngine) applyReport(h escrow.HolderID, u *ConcurrencyReport) ShareResponse {
	p, err := e.m.policyFor([]byte(u.Policy), policy.Acquire)
	if err == nil {
		err = p.checkConcurrencyKey(u.Key)
	}
	if err != nil {
		return ShareResponse{Err: err}
	}
	if e.shareExpiries.isDue(e.m.now) {
		if c := cow.Edit(e.sharedLimits, e.sharedLimitKey(p.concurrency.id, u.Key)); c != nil && c.expiryCheckAt <= e.m.now {
			e.expireSharesOf(c)
		}
	}
	pushes, none := len(e.m.outcome.Pushes), ShareResponse{Share: share.Share{Holder: h}}
	c := e.editSharedLimit(p, u.Key)
	fresh := true
	if c != nil && c.Member(h) != nil {
		fresh = u.Seq > c.Member(h).Seq
	} else if s, _ := e.m.sessions.lookUp(u.Name); u.Leave || u.Seq < s.seq {
		// The edge has no share. It gets none if it is leaving, or if the report was delayed,
		// because the edge may have left in a newer exchange.
		return none
	} else {
		c, err = e.prepareForNewHolder(p, u.Key, c)
		if err != nil {
			return ShareResponse{Err: err}
		}
	}
	config := e.configOf(p, u.Key, c, e.m.now)
	ttl := config.ShareTTL()
	e.updateSharedLimit(c, func(t *share.Env) { c.ApplyReport(t, h, u.Report, ttl) })
	e.scheduleShareExpiry(c, e.m.now+ttl)
	if p.inherited {
		e.m.regions.reportDemand(p, []byte(u.Key), Demand{Holder: h, Report: u})
	} else if fresh && p.Concurrency.Aggregate == "" {
		p.concurrency.limiter.ObserveSamples(e.m.now, u.Samples, c.Busy())
	}
	e.applyMemberChange(p, c)
	if u.Leave {
		return none
	}
	c = e.editSharedLimit(p, u.Key)
	a := ShareResponse{Share: c.ShareOf(c.Member(h), ttl-clock.Resolution), Config: config}
	a.Blocked = e.isBlocked(p, u.Key, c, e.m.now)
	edgeNeedsMore := !u.IsRegion && c.Member(h).Need() > a.Share.Share
	a.Full = edgeNeedsMore && !a.Blocked && e.checkFull(p, c)
	a.Contended = c.isContended(e.m.now)
	// The reporting edge needs no push, because the response carries its share.
	others := slices.DeleteFunc(e.m.outcome.Pushes[pushes:], func(s SharePush) bool { return s.Holder == h })
	e.m.outcome.Pushes = e.m.outcome.Pushes[:pushes+len(others)]
	if p.inherited {
		return e.m.regions.capShareTTL(c, a)
	}
	return a
}

// checkFull reports whether the limit has no room for an edge whose need exceeds its share. The
// latest reports of the other edges may count requests that have since finished. So when the reported
// needs first exceed the limit, checkFull only tells those edges that the limit is contended, and gives
// them refreshTime to report again.
func (e *concurrencyEngine) checkFull(p *policyState, c *sharedLimit) bool {
	now := e.m.now
	if !e.m.mayVisitHolders(p, len(c.Members())) { // Repeat what the earlier reports were told.
		return !p.inherited && c.isContended(now) && now-c.contendedSince >= refreshTime
	}
	needed := c.Needed(now)
	if needed <= c.Limit {
		return false
	}
	begins := !c.isContended(now)
	c.contendedUntil = now + contentionTime
	if begins {
		c.contendedSince = now
		e.updateSharedLimit(c, func(t *share.Env) {
			for _, m := range c.Members() {
				if _, isRegion := RegionOf(m.Name); !isRegion && m.MaxInFlight() > 0 {
					t.Pushes = append(t.Pushes, c.ShareOf(&m, 0))
				}
			}
		})
	}
	if x := &c.fromParent; p.inherited {
		// The region may get more from its parent: the capacity that the other holders do not use and,
		// if their requests finish soon, an equal part of the limit.
		mayGetEqualPart := now-c.contendedSince < contentionTime && c.Limit < x.limit/max(1, x.holders)
		if needed <= x.limit-x.others || mayGetEqualPart {
			return false
		}
	}
	return now-c.contendedSince >= refreshTime
}

// prepareForNewHolder checks that one more edge can get a share of a key's limit, and returns the
// key's sharedLimit. c is the existing record, or nil if one must be created. Errors wrap
// ErrExhausted.
func (e *concurrencyEngine) prepareForNewHolder(p *policyState, key string, c *sharedLimit) (*sharedLimit, error) {
	hasRecord := e.m.keys.guaranteesRoom(p, []byte(key), e.m.now) // Such a key always has room.
	switch {
	case c != nil && len(c.Members()) >= maxShareHolders:
		return nil, fmt.Errorf("policy: %d edges have a share of %q, the maximum: %w", maxShareHolders, p.Name, ErrExhausted)
	case c != nil:
		return c, e.m.bounds.checkRoomOfPolicy(p.Name, forKnownKey, shareHolderBytes+MaxEdgeIDLen)
	case hasRecord:
	case p.concurrency.sharedLimits >= int64(p.KeyBound()):
		return nil, fmt.Errorf("key: edges have shares of %d keys of policy %q, the maximum (maxKeys): %w",
			p.concurrency.sharedLimits, p.Name, ErrExhausted)
	}
	if !hasRecord {
		if err := e.m.bounds.checkRoomOfPolicy(p.Name, forNewKey, sharedLimitBytes+2*len(key)); err != nil {
			return nil, err
		}
	}
	cow.Put(e.sharedLimits, e.sharedLimitKey(p.concurrency.id, key), &sharedLimit{limitID: p.concurrency.id, key: key})
	p.concurrency.sharedLimits++
	return e.editSharedLimit(p, key), nil
}

// appendConcurrencyReports appends reports as an optional field.
func appendConcurrencyReports(b []byte, tag fieldTag, reports []ConcurrencyReport) []byte {
	if len(reports) == 0 {
		return b
	}
	return appendStructs(appendFlagField(b, tag, true), reports, func(b []byte, u *ConcurrencyReport) []byte {
		b = appendNumbers(appendString(appendString(b, u.Policy), u.Key), u.Applied)
		b = appendNumbers(b, u.InUse, u.Want, u.Waiting, u.Estimate, u.Spare)
		return u.Samples.Append(appendBool(appendBool(b, u.UsesSlots), u.Leave))
	})
}

func (r *reader) concurrencyReports(tag fieldTag) []ConcurrencyReport {
	if !r.hasField(tag) {
		return nil
	}
	all := readStructs(r, MaxConcurrencyReports, func(r *reader) ConcurrencyReport {
		u := ConcurrencyReport{Policy: r.string(policy.MaxNameLen), Key: r.string(MaxKeyLen)}
		u.Applied = share.Generation(r.uvarint())
		u.InUse, u.Want, u.Waiting, u.Estimate = r.requestCount(), r.requestCount(), r.requestCount(), r.requestCount()
		u.Spare = r.requestCount()
		u.UsesSlots, u.Leave, u.Samples = r.bool(), r.bool(), r.samples()
		return u
	})
	if len(all) == 0 {
		r.fail("an exchange that should carry concurrency reports has none")
	}
	return all
}

func (r *reader) samples() concurrency.Samples {
	if r.err != nil {
		return concurrency.Samples{}
	}
	s, rest, err := concurrency.DecodeSamples(r.buf)
	r.buf = rest
	if err != nil {
		r.fail(err.Error())
	}
	return s
}
