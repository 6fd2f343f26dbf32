package cli

import (
	"cmp"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/tkcoord/tkcoord/escrow"
)

// A tally counts the demo's admissions by key and window, to verify that no limit is exceeded. It
// is independent of the counters of the edges and the cluster.
type tally struct {
	// deniedUnavailable counts the requests that were denied because the cluster was unavailable.
	admitted, denied, deniedUnavailable atomic.Int64
	limit                               int64

	mu     sync.Mutex // guards the fields below
	byKey  map[keyWindow]int64
	newest escrow.Window
	// fullWindows counts the pairs of key and window whose admissions reached the limit.
	fullWindows  int64
	maxOvershoot int64 // the largest value of admitted − limit
}

type keyWindow struct {
	key   string
	start escrow.Millis
}

func (t *tally) init(limit int64) {
	t.limit, t.byKey, t.maxOvershoot = limit, make(map[keyWindow]int64), -limit
}

func (t *tally) admit(key string, n int64, w escrow.Window) {
	t.admitted.Add(n)
	t.mu.Lock()
	defer t.mu.Unlock()
	if w.Start > t.newest.Start {
		// NB: edges may still admit requests in the previous window, so it is kept.
		t.dropBefore(t.newest.Start)
		t.newest = w
	}
	at := keyWindow{key, w.Start}
	before := t.byKey[at]
	t.byKey[at] = before + n
	if before < t.limit && before+n >= t.limit {
		t.fullWindows++
	}
	t.maxOvershoot = max(t.maxOvershoot, before+n-t.limit)
}

// dropBefore deletes the counts of windows that began before start. t.mu must be held.
func (t *tally) dropBefore(start escrow.Millis) {
	for at := range t.byKey {
		if at.start < start {
			delete(t.byKey, at)
		}
	}
}

// overshoot returns the largest amount by which a limit was exceeded, 0 if none was, and the number
// of times that a key reached its limit in a window.
func (t *tally) overshoot() (worst, full int64) {
	t.mu.Lock()
	defer t.mu.Unlock()
	return max(0, t.maxOvershoot), t.fullWindows
}

// A keyUsage is the number of units admitted for one key in the newest window.
type keyUsage struct {
	key      string
	admitted int64
}

// topKeys returns the newest window and up to maxKeys keys with the most admissions in it.
func (t *tally) topKeys(maxKeys int) (escrow.Window, []keyUsage) {
	t.mu.Lock()
	w := t.newest
	var all []keyUsage
	for at, n := range t.byKey {
		if at.start == w.Start {
			all = append(all, keyUsage{at.key, n})
		}
	}
	t.mu.Unlock()
	slices.SortFunc(all, func(a, b keyUsage) int {
		return cmp.Or(cmp.Compare(b.admitted, a.admitted), cmp.Compare(len(a.key), len(b.key)), cmp.Compare(a.key, b.key))
	})
	return w, all[:min(maxKeys, len(all))]
}
