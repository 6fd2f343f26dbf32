package admission

import (
	"log/slog"
	"runtime"
	"time"

	"github.com/tkcoord/tkcoord/internal/bound"
)

// The right amount of work in progress depends on what the node is short of. If it is short of
// processor time, each admitted call lengthens the run queue in which Raft's goroutines wait, so the
// limit must be low. If calls mostly wait for a slow disk or network, the limit must be high. The
// gate tells these cases apart by the scheduling delay of its own timer, much as CockroachDB adjusts
// its slots by the number of runnable goroutines.

const (
	// minLimit and maxLimit bound the limit of a lane. minLimit is enough to amortize the cost of a log
	// entry, and takes a few milliseconds of processor time.
	minLimit = 64 * CallWeight
	maxLimit = 4096 * CallWeight

	tickInterval = 25 * time.Millisecond
	// maxSchedulingDelay is the lateness of a tick above which the node is short of processor time.
	maxSchedulingDelay = 25 * time.Millisecond
	// cooldown is how long a limit stays down after it was lowered. It is longer than the default
	// period of a cgroup's CPU quota, because ticks are punctual until the period's quota is spent.
	cooldown = 150 * time.Millisecond
	// stallTime is how long the node may apply no log entry before control.queueClock stops.
	stallTime = 200 * time.Millisecond
	// maxPause is how far the queue clock advances during a single pause of the process.
	maxPause = 100 * time.Millisecond
	// calmTime is how long the gate keeps its limits and its timer after the load has ended.
	calmTime = time.Second
	// overloadMemory is how long Gate.Overloaded stays true. It covers the timeouts of the calls that
	// arrived during the overload.
	overloadMemory = 5 * time.Second
)

// control is the state of the gate's timer, which runs only under load.
type control struct {
	ticking bool
	// lastTick is when the previous tick ran, and lastStep is how far it advanced queueClock.
	lastTick time.Time
	lastStep time.Duration
	// timerDue is when the timer should run next. Readers may tick in its place, so lastTick does not show how late it is.
	timerDue time.Time
	// lastBusy is when a tick last had something to do.
	lastBusy time.Time

	// queueClock measures how long calls wait. It leaves out the time in which even a single call
	// would have waited: elections, stalls of the disk, and pauses of the process.
	queueClock time.Duration
	// progress is the latest result of Config.Progress, which was first seen at progressAt.
	progress   uint64
	progressAt time.Time

	overloadedUntil time.Time

	pacer pacer
	// pulseTurn is the lane from which a pulse has admitted a call last.
	pulseTurn int
}

// startControl starts the timer unless it is running. The caller must hold g.mu.
func (g *Gate) startControl() {
	if g.ticking {
		return
	}
	now := time.Now()
	g.ticking, g.lastTick, g.lastStep, g.lastBusy, g.progressAt = true, now, 0, now, now
	g.pacer = pacer{}
	g.setTimer()
}

// setTimer schedules the next call of onTimer. The caller must hold g.mu.
func (g *Gate) setTimer() {
	g.timerDue = time.Now().Add(tickInterval)
	g.afterFunc(tickInterval, g.onTimer)
}

func (g *Gate) onTimer() {
	// A timer's goroutine skips the run queue. Gosched moves it to the global queue, where
	// goroutines that the network has woken wait too.
	runtime.Gosched()
	g.tick()
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.congested.Load() || time.Since(g.lastBusy) < calmTime {
		g.setTimer()
		return
	}
	g.ticking = false
	for _, p := range Priorities {
		g.lanes[p].limit = minLimit
	}
}

// tickIfOverdue ticks in place of the timer, whose goroutine may be stuck behind the goroutines of a
// sudden flood. Readers of connections call it, because they are the ones who must be stopped.
func (g *Gate) tickIfOverdue() {
	g.mu.Lock()
	overdue := g.ticking && time.Since(g.lastTick) > 4*tickInterval
	g.mu.Unlock()
	if overdue {
		g.tick()
	}
}

// A shedReport names a flow of which calls were shed during one tick.
type shedReport struct {
	caller   string
	priority Priority
}

// tick adapts the limits and sheds overdue calls.
func (g *Gate) tick() {
	s := sample{progress: g.cfg.Progress(), commitDelay: g.cfg.CommitDelay()}
	for _, p := range Priorities {
		s.backlogged[p] = g.cfg.Backlogged(p)
	}
	g.mu.Lock()
	s.now = time.Now()
	reports := g.applySample(s)
	g.mu.Unlock()
	for _, r := range reports {
		g.log.Log(slog.LevelWarn, r.caller, "shedding the calls of a caller because the node is overloaded",
			"caller", bound.Owner(r.caller).String(), "priority", r.priority.String())
	}
}

// A sample holds the inputs of one tick.
type sample struct {
	now         time.Time
	progress    uint64
	commitDelay time.Duration
	backlogged  [len(Priorities)]bool
}

// applySample is the body of tick. It returns the flows of which calls were shed. The caller must hold g.mu.
func (g *Gate) applySample(s sample) (reports []shedReport) {
	elapsed := s.now.Sub(g.lastTick)
	stalled := elapsed - tickInterval
	if stalled <= maxSchedulingDelay {
		stalled = 0
	}
	g.advanceQueueClock(s, elapsed, stalled > 0)
	var shedding [len(Priorities)]bool
	for _, p := range Priorities {
		l := &g.lanes[p]
		l.adaptLimit(s.now, stalled > 0 || s.backlogged[p])
		l.measureFlood()
		for _, f := range l.flows {
			f.age(elapsed)
			l.shedOverdue(f, g.queueClock, g.cfg.MaxDelay)
			if f.unreported {
				f.unreported = false
				reports = append(reports, shedReport{f.caller, p})
			}
			shedding[p] = shedding[p] || f.isShed()
			l.forgetIfIdle(f)
		}
	}
	if timerDelay := s.now.Sub(g.timerDue); timerDelay > maxSchedulingDelay {
		stalled = max(stalled, timerDelay)
	}
	if g.pacer.tick(s.now, elapsed, stalled, s.commitDelay, shedding[Normal] || shedding[High]) {
		g.admitPulse()
	}
	for _, p := range Priorities {
		g.lanes[p].paced = shedding[p] && g.pacer.active
		g.lanes[p].dispatch()
	}
	g.publishState(s.now, shedding)
	return reports
}

// admitPulse spends the pacer's credit on waiting calls. The lanes take turns, so that neither starves.
func (g *Gate) admitPulse() {
	for idle := 0; idle < len(g.lanes) && g.pacer.admitCredit > 0; {
		g.pulseTurn = (g.pulseTurn + 1) % len(g.lanes)
		idle++
		if l := &g.lanes[g.pulseTurn]; l.paced && l.admitNext(true) {
			idle = 0
		}
	}
}

// publishState updates what Tap and Overloaded see.
func (g *Gate) publishState(now time.Time, shedding [len(Priorities)]bool) {
	congested, busy := false, false
	for _, p := range Priorities {
		overloaded := shedding[p] || g.lanes[p].waiting > 0
		// The queue clock stands still during an outage, when calls do not wait because of their number.
		waitsForLoad := overloaded && g.lastStep > 0
		if p == Normal && waitsForLoad {
			g.overloadedUntil = now.Add(overloadMemory)
		}
		congested = congested || overloaded
		busy = busy || g.lanes[p].inProgress > minLimit
	}
	g.congested.Store(congested)
	if congested || busy {
		g.lastBusy = now
	}
}

func (c *control) advanceQueueClock(s sample, elapsed time.Duration, late bool) {
	if s.progress != c.progress {
		c.progress, c.progressAt = s.progress, s.now
	}
	// One very late tick is a pause of the process. A series of them is overload.
	step := min(elapsed, max(maxPause, 2*c.lastStep))
	if !late && s.now.Sub(c.progressAt) > stallTime {
		step = 0
	}
	c.queueClock += step
	c.lastTick, c.lastStep = s.now, step
}

// adaptLimit lowers the limit if the node is saturated, and otherwise raises it while calls are waiting.
func (l *lane) adaptLimit(now time.Time, saturated bool) {
	isLimitReached := l.waiting > 0 && l.inProgress >= l.limit // Calls may also wait for a pulse, which a higher limit would not help.
	switch {
	case saturated:
		l.limit = max(minLimit, min(l.limit, l.inProgress)*3/4)
		l.heldUntil = now.Add(cooldown)
	case isLimitReached && !now.Before(l.heldUntil):
		l.limit = min(maxLimit, l.limit+l.limit/2)
	}
}
