package cli

import (
	"cmp"
	"errors"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/escrow"
)

// A tally counts the demo's admissions by key and window, to verify that no limit is exceeded. It
// is independent of the counters of the edges and the cluster.
type tally struct {
	// deniedUnavailable counts the requests that were denied because the cluster was unavailable.
	admitted, denied, deniedUnavailable atomic.Int64
	limit                               int64

	mu    sync.Mutex // guards the fields below
	byKey map[keyWindow]int64
	// newest is the end of the newest window, on the cluster clock.
	newest escrow.Millis
	// fullWindows counts the pairs of key and window whose admissions reached the limit.
	fullWindows  int64
	maxOvershoot int64 // the largest value of admitted − limit
}

// A keyWindow identifies a window by its end, because a decision does not say when its window began.
type keyWindow struct {
	key string
	end escrow.Millis
}

func (t *tally) init(limit int64) {
	t.limit, t.byKey, t.maxOvershoot = limit, make(map[keyWindow]int64), -limit
}

// admitLeased is the edge.Config.OnAdmit of the demo's edges.
func (t *tally) admitLeased(_, key string, n int64, w escrow.Window, _ clock.Nanos) {
	t.admit(key, n, w.End)
}

// admitStrict counts the decision on a request of cost 1 if the cluster has admitted that request. A fallback admits requests in
// addition to the limit, and has windows of its own.
func (t *tally) admitStrict(key string, d *edge.Decision) {
	switch {
	case d.Allowed && d.Fallback:
		t.admitted.Add(1)
	case d.Allowed && d.Source == edge.FromExchange:
		t.admit(key, 1, escrow.Millis(d.ResetAt.UnixMilli()))
	}
}

// countDecision counts the result of a check of cost 1, unless admitLeased has done so.
func (t *tally) countDecision(key string, d *edge.Decision, err error) {
	if d.Allowed {
		t.admitStrict(key, d)
		return
	}
	t.denied.Add(1)
	if errors.Is(err, edge.ErrUnavailable) {
		t.deniedUnavailable.Add(1)
	}
}

// admit counts n units in the window that ends at end.
func (t *tally) admit(key string, n int64, end escrow.Millis) {
	t.admitted.Add(n)
	t.mu.Lock()
	defer t.mu.Unlock()
	if end > t.newest {
		// NB: edges may still admit requests in the previous window, so it is kept.
		t.dropBefore(t.newest)
		t.newest = end
	}
	at := keyWindow{key, end}
	before := t.byKey[at]
	t.byKey[at] = before + n
	if before < t.limit && before+n >= t.limit {
		t.fullWindows++
	}
	t.maxOvershoot = max(t.maxOvershoot, before+n-t.limit)
}

// dropBefore deletes the counts of windows that ended before end. t.mu must be held.
func (t *tally) dropBefore(end escrow.Millis) {
	for at := range t.byKey {
		if at.end < end {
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

// topKeys returns up to maxKeys keys with the most admissions in the newest window.
func (t *tally) topKeys(maxKeys int) []keyUsage {
	t.mu.Lock()
	var all []keyUsage
	for at, n := range t.byKey {
		if at.end == t.newest {
			all = append(all, keyUsage{at.key, n})
		}
	}
	t.mu.Unlock()
	slices.SortFunc(all, func(a, b keyUsage) int {
		return cmp.Or(cmp.Compare(b.admitted, a.admitted), cmp.Compare(len(a.key), len(b.key)), cmp.Compare(a.key, b.key))
	})
	return all[:min(maxKeys, len(all))]
}
