package cli

import (
	"cmp"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/tkcoord/tkcoord/escrow"
)

// A tally counts every admission by window, independently of the counters of
// edges and cluster, to check that no limit is exceeded.
type tally struct {
	admitted, denied, deniedUnavailable atomic.Int64 // lost: denied for lack of a coordinator
	limit                               int64

	mu           sync.Mutex // guards the rest
	byKey        map[keyWindow]int64
	newest       escrow.Window
	fullWindows  int64 // windows of a key that were admitted to the limit
	maxOvershoot int64 // largest admitted − limit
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
		t.dropBefore(t.newest.Start) // NB: the window before may still be spent from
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

// dropBefore drops the windows that began before start. mu is held.
func (t *tally) dropBefore(start escrow.Millis) {
	for at := range t.byKey {
		if at.start < start {
			delete(t.byKey, at)
		}
	}
}

// overshoot returns the worst Δ so far, 0 while no window was exceeded, and how many
// windows were admitted to the limit.
func (t *tally) overshoot() (worst, full int64) {
	t.mu.Lock()
	defer t.mu.Unlock()
	return max(0, t.maxOvershoot), t.fullWindows
}

// A keyUsage is what was admitted of one key in the newest window.
type keyUsage struct {
	key      string
	admitted int64
}

// topKeys returns the keys with the most admissions in the newest window.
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
