package fsm

import (
	"cmp"
	"slices"

	"github.com/cespare/xxhash/v2"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/policy"
)

// This file orders the changes of a key's record by the times of their events; see KeyChange.EventTime.

const (
	// EventRetention is for how many ms after the arrival of a key's last event its event times are kept, if its record is
	// empty. Such a tombstone counts against the maximum state size, but is not a record in any other respect.
	EventRetention clock.Millis = 30 * 24 * 3600 * 1000
	// maxEventLead is how many ms an event time may be ahead of the cluster clock.
	maxEventLead clock.Millis = 24 * 3600 * 1000
	// maxSimultaneousEvents is how many events with the same time a part of a record remembers.
	maxSimultaneousEvents = 16
)

// A partEvent is the latest event that has set or removed one part of a record.
type partEvent struct {
	// part is a result of RecordPart.changedBy, or FieldWindows for the exception of the named window.
	part KeyFields
	// isOverridden is true if a change without an event time has followed. A repeat of the event is then ignored.
	isOverridden bool
	window       string
	at           clock.Millis
	// digests identifies the changes with the event time at, in the order of their arrival.
	digests []uint64
}

// keyEvents has the event times of one key. A stored value is never modified. A nil value has no events.
type keyEvents struct {
	latest []partEvent
	// keptUntil is when the events end if the key's record is empty, on the cluster clock.
	keptUntil clock.Millis
	// unblockedAt is the latest event time of the blocks that an unblock has lifted, or would have lifted if they had arrived.
	unblockedAt clock.Millis
}

// find returns the latest event of a part, or nil.
func (e *keyEvents) find(part KeyFields, window string) *partEvent {
	for i := 0; e != nil && i < len(e.latest); i++ {
		if x := &e.latest[i]; x.part == part && x.window == window {
			return x
		}
	}
	return nil
}

// digest identifies a change among those with the same event time. Different events often have the same time, because many
// systems count whole seconds. They apply in the order of their arrival, and each of them only once; but see hasEarlierPeriodThan.
func (c KeyChange) digest() uint64 {
	if c.EventTime == 0 {
		return 0
	}
	c.Policy, c.AllowsEnded = "", false
	if !c.Blocks() { // A caller may or may not state that the change imposes no block.
		c.Fields &^= FieldBlock
	}
	return xxhash.Sum64(appendKeyChange(nil, &c))
}

// isLaterThan reports whether the part of x, which may be nil, was changed after an event with the time t.
func (x *partEvent) isLaterThan(t clock.Millis) bool {
	if x == nil || t == 0 {
		return false
	}
	if t == x.at {
		return x.isOverridden
	}
	return t < x.at
}

// supersedes reports whether x, which may be nil, prevents a change with the event time t and the given digest.
func (x *partEvent) supersedes(t clock.Millis, digest uint64) bool {
	if x == nil {
		return false
	}
	isRepeat := t == x.at && slices.Contains(x.digests, digest)
	return isRepeat || x.isLaterThan(t)
}

// add updates x for a change with the event time t, which may be 0. It does not modify the shared slice.
func (x *partEvent) add(t clock.Millis, digest uint64) {
	switch {
	case t == 0:
		x.isOverridden = true
	case t > x.at:
		x.at, x.isOverridden, x.digests = t, false, []uint64{digest}
	case !x.supersedes(t, digest):
		x.digests = append(slices.Clone(x.digests[max(0, len(x.digests)+1-maxSimultaneousEvents):]), digest)
	}
}

// findIgnored returns the parts of the resolved change c that other events have superseded. r is the key's record.
func (e *keyEvents) findIgnored(c *KeyChange, digest uint64, r *KeyRecord) (ignored IgnoredChange) {
	c.forEachPart(func(part KeyFields, window string) {
		x := e.find(part, window)
		isTie := x != nil && x.at == c.EventTime
		losesTie := isTie && part == FieldPeriod && c.Record.hasEarlierPeriodThan(r)
		if !x.supersedes(c.EventTime, digest) && !losesTie {
			return
		}
		extendsBlock := c.Fields&part == FieldBlock && c.Record.BlockedUntil > r.BlockedUntil
		if extendsBlock && c.EventTime > e.unblockedAt {
			return // A later block would not have shortened this one, and no unblock has followed it.
		}
		ignored.LatestEvent = max(ignored.LatestEvent, x.at)
		if part == FieldWindows {
			ignored.Windows = append(ignored.Windows, window)
		} else {
			ignored.Fields |= c.Fields & part
		}
	})
	return ignored
}

// withChange returns the events after the resolved change c has arrived under the policy p at now.
func (e *keyEvents) withChange(p *policyState, c *KeyChange, digest uint64, now clock.Millis) *keyEvents {
	if e == nil && c.EventTime == 0 {
		return nil
	}
	next := new(keyEvents)
	if e != nil {
		*next = keyEvents{slices.Clone(e.latest), e.keptUntil, e.unblockedAt}
	}
	if c.EventTime != 0 {
		next.keptUntil = max(next.keptUntil, min(now+EventRetention, Forever))
	}
	c.forEachPart(func(part KeyFields, window string) {
		if x := next.find(part, window); x != nil {
			x.add(c.EventTime, digest)
		} else if c.EventTime != 0 {
			next.latest = append(next.latest, partEvent{part: part, window: window, at: c.EventTime, digests: []uint64{digest}})
		}
	})
	if x := next.find(blockPart, ""); x != nil && c.Fields&FieldUnblock != 0 {
		next.unblockedAt = max(next.unblockedAt, cmp.Or(c.EventTime, x.at))
	}
	next.latest = slices.DeleteFunc(next.latest, func(x partEvent) bool { return x.part == FieldWindows && p.windowNamed(x.window) == nil })
	return next
}

// forEachPart calls f for each part of the record that c changes.
func (c *KeyChange) forEachPart(f func(part KeyFields, window string)) {
	for i := range recordParts {
		// The windows follow below, because each of them has its own events.
		if part := recordParts[i].changedBy(); c.Fields&part != 0 && part&FieldWindows == 0 {
			f(part, "")
		}
	}
	for _, w := range c.Record.Windows {
		f(FieldWindows, w.Window)
	}
}

// An IgnoredChange names the parts of a KeyChange that were ignored because of its event time.
type IgnoredChange struct {
	// Index is the position of the change in SetKeys.Changes.
	Index int
	// Fields never has FieldWindows. Windows names the windows instead.
	Fields  KeyFields
	Windows []string
	// LatestEvent is the latest event time among those parts.
	LatestEvent clock.Millis
}

// removeFrom removes the ignored parts from c.
func (x *IgnoredChange) removeFrom(c *KeyChange) {
	c.Fields &^= x.Fields
	if len(x.Windows) > 0 {
		c.Fields &^= FieldOtherWindows
		c.Record.removeWindows(func(w WindowException) bool { return slices.Contains(x.Windows, w.Window) })
	}
}

func appendIgnoredChange(b []byte, x *IgnoredChange) []byte {
	return appendNumbers(appendStrings(appendNumbers(b, x.Index, int(x.Fields)), x.Windows), x.LatestEvent)
}

func (r *reader) ignoredChange() IgnoredChange {
	return IgnoredChange{int(r.count(MaxKeyChanges)), r.keyFields(), readList(r, policy.MaxWindows, (*reader).policyName), r.millis()}
}

func appendKeyEvents(b []byte, e *keyEvents) []byte {
	return appendNumbers(appendStructs(b, e.latest, func(b []byte, x *partEvent) []byte {
		b = appendNumbers(appendString(appendBool(appendNumbers(b, int(x.part)), x.isOverridden), x.window), x.at)
		return appendList(b, x.digests, func(b []byte, digest *uint64) []byte { return appendNumbers(b, *digest) })
	}), e.keptUntil, e.unblockedAt)
}

func (r *reader) keyEvents() *keyEvents {
	const maxEvents = len(recordParts) - 1 + policy.MaxWindows // The part "windows" has one event for each window.
	latest := readStructs(r, uint64(maxEvents), func(r *reader) partEvent {
		return partEvent{r.keyFields(), r.bool(), r.policyName(), r.millis(), readList(r, maxSimultaneousEvents, (*reader).uvarint)}
	})
	return &keyEvents{latest, r.millis(), r.millis()}
}
