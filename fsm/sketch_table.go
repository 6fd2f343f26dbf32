package fsm

import (
	"encoding/binary"
	"fmt"
	"maps"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// sketchTable describes the table of the pages of all sketches.
var sketchTable = tableSpec[sketchPage]{
	name: "sketch page", record: recordSketchPage, shards: budgetShards, clone: func(x *sketchPage) { x.cells = new(*x.cells) },
	table:       func(s *state) **cow.Table[sketchPage] { return &s.sketches.pages },
	append:      appendSketchPage,
	read:        func(_ *loader, r *reader) ([]byte, *sketchPage) { return r.sketchPage() },
	validate:    checkSketchPage,
	size:        (*sketchPage).size,
	attribution: func(*sketchPage) attribution { return attribution{part: partSketches} },
	expiresAt:   func(_ *Machine, x *sketchPage) clock.Millis { return x.expiresAt },
	onRemove:    func(m *Machine, x *sketchPage) { m.sketches.countPage(x, -1) },
	onClockStep: (*sketchPage).extendLeasedWindows,
	hooks: hooks{
		rebuild: func(m *Machine) { m.sketches.recountPages() },
		check:   func(m *Machine) error { return m.sketches.checkCounts() },
	},
}

func appendSketchPage(b []byte, key string, x *sketchPage) []byte {
	b = appendBool(appendString(b, key), x.leased)
	for row := range x.cells {
		for _, c := range &x.cells[row] {
			b = c.Append(b)
		}
	}
	return b
}

// sketchPage decodes what appendSketchPage encodes, and returns the page's table key and its value.
func (r *reader) sketchPage() ([]byte, *sketchPage) {
	key := r.bytes(maxSketchKeyLen)
	n := len(key) - pageAddressLen
	if n < 4 || key[n] > maxSketchLevel || binary.BigEndian.Uint32(key[n+1:])>>key[n] != 0 {
		r.fail("a sketch page without a valid address")
		return nil, nil
	}
	x := newSketchPage(string(key[:n]), key[n])
	x.leased = r.bool()
	for i := 0; i < sketchRows*pageColumns && r.err == nil; i++ {
		c, rest, err := strategy.DecodeSummary(r.buf)
		r.buf = rest
		r.failOn(err)
		x.cells[i/pageColumns][i%pageColumns], x.expiresAt = c, max(x.expiresAt, clock.Millis(c.Expires()))
	}
	return key, x
}

// checkSketchPage returns an error if a page belongs to no policy, or if its expiry time is not that
// of its last cell.
func checkSketchPage(m *Machine, key string, x *sketchPage) error {
	if id := x.owner(); m.names[id] == "" {
		return fmt.Errorf("sketch page %q belongs to id %d, which no policy has", key, id)
	}
	var last int64
	for row := range x.cells {
		for _, c := range &x.cells[row] {
			last = max(last, c.Expires())
		}
	}
	if x.expiresAt != clock.Millis(last) {
		return fmt.Errorf("sketch page %q expires at %d, and its last cell at %d", key, x.expiresAt, last)
	}
	return nil
}

// recountPages recomputes the derived state from the pages.
func (e *sketchEngine) recountPages() {
	clear(e.sketches)
	e.reserved = 0
	for _, x := range cow.Sorted(e.pages) {
		e.countPage(x, 1)
	}
}

// checkCounts returns an error if the derived state does not match the pages.
func (e *sketchEngine) checkCounts() error {
	fresh := sketchEngine{pages: e.pages, sketches: make(map[string]*pageCounts)}
	fresh.recountPages()
	if fresh.reserved != e.reserved || !maps.EqualFunc(fresh.sketches, e.sketches, func(a, b *pageCounts) bool { return *a == *b }) {
		return fmt.Errorf("%d sketches reserve %d pages, but are counted as %d with %d, or with other pages",
			len(fresh.sketches), fresh.reserved, len(e.sketches), e.reserved)
	}
	return nil
}

// moveWindowEnds gives each cell that is live at now the window end that newEnd returns for its
// present one, and clears the other cells. The page must count in windows.
func (x *sketchPage) moveWindowEnds(now clock.Millis, newEnd func(clock.Millis) clock.Millis) {
	x.expiresAt = 0
	for row := range x.cells {
		for column, c := range &x.cells[row] {
			x.cells[row][column] = strategy.Summary{}
			if end := clock.Millis(c.Expires()); now < end {
				x.cells[row][column] = strategy.WindowSummary(c.Units(), int64(newEnd(end)))
				x.expiresAt = max(x.expiresAt, newEnd(end))
			}
		}
	}
}

// extendLeasedWindows adjusts a page when the cluster clock steps from before to now. Windows with
// Fleet leases are extended like those of budgets. For other pages the step counts as elapsed time.
func (x *sketchPage) extendLeasedWindows(before, now clock.Millis) {
	if x.leased {
		x.moveWindowEnds(before, func(end clock.Millis) clock.Millis { return clock.Stretch(end, before, now, escrow.MaxLease) })
	}
}

// recoverFrom carries the sketches across a recovery. old is the engine, and before is the cluster
// clock, in the state that is being recovered. The sketches of strategies without windows are
// dropped if the clock goes back, because their cells hold instants.
func (e *sketchEngine) recoverFrom(old *sketchEngine, before clock.Millis) {
	owners := policiesBySketchID(&e.m.state)
	for key, x := range cow.Sorted(old.pages) {
		p := owners[key[:len(key)-pageAddressLen]]
		w, hasWindows := p.recoveryWindow(e.m.now)
		if p == nil || x.expiresAt <= e.m.now {
			continue
		}
		if hasValidInstants := p.rate != nil && e.m.now >= before; !hasWindows && !hasValidInstants {
			continue
		}
		kept := *x
		kept.cells = new(*x.cells)
		if hasWindows {
			kept.moveWindowEnds(e.m.now, func(end clock.Millis) clock.Millis { return min(end, w.End) })
		}
		e.countPage(cow.Put(e.pages, []byte(key), &kept), 1)
	}
}

// policiesBySketchID maps the ID of each sketch that may exist to a policy that counts in it.
func policiesBySketchID(s *state) map[string]*policyState {
	all := make(map[string]*policyState)
	for _, p := range cow.Sorted(s.policies) {
		if !p.deleted && !p.inherited {
			all[string(p.sketchID())] = p
		}
	}
	return all
}
