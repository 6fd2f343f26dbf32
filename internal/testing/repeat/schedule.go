package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"os"
	"runtime"
	"slices"
	"strings"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"
)

// concurrentSuites is the number of suites that run at once, as under `go test` on two processors.
const concurrentSuites = 2

// repeatSuites runs each suite up to the given number of times, until the deadline of ctx. It continues
// after a failure, because the frequency of a failure helps to find its cause.
func repeatSuites(ctx context.Context, root string, suites []*suite, runs int, out io.Writer) error {
	programs, err := os.MkdirTemp("", "repeat")
	if err != nil {
		return err
	}
	defer os.RemoveAll(programs)
	s := &schedule{maxRuns: runs, out: out}
	s.deadline, _ = ctx.Deadline()
	for _, suite := range suites {
		fmt.Fprintln(out, "compiling", suite.title())
		err := suite.compile(ctx, root, programs)
		if ctx.Err() != nil {
			return errTooLittleTime
		}
		if err != nil {
			return err
		}
		s.records = append(s.records, &record{suite: suite, failuresByTest: make(map[string]int)})
	}
	fmt.Fprintf(out, "repeating the tests up to %d times, for at most %v\n", runs, time.Until(s.deadline).Round(time.Second))

	defer keepProcessorsBusy()()
	var workers errgroup.Group
	for range concurrentSuites {
		workers.Go(func() error { return s.runSuites(ctx, root) })
	}
	return errors.Join(workers.Wait(), s.writeSummary())
}

// keepProcessorsBusy starts one spinning thread for each processor. The result stops them.
func keepProcessorsBusy() (stop func()) {
	processors := runtime.GOMAXPROCS(0)
	runtime.GOMAXPROCS(processors + 1) // The program's other goroutines must not wait for the spinning ones.
	ctx, cancel := context.WithCancel(context.Background())
	var spinners sync.WaitGroup
	for range processors {
		spinners.Go(func() {
			for ctx.Err() == nil {
			}
		})
	}
	return func() {
		cancel()
		spinners.Wait()
		runtime.GOMAXPROCS(processors)
	}
}

// A schedule divides the time among suites. Its methods are safe for concurrent use.
type schedule struct {
	maxRuns  int
	deadline time.Time

	mu      sync.Mutex // guards out and the fields of the records
	out     io.Writer
	records []*record
}

// A record has the results of a suite's runs.
type record struct {
	suite *suite
	// started counts all runs, completed those that were not cut short, and failed those that have failed.
	started, completed, failed int
	// running is the number of runs in progress, and spent is the total duration of the completed ones.
	running int
	spent   time.Duration
	// longestCutShort is the duration of the longest run that the deadline has stopped, or 0.
	longestCutShort time.Duration
	failuresByTest  map[string]int
	skipped         []string
}

// runSuites runs one suite after another, until no further run is due.
func (s *schedule) runSuites(ctx context.Context, root string) error {
	for ctx.Err() == nil {
		r := s.startRun(time.Now())
		if r == nil {
			break
		}
		begin := time.Now()
		result, err := r.suite.runOnce(ctx, root, s.timeoutOf(r))
		if err != nil {
			return err
		}
		s.finishRun(r, result, time.Since(begin))
	}
	return nil
}

// startRun returns the record of the suite that should run next, or nil. That is the suite which has had
// the least time, so all suites run once before any runs twice, and a slow suite takes no runs from a quick one.
func (s *schedule) startRun(now time.Time) (next *record) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, r := range s.records {
		isDue := r.started < s.maxRuns && now.Add(r.meanDuration()).Before(s.deadline)
		if isDue && (next == nil || r.precedes(next)) {
			next = r
		}
	}
	if next != nil {
		next.started++
		next.running++
	}
	return next
}

// precedes reports whether r should run before other. A suite runs beside itself only if no other is due.
func (r *record) precedes(other *record) bool {
	if r.running != other.running {
		return r.running < other.running
	}
	return r.spent < other.spent
}

// meanDuration returns the mean duration of the completed runs, or 0 if there are none.
func (r *record) meanDuration() time.Duration { return r.spent / time.Duration(max(1, r.completed)) }

// timeoutOf returns the duration after which a run of r counts as hanging. The first run gets the default
// of `go test`, or three quarters of the remaining time if that is longer, because the load makes a suite
// about four times as slow. Later runs get twice the mean duration and two minutes.
func (s *schedule) timeoutOf(r *record) time.Duration {
	s.mu.Lock()
	defer s.mu.Unlock()
	if r.completed == 0 {
		return max(10*time.Minute, time.Until(s.deadline)*3/4)
	}
	return 2*time.Minute + 2*r.meanDuration()
}

// finishRun records the result of a run that startRun has returned, and prints its failure.
func (s *schedule) finishRun(r *record, result result, duration time.Duration) {
	s.mu.Lock()
	defer s.mu.Unlock()
	r.running--
	if result.isCutShort {
		r.longestCutShort = max(r.longestCutShort, duration)
		return
	}
	r.completed++
	r.spent += duration
	r.skipped = result.skipped
	if result.failure == "" {
		return
	}
	r.failed++
	for _, test := range result.failed {
		r.failuresByTest[test]++
	}
	fmt.Fprintf(s.out, "\nRun %d of %s has failed:\n%s", r.completed, r.suite.title(), result.failure)
}

// writeSummary prints the results of all suites. It returns an error if a run has failed, or if a suite has not run.
func (s *schedule) writeSummary() (err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	fmt.Fprintln(s.out)
	var failed, unfinished int
	for _, r := range s.records {
		mean := r.meanDuration().Round(100 * time.Millisecond)
		switch {
		case r.completed == 0:
			unfinished++
			fmt.Fprintf(s.out, "FAIL %s: no run has ended\n", r.suite.title())
		case r.failed > 0:
			failed += r.failed
			fmt.Fprintf(s.out, "FAIL %s: %d of %d runs failed\n", r.suite.title(), r.failed, r.completed)
		case r.longestCutShort > time.Minute+2*r.meanDuration():
			failed++
			fmt.Fprintf(s.out, "FAIL %s: a run has not ended, although %d others took %v\n", r.suite.title(), r.completed, mean)
		default:
			fmt.Fprintf(s.out, "ok   %s: %d runs of %v\n", r.suite.title(), r.completed, mean)
		}
		for _, test := range slices.Sorted(maps.Keys(r.failuresByTest)) {
			fmt.Fprintf(s.out, "     %s failed in %d runs\n", test, r.failuresByTest[test])
		}
		if r.longestCutShort > 0 {
			fmt.Fprintf(s.out, "     a further run was stopped after %v\n", r.longestCutShort.Round(time.Second))
		}
		if len(r.skipped) > 0 {
			fmt.Fprintf(s.out, "     skipped: %s\n", strings.Join(r.skipped, ", "))
		}
	}
	if failed > 0 {
		err = fmt.Errorf("%d of the runs failed", failed)
	}
	if unfinished > 0 {
		err = errors.Join(err, errTooLittleTime)
	}
	return err
}
