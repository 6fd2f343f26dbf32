package region

import (
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/internal/mutant"
)

// RootInputs are the state of the root, apart from the WithheldMinimums, when it applies one
// command.
type RootInputs struct {
	Policy Policy
	// SmallestLimit is the lowest limit that any key of the policy has.
	SmallestLimit escrow.Credits
	// Now is the root's clock, and SteppedAt is its value just after the last step, or 0.
	Now, SteppedAt clock.Millis
}

// A Request is the part of a region's request to the root that concerns guaranteed minimums.
type Request struct {
	Region string
	// Holder is the region's session. A region with a new session has forgotten what it spent.
	Holder escrow.HolderID
	// Removed is true if an operator has removed or is draining the region, which then gets no minimum.
	Removed bool
	Acks    []MinimumAck
}

// A WithheldMinimum is the guaranteed minimum of one region under one policy, as the root knows it.
type WithheldMinimum struct {
	// MinimumSize is the newest size, which the region may not know yet.
	MinimumSize
	Region string
	// Holder is the session of the region to which the size was sent.
	Holder escrow.HolderID
	// Previous is the largest earlier size that the region may still be using.
	Previous escrow.Credits
	// PreviousUntil is an instant on the root's clock. The root withholds Previous in windows that
	// start before it. PreviousUntil is 0 until the region has acknowledged the newest size. While
	// it is 0, the root withholds Previous in all windows.
	PreviousUntil clock.Millis
}

// Acknowledged reports whether the region has confirmed the newest size, or does not need to.
func (m *WithheldMinimum) Acknowledged() bool { return m.PreviousUntil != 0 }

// In returns the credits that the root withholds in the window that starts at start.
func (m *WithheldMinimum) In(start clock.Millis) escrow.Credits {
	if !m.Acknowledged() || start < m.PreviousUntil {
		return max(m.Previous, m.in(start))
	}
	return m.in(start)
}

// largest returns the largest size that the region may be using.
func (m *WithheldMinimum) largest() escrow.Credits { return max(m.Previous, m.Credits) }

// previousEnded reports whether all windows have ended in which the region had an earlier size. A
// step of the root's clock may extend a window by up to escrow.MaxLease.
func (m *WithheldMinimum) previousEnded(in *RootInputs) bool {
	return m.Acknowledged() && in.Now >= m.PreviousUntil && (in.SteppedAt == 0 || in.Now > in.SteppedAt+escrow.MaxLease)
}

// ended reports whether the region has no minimum in any window that has not ended.
func (m *WithheldMinimum) ended(in *RootInputs) bool { return m.Credits == 0 && m.previousEnded(in) }

// WithheldMinimums are the guaranteed minimums of all regions under one policy, with at most one
// element for each region. Methods never modify the slice, so snapshots may share it.
type WithheldMinimums []WithheldMinimum

// Capacity returns how much of limit the root may spend or grant in the window that starts at start.
func (ms WithheldMinimums) Capacity(limit escrow.Credits, start clock.Millis) escrow.Credits {
	if mutant.Active(mutant.MinimumGranted) {
		return limit
	}
	for i := range ms {
		limit -= ms[i].In(start)
	}
	return max(0, limit)
}

// Sum returns the most credits of one key that regions may spend from their minimums in any window that has
// not ended.
func (ms WithheldMinimums) Sum(in *RootInputs) (sum escrow.Credits) {
	for i := range ms {
		size := ms[i].largest()
		if ms[i].previousEnded(in) {
			size = ms[i].Credits
		}
		sum = min(sum+size, escrow.MaxCredits)
	}
	return sum
}

// Of returns the minimum of a region, and whether it has one.
func (ms WithheldMinimums) Of(region string) (WithheldMinimum, bool) {
	for _, m := range ms {
		if m.Region == region {
			return m, true
		}
	}
	return WithheldMinimum{}, false
}

// Active returns the name of a region that may still open new windows with a minimum, if there is
// one. While there is, the policy's cadence must not change.
func (ms WithheldMinimums) Active() (region string, ok bool) {
	for _, m := range ms {
		if m.Credits > 0 || !m.Acknowledged() {
			return m.Region, true
		}
	}
	return "", false
}

// Ended reports whether no region has a minimum in any window that has not ended.
func (ms WithheldMinimums) Ended(in *RootInputs) bool {
	return !slices.ContainsFunc(ms, func(m WithheldMinimum) bool { return !m.ended(in) })
}

// Reconcile returns the minimum of the region that sent req. It applies the region's
// acknowledgement, and then starts an update if the size is not the one that the region should
// have, or was sent to another session. The update gets nextGeneration.
//
// If changed is true, the caller must store m with Put. Unless m is acknowledged, the caller must
// send its size to the region.
func (ms WithheldMinimums) Reconcile(in *RootInputs, req *Request, nextGeneration uint64) (m WithheldMinimum, changed bool) {
	before, ok := ms.Of(req.Region)
	if !ok { // a region begins without a minimum, which needs no acknowledgement
		before = WithheldMinimum{Region: req.Region, Holder: req.Holder, PreviousUntil: 1}
	}
	m = before
	sameSession := m.Holder == req.Holder
	ack := slices.IndexFunc(req.Acks, func(a MinimumAck) bool { return a.Generation == m.Generation && a.Policy == in.Policy.Name })
	if ack >= 0 && sameSession && !m.Acknowledged() {
		m.PreviousUntil = max(m.From, req.Acks[ack].Until)
	}

	from := in.nextWindow()
	if !sameSession {
		from = in.firstUnopenedWindow()
	}
	credits := ms.sizeFor(in, req, from)
	if credits == m.Credits && sameSession {
		return m, m != before
	}
	if m.previousEnded(in) {
		m.Previous = 0
	}
	size := MinimumSize{Generation: nextGeneration, Credits: credits, From: max(from, m.From)}
	return WithheldMinimum{MinimumSize: size, Region: req.Region, Holder: req.Holder, Previous: m.largest()}, true
}

// sizeFor returns the minimum that a region should have in windows that start at from or later. The
// minimums of all regions together stay within the limit of every key, so a region that joins late may
// get less than the policy says.
func (ms WithheldMinimums) sizeFor(in *RootInputs, req *Request, from clock.Millis) escrow.Credits {
	if req.Removed {
		return 0
	}
	room := in.SmallestLimit
	for _, other := range ms {
		if other.Region != req.Region {
			room -= max(other.Credits, other.In(from))
		}
	}
	return min(in.Policy.Minimum, max(room, 0))
}

// Put returns ms with m as the minimum of its region, and without the minimums of other regions
// that have ended.
func (ms WithheldMinimums) Put(in *RootInputs, m WithheldMinimum) WithheldMinimums {
	if m.Acknowledged() { // round up to the end of a window, which previousEnded relies on
		m.PreviousUntil = max(m.PreviousUntil, in.Policy.windowEnd(m.PreviousUntil-1))
	}
	others := slices.DeleteFunc(slices.Clone(ms), func(x WithheldMinimum) bool { return x.Region == m.Region || x.ended(in) })
	return append(others, m)
}

// Revoke returns ms after a region has been destroyed, and so will never acknowledge an update. Its
// minimum ends with the last window that it may have opened.
func (ms WithheldMinimums) Revoke(in *RootInputs, region string) WithheldMinimums {
	m, ok := ms.Of(region)
	if !ok {
		return ms
	}
	return ms.Put(in, WithheldMinimum{Region: region, Previous: m.largest(), PreviousUntil: max(m.PreviousUntil, in.firstUnopenedWindow())})
}

// AfterRecovery returns ms after the root has been recovered from an older state. The root withholds
// the largest size that it knows of each region until that region acknowledges a new one.
func (ms WithheldMinimums) AfterRecovery(in *RootInputs) WithheldMinimums {
	after := slices.Clone(ms)
	for i, m := range ms {
		after[i] = WithheldMinimum{Region: m.Region, Previous: m.largest()}
		if m.Credits == 0 && m.Acknowledged() { // the region gave up its minimum, and may never ask again
			after[i].PreviousUntil = in.firstUnopenedWindow()
		}
	}
	return after
}

// nextWindow returns the start of the root's next window.
func (in *RootInputs) nextWindow() clock.Millis {
	return in.Policy.windowEnd(min(in.Now, clock.MaxInstant))
}

// firstUnopenedWindow returns the start of the first window that a region cannot have opened yet.
// It allows for a region that is ahead of the root by the maximum lease TTL.
func (in *RootInputs) firstUnopenedWindow() clock.Millis {
	return in.Policy.windowEnd(min(in.Now+in.Policy.MaxLeaseTTL, clock.MaxInstant))
}
