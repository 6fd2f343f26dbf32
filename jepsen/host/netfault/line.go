package netfault

import (
	"math/rand/v2"
	"sync"
	"time"

	"github.com/tkcoord/tkcoord/internal/deadline"
)

// maxQueue bounds the packets that wait in one line; more are lost, as at the
// end of a router's queue.
const maxQueue = 4096

// A line carries the packets of one link to their destination: at once, late,
// twice or never, as the link's effect says. Safe for concurrent use.
type line struct {
	link    *Link
	deliver func(packet []byte)
	start   time.Time // the deadlines in queue count from this instant

	mu    sync.Mutex // guards the rest. NB: held during deliver, which keeps packets in order
	rng   *rand.Rand
	queue deadline.Heap[time.Duration, []byte] // the packets in flight
	free  time.Time                            // when the capacity is next unused
	timer *time.Timer
	shut  bool
}

func newLine(link *Link, rng *rand.Rand, deliver func([]byte)) *line {
	l := &line{link: link, rng: rng, deliver: deliver, start: time.Now()}
	l.timer = time.AfterFunc(time.Hour, l.flush)
	l.timer.Stop()
	return l
}

// send takes a packet, which the caller may use again afterwards.
func (l *line) send(p []byte) {
	e := l.link.Effect()
	l.mu.Lock()
	defer l.mu.Unlock()
	switch {
	case l.shut:
		return
	case e.Cut || chance(l.rng, e.Loss):
		l.link.dropped.Add(1)
		return
	}
	l.sendOne(e, p)
	if chance(l.rng, e.Duplicate) {
		l.link.duplicated.Add(1)
		l.sendOne(e, p)
	}
}

func chance(rng *rand.Rand, p float64) bool { return p > 0 && rng.Float64() < p }

func (l *line) sendOne(e Effect, p []byte) {
	now := time.Now()
	due := l.due(e, now, len(p))
	switch {
	case !due.After(now) && (l.queue.Len() == 0 || e.Reorder > 0):
		l.pass(p)
		return
	case l.queue.Len() >= maxQueue:
		l.link.dropped.Add(1)
		return
	}
	l.link.delayed.Add(1)
	at := due.Sub(l.start)
	if !l.queue.Due(at) { // This packet arrives before all others.
		l.timer.Reset(due.Sub(now))
	}
	l.queue.Push(at, append([]byte(nil), p...))
}

// due returns when a packet of a size arrives.
func (l *line) due(e Effect, now time.Time, size int) time.Time {
	due := now.Add(e.Delay)
	if e.Jitter > 0 {
		due = due.Add(time.Duration(l.rng.Int64N(int64(e.Jitter))))
	}
	if chance(l.rng, e.Reorder) {
		due = due.Add(e.Behind)
	}
	if e.BytesPerSecond > 0 {
		if l.free.Before(now) {
			l.free = now
		}
		l.free = l.free.Add(transmission(size, e.BytesPerSecond))
		due = due.Add(l.free.Sub(now))
	}
	return due
}

// transmission is how long bytes take at a capacity.
func transmission(size int, bytesPerSecond int64) time.Duration {
	return time.Duration(float64(size) / float64(bytesPerSecond) * float64(time.Second))
}

func (l *line) pass(p []byte) {
	l.link.passed.Add(1)
	l.deliver(p)
}

// flush delivers what is due. What is in flight when a link is cut is lost.
func (l *line) flush() {
	l.mu.Lock()
	defer l.mu.Unlock()
	for l.queue.Len() > 0 && !l.shut {
		at, p := l.queue.Peek()
		if wait := at - time.Since(l.start); wait > 0 {
			l.timer.Reset(wait)
			return
		}
		l.queue.Pop()
		if l.link.Effect().Cut {
			l.link.dropped.Add(1)
			continue
		}
		l.pass(p)
	}
}

// close forgets what is in flight. Nothing is delivered once it returns.
func (l *line) close() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.shut = true
	l.queue.Clear()
	l.timer.Stop()
}
