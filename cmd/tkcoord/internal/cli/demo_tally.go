package cli

import (
	"maps"
	"sync"

	"github.com/tkcoord/tkcoord/escrow"
)

// A tally counts the results of a demo's requests as their callers see them. It reads no counter of an edge or of the
// cluster. The zero value is ready for use, and is safe for concurrent use.
type tally struct {
	mu sync.Mutex // guards the fields below
	// windows has the counts of recent windows, by the end of the window. An admitted check counts in the window that
	// has paid for it, and every other result in the window that contains the wall clock's time.
	windows  map[escrow.Millis]map[tallyRow]tallyCounts
	inFlight int64
	// highest has the highest tallyCounts.used of each policy in any window.
	highest map[string]int64
}

// A tallyRow names the requests of a policy that belong to one region or tenant, or all of its requests if part is empty.
type tallyRow struct{ policy, part string }

// tallyCounts are the counts of one row in one window.
type tallyCounts struct {
	// used is what the limit bounds: the admitted requests, or the most requests that were in flight at once.
	used int64
	// local counts the admitted requests that did not wait for the cluster, and unavailable the requests that got no decision.
	admitted, local, denied, unavailable int64
}

// admit counts an admitted check in the window that ends at end.
func (t *tally) admit(row tallyRow, end escrow.Millis, isLocal bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.update(row, end, func(c *tallyCounts) {
		c.addAdmission(isLocal)
		c.used++
	})
}

// beginWork counts an admitted request under the concurrency limit, which is in flight until the call of endWork.
func (t *tally) beginWork(row tallyRow, end escrow.Millis, isLocal bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.inFlight++
	t.update(row, end, func(c *tallyCounts) {
		c.addAdmission(isLocal)
		c.used = max(c.used, t.inFlight)
	})
}

func (t *tally) endWork() {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.inFlight--
}

func (c *tallyCounts) addAdmission(isLocal bool) {
	c.admitted++
	if isLocal {
		c.local++
	}
}

// refuse counts a request that was denied, or that got no decision.
func (t *tally) refuse(row tallyRow, end escrow.Millis, isDenied bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.update(row, end, func(c *tallyCounts) {
		if isDenied {
			c.denied++
		} else {
			c.unavailable++
		}
	})
}

// update applies change to the counts of row, and to those of its whole policy. t.mu must be held.
func (t *tally) update(row tallyRow, end escrow.Millis, change func(*tallyCounts)) {
	if t.windows == nil {
		t.windows, t.highest = map[escrow.Millis]map[tallyRow]tallyCounts{}, map[string]int64{}
	}
	if t.windows[end] == nil {
		const keptFor = 60_000 // ms, which is much longer than any request waits
		maps.DeleteFunc(t.windows, func(older escrow.Millis, _ map[tallyRow]tallyCounts) bool { return older < end-keptFor })
		t.windows[end] = map[tallyRow]tallyCounts{}
	}
	apply := func(row tallyRow) {
		c := t.windows[end][row]
		change(&c)
		t.windows[end][row], t.highest[row.policy] = c, max(t.highest[row.policy], c.used)
	}
	apply(tallyRow{policy: row.policy})
	if row.part != "" {
		apply(row)
	}
}

// countsIn returns the counts of the window that ends at end.
func (t *tally) countsIn(end escrow.Millis) map[tallyRow]tallyCounts {
	t.mu.Lock()
	defer t.mu.Unlock()
	return maps.Clone(t.windows[end])
}

// highestUsage returns the most that a policy has admitted in one window, or has had in flight.
func (t *tally) highestUsage(policy string) int64 {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.highest[policy]
}
