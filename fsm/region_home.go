package fsm

import (
	"cmp"
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// MayBeHome reports whether this cluster is a region whose parent is the root, as far as it knows.
func (s *state) MayBeHome() bool {
	p := &s.regions.parent
	return p.Owner != "" && (p.Root.ID == "" || p.Root.ID == p.Owner)
}

// ParentMayDecide reports whether it is of use to forward a request under the named policy. A parent that is cut off from the root
// still decides requests as the home of their keys, and by its fallbacks. It also settles the reservations that its fallbacks
// have admitted. A settlement passes an empty policyName.
func (m *Machine) ParentMayDecide(policyName string) bool {
	if parent := &m.regions.parent; !parent.ParentCutOff {
		return !parent.Unreachable
	}
	p := m.lookUpPolicy([]byte(policyName))
	return p == nil || p.mayDelegate() || p.Fallback != nil
}

// HomeTime returns the time at which this region decides its delegated keys when its cluster clock shows now; see
// region.ParentState.HomeTime.
func (s *state) HomeTime(now clock.Millis) clock.Millis {
	return s.regions.parent.HomeTime(max(now, s.now))
}

// regionNamed returns the named region of this cluster for reading, or nil.
func (s *state) regionNamed(name string) *RegionState {
	if i, known := s.regions.findRegion(name); known {
		return &s.regions.regions[i]
	}
	return nil
}

// isSilent reports whether a region has sent no exchange for livenessTimeout. Requests do not wait for such a region.
func (s *state) isSilent(r *RegionState) bool {
	return s.now-max(r.LastSeen, s.regions.steppedAt) >= livenessTimeout
}

// mayBeHome reports whether the root may delegate keys to the region.
func (r *RegionState) mayBeHome() bool { return !r.Removed && r.Drain == NotDraining }

// trustsReports reports whether the operator has chosen service over safety for the delegation with the given index, which a lost
// region with that name had.
func (e *regionEngine) trustsReports(name string, index uint64) bool {
	trusts := func(r RegionState) bool { return r.Name == name && index <= r.trustedUntil }
	return slices.ContainsFunc(e.regions, trusts) || slices.ContainsFunc(e.destroyed, trusts)
}

// markLostKeys sets RegionState.MayHoldLostKeys for a recovery, and reports whether it is true for any region. delegated returns
// how many keys a region has in the state that is being recovered.
func (e *regionEngine) markLostKeys(delegated func(region string) int) (hasHomes bool) {
	e.regions = slices.Clone(e.regions)
	for i := range e.regions {
		r := &e.regions[i]
		if !e.hasParent() && r.ClusterID != "" { // Only the root delegates keys, and only to a region that has joined.
			mayHaveKeys := !r.Removed || delegated(r.Name) > 0
			r.MayHoldLostKeys = r.MayHoldLostKeys || mayHaveKeys
		}
		hasHomes = hasHomes || r.MayHoldLostKeys
	}
	return hasHomes
}

// clearLostKeys records that a region has returned all keys of a lost generation of this cluster.
func (e *regionEngine) clearLostKeys(name string) {
	r := *e.m.regionNamed(name)
	r.MayHoldLostKeys = false
	e.putRegion(r)
}

// isRemote reports whether the part has a policy of the root, and its key is not at home here.
func (q *requestedPart) isRemote() bool { return q.policy.inherited && q.held == nil }

// suitsPolicy reports whether this cluster's copy of the part's policy accepts the plan and the limit that the part names. Only the
// root can tell whether a plan that this region does not know is an error.
func (q *requestedPart) suitsPolicy() bool {
	return cmp.Or(q.policy.checkPartLimit(q.ownLimit), q.policy.checkRequested(q.requested)) == nil
}

// mayUseHomes reports whether delegated keys could pay for the charge.
func (c *charging) mayUseHomes() bool {
	may := false
	for i := range c.requested {
		q := &c.requested[i]
		if !q.suitsPolicy() {
			return false
		}
		may = may || (q.policy.inherited && q.policy.Delegates())
	}
	return may && !c.needsOwner() && c.m.MayBeHome()
}

// findHeldKeys sets the held key of each requested part that is at home here, and returns the number of those parts.
func (c *charging) findHeldKeys() (held int) {
	find := c.m.homes.editUsable
	if c.mode == ModeTest {
		find = c.m.homes.findUsable
	}
	c.homeNow = c.m.HomeTime(c.now)
	for i := range c.requested {
		q := &c.requested[i]
		if q.policy.inherited && q.suitsPolicy() {
			q.held = find(q.policy, q.key)
		}
		if q.held != nil {
			held++
		}
	}
	return held
}

// hasBlockedHeldKey reports whether this region has blocked one of the charge's keys under blockFor.
func (c *charging) hasBlockedHeldKey() bool {
	return slices.ContainsFunc(c.requested, func(q requestedPart) bool { return q.held != nil && c.homeNow < q.held.penalty.until })
}

// useHeldKeys reports whether the home may decide the tested parts, and if so records that their keys are in use. It may always
// deny a request that will not wait, but an incurred cost must be counted somewhere.
func (c *charging) useHeldKeys() bool {
	for i := range c.parts {
		x := &c.parts[i]
		if x.held != nil && c.mustWaitAtRoot() {
			return false
		}
		wouldBeCounted := x.owesCost() || (c.isAdmitted && c.fitsWithWindows(x))
		if x.homeFinding == exceedsHalf && wouldBeCounted {
			return false
		}
	}
	for i := range c.parts {
		if h := c.parts[i].held; h != nil {
			h.usedAt = c.now
		}
	}
	return true
}

// mustWaitAtRoot reports whether a home must leave the tested charge to the root instead of denying it. The request would otherwise
// wait in a second queue for its key, and overtake the requests that wait at the root, or be overtaken by them.
func (c *charging) mustWaitAtRoot() bool {
	if !c.asksToWait || c.isAdmitted {
		return false
	}
	canAskRoot := !c.cannotWaitForRoot && !c.m.Parent().Unreachable
	return canAskRoot && !c.hasBlockedHeldKey() // Only the home knows its block.
}

// awaitRenewal makes the charge wait if one of its keys is about to be delegated to this region again, and reports whether it has.
// A forwarded request would arrive after that delegation and recall it, so a key with frequent requests would never stay at home.
func (c *charging) awaitRenewal(res *Result) bool {
	if c.noWait || c.m.Parent().Unreachable {
		return false
	}
	var renewing *requestedPart
	for i := range c.requested {
		switch q := &c.requested[i]; {
		case !q.isRemote():
		case c.m.homes.isRenewing(q.policy, q.key):
			renewing = q
		case c.mode == ModeAll && !c.m.regions.hasEscrowFor(q): // The root must decide in any case.
			return false
		}
	}
	if renewing == nil {
		return false
	}
	res.Wait = newKeyWait(renewing.policy.Name, renewing.key, c.m.homes.find(renewing.policy, renewing.key).awaitedUntil)
	for i := range c.requested {
		x := part{}
		x.Limit, x.ResetAt = int64(c.requested[i].policy.inheritedLimit(c.requested[i].key, nil)), int64(c.homeNow+minLeasedRetry)
		x.denyWhileWaiting(c.homeNow)
		c.report(res, i, x.Decision, Balance{})
	}
	return true
}

// DenialAtHome returns the denial for a part that this region has left to the root, and that cannot wait for the root. Its reason is
// ReasonLeasedElsewhere if the part may be within its limit. ok is false unless the key is at home here, or is being renewed.
// DenialAtHome only reads, like Machine.Test.
func (m *Machine) DenialAtHome(x *Part, now clock.Millis) (denial strategy.Decision, ok bool) {
	p := m.lookUpPolicy([]byte(x.Policy))
	if p == nil || !p.inherited {
		return denial, false
	}
	test := Part{Policy: x.Policy, Key: x.Key, Cost: x.Cost, Crossing: x.Crossing, Limit: x.Limit, Requested: x.Requested}
	parent, homeNow := m.Parent(), m.HomeTime(now)
	retry := min(2*parent.RoundTrip()+escrow.RecallGrace, minLeasedRetry) // A renewal takes two round trips.
	switch tested, err := m.Test(&Charge{Parts: []Part{test}}, now); {
	case err == nil && tested[0].Fallback:
		return denial, false
	case err == nil && !tested[0].Allowed:
		return tested[0], true
	case err == nil:
		denial = tested[0]
	case m.homes.isRenewing(p, []byte(x.Key)):
		denial.Limit, denial.ResetAt = int64(p.inheritedLimit([]byte(x.Key), nil)), int64(homeNow+retry)
	default:
		return denial, false
	}
	if p.rate == nil {
		retry = max(1, min(retry, clock.Millis(denial.ResetAt)-homeNow))
	}
	denial.Allowed, denial.Reason, denial.RetryAfter = false, strategy.ReasonLeasedElsewhere, int64(retry)
	return denial, true
}

// hasEscrowFor reports whether the region has an escrow that could pay for a part. The record of an escrow outlasts its credits.
func (e *regionEngine) hasEscrowFor(q *requestedPart) bool {
	var buf [128]byte
	s := e.findEscrow(escrowKey(buf[:0], q.policy.Name, false, q.key))
	return s != nil && q.isServedFromEscrow() && s.Holding().Unspent() > 0
}

// MayReplaceEscrow reports whether a home could take the place of this region's escrow for a key, as far as the region knows. That
// requires that a recall can get all credits back from the region's holders, and that none of them depends on its credits.
// MayReplaceEscrow only reads, and takes time linear in the number of holders.
func (m *Machine) MayReplaceEscrow(policyName, key string) bool {
	p := m.lookUpPolicy([]byte(policyName))
	if !p.mayDelegate() || !m.MayBeHome() || m.regions.draining {
		return false
	}
	s := m.regions.findEscrow(escrowKey(nil, policyName, p.rate != nil, key))
	if s == nil {
		return true
	}
	return !s.isNeeded() && m.leased(p, &s.Ledger, m.now).Recallable >= s.Unspent()
}

// reportAsk tells the leader which keys the region lacks to decide a request with the given parts, if it could get all of them.
func (c *charging) reportAsk(parts []requestedPart) {
	e := &c.m.regions
	mayGetKeys := !e.draining && !e.parent.Unreachable
	if !e.m.wantResults || !mayGetKeys {
		return
	}
	var d Demand
	for i := range parts {
		switch q := &parts[i]; {
		case !q.policy.inherited, e.m.homes.find(q.policy, q.key) != nil:
		case len(parts) > 1 && e.hasEscrowFor(q): // A home can decide a stack whose other parts the escrows cover.
		case !q.policy.mayDelegate():
			return
		default:
			d.IsCrowded = d.IsCrowded || e.m.isCrowded(q.policy)
			d.Ask = append(d.Ask, AskedKey{
				Policy: q.policy.Name, Key: string(q.key), Cost: q.cost, Requested: q.requested, CannotWaitForRoot: c.cannotWaitForRoot,
			})
		}
	}
	if len(d.Ask) > 0 {
		e.m.outcome.Demands = append(e.m.outcome.Demands, d)
	}
}
