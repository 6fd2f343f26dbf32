package edge

import (
	"slices"
	"sync/atomic"
)

// A queue passes keys from callers to the exchange loop without locking. A key is in the queue at
// most once, because only the caller that moves the key out of stateClean or stateHeld adds it.
type queue struct {
	// top is the most recently added key. The keys form a stack, linked by Key.next.
	top atomic.Pointer[Key]
	// wake wakes the loop. It buffers one signal.
	wake chan struct{}
	// urgent is true if the next exchange must not be delayed, for example because a caller needs a
	// queued key's credits now.
	urgent atomic.Bool
}

// flushNow makes the loop send the next exchange without delay. Call it after queuing the key.
func (q *queue) flushNow() {
	if !q.urgent.Load() && !q.urgent.Swap(true) {
		q.signal()
	}
}

// add pushes k onto the queue without waking the loop.
func (q *queue) add(k *Key) {
	for {
		top := q.top.Load()
		k.next = top
		if q.top.CompareAndSwap(top, k) {
			return
		}
	}
}

// signal wakes the loop. It does nothing if a signal is already pending.
func (q *queue) signal() {
	select {
	case q.wake <- struct{}{}:
	default:
	}
}

// drain empties the queue, and appends its keys to the slice to, oldest first.
func (q *queue) drain(to []*Key) []*Key {
	from := len(to)
	for k := q.top.Swap(nil); k != nil; {
		below := k.next
		k.next = nil
		to = append(to, k)
		k = below
	}
	for i, j := from, len(to)-1; i < j; i, j = i+1, j-1 {
		to[i], to[j] = to[j], to[i]
	}
	return to
}

// drainQueue moves the keys from e.queue to e.pending or, if they only piggyback, to
// e.piggybackKeys. e.mu must be held.
func (e *Edge) drainQueue() {
	n := len(e.pending)
	all := e.queue.drain(e.pending)
	e.pending = all[:n]
	for _, k := range all[n:] {
		if k.state.Load() == statePiggyback {
			e.piggybackKeys = append(e.piggybackKeys, k)
		} else {
			e.pending = append(e.pending, k)
		}
	}
	e.piggybackKeys = slices.DeleteFunc(e.piggybackKeys, func(k *Key) bool {
		if k.state.Load() == statePiggyback {
			return false
		}
		// The key has been enqueued since it began to piggyback, so it now needs an exchange.
		e.pending = append(e.pending, k)
		return true
	})
}
