package fsm

import (
	"bytes"
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// A home forwards the requests that exceed its half, and the root decides them without knowing what the home has admitted. Their
// callers would see Remaining rise, so the home sends its own numbers along. Those numbers also make the root wait for the return of a
// key that the home may have blocked. The halves enforce the limit even if the numbers are stale or missing.

// A HomeView has the numbers of a key at its home, before the request that the home forwards.
type HomeView struct {
	// Part is the index of the first part of the Charge that names the key.
	Part      int
	Remaining escrow.Credits
	// ResetAt is on the root's clock.
	ResetAt clock.Millis
}

// maxHomeViews bounds Charge.AtHome.
const maxHomeViews = MaxParts

// checkHomeViews returns an error unless views is valid for a charge with the given number of parts.
func checkHomeViews(views []HomeView, parts int) error {
	isInvalid := func(v HomeView) bool {
		return v.Part < 0 || v.Part >= parts || v.Remaining < 0 || v.Remaining > escrow.MaxCredits ||
			v.ResetAt < 0 || v.ResetAt > clock.MaxInstant
	}
	if len(views) > maxHomeViews || slices.ContainsFunc(views, isInvalid) {
		return fieldError("at_home", len(views), "at most %d views, each of a part and with numbers in range", maxHomeViews)
	}
	return nil
}

func appendHomeView(b []byte, v *HomeView) []byte {
	return appendNumbers(b, int64(v.Part), int64(v.Remaining), int64(v.ResetAt))
}

func (r *reader) homeView() HomeView {
	return HomeView{int(r.count(MaxCheckKeys)), r.credits(), r.millis()}
}

// ViewsAtHome returns the value of Charge.AtHome for a charge with the given parts, when the cluster clock shows now. It only reads,
// like Machine.Test.
func (m *Machine) ViewsAtHome(parts []Part, now clock.Millis) (views []HomeView) {
	for i := 0; i < len(parts) && len(views) < maxHomeViews; i++ {
		p := Part{Policy: parts[i].Policy, Key: parts[i].Key, Limit: parts[i].Limit, Requested: parts[i].Requested}
		hasSameKey := func(v HomeView) bool { return parts[v.Part].Policy == p.Policy && parts[v.Part].Key == p.Key }
		if !m.IsHomeOf(p.Policy, p.Key) || slices.ContainsFunc(views, hasSameKey) {
			continue
		}
		tested, err := m.Test(&Charge{Parts: []Part{p}}, now)
		if err == nil && tested[0].Remaining < int64(escrow.MaxCredits) {
			views = append(views, HomeView{i, escrow.Credits(tested[0].Remaining), min(clock.Millis(tested[0].ResetAt), clock.MaxInstant)})
		}
	}
	return views
}

// hasNothingLeftAtHome reports whether the home has sent a view of the part's key with no remaining units, as it does for a blocked key.
func (c *charging) hasNothingLeftAtHome(x *part) bool {
	return slices.ContainsFunc(c.atHome, func(v HomeView) bool {
		viewed := &c.requested[v.Part]
		return v.Remaining == 0 && viewed.policy == x.policy && bytes.Equal(viewed.key, x.key)
	})
}

// applyHomeViews corrects the decisions of the requested parts by the views of their keys' home. decisions may be nil.
func (c *charging) applyHomeViews(decisions []strategy.Decision) {
	if decisions == nil {
		return
	}
	for _, v := range c.atHome {
		viewed := &c.requested[v.Part]
		var withSameLimit []int
		for i := range c.requested {
			q := &c.requested[i]
			if q.policy != viewed.policy || !bytes.Equal(q.key, viewed.key) {
				continue
			}
			isAdmitted := (c.mode == ModeEach || c.isAdmitted) && !decisions[i].WouldDeny()
			wouldBeCounted := q.isIncurred || isAdmitted
			if c.mode != ModeTest && wouldBeCounted {
				v.Remaining = max(0, v.Remaining-escrow.Credits(q.cost))
			}
			switch {
			case q.ownLimit != viewed.ownLimit || q.requested != viewed.requested:
			case c.mode == ModeEach: // The decision does not include the costs of later parts.
				v.correct(&decisions[i], q.policy)
			default:
				withSameLimit = append(withSameLimit, i)
			}
		}
		for _, i := range withSameLimit {
			v.correct(&decisions[i], viewed.policy)
		}
	}
}

// correct lowers the Remaining of the root's decision under the policy p to that of v, if the decision is only an estimate
// and describes the same window.
func (v HomeView) correct(d *strategy.Decision, p *policyState) {
	// ResetAt identifies a window only if the policy has just one, and that is fixed.
	hasOneFixedWindow := p.HasFixedWindows() && len(p.Windows) == 0
	isOtherWindow := hasOneFixedWindow && d.ResetAt != int64(v.ResetAt)
	if d.RemainingIsEstimate && !isOtherWindow && int64(v.Remaining) < d.Remaining {
		d.Remaining, d.Contract.Remaining, d.ResetAt = int64(v.Remaining), 0, max(d.ResetAt, int64(v.ResetAt))
	}
}
