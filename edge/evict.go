package edge

import (
	"fmt"

	"github.com/tkcoord/tkcoord/clock"
)

// The table of keys is bounded. But a key that spent something must be kept
// until its window is over at the cluster: if it was forgotten, the edge would
// be told the same grant again and spend it twice. The local clock does not
// tell when the window is over, since a step of the cluster clock may stretch
// it. So:
//
//   - a key that holds nothing and has spent nothing is forgotten when its
//     place is needed;
//   - when three quarters of the table are full, the edge asks about idle keys
//     whose window seems to be over. If the answer is about a later window, the
//     key holds nothing and has spent nothing in that;
//   - otherwise the new key is refused.
const (
	crowdedNum, crowdedDen = 3, 4
	staleProbeInterval     = clock.NanosPerMilli * 1000
	evictScan              = 512 // slots that one insertion looks at, and as many again of other limiters
)

// addKey returns the key of that name, adding it if there is room.
func (e *Edge) addKey(l *Limiter, name string) (*Key, error) {
	e.tablesMu.Lock()
	defer e.tablesMu.Unlock()
	if k := l.keys.find(name); k != nil {
		return k, nil
	}
	if e.keyCount >= e.cfg.MaxKeys && !e.evict(l) {
		e.tooManyKeys++
		e.queue.signal() // so that the loop makes room
		return nil, fmt.Errorf("%d keys are in use: %w", e.cfg.MaxKeys, ErrTooManyKeys)
	}
	k := &Key{edge: e, limiter: l, name: name, coldState: &coldState{}}
	k.setRefillMarks(-1, -1)
	l.keys.add(k)
	e.keyCount++
	return k, nil
}

// evict forgets a key that holds nothing and has spent nothing. It prefers one
// of l, so that many invented keys under one policy do not push out the keys of
// others.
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

// evictFrom continues in the slots of a limiter where the last call ended.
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

// probeStaleKeys asks about idle keys whose window seems to be over while the table is
// crowded, at most once per second and as many as one exchange takes. Call it
// with mu held.
func (e *Edge) probeStaleKeys(now clock.Nanos) {
	e.tablesMu.Lock()
	defer e.tablesMu.Unlock()
	if e.keyCount*crowdedDen < e.cfg.MaxKeys*crowdedNum || now < e.staleProbeAt {
		return
	}
	e.staleProbeAt = now + staleProbeInterval
	room := maxLeaseRequests - len(e.pending)
	for _, l := range e.limiters {
		if int64(now) < l.unknownUntil.Load() {
			continue
		}
		l.keys.each(func(k *Key) bool {
			if room <= 0 {
				return false
			}
			if k.isAtRest() && k.windowEndAt <= now && !k.heapHandle.Queued() {
				e.queueReport(k, true)
				room--
			}
			return true
		})
	}
}
