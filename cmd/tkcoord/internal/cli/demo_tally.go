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
	admitted, denied, lost atomic.Int64 // lost: denied for lack of a coordinator
	limit                  int64

	mu     sync.Mutex // guards the rest
	byKey  map[tallied]int64
	newest escrow.Window
	full   int64 // windows of a key that were admitted to the limit
	worst  int64 // largest admitted − limit
}

type tallied struct {
	key   string
	start escrow.Millis
}

func (t *tally) start(limit int64) {
	t.limit, t.byKey, t.worst = limit, make(map[tallied]int64), -limit
}

func (t *tally) admit(key string, n int64, w escrow.Window) {
	t.admitted.Add(n)
	t.mu.Lock()
	defer t.mu.Unlock()
	if w.Start > t.newest.Start {
		t.forget(t.newest.Start) // NB: the window before may still be spent from
		t.newest = w
	}
	at := tallied{key, w.Start}
	before := t.byKey[at]
	t.byKey[at] = before + n
	if before < t.limit && before+n >= t.limit {
		t.full++
	}
	t.worst = max(t.worst, before+n-t.limit)
}

// forget drops the windows that began before start. mu is held.
func (t *tally) forget(start escrow.Millis) {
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
	return max(0, t.worst), t.full
}

// A filling is what was admitted of one key in the newest window.
type filling struct {
	key      string
	admitted int64
}

// fillings returns the keys with the most admissions in the newest window.
func (t *tally) fillings(most int) (escrow.Window, []filling) {
	t.mu.Lock()
	w := t.newest
	var all []filling
	for at, n := range t.byKey {
		if at.start == w.Start {
			all = append(all, filling{at.key, n})
		}
	}
	t.mu.Unlock()
	slices.SortFunc(all, func(a, b filling) int {
		return cmp.Or(cmp.Compare(b.admitted, a.admitted), cmp.Compare(len(a.key), len(b.key)), cmp.Compare(a.key, b.key))
	})
	return w, all[:min(most, len(all))]
}
