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
	// Room bounds the sum of the minimums of all regions in one window of the cadence, so that no key's
	// limit is less than what regions may spend.
	Room escrow.Credits
	// Now is the root's clock, and SteppedAt is its value just after the last step, or 0.
	Now, SteppedAt clock.Millis
	// Handover connects the policy's windows across changes of its time zone.
	Handover escrow.Handover
	// OnHold is true during a recovery hold of the policy.
	OnHold bool
	// FindShortKeys returns the keys of which the root cannot withhold n more credits in their current
	// windows, because they have less left. ok is false if it cannot list them all. Only Reconcile calls it.
	FindShortKeys func(n escrow.Credits) (keys KeySet, ok bool)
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
	// NotBefore is the earliest From of any later size. In earlier windows, the region may have spent a
	// minimum that it no longer counts.
	NotBefore clock.Millis
}

// Acknowledged reports whether the region has confirmed the newest size, or does not need to.
func (m *WithheldMinimum) Acknowledged() bool { return m.PreviousUntil != 0 }

// IsActive reports whether the region may still open new windows with a minimum.
func (m *WithheldMinimum) IsActive() bool { return m.Credits > 0 || !m.Acknowledged() }

// AwaitsAck reports whether the region must be sent the newest size.
func (m *WithheldMinimum) AwaitsAck() bool { return !m.Acknowledged() && m.Generation != 0 }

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

// In returns the credits of each key that the root withholds in the window that starts at start.
func (ms WithheldMinimums) In(start clock.Millis) (sum escrow.Credits) {
	if mutant.Active(mutant.MinimumGranted) {
		return 0
	}
	for i := range ms {
		sum = min(sum+ms[i].In(start), escrow.MaxCredits)
	}
	return sum
}

// Sum returns the most credits of one key that regions may spend from their minimums in any window of the
// cadence that has not ended.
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
		if m.IsActive() {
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
// have, or was sent to another session. The update gets nextGeneration. During a recovery hold, the
// region keeps the size that it has, which may be newer than the root's policy.
//
// If changed is true, the caller must store m with Put. If m.AwaitsAck, the caller must send its size
// to the region.
func (ms WithheldMinimums) Reconcile(in *RootInputs, req *Request, nextGeneration uint64) (m WithheldMinimum, changed bool) {
	before, ok := ms.Of(req.Region)
	if !ok { // a region begins without a minimum, which needs no acknowledgement
		before = WithheldMinimum{Region: req.Region, Holder: req.Holder, PreviousUntil: 1}
	}
	m = before
	if i := slices.IndexFunc(req.Acks, func(a MinimumAck) bool { return a.Policy == in.Policy.Name }); i >= 0 {
		m.applyAck(in, req.Holder, &req.Acks[i])
	}
	sameSession, from := m.Holder == req.Holder, in.nextWindow()
	if !sameSession {
		from = in.firstUnopenedWindow()
	}
	credits := ms.sizeFor(in, req, from)
	if credits == m.Credits && sameSession || in.OnHold && !req.Removed {
		return m, m != before
	}
	if !sameSession {
		m.NotBefore = max(m.NotBefore, from)
	}
	size := m.newSize(in, credits)
	size.Generation = nextGeneration
	if m.previousEnded(in) {
		m.Previous = 0
	}
	return WithheldMinimum{MinimumSize: size, Region: req.Region, Holder: req.Holder, Previous: m.largest(), NotBefore: m.NotBefore}, true
}

// applyAck applies an acknowledgement from the given session of the region.
func (m *WithheldMinimum) applyAck(in *RootInputs, holder escrow.HolderID, ack *MinimumAck) {
	// NB: The region may have spent the earlier size in a window that began before ack.Until and has not
	// ended. previousEnded relies on PreviousUntil being the end of that window.
	until := in.Policy.windowEnd(max(ack.Until, 1) - 1)
	if ack.Kept > 0 && m.Generation == 0 {
		// The root has sent nothing since its recovery, so the region spends Kept in all windows.
		m.Holder, m.PreviousUntil = 0, 0
	}
	if m.AwaitsAck() && ack.Generation == m.Generation && holder == m.Holder {
		m.PreviousUntil, m.Except = max(m.From, until), ""
	}
	if ack.Kept > m.Previous {
		m.Previous = ack.Kept
		if m.Acknowledged() {
			m.PreviousUntil = max(m.PreviousUntil, until)
		}
	}
}

// newSize returns a size of the given credits that applies as early as is safe. That is in the current
// window, except for the keys that have too little left, provided that the root can list those.
func (m *WithheldMinimum) newSize(in *RootInputs, credits escrow.Credits) MinimumSize {
	// The region knows neither the windows of former billing days, nor those around a change of the time zone.
	current, notBefore := in.Policy.Cadence.At(min(in.Now, clock.MaxInstant)).Start, max(m.NotBefore, in.Handover.BillingEnd)
	for _, b := range in.Handover.Bridges {
		notBefore = max(notBefore, b.NextEnd)
	}
	if credits > 0 && notBefore <= current && !in.OnHold {
		// A key with nothing left may have used what the root withholds already.
		if short, ok := in.FindShortKeys(max(1, credits-m.In(current))); ok {
			return MinimumSize{Credits: credits, From: current, Except: short, ExceptUntil: in.nextWindow()}
		}
	}
	return MinimumSize{Credits: credits, From: in.Policy.windowEnd(max(in.nextWindow(), notBefore) - 1)}
}

// sizeFor returns the minimum that a region should have in windows that start at from or later. The
// minimums of all regions together stay within the limit of every key, so a region that joins late may
// get less than the policy says.
func (ms WithheldMinimums) sizeFor(in *RootInputs, req *Request, from clock.Millis) escrow.Credits {
	if req.Removed {
		return 0
	}
	room := in.Room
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
// the largest size that it knows of each region until that region acknowledges a new one. regions
// lists the regions that are not removed: the lost root may have given them the policy's minimum later.
func (ms WithheldMinimums) AfterRecovery(in *RootInputs, regions []string) WithheldMinimums {
	after := slices.Clone(ms)
	for i, m := range ms {
		after[i] = WithheldMinimum{Region: m.Region, Previous: m.largest()}
		if m.Credits == 0 && m.Acknowledged() { // the region gave up its minimum, and may never ask again
			after[i].PreviousUntil = in.firstUnopenedWindow()
		}
	}
	for _, name := range regions {
		if size := after.sizeFor(in, &Request{Region: name}, in.nextWindow()); size > 0 {
			m, _ := after.Of(name)
			after = after.Put(in, WithheldMinimum{Region: name, Previous: max(m.Previous, size)})
		}
	}
	return after
}

// AfterRedefinition returns ms after the policy has changed its kind or its cadence. A region then counts
// its minimum anew, so a new size must wait until the windows of the old one have ended.
func (ms WithheldMinimums) AfterRedefinition() WithheldMinimums {
	after := slices.Clone(ms)
	for i := range after {
		after[i].NotBefore = max(after[i].NotBefore, after[i].PreviousUntil)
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
