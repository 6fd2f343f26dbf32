package region

import (
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
)

// A MinimumSize is one version of a guaranteed minimum: the credits that a region may spend for
// each key and window of a policy without asking its parent.
//
// The root and the region open windows at different times, so a size applies to whole windows,
// which both sides identify by their start.
type MinimumSize struct {
	// Generation increases with each change. It is 0 if the region has not been sent this size.
	Generation uint64
	Credits    escrow.Credits
	// From is an instant on the root's clock. The size applies to windows that start then or later.
	From clock.Millis
}

// in returns the credits of the window that starts at start.
func (s *MinimumSize) in(start clock.Millis) escrow.Credits {
	if start < s.From {
		return 0
	}
	return s.Credits
}

// A MinimumUpdate tells a region the new size of its guaranteed minimum under one policy. The root
// repeats it in every reply until it receives the MinimumAck.
type MinimumUpdate struct {
	Policy string
	MinimumSize
}

// A MinimumAck tells the root that a MinimumUpdate is in the region's log.
type MinimumAck struct {
	Policy     string
	Generation uint64
	// Until is an instant on the root's clock. The region has not used an earlier, larger size in
	// any window that starts then or later, and never will.
	Until clock.Millis
}

// A Minimum is the guaranteed minimum of one policy, as the region knows it. The zero Minimum
// guarantees nothing.
type Minimum struct {
	// MinimumSize is the size in the newest MinimumUpdate.
	MinimumSize
	// Previous is the size for windows that start before From. It is at most the newest size.
	Previous MinimumSize
	// Until is the instant that the region acknowledges; see MinimumAck.
	Until clock.Millis
}

// In returns the guaranteed minimum of the window that starts at start, for a region that opens
// the window when ParentState.Earliest returns earliest.
//
// Only the window of the cadence that contains earliest has a minimum. The region may have spent
// the minimum of a past window and forgotten its escrow, and the root may have moved the start of
// a window so that it overlaps one whose minimum was spent.
func (m *Minimum) In(c escrow.Cadence, start, earliest clock.Millis) escrow.Credits {
	n := max(m.in(start), m.Previous.in(start))
	if n == 0 || c.At(earliest).Start != start {
		return 0
	}
	return n
}

// Apply records the size from a MinimumUpdate when ParentState.Earliest returns earliest. It
// ignores a size that is not newer than the present one, or is larger than p allows.
func (m *Minimum) Apply(p *Policy, size MinimumSize, earliest clock.Millis) {
	if size.Generation <= m.Generation || size.Credits > p.Minimum {
		return
	}
	previous := m.MinimumSize
	previous.Credits = min(previous.Credits, size.Credits)
	*m = Minimum{MinimumSize: size, Previous: previous, Until: min(earliest+1, clock.MaxInstant)}
}
