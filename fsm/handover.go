package fsm

import (
	"fmt"
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/internal/bug"
)

// A reserve is a number of credits that a region owns of each key of a policy, in each window,
// without asking. The root grants only what is left beside all reserves.
//
// Each side opens windows at its own time, so a change is tied to starts of windows. The region uses
// a new reserve from a window that the root names. The root holds the old one back until a
// window that the region names, and for all windows until the region has done so.

// MaxHandovers bounds the handovers in one answer. Others follow in the next.
const MaxHandovers = 128

// A MinimumUpdate tells a region its reserve of a policy.
type MinimumUpdate struct {
	Policy string
	MinimumSize
}

// A MinimumSize is one size of a reserve.
type MinimumSize struct {
	Generation uint64 // grows with each change
	Credits    escrow.Credits
	From       clock.Millis // it is for windows that start then or later
}

func (r *MinimumSize) in(start clock.Millis) escrow.Credits {
	if start < r.From {
		return 0
	}
	return r.Credits
}

// An MinimumAck says that the log of a region has a Handover.
type MinimumAck struct {
	Policy     string
	Generation uint64
	Until      clock.Millis // older reserves are in no window that starts then or later
}

// A heldReserve is the reserve of one region, at the root.
type heldReserve struct {
	MinimumSize
	region string
	holder escrow.HolderID // that was told; a new holder has forgotten what it used
	before escrow.Credits  // the largest reserve that it had earlier
	until  clock.Millis    // before is held back in windows that start earlier; 0: in all
}

// in returns what the root holds back in a window.
func (r *heldReserve) in(start clock.Millis) escrow.Credits {
	if r.until == 0 || start < r.until {
		return max(r.before, r.MinimumSize.in(start))
	}
	return r.MinimumSize.in(start)
}

// unreserved returns what the root itself may give out of a window.
func (p *policyState) unreserved(w escrow.Window) escrow.Credits {
	n := p.Limit
	for i := range p.minimums {
		if !bug.Planted(bug.ReserveFree) {
			n -= p.minimums[i].in(w.Start)
		}
	}
	return max(0, n)
}

// checkHandedBack returns an error while a region may open more windows by itself.
func (p *policyState) checkHandedBack() error {
	for _, r := range p.minimums {
		if r.Credits > 0 || r.until == 0 {
			return fmt.Errorf("%w: region %q has a reserve of policy %q, so its kind and its windows must stay: apply it without reserve first, and try again when the region has heard of that", ErrRegion, r.region, p.Name)
		}
	}
	return nil
}

// handOver records the acknowledgements of a region, gives it the reserves that it should have,
// and returns those that it has not acknowledged. Only the root has reserves to give.
func (m *Machine) handOver(region *RegionState, h escrow.HolderID, acks []MinimumAck) (open []MinimumUpdate) {
	if m.parent.Owner != "" {
		return nil
	}
	for _, name := range m.reserving() {
		p := m.policies.Get([]byte(name))
		if p == nil || p.deleted {
			continue
		}
		i := slices.IndexFunc(p.minimums, func(r heldReserve) bool { return r.region == region.Name })
		was := heldReserve{region: region.Name, holder: h, until: 1}
		if i >= 0 {
			was = p.minimums[i]
		} else if len(p.minimums) >= MaxRegions {
			continue
		}
		r := was
		if k := slices.IndexFunc(acks, func(a MinimumAck) bool { return a.Generation == r.Generation && a.Policy == name }); k >= 0 && r.until == 0 && r.holder == h {
			r.until = max(r.From, acks[k].Until)
		}
		if m.resize(p, &r, region.Removed, h); r != was {
			m.putReserve(name, r)
		}
		if r.until == 0 && len(open) < MaxHandovers {
			open = append(open, MinimumUpdate{name, r.MinimumSize})
		}
	}
	return open
}

// resize changes a reserve if it is not what the policy says, or was told to another holder. All
// reserves together stay within the limit: those who come last get less.
func (m *Machine) resize(p *policyState, r *heldReserve, removed bool, h escrow.HolderID) {
	from := m.nextStart(p, r.holder != h)
	room := p.Limit
	for _, other := range p.minimums {
		if other.region != r.region {
			room -= max(other.Credits, other.in(from))
		}
	}
	n := min(p.Reserve.Of(p.Limit), max(room, 0))
	if removed {
		n = 0
	}
	if n == r.Credits && r.holder == h {
		return
	}
	if m.settled(r) {
		r.before = 0
	}
	m.handovers++
	*r = heldReserve{MinimumSize: MinimumSize{m.handovers, n, max(from, r.From)}, region: r.region, holder: h, before: max(r.before, r.Credits)}
}

// nextStart returns the start of the next window. If a region has lost its state, it may have been
// ahead of the root before. Then the result is a longest lease later.
func (m *Machine) nextStart(p *policyState, lost bool) clock.Millis {
	at := m.now
	if lost {
		at += p.longestLease(m.settings)
	}
	return min(p.Cadence.At(min(at, clock.MaxInstant)).End, clock.MaxInstant)
}

// settled reports whether all windows have ended in which a region had an older reserve.
func (m *Machine) settled(r *heldReserve) bool {
	return r.until != 0 && m.now >= r.until && (m.stepped == 0 || m.now > m.stepped+longestLease)
}

// reservesOver reports whether no region can have a reserve of a policy any more.
func (m *Machine) reservesOver(p *policyState) bool {
	return !slices.ContainsFunc(p.minimums, func(r heldReserve) bool { return r.Credits > 0 || !m.settled(&r) })
}

// putReserve stores the reserve of a region, and forgets those that are over.
func (m *Machine) putReserve(name string, r heldReserve) {
	p := m.policies.Edit([]byte(name))
	if r.until != 0 { // at the end of a window, see settled
		r.until = max(r.until, min(p.Cadence.At(r.until-1).End, clock.MaxInstant))
	}
	p.minimums = append(slices.DeleteFunc(slices.Clone(p.minimums), func(x heldReserve) bool {
		return x.region == r.region || x.Credits == 0 && m.settled(&x)
	}), r)
}

// takeBackReserves ends the reserves of a region that will never answer.
func (m *Machine) takeBackReserves(region string) {
	for _, name := range m.reserving() {
		p := m.policies.Get([]byte(name))
		if p == nil {
			continue
		}
		if i := slices.IndexFunc(p.minimums, func(r heldReserve) bool { return r.region == region }); i >= 0 {
			r := p.minimums[i]
			m.putReserve(name, heldReserve{region: region, before: max(r.before, r.Credits), until: max(r.until, m.nextStart(p, true))})
		}
	}
}

// reserving returns the names of the policies that have reserves or should, and perhaps others.
func (m *Machine) reserving() []string {
	if w := &m.work; w.reservingAt != m.version {
		w.reserving, w.reservingAt = nil, m.version
		for _, p := range m.policies.Sorted() {
			if p.Reserve > 0 || len(p.minimums) > 0 {
				w.reserving = append(w.reserving, p.Name)
			}
		}
	}
	return m.work.reserving
}

// An ownReserve is the reserve of a policy in a region.
type ownReserve struct {
	MinimumSize
	before MinimumSize  // for windows before From; at most as large
	until  clock.Millis // see Ack
}

// ownIn returns the region's reserve in a window that it opens now. reached is ParentState.Earliest.
// A window has none if the root has moved its start, or if it is past: the region may have used
// its reserve and forgotten that.
func (p *policyState) ownIn(start, reached clock.Millis) escrow.Credits {
	n := max(p.minimum.in(start), p.minimum.before.in(start))
	if n == 0 || p.Cadence.At(reached).Start != start {
		return 0
	}
	return n
}

// takeOver applies a handover in a region.
func (m *Machine) takeOver(h *MinimumUpdate) {
	p := m.policies.Edit([]byte(h.Policy))
	if p == nil || !p.inherited || h.Generation <= p.minimum.Generation || h.Credits > p.Reserve.Of(p.Limit) {
		return
	}
	before := p.minimum.MinimumSize
	before.Credits = min(before.Credits, h.Credits)
	p.minimum = ownReserve{h.MinimumSize, before, min(m.parent.Earliest(m.now)+1, clock.MaxInstant)}
}

// Ack returns the acknowledgement of the newest handover of a policy. Its Generation is 0 if there
// was none.
func (m *Machine) Ack(name string) MinimumAck {
	if p := m.policies.Get([]byte(name)); p != nil {
		return MinimumAck{name, p.minimum.Generation, p.minimum.until}
	}
	return MinimumAck{}
}

func appendMinimumSize(b []byte, r *MinimumSize) []byte {
	return appendNumbers(b, r.Generation, uint64(r.Credits), uint64(r.From))
}

func (r *reader) minimumSize() MinimumSize { return MinimumSize{r.uvarint(), r.credits(), r.millis()} }

func appendMinimumUpdate(b []byte, h *MinimumUpdate) []byte {
	return appendMinimumSize(appendString(b, h.Policy), &h.MinimumSize)
}

func (r *reader) minimumUpdate() MinimumUpdate { return MinimumUpdate{r.policyName(), r.minimumSize()} }

func appendAck(b []byte, a *MinimumAck) []byte {
	return appendNumbers(appendString(b, a.Policy), a.Generation, uint64(a.Until))
}

func (r *reader) ack() MinimumAck { return MinimumAck{r.policyName(), r.uvarint(), r.millis()} }

func appendWithheldMinimum(b []byte, r *heldReserve) []byte {
	return appendNumbers(appendString(appendMinimumSize(b, &r.MinimumSize), r.region), uint64(r.holder), uint64(r.before), uint64(r.until))
}

func (r *reader) withheldMinimum() heldReserve {
	return heldReserve{r.minimumSize(), r.string(maxRegionName), escrow.HolderID(r.uvarint()), r.credits(), r.millis()}
}

func appendMinimum(b []byte, r *ownReserve) []byte {
	return appendNumbers(appendMinimumSize(appendMinimumSize(b, &r.MinimumSize), &r.before), r.until)
}

func (r *reader) minimum() ownReserve {
	return ownReserve{r.minimumSize(), r.minimumSize(), r.millis()}
}
