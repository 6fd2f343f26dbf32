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
	// Except lists the keys that had too little left when the root began to withhold the size, in the
	// middle of their windows. The size does not apply to them in windows that start before ExceptUntil.
	Except      KeySet
	ExceptUntil clock.Millis
}

// in returns the credits of the window that starts at start.
func (s *MinimumSize) in(start clock.Millis) escrow.Credits {
	if start < s.From {
		return 0
	}
	return s.Credits
}

// of returns the credits of one key in the window that starts at start.
func (s *MinimumSize) of(key []byte, start clock.Millis) escrow.Credits {
	if start < s.ExceptUntil && s.Except.Has(key) {
		return 0
	}
	return s.in(start)
}

// A MinimumUpdate tells a region the new size of its guaranteed minimum under one policy. The root
// repeats it in every reply until it receives the MinimumAck.
type MinimumUpdate struct {
	Policy string
	MinimumSize
}

// A MinimumAck tells the root that a MinimumUpdate is in the region's log. With a Generation of 0, it only
// reports Kept.
type MinimumAck struct {
	Policy     string
	Generation uint64
	// Until is an instant on the root's clock. The region has not used an earlier, larger size in
	// any window that starts then or later, and never will.
	Until clock.Millis
	// Kept is Minimum.Kept.
	Kept escrow.Credits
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
	// Kept is the size that the region had when it learned that the root was recovered, or 0. The
	// recovered root may not know of it. It is reported until the region has received two updates.
	Kept escrow.Credits
}

// In returns a key's guaranteed minimum in the window of the cadence that contains start, when
// ParentState.Earliest returns earliest.
//
// Only the window that also contains earliest has a minimum. The region may have spent the minimum of a
// past window and forgotten its escrow.
func (m *Minimum) In(c escrow.Cadence, key []byte, start, earliest clock.Millis) escrow.Credits {
	if m.Credits == 0 {
		return 0
	}
	w := c.At(earliest)
	if start < w.Start || start >= w.End {
		return 0
	}
	return max(m.of(key, w.Start), m.Previous.of(key, w.Start))
}

// Current returns the guaranteed minimum when ParentState.Earliest returns earliest, and the number of
// keys to which it does not apply yet.
func (m *Minimum) Current(c escrow.Cadence, earliest clock.Millis) (credits escrow.Credits, exceptions int) {
	if m.Credits == 0 {
		return 0, 0
	}
	size, start := &m.MinimumSize, c.At(earliest).Start
	if start < size.From {
		size = &m.Previous
	}
	if start < size.ExceptUntil {
		exceptions = size.Except.Len()
	}
	return size.in(start), exceptions
}

// Apply records the size from a MinimumUpdate when ParentState.Earliest returns earliest. It
// ignores a size that is not newer than the present one, or is larger than p allows.
func (m *Minimum) Apply(p *Policy, size MinimumSize, earliest clock.Millis) {
	if size.Generation <= m.Generation || size.Credits > p.Minimum {
		return
	}
	previous, kept := m.MinimumSize, m.Kept
	if earliest < m.From && m.Previous.Credits > 0 { // That size has not begun, so the one before it is still in use.
		previous = m.Previous
	}
	previous.Credits = min(previous.Credits, size.Credits)
	if m.Generation != 0 {
		kept = 0
	}
	*m = Minimum{MinimumSize: size, Previous: previous, Until: min(earliest+1, clock.MaxInstant), Kept: kept}
}

// Keep prepares the minimum for a new session at a recovered root, whose generations may be lower than
// those of the lost root. The region goes on spending the minimum until the root sends an update.
func (m *Minimum) Keep() { m.Generation, m.Kept = 0, m.Credits }
