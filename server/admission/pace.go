package admission

import (
	"math"
	"time"
)

// Shedding alone does not protect a node whose processor time is rationed, for example by a cgroup.
// Refusals cost time too, and even a few calls in progress keep the node busy writing small log
// entries. Once the ration is spent, the whole process stalls, Raft and renewals included. While a
// caller is shed and stalls delay Raft or renewals, the pacer therefore meters all work for shed callers, both
// reading their connections and admitting their calls. It does that work in pulses, so that the calls
// share system calls and log entries.
//
// Pacing leaves the processor partly idle, so it costs most of the node's throughput. A short stall is
// therefore no reason for it. Nor is a late entry without any stall, because pacing does not help a slow disk.

const (
	// pulseInterval is the time from one pulse to the next.
	pulseInterval = 75 * time.Millisecond
	// pacedLinger is the result of Gate.Linger while the pacer is active. It lets the pulses of all
	// nodes share a log entry.
	pacedLinger = 60 * time.Millisecond
	// backoff is how fast the rate falls while renewals or Raft are delayed: by a factor of e in 1/backoff seconds.
	backoff = 2.5
	// growth and acceleration apply while renewals and Raft are punctual. The rate rises by a factor of e in 1/growth seconds at
	// first, and ever faster. It has grown about fourfold when pacingMemory has passed.
	growth, acceleration = 0.45, 4
	// startPart is the initial rate as a part of the usage before pacing, which has saturated the node.
	startPart = 0.4
	// minRate is the lowest rate in weight per second. It keeps a shed caller from starving.
	minRate = 128 * CallWeight
	// refusalWeight is the work of reading a call's headers and refusing it, and bytesPerReadWeight
	// is the number of bytes that take as long to read as one key takes to check.
	refusalWeight      = CallWeight / 4
	bytesPerReadWeight = 1024
	// maxReadFraction is the part of the rate that reading may take. Reading comes first, because calls
	// that wait in a socket reach their deadlines unnoticed.
	maxReadFraction = 0.75
	// usageWindow is the time over which the pacer averages the work that was done.
	usageWindow = 500 * time.Millisecond
)

// These constants bound the lateness, which is by how much stalls delay a log entry.
const (
	// maxLateness starts the pacer. It exceeds the stalls that the default period of a cgroup's quota causes by itself, and is
	// well below the default timeouts of Raft's heartbeats and of renewals.
	maxLateness = 300 * time.Millisecond
	// targetLateness is the lateness up to which an active pacer lets its rate grow.
	targetLateness = maxLateness / 2
	// pacingMemory is how long pacing continues while the lateness stays within targetLateness. Without it, a lasting flood
	// would stall the process again at once.
	pacingMemory = time.Second
)

// A pacer meters the work for shed callers. A pulse takes two ticks: connections are read after the
// first, and calls are admitted at the second. The gate's mutex guards a pacer.
type pacer struct {
	active bool
	// lastStall is when the process last stalled, and lastDelay is when the lateness last exceeded targetLateness.
	lastStall, lastDelay time.Time
	// slowestRenewal is the longest time in progress of the calls of high priority that have ended since the last tick.
	slowestRenewal time.Duration
	// rate is the permitted work, and usage is the recent work, in weight per second.
	rate, usage float64
	// spent is the work since the last tick, and readSpent is the work of reading since the last pulse.
	spent, readSpent float64

	lastPulse time.Time
	// reading is true between the two ticks of a pulse.
	reading bool
	// budget is the work that the current pulse may do. readCredit and admitCredit are what remains
	// for reading and for admitting. A negative credit is a debt that later pulses pay off.
	budget, readCredit, admitCredit float64
	// resumed is closed when paused connections should try again. It is nil if none is paused.
	resumed chan struct{}
}

// tick advances the pacer by elapsed, of which the process was stalled for stalled. commitDelay is the
// result of Config.CommitDelay, and shedding is true if any caller is being shed. tick reports whether paced lanes
// should admit calls now.
func (p *pacer) tick(now time.Time, elapsed, stalled, commitDelay time.Duration, shedding bool) (admit bool) {
	keep := math.Exp(-float64(elapsed) / float64(usageWindow))
	p.usage, p.spent = p.usage*keep+p.spent/usageWindow.Seconds(), 0
	lateness := p.measureLateness(now, stalled, commitDelay)
	if lateness > targetLateness {
		p.lastDelay = now
	}
	punctualFor := now.Sub(p.lastDelay)
	// Pacing starts only with a long stall, and ends after pacingMemory without a delay.
	hasStalled := p.active || lateness > maxLateness
	needsPacing := hasStalled && punctualFor < pacingMemory
	if !shedding || !needsPacing {
		p.active = false
		p.rate *= keep
		p.resumeReads()
		return false
	}
	if !p.active {
		// If pacing has only just ended, the usage understates what the node can do, and the previous rate is the better start.
		rate := max(p.usage*startPart, p.rate)
		*p = pacer{active: true, lastStall: p.lastStall, lastDelay: now, usage: p.usage, rate: rate, lastPulse: now}
	}
	if lateness > targetLateness {
		p.rate *= math.Exp(-backoff * elapsed.Seconds())
	} else {
		p.rate *= math.Exp(growth * (1 + acceleration*punctualFor.Seconds()) * elapsed.Seconds())
	}
	// A rate far above the usage would take too long to come down when it is needed.
	p.rate = max(minRate, min(p.rate, 4*p.usage))
	switch {
	case p.reading:
		p.reading = false
		p.admitCredit = min(0, p.admitCredit) + max((1-maxReadFraction)*p.budget, p.budget-p.readSpent)
		return true
	case now.Sub(p.lastPulse) >= pulseInterval:
		p.budget = p.rate * min(now.Sub(p.lastPulse), 2*pulseInterval).Seconds()
		p.reading, p.lastPulse, p.readSpent = true, now, 0
		p.readCredit = min(0, p.readCredit) + maxReadFraction*p.budget
		p.resumeReads()
	}
	return false
}

// measureLateness returns by how much stalls of the process delay a log entry, given the measurements of one tick. It is 0
// if the process has not stalled recently.
func (p *pacer) measureLateness(now time.Time, stalled, commitDelay time.Duration) time.Duration {
	if stalled > 0 {
		p.lastStall = now
	}
	// A renewal waits for the entry in flight, and then for its own. A follower proposes no entries, so only its stalls
	// show how late it makes them: one can come before it writes an entry, and another before it responds.
	lateness := max(commitDelay, p.slowestRenewal/2, 2*stalled)
	p.slowestRenewal = 0
	if now.Sub(p.lastStall) > maxLateness {
		return 0
	}
	return lateness
}

// chargeAdmission accounts for an admitted call. metered is true if the call needs credit.
func (p *pacer) chargeAdmission(weight float64, metered bool) {
	p.spent += weight
	if metered {
		p.admitCredit -= weight
	}
}

// chargeRead accounts for work on a shed caller's connection.
func (p *pacer) chargeRead(weight float64) {
	p.spent += weight
	p.readSpent += weight
	p.readCredit -= weight
}

// pauseRead returns nil if the active pacer lets a connection be read, and otherwise a channel to wait
// for before asking again.
func (p *pacer) pauseRead() <-chan struct{} {
	if p.reading && p.readCredit > 0 {
		return nil
	}
	if p.resumed == nil {
		p.resumed = make(chan struct{})
	}
	return p.resumed
}

func (p *pacer) resumeReads() {
	if p.resumed != nil {
		close(p.resumed)
		p.resumed = nil
	}
}
