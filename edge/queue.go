package edge

import (
	"slices"
	"sync/atomic"
)

// A queue passes keys to the goroutine that talks to the coordinator. A key is
// in it at most once: only the caller that changes its state to queued adds it.
type queue struct {
	top    atomic.Pointer[Key]
	wake   chan struct{} // holds one signal
	urgent atomic.Bool   // somebody waits for a key in it
}

// flushNow makes the loop ask at once. Call it after the key was queued.
func (q *queue) flushNow() {
	if !q.urgent.Load() && !q.urgent.Swap(true) {
		q.signal()
	}
}

// add puts a key into the queue and leaves the loop asleep.
func (q *queue) add(k *Key) {
	for {
		top := q.top.Load()
		k.next = top
		if q.top.CompareAndSwap(top, k) {
			return
		}
	}
}

// signal wakes the loop. A signal that is already there serves this one too.
func (q *queue) signal() {
	select {
	case q.wake <- struct{}{}:
	default:
	}
}

// drain appends what was pushed, oldest first.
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

// drainQueue takes over the keys that were queued: those that ask, and those that ride.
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
		e.pending = append(e.pending, k) // it could not wait
		return true
	})
}
