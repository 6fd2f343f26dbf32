package fsm

import (
	"fmt"
	"slices"

	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/escrow/region"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/policy"
)

// This file stores and encodes guaranteed minimums, at the root and in a region. Package region
// explains them and has their rules.

// MaxMinimumUpdates bounds the number of minimum updates in one reply to a region. Any further
// updates follow in later replies.
const MaxMinimumUpdates = 128

// maxExceptionBytes bounds the total size of the region.KeySet values in one reply to a region.
const maxExceptionBytes = 4 * region.MaxKeySetBytes

// rootInputs collects the state that the methods of region.WithheldMinimums need for a policy
// during the current command.
func (e *regionEngine) rootInputs(p *policyState) *region.RootInputs {
	return &region.RootInputs{
		Policy: e.regionPolicy(p), Now: e.m.now, SteppedAt: e.steppedAt, Handover: p.handover, OnHold: p.isOnHold(nil, e.m.now),
	}
}

// keepsMinimums reports whether the minimums that regions hold under before mean the same under after.
func keepsMinimums(before, after *policy.Policy) bool {
	return before.Kind == after.Kind && before.Cadence == after.Cadence && before.Overdraft == after.Overdraft &&
		before.SpendsMinimumFirst() == after.SpendsMinimumFirst() &&
		before.Counter == after.Counter && before.HasWindows() == after.HasWindows()
}

// redefineMinimums updates the minimums of a policy that was added or changed.
func (p *policyState) redefineMinimums(before *policy.Policy) {
	if !keepsMinimums(before, &p.Policy) {
		p.minimum, p.minimums = region.Minimum{}, p.minimums.AfterRedefinition()
	}
}

// checkNoActiveMinimum returns an error that wraps ErrRegion if some region may still open windows
// of a guaranteed minimum under the policy, which it can do without contacting the root.
func (p *policyState) checkNoActiveMinimum() error {
	if name, ok := p.minimums.Active(); ok {
		return fmt.Errorf("%w: region %q has a guaranteed minimum under policy %q, "+
			"so the policy cannot be deleted or change its kind, pool or windows: "+
			"first apply it without regionMinimum, and try again when the region has acknowledged that", ErrRegion, name, p.Name)
	}
	return nil
}

// reconcileMinimums applies the acknowledgements in a region's request, updates the region's
// minimums under all policies, and returns up to MaxMinimumUpdates updates that the region has not
// acknowledged. It does nothing if this cluster is itself a region, because only the root
// guarantees minimums.
func (e *regionEngine) reconcileMinimums(req region.Request, access *RegionAccess) (pending []region.MinimumUpdate) {
	if e.parent.Owner != "" {
		return nil
	}
	e.listKeptMinimums(req.Acks)
	search, exceptionBytes := shortKeySearch{m: e.m}, 0
	for _, name := range e.policiesWithMinimums() {
		p := e.m.lookUpPolicy([]byte(name))
		// The halves of a delegated key leave no room for a minimum, which therefore begins when all keys have returned.
		if p == nil || p.deleted || p.RegionMinimum > 0 && e.m.bounds.delegationsOf(p.delegatedName()) > 0 {
			continue
		}
		if _, known := p.minimums.Of(req.Region); !known && len(p.minimums) >= MaxRegions {
			continue
		}
		underPolicy := req
		if !access.mayUse(p) {
			if !p.hasMinimumFor(req.Region) {
				continue
			}
			underPolicy.Removed = true
		}
		in := e.rootInputs(p)
		in.Room = e.m.keys.smallestLimit(p)
		in.FindShortKeys = func(n escrow.Credits) (region.KeySet, bool) { return search.find(p, n) }
		minimum, changed := p.minimums.Reconcile(in, &underPolicy, e.minimumGeneration+1)
		if search.takeDeferred() {
			continue
		}
		if changed {
			e.minimumGeneration = max(e.minimumGeneration, minimum.Generation)
			p = e.m.editPolicy([]byte(name))
			p.minimums = p.minimums.Put(in, minimum)
		}
		if minimum.AwaitsAck() && len(pending) < MaxMinimumUpdates && exceptionBytes+len(minimum.Except) <= maxExceptionBytes {
			exceptionBytes += len(minimum.Except)
			pending = append(pending, region.MinimumUpdate{Policy: name, MinimumSize: minimum.MinimumSize})
		}
	}
	return pending
}

// listKeptMinimums adds to policiesWithMinimums the policies under which a region has kept a minimum
// through a recovery of the root. The recovered state may be older than that minimum.
func (e *regionEngine) listKeptMinimums(acks []region.MinimumAck) {
	for _, a := range acks {
		if p := e.m.lookUpPolicy([]byte(a.Policy)); a.Kept > 0 && p != nil && p.CountsInWindows() {
			if names := e.policiesWithMinimums(); !slices.Contains(names, a.Policy) {
				e.withMinimums = append(slices.Clip(names), a.Policy)
				slices.Sort(e.withMinimums)
			}
		}
	}
}

// minimumsEnded reports whether all windows have ended in which a region had a guaranteed minimum
// under the policy, and no region can open another.
func (e *regionEngine) minimumsEnded(p *policyState) bool { return p.minimums.Ended(e.rootInputs(p)) }

// revokeMinimums ends the guaranteed minimums of a destroyed region.
func (e *regionEngine) revokeMinimums(regionName string) {
	for _, name := range e.policiesWithMinimums() {
		if p := e.m.editPolicy([]byte(name)); p != nil {
			p.minimums = p.minimums.Revoke(e.rootInputs(p), regionName)
		}
	}
}

// policiesWithMinimums returns the sorted names of the policies that configure a guaranteed minimum or
// still withhold one. The list is cached until the policies change, so it may also contain names
// for which that no longer holds.
func (e *regionEngine) policiesWithMinimums() []string {
	if e.withMinimumsVersion != e.m.policyVersion {
		e.withMinimums, e.withMinimumsVersion = nil, e.m.policyVersion
		for _, p := range cow.Sorted(e.m.policies) {
			if p.RegionMinimum > 0 || len(p.minimums) > 0 {
				e.withMinimums = append(e.withMinimums, p.Name)
			}
		}
		slices.Sort(e.withMinimums)
	}
	return e.withMinimums
}

// applyMinimumUpdate records, in a region, the new size of a guaranteed minimum. It ignores an
// update that is not newer than the present size, is larger than the policy allows, or is for a
// policy that the region has not inherited.
func (e *regionEngine) applyMinimumUpdate(u *region.MinimumUpdate) {
	if p := e.m.editPolicy([]byte(u.Policy)); p != nil && p.inherited {
		p.minimum.Apply(new(e.regionPolicy(p)), u.MinimumSize, e.parent.Earliest(e.m.now))
	}
}

// MinimumAck returns the region's acknowledgement of the newest minimum update for the named
// policy. Its Generation is 0 if the region has received no update.
func (m *Machine) MinimumAck(name string) region.MinimumAck {
	if p := m.lookUpPolicy([]byte(name)); p != nil {
		return region.MinimumAck{Policy: name, Generation: p.minimum.Generation, Until: p.minimum.Until, Kept: p.minimum.Kept}
	}
	return region.MinimumAck{}
}

// Kept returns the names of the policies under which this region has kept a minimum through a
// recovery of the root, and has received no update since. The region must report their MinimumAck.
func (s Minimums) Kept() (names []string) {
	for name, p := range cow.Sorted(s.m.policies) {
		if p.minimum.Kept > 0 && p.minimum.Generation == 0 {
			names = append(names, name)
		}
	}
	return names
}

// keepMinimums is resetHolder for a region whose root was recovered. It drops all grants and shares, but
// keeps the guaranteed minimums and what the region has spent of them.
func (e *regionEngine) keepMinimums(as escrow.Holder) {
	e.dropGrants()
	cow.EditAllLater(e.escrows, func(s *regionEscrow) {
		rest, ok := s.WithoutGrants()
		*s = regionEscrow{Escrow: rest, sums: s.sums, isDropped: !ok}
	})
	for _, s := range e.sums { // any order: the totals are independent
		s.held, s.outstanding, s.used = s.minimumLeft, sum128{}, sum128{}
	}
	e.parent = e.parent.WithoutSession(as)
	cow.EditAll(e.m.policies, func(p *policyState) { p.minimum.Keep() })
}

// recoverMinimums updates the guaranteed minimums after this cluster was recovered. A region has
// forgotten what it spent, and a root withholds all that its regions may have.
func (e *regionEngine) recoverMinimums() {
	cow.EditAll(e.m.policies, func(p *policyState) {
		p.minimum = region.Minimum{}
		if !p.deleted && p.RegionMinimum > 0 || len(p.minimums) > 0 {
			in := e.rootInputs(p)
			if !p.deleted {
				in.Room = e.m.keys.smallestLimit(p)
			}
			var names []string
			for _, r := range e.regions {
				if !r.Removed && e.parent.Owner == "" && r.Access.mayUse(p) {
					names = append(names, r.Name)
				}
			}
			p.minimums = p.minimums.AfterRecovery(in, names)
		}
	})
}

func appendMinimumSize(b []byte, r *region.MinimumSize) []byte {
	return appendString(appendNumbers(b, r.Generation, uint64(r.Credits), uint64(r.From), uint64(r.ExceptUntil)), string(r.Except))
}

func (r *reader) minimumSize() region.MinimumSize {
	return region.MinimumSize{
		Generation: r.uvarint(), Credits: r.credits(), From: r.millis(), ExceptUntil: r.millis(),
		Except: region.KeySet(r.string(region.MaxKeySetBytes)),
	}
}

func appendMinimumUpdate(b []byte, h *region.MinimumUpdate) []byte {
	return appendMinimumSize(appendString(b, h.Policy), &h.MinimumSize)
}

func (r *reader) minimumUpdate() region.MinimumUpdate {
	return region.MinimumUpdate{Policy: r.policyName(), MinimumSize: r.minimumSize()}
}

func appendMinimumAck(b []byte, a *region.MinimumAck) []byte {
	return appendNumbers(appendString(b, a.Policy), a.Generation, uint64(a.Until), uint64(a.Kept))
}

func (r *reader) minimumAck() region.MinimumAck {
	return region.MinimumAck{Policy: r.policyName(), Generation: r.uvarint(), Until: r.millis(), Kept: r.credits()}
}

func appendWithheldMinimum(b []byte, w *region.WithheldMinimum) []byte {
	b = appendString(appendMinimumSize(b, &w.MinimumSize), w.Region)
	return appendNumbers(b, uint64(w.Holder), uint64(w.Previous), uint64(w.PreviousUntil), uint64(w.NotBefore))
}

func (r *reader) withheldMinimum() region.WithheldMinimum {
	return region.WithheldMinimum{
		MinimumSize: r.minimumSize(), Region: r.string(maxRegionName), Holder: escrow.HolderID(r.uvarint()),
		Previous: r.credits(), PreviousUntil: r.millis(), NotBefore: r.millis(),
	}
}

func appendMinimum(b []byte, r *region.Minimum) []byte {
	return appendNumbers(appendMinimumSize(appendMinimumSize(b, &r.MinimumSize), &r.Previous), uint64(r.Until), uint64(r.Kept))
}

func (r *reader) minimum() region.Minimum {
	return region.Minimum{MinimumSize: r.minimumSize(), Previous: r.minimumSize(), Until: r.millis(), Kept: r.credits()}
}
