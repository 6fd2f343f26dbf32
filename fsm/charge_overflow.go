package fsm

import (
	"bytes"
	"fmt"
	"io"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// A key overflows if it has no record and its policy has no room for one; see
// Machine.checkKeyCapacity. The counter tests such a key as if it had a record with the sketch's
// estimate, and Machine.applyMaxKeys then applies the policy's onMaxKeys. A decision of this kind has
// Overflow set.
//
// Whatever onMaxKeys says, a key without a record starts from its estimate, and so does the record
// that the key gets once there is room. Otherwise the key could use its limit a second time.

// Secret is the key of the hash functions that assign keys to shards and to the cells of sketches. It is chosen at
// random when a cluster is bootstrapped, and is stored only in the log and in snapshots.
type Secret [32]byte

// Format implements fmt.Formatter, and hides the secret from every formatting verb.
func (Secret) Format(f fmt.State, _ rune) { _, _ = io.WriteString(f, "[secret]") }

// applyMaxKeys marks the tested parts whose keys will find no room when the parts are counted in order, and applies
// onMaxKeys to them.
func (m *Machine) applyMaxKeys(parts []part) {
	for i := range parts {
		x := &parts[i]
		if x.record == needsNoRecord {
			continue
		}
		added := countNewRecords(parts[:i], x)
		var hasRoom bool
		if x.isTest() || x.cost == 0 {
			hasRoom = m.hasRoomAfter(x.policy, x.key, added)
		} else {
			m.newKeys++
			hasRoom = m.checkKeyCapacityAfter(x.policy, x.key, added) == nil
		}
		hasRoom = hasRoom || x.needsOwnRecord()
		mayBeCounted := x.cost > 0 && (x.fits() || x.isIncurred)
		switch {
		case hasRoom && mayBeCounted:
			x.room = getsRecord
		case !hasRoom && x.record == needsRecord:
			x.room = overflows
			if x.needsExactCount() {
				x.fit = doesNotFit
			}
		}
	}
}

// countNewRecords returns how many records other than that of x the earlier parts create under the policy of x.
func countNewRecords(earlier []part, x *part) (n int) {
	// The policies of a pool have the same ID, and one record for a key.
	hasRecordOf := func(a, b *part) bool { return a.policy.id == b.policy.id && bytes.Equal(a.key, b.key) }
	for i := range earlier {
		y := &earlier[i]
		isNew := y.room == getsRecord && !hasRecordOf(y, x)
		mayShareRecord := y.sharesCount || len(y.policy.members) > 1
		for j := 0; isNew && mayShareRecord && j < i; j++ {
			isNew = earlier[j].room != getsRecord || !hasRecordOf(&earlier[j], y)
		}
		if isNew && y.policy.id == x.policy.id {
			n++
		}
	}
	return n
}

// sketchesOverflow reports whether the costs of keys that overflow are counted in the sketch.
func (p *policyState) sketchesOverflow() bool { return p.Overflow() == policy.Sketch }

// needsOwnRecord reports whether the part's cost must be counted, and only a record of its key can do that. An unlimited key has no
// usage to report under a strategy without fixed windows.
func (x *part) needsOwnRecord() bool {
	isUnlimitedRate := x.policy.rate != nil && x.limit.Unlimited
	return x.mustBeCounted && !x.policy.sketchesOverflow() && !isUnlimitedRate
}

// needsExactCount reports whether the part is denied if its key overflows. A reservation is, whatever onMaxKeys says, because
// nothing can be removed from a sketch.
func (x *part) needsExactCount() bool {
	return x.purpose == forReservation || x.policy.Overflow() == policy.Deny
}

// isOverCountedLimit reports whether a part is denied because the count of its key has reached the limit. That count may have
// started from the sketch's estimate.
func (x *part) isOverCountedLimit() bool {
	return x.Reason == strategy.ReasonLimit || (x.Reason == strategy.ReasonTooManyKeys && x.room != overflows)
}

// markOverflow marks the decision of a part whose key overflows at now, on the cluster clock. If the
// part needs an exact count, it gets a denial until the time at which a record would have been reset,
// because other records probably expire within the same time.
func (x *part) markOverflow(now clock.Millis) {
	d := &x.Decision
	d.Overflow = true
	if x.policy.NeverResets() && !d.Allowed { // The key needs a top-up or a limit of its own in any case, and either makes room for it.
		return
	}
	if d.Reason == strategy.ReasonLimit {
		d.Reason = strategy.ReasonTooManyKeys // The usage is only the sketch's estimate.
	}
	if !x.needsExactCount() {
		return
	}
	tooLarge, resetAt := d.Reason == strategy.ReasonTooLarge, max(d.ResetAt, int64(now)+1)
	*d = strategy.Decision{
		Reason: strategy.ReasonTooManyKeys, Overflow: true, Limit: d.Limit, ResetAt: resetAt,
		RetryAfter: max(d.RetryAfter, resetAt-int64(now)),
	}
	if tooLarge {
		d.MarkTooLarge()
	}
}

// estimateOf returns the sketch's estimate for a key without a record, under a policy with a strategy
// that is not a fair share. It may run concurrently with itself.
func (m *Machine) estimateOf(p *policyState, k *resolvedKey, now clock.Millis) strategy.Summary {
	if k.knowsSketched {
		return k.sketched
	}
	// A prepaid balance never resets, so its key would lose for good what the sketch has overestimated.
	if m.sketches.isEmpty() || p.NeverResets() {
		return strategy.Summary{}
	}
	// The other policies of a pool may count the key in the sketch although it has a record under this one.
	mayBePooled := p.members != nil || now < p.pooledUntil
	if !mayBePooled && m.keys.bypassesSketch(p, k.key, now) {
		return strategy.Summary{}
	}
	if m.delegations.isDelegated(p, k.key) { // A key is delegated only if the sketch has none of its usage.
		return strategy.Summary{}
	}
	return m.sketches.estimate(p.sketchID(), k.key, p.rate, now)
}

// sketchID returns the ID of the sketch in which the policy counts keys that overflow.
func (p *policyState) sketchID() []byte {
	if p.hasLedgers {
		return sketchID(p.id)
	}
	return sketchID(p.statesID)
}
