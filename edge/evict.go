package edge

import (
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/internal/bound"
)

// The number of keys is bounded, but a key that was granted credits must be kept until its window
// has ended at the cluster. Grants are cumulative totals, so an edge that forgot the key would
// receive the same grant again and spend it twice. The local clock cannot show that the window has
// ended, because a step of the cluster clock may extend the window. The rules are therefore:
//
//   - A key that was granted no credits is evicted when a new key needs its place.
//   - When such keys fill half of the table, the edge sends lease requests for idle keys whose
//     window appears to have ended. If the response is for a later window, the key has no credits
//     in that window and can be evicted.
//   - If no key can be evicted, the new key stays outside of the table. Its requests are strict checks.
const (
	// staleProbeInterval is the shortest time between two runs of probeStaleKeys.
	staleProbeInterval = clock.NanosPerMilli * 1000
	// evictScan is the largest number of hash table slots that one insertion scans for a key to
	// evict in its own limiter, and again in all other limiters together.
	evictScan = 512
)

// addKey returns the key of l with the given name, and adds it if necessary. If the edge has
// Config.MaxKeys keys and a bounded scan finds none to evict, the result is in stateEvicted.
func (e *Edge) addKey(l *Limiter, name string) *Key {
	if k := l.keys.find(name); k != nil {
		return k
	}
	e.tablesMu.Lock()
	defer e.tablesMu.Unlock()
	if k := l.keys.find(name); k != nil {
		return k
	}
	k := &Key{edge: e, limiter: l, name: name, coldState: &coldState{}}
	if l.err != nil || !e.makeRoom(l) {
		e.tooManyKeys++
		k.state.Store(stateEvicted)
		e.queue.signal() // Wake the loop, so that probeStaleKeys can make keys evictable.
		return k
	}
	l.keys.add(k)
	e.keyCount++
	return k
}

// setPinned records whether k has been granted credits in its window, so that it cannot be evicted. e.mu
// must be held.
func (e *Edge) setPinned(k *Key, pinned bool) {
	if pinned && !k.pinned {
		e.pinnedKeys++
	} else if k.pinned && !pinned {
		e.pinnedKeys--
	}
	k.pinned = pinned
}

// makeRoom reports whether l may add a key, and evicts one if that is necessary.
func (e *Edge) makeRoom(l *Limiter) bool {
	free := e.cfg.MaxKeys - e.keyCount
	if e.cfg.divideKeys && l.keys.live > 0 && bound.Room(l.keys.live, free) == 0 {
		budget := evictScan
		return e.evictFrom(l, &budget)
	}
	return free > 0 || e.evict(l)
}

// evict removes one key that is in stateClean, and reports whether it found one. It prefers a key
// of l, so that a flood of keys under one policy does not push out the keys of other policies.
func (e *Edge) evict(l *Limiter) bool {
	budget := evictScan
	if e.evictFrom(l, &budget) {
		return true
	}
	budget = evictScan
	for _, other := range e.limiters {
		if other != l && e.evictFrom(other, &budget) {
			return true
		}
	}
	return false
}

// evictFrom scans up to *budget slots of l's hash table for a key to evict, starting where the
// previous scan stopped. It subtracts the scanned slots from *budget, and reports whether it
// evicted a key.
func (e *Edge) evictFrom(l *Limiter, budget *int) bool {
	slots := *l.keys.slots.Load()
	for n := min(*budget, len(slots)); n > 0; n-- {
		*budget--
		l.evictCursor = (l.evictCursor + 1) % len(slots)
		k := slots[l.evictCursor].Load()
		if k == nil || k == tombstone || !k.state.CompareAndSwap(stateClean, stateEvicted) {
			continue
		}
		l.keys.remove(k)
		e.keyCount--
		e.evicted++
		return true
	}
	return false
}

// probeStaleKeys queues lease requests for idle keys whose window appears to have ended, so that
// the responses make them evictable. It acts only while pinned keys fill half of the table, and at most
// once per staleProbeInterval. It queues at most as many keys as fit into one exchange. e.mu must be held.
func (e *Edge) probeStaleKeys(now clock.Nanos) {
	if 2*e.pinnedKeys < e.cfg.MaxKeys || now < e.staleProbeAt {
		return
	}
	e.tablesMu.Lock()
	defer e.tablesMu.Unlock()
	e.staleProbeAt = now + staleProbeInterval
	capacity := maxLeaseRequests - len(e.pending)
	for _, l := range e.limiters {
		l.keys.each(func(k *Key) bool {
			if capacity <= 0 {
				return false
			}
			isStale := k.isAtRest() && k.windowEndAt <= now && !k.heapHandle.Queued()
			if isStale && !k.isBackingOff(now) {
				k.queueReport()
				capacity--
			}
			return true
		})
	}
}
