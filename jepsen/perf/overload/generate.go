package overload

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"
)

// callTimeout is the deadline of every call, as docs/operators/operations.md recommends it.
const callTimeout = 2 * time.Second

// An outcome says how a call ended. Besides these constants, there is one for each unexpected error.
type outcome string

const (
	allowed         outcome = "allowed"
	denied          outcome = "denied"
	shed            outcome = "shed"
	shedWithoutHint outcome = "shed without a retry hint"
	timedOut        outcome = "timed out"
	// undecided means that the node's fail mode or the SDK's fail policy produced the response.
	undecided outcome = "undecided"
)

// A callFunc makes the call with the number n.
type callFunc func(ctx context.Context, n int) outcome

// A tally counts the calls of one load. Its fields may be read once the load has ended.
type tally struct {
	begin    time.Time
	duration time.Duration

	mu       sync.Mutex // guards the fields below
	outcomes map[outcome]int
	calls    int
	// punctual counts the calls that began at most maxLateness after they were due.
	punctual int
	// steady counts the decisions that arrived after the first quarter of the load and before its
	// end. It omits the backlog, which would make a short overload look as if it had been carried.
	steady int
	// slowest is the longest time that a decided call took.
	slowest time.Duration
	// firstMiss and lastMiss are when the first and the last call that was not decided were due.
	firstMiss, lastMiss time.Duration
}

// maxLateness is how long after its due time a call still counts as offered.
const maxLateness = time.Second

func newTally(d time.Duration) *tally {
	return &tally{begin: time.Now(), duration: d, outcomes: map[outcome]int{}, firstMiss: d}
}

// run makes and counts a call that was due at the given time since the start of the load.
func (t *tally) run(ctx context.Context, call callFunc, n int, due time.Duration) {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	lateness := time.Since(t.begin) - due
	o := call(ctx, n)
	ended := time.Since(t.begin)

	t.mu.Lock()
	defer t.mu.Unlock()
	t.calls++
	t.outcomes[o]++
	if lateness <= maxLateness {
		t.punctual++
	}
	if o != allowed && o != denied {
		t.firstMiss, t.lastMiss = min(t.firstMiss, due), max(t.lastMiss, due)
		return
	}
	t.slowest = max(t.slowest, ended-due)
	if ended >= t.duration/4 && ended < t.duration {
		t.steady++
	}
}

// openLoop starts rate calls per second for the duration d, whether or not earlier calls have
// ended, as independent users do. It returns when all calls have ended.
func openLoop(ctx context.Context, rate float64, d time.Duration, call callFunc) *tally {
	t := newTally(d)
	var wg sync.WaitGroup
	for n := 0; n < int(rate*d.Seconds()) && ctx.Err() == nil; n++ {
		due := time.Duration(float64(n) / rate * float64(time.Second))
		if early := due - time.Since(t.begin); early > 0 {
			sleep(ctx, max(early, 2*time.Millisecond)) // A timer for each call would cost as much as the call.
		}
		wg.Go(func() { t.run(ctx, call, n, due) })
	}
	wg.Wait()
	return t
}

// closedLoop keeps one call of each caller in flight for the duration d. It returns when all calls
// have ended.
func closedLoop(ctx context.Context, callers int, d time.Duration, call callFunc) *tally {
	t := newTally(d)
	var wg sync.WaitGroup
	for caller := range callers {
		wg.Go(func() {
			for n := caller; time.Since(t.begin) < d && ctx.Err() == nil; n += callers {
				t.run(ctx, call, n, time.Since(t.begin))
			}
		})
	}
	wg.Wait()
	return t
}

// offeredRate returns the number of calls per second that began on time.
func (t *tally) offeredRate() float64 { return float64(t.punctual) / t.duration.Seconds() }

// decisionRate returns the number of decided calls per second while the load was steady.
func (t *tally) decisionRate() float64 { return float64(t.steady) / (0.75 * t.duration.Seconds()) }

// decidedPart returns the part of all calls that were decided, from 0 to 1.
func (t *tally) decidedPart() float64 {
	return float64(t.outcomes[allowed]+t.outcomes[denied]) / float64(max(1, t.calls))
}

// String lists the outcomes with their counts.
func (t *tally) String() string {
	var parts []string
	for _, o := range slices.Sorted(maps.Keys(t.outcomes)) {
		parts = append(parts, fmt.Sprintf("%d %s", t.outcomes[o], o))
	}
	return strings.Join(parts, ", ")
}

// details is like String, and adds the slowest decision and when calls were not decided.
func (t *tally) details() string {
	text := fmt.Sprintf("%v; the slowest decision took %.2fs", t, t.slowest.Seconds())
	if t.decidedPart() < 1 {
		text += fmt.Sprintf("; misses from %.1fs to %.1fs", t.firstMiss.Seconds(), t.lastMiss.Seconds())
	}
	return text
}
