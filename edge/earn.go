package edge

import (
	"fmt"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
)

// A lease is earned: a key never holds more credits than this edge has admitted for it in the
// current window and the previous one. The first requests of a key are therefore strict checks, and
// a crash loses at most as many credits as the process has served. A key without fixed windows counts
// in periods of its refill time instead, on the edge's clock.

// earnings counts the units that this edge has admitted for one key, from leases or by strict
// checks.
type earnings struct {
	// end is the end of the latest window on the cluster clock, and endAt is about the same instant
	// on the edge's clock. end is 0 for a key without fixed windows.
	end   clock.Millis
	endAt clock.Nanos
	// current and previous are the units admitted in that window and in the one before it.
	current, previous escrow.Credits
}

// advance records that the window that ends at end has begun. length is the length of a window, or
// 0 if it is unknown.
func (r *earnings) advance(end clock.Millis, endAt, length clock.Nanos) {
	if end == r.end {
		r.endAt = endAt
	}
	if end <= r.end {
		return
	}
	next := earnings{end: end, endAt: endAt}
	if end-r.end <= clock.Millis(length/clock.NanosPerMilli) {
		next.previous = r.current
	}
	*r = next
}

// roll is like advance for a key without fixed windows, which counts in periods of the given length.
func (r *earnings) roll(now, length clock.Nanos) {
	switch {
	case r.end != 0 || now >= r.endAt+length:
		*r = earnings{endAt: now + length}
	case now >= r.endAt:
		*r = earnings{endAt: r.endAt + length, previous: r.current}
	}
}

// add counts n units that were admitted in the window that ends at end.
func (r *earnings) add(end clock.Millis, n escrow.Credits) {
	if end >= r.end {
		r.current = min(r.current+n, escrow.MaxCredits)
	}
}

// advanceEarnings moves the earnings of k to the window that ends at end on the cluster clock, and at endAt
// on the edge's clock. A key without fixed windows moves to the period that contains now.
func (k *Key) advanceEarnings(end clock.Millis, endAt, now clock.Nanos) {
	if k.refills {
		k.earnings.roll(now, k.windowLen)
	} else {
		k.earnings.advance(end, endAt, k.windowLen)
	}
}

// leaseCountsIn reports whether the credits of the key's lease, which must exist, count against the limit
// that the cluster's decision d describes.
func (k *Key) leaseCountsIn(d *Decision, now clock.Nanos) bool {
	if k.reportWithin > 0 {
		return now < k.windowEndAt
	}
	return int64(k.status.Load().end) == d.ResetAt.UnixMilli()
}

// earned returns the most credits that k may hold at now.
func (k *Key) earned(now clock.Nanos) escrow.Credits {
	switch r := &k.earnings; {
	case now < r.endAt:
		return r.current + r.previous
	case now < r.endAt+k.windowLen:
		return r.current
	}
	return 0
}

// canLease reports whether the cluster might grant a lease for a key whose request for n units got
// the decision d. An explicit Batch is exempt from the bound on unreported credits and, under fixed windows, from the floor.
func (l *Limiter) canLease(d *Decision, n int64) bool {
	switch {
	case l.strict.Load():
		return false
	case l.batch.Load() == nil:
		return escrow.CanLease(d.Limit, d.Remaining, n, l.period())
	case l.refillMillis.Load() == 0:
		return d.Remaining > 0
	}
	return escrow.ExceedsFloor(d.Remaining, n)
}

// recordAdmission records that the cluster has admitted c. If earns is true, the admission counts
// towards the key's first lease, and the key requests credits once it has had enough admissions.
func (l *Limiter) recordAdmission(c *charge, earns bool) {
	e := l.edge
	l.admitted.Add(c.Cost)
	k := l.keys.find(c.Key)
	if k == nil && !earns {
		return
	}
	if k == nil {
		k = e.addKey(l, c.Key)
	}
	k.updateDenial(c)
	if !c.describesLeasedLimit() {
		return
	}
	e.mu.Lock()
	defer e.mu.Unlock()
	now, end := e.now(), clock.Millis(unixMillis(c.ResetAt))
	refillTime := clock.Nanos(l.refillMillis.Load()) * clock.NanosPerMilli
	if c.Window > 0 {
		k.windowLen = clock.Nanos(c.Window)
	} else if refillTime > 0 && k.reportWithin == 0 { // A lease response has the key's own refill time.
		k.windowLen = refillTime
	}
	k.refills = refillTime > 0
	e.tally(k)
	isNewWindow := end > k.earnings.end
	if k.refills {
		isNewWindow = now >= k.earnings.endAt
	}
	if isNewWindow {
		// The scarcity of an earlier window must not delay a lease of this one.
		k.leaseBackoff = 0
		k.leaseAfter.Store(0)
	}
	k.advanceEarnings(end, now+clock.Nanos(c.ResetAfter), now)
	k.earnings.add(end, escrow.Credits(c.Cost))
	if !earns {
		return
	}
	k.totalAdmitted, k.activeAt = k.totalAdmitted+c.Cost, now
	e.updateForecast(k, now)
	k.observeCost(c.Cost)
	if _, want := e.leaseSize(k, k.currentCredits(now), now); want > 0 || k.needsRenewal(now) {
		k.enqueue()
		e.queue.flushNow()
	}
}

// A key whose requests cannot wait for the root is busy once it has had busyRequests of them within
// maxBusyPeriod. They must span minBusyPeriod, so that one burst, such as a page load, earns no lease.
const (
	busyRequests                 = 32
	minBusyPeriod, maxBusyPeriod = 1000 * clock.NanosPerMilli, 16_000 * clock.NanosPerMilli
)

// These errors say why a caller that cannot do without credits gets none.
var (
	errNotLeased = fmt.Errorf("TryAllow needs credits, and the policy is not leased, so use Allow; "+
		"a policy with a calendar period is leased if you give it leasing: {}: %w", ErrUnsupported)
	errNoLeases    = fmt.Errorf("TryAllow needs credits, and Config.NoLeases is set, so use Allow: %w", ErrUnsupported)
	errCostTooHigh = fmt.Errorf("n is above %d: %w", escrow.MaxCredits, ErrInvalid)
)

// checkMayLease returns an error unless the edge may request a lease for a request of n units under the limiter's policy, at the
// time at on the edge's clock.
func (l *Limiter) checkMayLease(at clock.Nanos, n int64) error {
	switch stopErr, cached := l.edge.stopErr.Load(), l.policyErr.Load(); {
	case l.err != nil:
		return l.err
	case stopErr != nil:
		return *stopErr
	case l.edge.cfg.NoLeases:
		return errNoLeases
	case l.strict.Load():
		return errNotLeased
	case cached != nil && at < cached.until:
		return cached.err
	case n > int64(escrow.MaxCredits):
		return errCostTooHigh
	}
	return nil
}

// recordShortDeadline records that a region has refused a request for n units of the named key, because the
// request could not wait for the root. Such requests are not admitted, and so earn nothing. A busy key therefore
// requests credits as it does for TryAllow.
func (l *Limiter) recordShortDeadline(key string, n int64) {
	e := l.edge
	if l.checkMayLease(e.now(), n) != nil {
		return
	}
	k, now := e.addKey(l, key), e.now()
	e.mu.Lock()
	if k.shortDeadlines == 0 || now-k.shortDeadlinesSince > maxBusyPeriod {
		k.shortDeadlines, k.shortDeadlinesSince = 0, now
	}
	k.shortDeadlines++
	if k.shortDeadlines >= busyRequests && now-k.shortDeadlinesSince >= minBusyPeriod {
		k.nonBlocking.Store(true)
	}
	e.mu.Unlock()
	if k.nonBlocking.Load() && int64(k.held(now)) < n {
		k.requestMissedCredits(now, n)
	}
}

// observeCost updates the key's typical cost with a request for n units. The fast path does not
// record costs, so the estimate comes from the requests that found no credits.
func (k *Key) observeCost(n int64) {
	if k.meanCost == 0 {
		k.meanCost = float64(n)
	}
	k.meanCost += (float64(n) - k.meanCost) / 4
	k.forecast.ObserveRequest(escrow.Credits(n))
}

// typicalCost returns the cost of a typical request for k, which is at least 1.
func (k *Key) typicalCost() escrow.Credits {
	return min(max(1, escrow.Credits(k.meanCost+0.5)), escrow.MaxCredits)
}
