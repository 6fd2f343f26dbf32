package fsm

import (
	"crypto/sha256"
	"encoding/binary"
	"math/bits"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// sketchEngine keeps the count-min sketches (Cormode and Muthukrishnan, 2005) in which policies
// count the keys for which they have no room. The other engines decide such a key as if it had a
// record with the sketch's estimate, and then store the result here instead of in a record.
//
// A sketch is divided into pages. A keyed hash maps each key to one page, and to one cell in each row
// of that page. A page is allocated when a key is first counted in it, and the sweep removes it when
// all of its cells have expired. A sketch exists only while it has pages.
//
// The number of pages among which keys are distributed is 2^level. The level changes with the
// policy's maxKeys and with the free memory, so a sketch may have pages of several levels. New usage
// goes to one level, and the others drain.
//
// Invariant: if a key has no record, its estimate covers all of its usage that still counts (see
// strategy.Summary). docs/proofs/denials.md has the argument.
type sketchEngine struct {
	m *Machine // nil in a View

	pages *cow.Table[sketchPage] // by sketch ID, level and page number

	// sketches holds the number of pages of each level, by sketch ID. reserved is the sum of 2^level
	// over all levels of all sketches that have a page. Both are derived from pages.
	sketches map[string]*pageCounts
	reserved int
}

func newSketchEngine(m *Machine) sketchEngine {
	return sketchEngine{m: m, sketches: make(map[string]*pageCounts)}
}

// The geometry of a sketch. At its full size a sketch has at least one column for every two keys of
// maxKeys, so it takes 64 to 128 bytes for each key of maxKeys, but at least 128 KiB.
const (
	sketchRows      = 4
	pageColumns     = 64
	pageBytes       = sketchRows * pageColumns * 32 // a strategy.Summary takes 32 bytes
	keysPerPage     = 2 * pageColumns
	minSketchLevel  = 4
	maxSketchLevel  = 20 // enough for policy.MaxMaxKeys
	pageAddressLen  = 1 + 4
	maxSketchKeyLen = 4 + pageAddressLen
)

// pageCounts holds the number of pages of one sketch, by level.
type pageCounts [maxSketchLevel + 1]int32

// A sketchPage is one page of a sketch.
type sketchPage struct {
	sketch string // the ID of the sketch; see sketchID
	level  uint8
	// leased is true if the page has counted a Fleet lease, whose client may spend the credits until
	// the end of the window that it was told.
	leased bool
	// expiresAt is the latest expiry of any cell, on the cluster clock.
	expiresAt clock.Millis
	cells     *[sketchRows][pageColumns]strategy.Summary
}

// sketchID returns the ID of the sketch that complements the records with the given policy-owned ID.
func sketchID(id uint32) []byte { return binary.BigEndian.AppendUint32(nil, id) }

// owner returns the policy-owned ID of the page's sketch.
func (x *sketchPage) owner() uint32 { return binary.BigEndian.Uint32([]byte(x.sketch)) }

// pageKey appends the table key of a page to b.
func pageKey(b, sketch []byte, level int, number uint32) []byte {
	return binary.BigEndian.AppendUint32(append(append(b, sketch...), byte(level)), number)
}

// A keyHash determines the cells of a key in all sketches.
type keyHash [sha256.Size]byte

// hash returns SHA-256(secret ‖ key). Callers cannot compute it, and never see it, so they cannot
// choose keys that share the cells of another key.
func (e *sketchEngine) hash(key []byte) keyHash {
	var buf [len(Secret{}) + MaxKeyLen]byte
	return sha256.Sum256(append(append(buf[:0], e.m.secret[:]...), key...))
}

func (h *keyHash) page(level int) uint32 { return binary.BigEndian.Uint32(h[:]) & (1<<level - 1) }
func (h *keyHash) column(row int) int    { return int(h[4+row]) % pageColumns }

// isEmpty reports whether no policy has a sketch, which is the usual case.
func (e *sketchEngine) isEmpty() bool { return len(e.sketches) == 0 }

// estimate returns an upper bound on the usage of a key that has no record, or the zero Summary if
// none of that usage counts at now. by is the policy's rate strategy, or nil if the policy counts in
// windows. estimate changes nothing, so it may run concurrently with itself.
func (e *sketchEngine) estimate(sketch, key []byte, by strategy.Strategy, now clock.Millis) (usage strategy.Summary) {
	counts := e.sketches[string(sketch)]
	if counts == nil {
		return usage
	}
	h := e.hash(key)
	var buf [maxSketchKeyLen]byte
	for level, n := range counts {
		if n == 0 {
			continue
		}
		page := cow.Get(e.pages, pageKey(buf[:0], sketch, level, h.page(level)))
		if page == nil {
			continue
		}
		// Each of the key's cells covers the key, so the one with the least usage is the best bound.
		least := page.cells[0][h.column(0)]
		for row := 1; row < sketchRows; row++ {
			if c := page.cells[row][h.column(row)]; c.Less(least, by, int64(now)) {
				least = c
			}
		}
		usage = usage.Join(least, by, int64(now))
	}
	return usage
}

// expiryOf returns when all present usage in a sketch has expired, on the cluster clock, or 0 if the sketch has no pages.
func (e *sketchEngine) expiryOf(sketch []byte) (last clock.Millis) {
	if e.sketches[string(sketch)] == nil {
		return 0
	}
	for _, page := range cow.All(e.pages) { // any order: the result is a maximum
		if page.sketch == string(sketch) {
			last = max(last, page.expiresAt)
		}
	}
	return last
}

// mayHaveFleetLeases reports whether the estimate of a key may include Fleet leases.
func (e *sketchEngine) mayHaveFleetLeases(sketch, key []byte) bool {
	counts := e.sketches[string(sketch)]
	if counts == nil {
		return false
	}
	h := e.hash(key)
	for level, n := range counts {
		if n == 0 {
			continue
		}
		if page := cow.Get(e.pages, pageKey(nil, sketch, level, h.page(level))); page != nil && page.leased {
			return true
		}
	}
	return false
}

// record makes the cells of a key cover usage, which must include the key's estimate and the new
// charge. It raises a cell only as far as necessary (the conservative update of Estan and Varghese,
// 2002). It returns the page, which is valid until the next change of the table.
func (e *sketchEngine) record(p *policyState, sketch, key []byte, usage strategy.Summary) *sketchPage {
	h, level := e.hash(key), e.levelFor(p, sketch)
	var buf [maxSketchKeyLen]byte
	k := pageKey(buf[:0], sketch, level, h.page(level))
	at := cow.Locate(e.pages, k)
	page := cow.EditAt(e.pages, at, k)
	if page == nil {
		page = cow.PutAt(e.pages, at, k, newSketchPage(string(sketch), uint8(level)), clock.Millis(usage.Expires()))
		e.countPage(page, 1)
	}
	for row := range sketchRows {
		c := &page.cells[row][h.column(row)]
		*c = c.Join(usage, p.rate, int64(e.m.now))
	}
	page.expiresAt = max(page.expiresAt, clock.Millis(usage.Expires()))
	return page
}

func newSketchPage(sketch string, level uint8) *sketchPage {
	return &sketchPage{sketch: sketch, level: level, cells: new([sketchRows][pageColumns]strategy.Summary)}
}

// levelFor returns the level in which a sketch records new usage: the highest one, up to the size
// that the policy's maxKeys calls for if it has one, that is either in use or takes at most half of the pages that
// no sketch has reserved. Full policies therefore cannot take all memory from those that fill later. A sketch
// always gets at least one page.
func (e *sketchEngine) levelFor(p *policyState, sketch []byte) int {
	counts := e.sketches[string(sketch)]
	free := e.m.bounds.bytesForSketches()/sketchPageBytes - e.reserved
	level := min(max(minSketchLevel, bits.Len(uint(p.KeyBound()-1)/keysPerPage)), maxSketchLevel)
	isInUse := func(level int) bool { return counts != nil && counts[level] != 0 }
	for level > 0 && !isInUse(level) && 1<<level > free/2 {
		level--
	}
	return level
}

// countPage updates the derived state after a page was added (delta is 1) or removed (delta is -1).
func (e *sketchEngine) countPage(x *sketchPage, delta int32) {
	counts := e.sketches[x.sketch]
	if counts == nil {
		counts = new(pageCounts)
		e.sketches[x.sketch] = counts
	}
	before := counts[x.level]
	counts[x.level] += delta
	if before == 0 || counts[x.level] == 0 {
		e.reserved += int(delta) << x.level
	}
	if *counts == (pageCounts{}) {
		delete(e.sketches, x.sketch)
	}
}

// bytes returns the memory that the pages of a sketch take.
func (e *sketchEngine) bytes(sketch []byte) (n int64) {
	if counts := e.sketches[string(sketch)]; counts != nil {
		for _, pages := range counts {
			n += int64(pages) * pageBytes
		}
	}
	return n
}

// drop removes the sketch of a policy-owned ID, because a policy change has reset the usage of all
// keys. It keeps the pages with Fleet leases, as ledgerEngine.revokeWindows keeps such windows.
func (e *sketchEngine) drop(id uint32) { e.dropPages(id, false) }

// dropAll is like drop, but keeps no page, because no policy will have the ID any more.
func (e *sketchEngine) dropAll(id uint32) { e.dropPages(id, true) }

func (e *sketchEngine) dropPages(id uint32, includesLeased bool) {
	sketch := sketchID(id)
	counts := e.sketches[string(sketch)]
	if counts == nil {
		return
	}
	var k []byte
	for level := range counts {
		for number := uint32(0); number < 1<<level && counts[level] > 0; number++ {
			k = pageKey(k[:0], sketch, level, number)
			if page := cow.Get(e.pages, k); page != nil && (includesLeased || !page.leased) {
				e.countPage(page, -1)
				cow.Delete(e.pages, k)
			}
		}
	}
}
