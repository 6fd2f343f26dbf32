package quota

import (
	"math"
	"time"
)

// A new assignment replaces the one before, whose tokens are lost. So where credits are scarce, a bucket is
// a little too small and is replaced when it must be empty. Where there are plenty, it is too large.
//
// Envoy counts a ttl in whole seconds. So assignments are sent on beats: instants that lie whole seconds
// before the last one at which tokens of the window can be spent.
const (
	reportInterval = 5 * time.Second // fixed in Envoy
	// horizon is for how long a bucket is assigned, about: then a report has told more.
	horizon = reportInterval + time.Second/2
	// settleTime is after how long tokens that were too many are back, in long windows.
	settleTime = 4 * reportInterval
	// timerSlack is how late a timer may be without the loss of a second. Credits are drawn lead before their beat.
	timerSlack  = 10 * time.Millisecond
	requestLead = 100 * time.Millisecond
	// deviations of the number of requests that are allowed for.
	deviations = 2
	// A bucket of unknown demand gets one part in initialDivisor of the limit, and of no more than burstTime has of it: a
	// stream that breaks takes its tokens along. But that counts as minBurst at least.
	initialDivisor = 8
	burstTime      = time.Minute
	minBurst       = 40
)

// An outlook is what is known of a budget in the present window, in credits.
type outlook struct {
	limit, left              float64
	granted                  float64 // by this bucket
	localDemand, otherDemand float64 // the demand in a whole window at this node, and elsewhere
	buckets                  float64 // buckets of all nodes, about
	length                   time.Duration
	windowEnd                instant
	margin                   time.Duration // tokens must expire so long before ends, apart from drift
}

// lastSendTime returns the last beat of the window for an assignment that is sent now: one of no seconds. A lease
// and a ttl together lose two thousandths to clocks that may drift.
func (o *outlook) lastSendTime(now instant) instant {
	return o.windowEnd - o.margin - timerSlack - min(o.windowEnd-now, maxTTL)/500
}

// alignedSendTime returns the last beat at or before t.
func (o *outlook) alignedSendTime(t instant) instant {
	last := o.lastSendTime(t)
	return last - max(0, last-t+time.Second-1).Truncate(time.Second)
}

// allowance returns how much more a bucket with a demand, in requests a second, may take of the window.
func (o *outlook) allowance(demand float64, now instant) float64 {
	here := min(o.localDemand, o.limit) // as the ledger counts it for others
	all, share := here+o.otherDemand, 0.0
	if demand > 0 {
		share = demand * o.length.Seconds() / o.localDemand * here / all
	}
	part := share*min(all, o.limit) + max(0, o.limit-all)/o.buckets
	if o.windowEnd-now < 3*time.Second { // what others have left by now, they do not need
		return max(part-o.granted, min(o.left, demand*(o.windowEnd-now).Seconds()))
	}
	if o.length < minSettledWindow && part-o.granted > demand/4 {
		return part - o.granted // left may be from before the others drew
	}
	return max(part-o.granted, share*o.left, demand/4)
}

// A forecast is what is expected of one bucket.
type forecast struct {
	demand          float64 // requests a second
	measured        bool    // whether demand is
	pendingRequests int64   // that are not in demand yet,
	pendingSpan     time.Duration

	size      float64 // of the newest assignment
	tokens    float64 // that are left of it at counted, about
	countedAt instant
	exact     bool    // counted is the instant of a report
	due       instant // until when it was to last
	expires   instant
	scarce    bool
}

// observe takes a report about a span that ends now.
func (f *forecast) observe(allowed, denied int64, span time.Duration, now instant) {
	f.pendingRequests, f.pendingSpan = f.pendingRequests+allowed+denied, f.pendingSpan+span
	if f.pendingSpan >= time.Second/2 {
		s := f.pendingSpan.Seconds()
		d := float64(f.pendingRequests) / s
		if noise := 3 * math.Sqrt(f.demand/s); f.measured && math.Abs(d-f.demand) <= noise {
			d = f.demand + (d-f.demand)/3
		}
		f.demand, f.measured, f.pendingRequests, f.pendingSpan = max(d, f.demand/2), true, 0, 0
	}
	if now <= f.countedAt {
		return // the report is older than the assignment
	}
	spent := float64(allowed)
	if !f.exact {
		spent = min(spent, float64(allowed+denied)*(now-f.countedAt).Seconds()/max(span.Seconds(), 1e-3))
	} else if denied > 0 {
		spent = f.tokens
	}
	f.tokens, f.countedAt, f.exact = max(0, f.tokens-spent), now, true
}

// remaining returns how many tokens the Envoy has, about.
func (f *forecast) remaining(now instant) float64 {
	if now >= f.expires {
		return 0
	}
	return max(0, f.tokens-f.demand*(now-f.countedAt).Seconds())
}

// A target is what a bucket should be assigned.
type target struct {
	tokens int64   // at least 1
	due    instant // until when they are to last
}

// nextTarget returns that for an assignment that is sent now and is to last for a span, about.
func (f *forecast) nextTarget(o *outlook, now instant, span time.Duration) target {
	last := o.lastSendTime(now)
	due := min(o.alignedSendTime(now+span), o.alignedSendTime(last-time.Second/2))
	if aligned := o.alignedSendTime(now+2*requestLead) >= now-timerSlack; aligned && last-now < span+time.Second || due <= now {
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
		spare /= 3 // for later assignments, and for Envoys that come
	} else {
		spare *= 0.75
	}
	extra := min(max(spare, -noise), max(mean+2*noise, burst/o.buckets/4))
	return target{tokenCount(min(allowance, mean+extra)), due}
}

func tokenCount(tokens float64) int64 { return int64(min(max(math.Ceil(tokens), 1), math.MaxUint32)) }

// resetTokens notes an assignment that is sent now.
func (f *forecast) resetTokens(tokens int64, due, now instant, ttl time.Duration) {
	f.size, f.tokens, f.countedAt, f.exact, f.due, f.expires = float64(tokens), float64(tokens), now, false, due, now+ttl
	f.scarce = f.size < f.demand*(due-now).Seconds()
}

// emptyAt returns when the tokens are spent, if z deviations fewer requests come than are expected.
func (f *forecast) emptyAt(z float64) instant {
	seconds := (f.tokens + z*math.Sqrt(f.size)) / max(f.demand, 1e-9)
	return f.countedAt + time.Duration(min(max(seconds, 0), 3600)*float64(time.Second))
}

// replaceAt returns when the tokens should be replaced. If that is when the window ends, they are the last ones of it.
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
	if f.size > 0 && f.expires < o.lastSendTime(now)-2*requestLead { // they do not reach the end of the window
		at = min(at, o.alignedSendTime(f.expires))
	}
	at = max(at, now)
	if at > final+timerSlack {
		return o.windowEnd
	}
	return at
}
