package edge

import (
	"errors"
	"fmt"
	"slices"
)

// check reports a broken invariant of the edge. Call it with mu held while no
// other goroutine uses the edge.
func (e *Edge) check() error {
	var errs []error
	fail := func(format string, args ...any) { errs = append(errs, fmt.Errorf(format, args...)) }
	e.drainQueue()
	listed := make(map[*Key]int)
	for _, k := range append(slices.Clone(e.pending), e.piggybackKeys...) {
		listed[k]++
	}
	for at, k := range e.due.All() {
		if !k.heapHandle.Queued() || k.due < at {
			fail("%q is due at %d, and in the heap at %d with the handle %v", k.name, k.due, at, k.heapHandle)
		}
	}
	waits := make(map[*Key]bool)
	for _, k := range e.postponed {
		waits[k] = true
	}
	keys, pinned := 0, 0
	for _, l := range e.limiters {
		live := 0
		l.keys.each(func(k *Key) bool {
			live++
			if l.keys.find(k.name) != k {
				fail("%q is in the table but not found", k.name)
			}
			s, want := k.state.Load(), 0
			if s == stateQueued || s == statePiggyback {
				want = 1
			}
			if listed[k] != want {
				fail("%q in state %d is listed %d times", k.name, s, listed[k])
			}
			granted := k.lease.Load().Holding().Granted > 0
			if s == stateEvicted || s == stateClean && (granted || k.heapHandle.Queued()) ||
				(s == stateHeld || s == statePiggyback) && !granted {
				fail("%q in state %d, granted %v, scheduled %v", k.name, s, granted, k.heapHandle.Queued())
			}
			if (s == stateHeld || s == statePiggyback) && !k.heapHandle.Queued() && !waits[k] && e.replacedUntil.Load() == 0 &&
				!l.batch.Load().keepsIdleCredits() &&
				k.lease.Load().Left() > 0 && e.now() < min(k.windowEndAt, k.lease.Load().Deadline()) {
				fail("%q holds %d and will not be looked at", k.name, k.lease.Load().Left())
			}
			if k.pinned {
				pinned++
			}
			return true
		})
		if live != l.keys.live {
			fail("table has %d keys, counts %d", live, l.keys.live)
		}
		keys += live
	}
	if keys != e.keyCount || keys > e.cfg.MaxKeys {
		fail("%d keys, counted %d, at most %d", keys, e.keyCount, e.cfg.MaxKeys)
	}
	if pinned != e.pinnedKeys {
		fail("%d keys are pinned, counted %d", pinned, e.pinnedKeys)
	}
	return errors.Join(errs...)
}
