package quota

import (
	"math"
	"time"
)

// This file decides how many tokens to assign and when. A new assignment replaces the previous one,
// whose unspent tokens are lost. When credits are scarce, an assignment is therefore slightly too
// small, and is replaced once it must be empty. When credits are plentiful, an assignment is larger
// than the expected demand.
//
// Envoy counts a TTL in whole seconds. Assignments are therefore sent at aligned times, which are a
// whole number of seconds before the last instant at which the window's tokens can be spent.
const (
	// reportInterval is the time between Envoy's usage reports. It is fixed in Envoy.
	reportInterval = 5 * time.Second
	// horizon is roughly how long an assignment should last. By then, another usage report has
	// improved the forecast.
	horizon = reportInterval + time.Second/2
	// settleTime is how long it takes until surplus tokens are back in the ledger, in windows that
	// are long enough to be settled.
	settleTime = 4 * reportInterval
	// timerSlack is how late a timer may fire without costing an assignment a whole second of its
	// TTL.
	timerSlack = 10 * time.Millisecond
	// requestLead is how long before an assignment's send time its credits are requested.
	requestLead = 100 * time.Millisecond
	// deviations is how many standard deviations of the request count the forecast allows for.
	deviations = 2
	// A bucket whose demand is unknown gets at most 1/initialDivisor of the burst allowance. The
	// burst allowance is the part of the limit that corresponds to burstTime, but at least minBurst
	// and at most the limit. It is bounded because the tokens of a stream that breaks are lost.
	initialDivisor = 8
	burstTime      = time.Minute
	minBurst       = 40
)

// An outlook is the estimated state of a budget in the current window, from the point of view of
// one bucket. Amounts are in credits.
type outlook struct {
	// limit is the budget's limit, and left is how many credits the cluster can still grant.
	limit, left float64
	// granted is how many credits this bucket has already received in the window.
	granted float64
	// localDemand and otherDemand are the demand for a whole window at this node and at all other
	// holders.
	localDemand, otherDemand float64
	// buckets is the estimated number of buckets of the budget on all nodes.
	buckets float64
	// length is the length of the window, and windowEnd is when it ends.
	length    time.Duration
	windowEnd instant
	// margin is how long before windowEnd tokens must expire, not counting clock drift.
	margin time.Duration
}

// lastSendTime returns the last aligned time of the window, as estimated at now. An assignment sent
// at that time would have a TTL of 0. The result allows 0.2% for clock drift, which shortens both
// the lease and the TTL.
func (o *outlook) lastSendTime(now instant) instant {
	return o.windowEnd - o.margin - timerSlack - min(o.windowEnd-now, maxTTL)/500
}

// alignedSendTime returns the latest time at or before t that is a whole number of seconds before
// lastSendTime.
func (o *outlook) alignedSendTime(t instant) instant {
	last := o.lastSendTime(t)
	return last - max(0, last-t+time.Second-1).Truncate(time.Second)
}

// allowance returns how many more credits of the window a bucket may take, given its demand in
// requests per second.
func (o *outlook) allowance(demand float64, now instant) float64 {
	here := min(o.localDemand, o.limit) // The ledger applies the same cap to the demand of other holders.
	all, share := here+o.otherDemand, 0.0
	if demand > 0 {
		share = demand * o.length.Seconds() / o.localDemand * here / all
	}
	// The bucket's part of the window is its proportional share of the credits that are in demand,
	// plus an equal share of the credits that are not.
	part := share*min(all, o.limit) + max(0, o.limit-all)/o.buckets
	if o.windowEnd-now < 3*time.Second {
		// This close to the end of the window, other holders do not need the credits that they have
		// not taken.
		return max(part-o.granted, min(o.left, demand*(o.windowEnd-now).Seconds()))
	}
	if o.length < minSettledWindow && part-o.granted > demand/4 {
		return part - o.granted // o.left may predate the requests of other holders, so do not rely on it.
	}
	return max(part-o.granted, share*o.left, demand/4)
}

// A forecast estimates the demand of one bucket and how many tokens the bucket has left.
type forecast struct {
	// demand is in requests per second.
	demand float64
	// measured is true once demand is based on usage reports.
	measured bool
	// pendingRequests counts the reported requests that demand does not include yet.
	pendingRequests int64
	// pendingSpan is the time in which pendingRequests occurred.
	pendingSpan time.Duration

	// size is the number of tokens in the latest assignment.
	size float64
	// tokens estimates how many tokens of the latest assignment were left at countedAt.
	tokens    float64
	countedAt instant
	// exact is true if countedAt is the time of a usage report, not of the assignment.
	exact bool
	// due is the time until which the latest assignment was meant to last.
	due instant
	// expires is when the TTL of the latest assignment ends.
	expires instant
	// scarce is true if the latest assignment is smaller than the expected demand until due.
	scarce bool
}

// observe updates the forecast from a usage report that covers the span before now.
func (f *forecast) observe(allowed, denied int64, span time.Duration, now instant) {
	f.pendingRequests, f.pendingSpan = f.pendingRequests+allowed+denied, f.pendingSpan+span
	if f.pendingSpan >= time.Second/2 {
		s := f.pendingSpan.Seconds()
		d := float64(f.pendingRequests) / s
		// Smooth a change that is within three standard deviations of a Poisson process.
		if noise := 3 * math.Sqrt(f.demand/s); f.measured && math.Abs(d-f.demand) <= noise {
			d = f.demand + (d-f.demand)/3
		}
		f.demand, f.measured, f.pendingRequests, f.pendingSpan = max(d, f.demand/2), true, 0, 0
	}
	if now <= f.countedAt {
		return // The report is older than the latest assignment.
	}
	spent := float64(allowed)
	if !f.exact {
		spent = min(spent, float64(allowed+denied)*(now-f.countedAt).Seconds()/max(span.Seconds(), 1e-3))
	} else if denied > 0 {
		spent = f.tokens
	}
	f.tokens, f.countedAt, f.exact = max(0, f.tokens-spent), now, true
}

// remaining estimates how many tokens Envoy has left at now.
func (f *forecast) remaining(now instant) float64 {
	if now >= f.expires {
		return 0
	}
	return max(0, f.tokens-f.demand*(now-f.countedAt).Seconds())
}

// A target is the desired next assignment of a bucket.
type target struct {
	// tokens is at least 1.
	tokens int64
	// due is the time until which the tokens should last.
	due instant
}

// nextTarget returns the target for an assignment that is sent at now and should last for about
// span.
func (f *forecast) nextTarget(o *outlook, now instant, span time.Duration) target {
	last := o.lastSendTime(now)
	due := min(o.alignedSendTime(now+span), o.alignedSendTime(last-time.Second/2))
	// An assignment that is not aligned cannot be the last of its window, because its TTL has whole
	// seconds and ends too early.
	isAligned := o.alignedSendTime(now+2*requestLead) >= now-timerSlack
	isLastOfWindow := isAligned && last-now < span+time.Second
	if isLastOfWindow || due <= now {
		due = last
	}
	burst := min(o.limit, max(minBurst, o.limit*burstTime.Seconds()/o.length.Seconds()))
	if !f.measured {
		return target{tokenCount(burst / max(initialDivisor, 2*o.buckets)), due}
	}
	allowance, mean := o.allowance(f.demand, now), f.demand*max(0, due-now).Seconds()
	noise := deviations*math.Sqrt(mean) + mean/50
	spare := allowance - f.demand*min(last-now, settleTime).Seconds()
	if due < last {
		spare /= 3 // Keep some credits for later assignments and for new Envoys.
	} else {
		spare *= 0.75
	}
	extra := min(max(spare, -noise), max(mean+2*noise, burst/o.buckets/4))
	return target{tokenCount(min(allowance, mean+extra)), due}
}

// tokenCount rounds tokens up, and clamps the result to [1, math.MaxUint32].
func tokenCount(tokens float64) int64 { return int64(min(max(math.Ceil(tokens), 1), math.MaxUint32)) }

// resetTokens updates the forecast for an assignment that is sent at now.
func (f *forecast) resetTokens(tokens int64, due, now instant, ttl time.Duration) {
	f.size, f.tokens, f.countedAt, f.exact, f.due, f.expires = float64(tokens), float64(tokens), now, false, due, now+ttl
	f.scarce = f.size < f.demand*(due-now).Seconds()
}

// emptyAt returns when the last token will be spent if the number of requests is z standard
// deviations below the expected number.
func (f *forecast) emptyAt(z float64) instant {
	seconds := (f.tokens + z*math.Sqrt(f.size)) / max(f.demand, 1e-9)
	return f.countedAt + time.Duration(min(max(seconds, 0), 3600)*float64(time.Second))
}

// replaceAt returns when the current assignment should be replaced. It returns o.windowEnd if no
// further assignment is needed in this window.
func (f *forecast) replaceAt(o *outlook, now instant) instant {
	soonest, latest := f.emptyAt(-deviations), f.emptyAt(deviations)
	if f.tokens == 0 {
		latest = now
	}
	at, final := f.due, o.alignedSendTime(o.lastSendTime(now)-time.Second/2)
	switch {
	case f.size == 0:
		at = o.alignedSendTime(now + time.Second)
	case !f.measured:
		at = o.windowEnd
	case latest < at && f.scarce:
		at = o.alignedSendTime(max(latest, now+time.Second/2) + time.Second)
	case latest < at:
		at = soonest
	case soonest > at:
		at = max(at, o.alignedSendTime(min(soonest, o.windowEnd)))
	}
	if f.size > 0 && f.expires < o.lastSendTime(now)-2*requestLead {
		// The tokens expire before the window ends.
		at = min(at, o.alignedSendTime(f.expires))
	}
	at = max(at, now)
	if at > final+timerSlack {
		return o.windowEnd
	}
	return at
}
