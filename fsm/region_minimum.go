package fsm

import (
	"fmt"

	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/escrow/region"
)

// This file stores and encodes guaranteed minimums, at the root and in a region. Package region
// explains them and has their rules.

// MaxMinimumUpdates bounds the number of minimum updates in one reply to a region. Any further
// updates follow in later replies.
const MaxMinimumUpdates = 128

// rootCapacity returns how many credits of a key with the given limit the root may spend or grant in the
// window w: the limit minus the guaranteed minimums that the root withholds for regions.
func (p *policyState) rootCapacity(limit escrow.Credits, w escrow.Window) escrow.Credits {
	return p.minimums.Capacity(limit, w.Start)
}

// sumMinimums returns the most credits of one key and window that regions may spend from their guaranteed
// minimums, in any window that has not ended.
func (e *regionEngine) sumMinimums(p *policyState) escrow.Credits {
	return p.minimums.Sum(e.rootInputs(p))
}

// rootInputs collects the state that the methods of region.WithheldMinimums need for a policy
// during the current command.
func (e *regionEngine) rootInputs(p *policyState) *region.RootInputs {
	return &region.RootInputs{Policy: e.regionPolicy(p), SmallestLimit: e.m.keys.smallestLimit(p), Now: e.m.now, SteppedAt: e.steppedAt}
}

// checkNoActiveMinimum returns an error that wraps ErrRegion if some region may still open windows
// of a guaranteed minimum under the policy, which it can do without contacting the root.
func (p *policyState) checkNoActiveMinimum() error {
	if name, ok := p.minimums.Active(); ok {
		return fmt.Errorf("%w: region %q has a guaranteed minimum under policy %q, "+
			"so the policy cannot be deleted or change its kind or windows: "+
			"first apply it without regionMinimum, and try again when the region has acknowledged that", ErrRegion, name, p.Name)
	}
	return nil
}

// reconcileMinimums applies the acknowledgements in a region's request, updates the region's
// minimums under all policies, and returns up to MaxMinimumUpdates updates that the region has not
// acknowledged. It does nothing if this cluster is itself a region, because only the root
// guarantees minimums.
func (e *regionEngine) reconcileMinimums(req *region.Request) (pending []region.MinimumUpdate) {
	if e.parent.Owner != "" {
		return nil
	}
	for _, name := range e.policiesWithMinimums() {
		p := e.m.policies.Get([]byte(name))
		if p == nil || p.deleted {
			continue
		}
		if _, known := p.minimums.Of(req.Region); !known && len(p.minimums) >= MaxRegions {
			continue
		}
		in := e.rootInputs(p)
		minimum, changed := p.minimums.Reconcile(in, req, e.minimumGeneration+1)
		if changed {
			e.minimumGeneration = max(e.minimumGeneration, minimum.Generation)
			p = e.m.policies.Edit([]byte(name))
			p.minimums = p.minimums.Put(in, minimum)
		}
		if !minimum.Acknowledged() && len(pending) < MaxMinimumUpdates {
			pending = append(pending, region.MinimumUpdate{Policy: name, MinimumSize: minimum.MinimumSize})
		}
	}
	return pending
}

// minimumsEnded reports whether all windows have ended in which a region had a guaranteed minimum
// under the policy, and no region can open another.
func (e *regionEngine) minimumsEnded(p *policyState) bool { return p.minimums.Ended(e.rootInputs(p)) }

// revokeMinimums ends the guaranteed minimums of a destroyed region.
func (e *regionEngine) revokeMinimums(regionName string) {
	for _, name := range e.policiesWithMinimums() {
		if p := e.m.policies.Edit([]byte(name)); p != nil {
			p.minimums = p.minimums.Revoke(e.rootInputs(p), regionName)
		}
	}
}

// policiesWithMinimums returns the names of the policies that configure a guaranteed minimum or
// still withhold one. The list is cached until the policies change, so it may also contain names
// for which that no longer holds.
func (e *regionEngine) policiesWithMinimums() []string {
	if e.withMinimumsVersion != e.m.policyVersion {
		e.withMinimums, e.withMinimumsVersion = nil, e.m.policyVersion
		for _, p := range e.m.policies.Sorted() {
			if p.RegionMinimum > 0 || len(p.minimums) > 0 {
				e.withMinimums = append(e.withMinimums, p.Name)
			}
		}
	}
	return e.withMinimums
}

// applyMinimumUpdate records, in a region, the new size of a guaranteed minimum. It ignores an
// update that is not newer than the present size, is larger than the policy allows, or is for a
// policy that the region has not inherited.
func (e *regionEngine) applyMinimumUpdate(u *region.MinimumUpdate) {
	if p := e.m.policies.Edit([]byte(u.Policy)); p != nil && p.inherited {
		p.minimum.Apply(new(e.regionPolicy(p)), u.MinimumSize, e.parent.Earliest(e.m.now))
	}
}

// MinimumAck returns the region's acknowledgement of the newest minimum update for the named
// policy. Its Generation is 0 if the region has received no update.
func (m *Machine) MinimumAck(name string) region.MinimumAck {
	if p := m.policies.Get([]byte(name)); p != nil {
		return region.MinimumAck{Policy: name, Generation: p.minimum.Generation, Until: p.minimum.Until}
	}
	return region.MinimumAck{}
}

func appendMinimumSize(b []byte, r *region.MinimumSize) []byte {
	return appendNumbers(b, r.Generation, uint64(r.Credits), uint64(r.From))
}

func (r *reader) minimumSize() region.MinimumSize {
	return region.MinimumSize{Generation: r.uvarint(), Credits: r.credits(), From: r.millis()}
}

func appendMinimumUpdate(b []byte, h *region.MinimumUpdate) []byte {
	return appendMinimumSize(appendString(b, h.Policy), &h.MinimumSize)
}

func (r *reader) minimumUpdate() region.MinimumUpdate {
	return region.MinimumUpdate{Policy: r.policyName(), MinimumSize: r.minimumSize()}
}

func appendMinimumAck(b []byte, a *region.MinimumAck) []byte {
	return appendNumbers(appendString(b, a.Policy), a.Generation, uint64(a.Until))
}

func (r *reader) minimumAck() region.MinimumAck {
	return region.MinimumAck{Policy: r.policyName(), Generation: r.uvarint(), Until: r.millis()}
}

func appendWithheldMinimum(b []byte, w *region.WithheldMinimum) []byte {
	b = appendString(appendMinimumSize(b, &w.MinimumSize), w.Region)
	return appendNumbers(b, uint64(w.Holder), uint64(w.Previous), uint64(w.PreviousUntil))
}

func (r *reader) withheldMinimum() region.WithheldMinimum {
	return region.WithheldMinimum{
		MinimumSize: r.minimumSize(), Region: r.string(maxRegionName), Holder: escrow.HolderID(r.uvarint()),
		Previous: r.credits(), PreviousUntil: r.millis(),
	}
}

func appendMinimum(b []byte, r *region.Minimum) []byte {
	return appendNumbers(appendMinimumSize(appendMinimumSize(b, &r.MinimumSize), &r.Previous), r.Until)
}

func (r *reader) minimum() region.Minimum {
	return region.Minimum{MinimumSize: r.minimumSize(), Previous: r.minimumSize(), Until: r.millis()}
}
