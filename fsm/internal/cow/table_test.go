package cow

import (
	"encoding/binary"
	"errors"
	"fmt"
	"maps"
	"slices"
	"testing"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/internal/testing/property"
	"pgregory.net/rapid"
)

// check reports a broken invariant of a table.
func check[V any](t *Table[V]) error {
	total := 0
	for i := range t.shards {
		s := &t.shards[i]
		total += int(s.len)
		if filled := NextShard(t, i, i+1) == i; filled != (s.len > 0) {
			return fmt.Errorf("shard %d has %d values, and filled is %t", i, s.len, filled)
		}
		used := 0
		for _, p := range s.index {
			if p != 0 {
				used++
			}
		}
		if used != int(s.len) || used > 0 && used == len(s.index) {
			return fmt.Errorf("shard %d has %d values, %d of %d places are used", i, s.len, used, len(s.index))
		}
		for n := range int(s.len) {
			key := []byte(keyAt(s, n))
			if at := Locate(t, key); at.shard != i || findSlot(s, key, at.tag) != n {
				return fmt.Errorf("%q in slot %d of shard %d is not found", key, n, i)
			}
		}
	}
	if total != t.len {
		return fmt.Errorf("%d values are counted as %d", total, t.len)
	}
	return nil
}

// A deadline is a test value with a pointer field, which copies must not share.
type deadline struct {
	end   clock.Millis
	apart *clock.Millis // equal to end
}

func ends(at clock.Millis) deadline { return deadline{at, &at} }

func (d *deadline) part() { d.apart = new(*d.apart) }

func (d *deadline) delay(by clock.Millis) {
	d.end += by
	*d.apart += by
}

// contents returns what a table holds, and checks the order of Sorted.
func contents(tab *Table[deadline]) (map[string]clock.Millis, error) {
	all := map[string]clock.Millis{}
	shard, before := -1, ""
	for k, d := range Sorted(tab) {
		i := Locate(tab, []byte(k)).shard
		if i < shard || i == shard && k <= before {
			return nil, fmt.Errorf("%q in shard %d comes after %q in shard %d", k, i, before, shard)
		}
		if d.end != *d.apart {
			return nil, fmt.Errorf("%q ends at %d, and its other part at %d", k, d.end, *d.apart)
		}
		shard, before = i, k
		all[k] = d.end
	}
	return all, nil
}

// A frozenView is a frozen view together with the contents that the table had when it was frozen. Another
// goroutine reads the view while the table changes.
type frozenView struct {
	table *Table[deadline]
	want  map[string]clock.Millis
	read  chan error
}

func (p *frozenView) check() error {
	if got, err := contents(p.table); err != nil {
		return err
	} else if !maps.Equal(got, p.want) || p.table.len != len(p.want) {
		return fmt.Errorf("a frozen table has %v, want %v", got, p.want)
	}
	for k, end := range p.want {
		if d := Get(p.table, []byte(k)); d == nil || d.end != end {
			return fmt.Errorf("a frozen table has %v for %q, want %d", d, k, end)
		}
	}
	return nil
}

// TestTable checks that a table behaves like a map, and that frozen views never change.
func TestTable(t *testing.T) {
	property.Check(t, func(t *rapid.T) {
		tab := New(4, (*deadline).part, nil)
		want := map[string]clock.Millis{}
		var frozen []*frozenView
		now := clock.Millis(0)
		key := rapid.Custom(func(t *rapid.T) []byte { return fmt.Append(nil, "key", rapid.IntRange(0, 150).Draw(t, "key")) })
		end := rapid.Custom(func(t *rapid.T) clock.Millis { return now + clock.Millis(rapid.IntRange(1, 50).Draw(t, "end")) })
		drop := func(_ string, d *deadline) { // called once for each removed value
			for k, e := range want {
				if e == d.end && e <= now {
					delete(want, k)
					return
				}
			}
			t.Fatalf("%d was dropped at %d", d.end, now)
		}
		t.Repeat(map[string]func(*rapid.T){
			"put": func(t *rapid.T) {
				for range rapid.IntRange(1, 30).Draw(t, "keys") {
					k, v := key.Draw(t, "k"), ends(end.Draw(t, "v"))
					known := rapid.SampledFrom([]clock.Millis{0, v.end - 1, v.end}).Draw(t, "known")
					if got := PutAt(tab, Locate(tab, k), k, &v, known); *got != v || got == &v {
						t.Fatalf("put(%q, %d) = %d", k, v.end, got.end)
					}
					want[string(k)] = v.end
				}
			},
			"edit": func(t *rapid.T) {
				k := key.Draw(t, "k")
				v, known := want[string(k)]
				got := Edit(tab, k)
				if (got != nil) != known || known && got.end != v {
					t.Fatalf("edit(%q) = %v, want %d, %v", k, got, v, known)
				}
				if known { // the expiry may only move later
					got.delay(7)
					want[string(k)] += 7
				}
			},
			"drop": func(t *rapid.T) {
				k := key.Draw(t, "k")
				Delete(tab, k)
				delete(want, string(k))
			},
			"dropEnded": func(t *rapid.T) {
				now += clock.Millis(rapid.IntRange(0, 40).Draw(t, "pass"))
				for i := range tab.shards {
					if n, has := DeleteExpired(tab, i, now, func(d *deadline) clock.Millis { return d.end }, drop),
						int(tab.shards[i].len); n < has {
						t.Fatalf("shard %d had %d values, %d are left", i, n, has)
					}
				}
				for k, v := range want {
					if v <= now {
						t.Fatalf("%q ended at %d and is there at %d", k, v, now)
					}
				}
			},
			"editAll": func(t *rapid.T) {
				EditAll(tab, func(d *deadline) { d.delay(3) })
				for k := range want {
					want[k] += 3
				}
			},
			"editAllLater": func(t *rapid.T) {
				step := clock.Millis(rapid.IntRange(2, 5).Draw(t, "step")) // Edits with different steps do not commute.
				EditAllLater(tab, func(d *deadline) { d.delay(step - d.end%step) })
				for k, end := range want {
					want[k] += step - end%step
				}
			},
			"catchUp": func(t *rapid.T) { CatchUp(tab, rapid.IntRange(1, 100).Draw(t, "values")) },
			"editIf": func(t *rapid.T) {
				EditIf(tab, func(d *deadline) bool { return d.end%16 == 0 }, func(d *deadline) { d.delay(5) })
				for k, end := range want {
					if end%16 == 0 {
						want[k] += 5
					}
				}
			},
			"freeze": func(t *rapid.T) {
				p := &frozenView{Freeze(tab), maps.Clone(want), make(chan error, 1)}
				frozen = append(frozen, p)
				go func() { p.read <- p.check() }()
			},
			"release": func(t *rapid.T) {
				for range rapid.IntRange(0, len(frozen)).Draw(t, "views") {
					i := rapid.IntRange(0, len(frozen)-1).Draw(t, "view")
					if err := errors.Join(<-frozen[i].read, frozen[i].check()); err != nil {
						t.Fatal(err)
					}
					Release(frozen[i].table)
					frozen = slices.Delete(frozen, i, i+1)
				}
			},
			"": func(t *rapid.T) {
				if err := check(tab); err != nil {
					t.Fatal(err)
				}
				if got, err := contents(tab); err != nil || !maps.Equal(got, want) {
					t.Fatalf("the table has %v, want %v; %v", got, want, err)
				}
				k := key.Draw(t, "k")
				if v, known := want[string(k)]; (Get(tab, k) != nil) != known || known && Get(tab, k).end != v {
					t.Fatalf("get(%q) = %v, want %d, %v", k, Get(tab, k), v, known)
				}
			},
		})
		for _, p := range frozen {
			if err := errors.Join(<-p.read, p.check()); err != nil {
				t.Fatal(err)
			}
		}
	})
}

// TestShardProbes checks that keys with equal or adjacent tags can be added, found and removed in
// any order.
func TestShardProbes(t *testing.T) {
	property.Check(t, func(t *rapid.T) {
		var s shard[int]
		c := new(copier[int])
		tags := map[string]uint32{}
		t.Repeat(map[string]func(*rapid.T){
			"add": func(t *rapid.T) {
				k := fmt.Sprint(rapid.IntRange(0, 40).Draw(t, "key"))
				if _, known := tags[k]; !known {
					tags[k] = uint32(rapid.SampledFrom([]int{0, 1, 2, 6, 7, 8, 1<<32 - 1}).Draw(t, "tag"))
					addSlot(&s, []byte(k), tags[k], c)
				}
			},
			"remove": func(t *rapid.T) {
				if keys := slices.Sorted(maps.Keys(tags)); len(keys) > 0 {
					k := rapid.SampledFrom(keys).Draw(t, "key")
					removeSlot(&s, findSlot(&s, []byte(k), tags[k]), func(key string) uint32 { return tags[key] }, c)
					delete(tags, k)
				}
			},
			"shrink": func(*rapid.T) { shrinkShard(&s, c) },
			"": func(t *rapid.T) {
				if int(s.len) != len(tags) {
					t.Fatalf("%d slots, want %d", s.len, len(tags))
				}
				for k, tag := range tags {
					if n := findSlot(&s, []byte(k), tag); n < 0 || keyAt(&s, n) != k {
						t.Fatalf("%q with tag %d is in slot %d", k, tag, n)
					}
				}
				if n := findSlot(&s, []byte("nobody"), 7); n >= 0 {
					t.Fatalf("a key that is not there is in slot %d", n)
				}
			},
		})
	})
}

// A ledger is a value of about the size of those that the state machine stores.
type ledger [16]int64

// Writes while a view exists reuse the pages of the previous view, and writes after its release
// copy nothing.
func TestFreezesMakeLittleGarbage(t *testing.T) {
	const values = 1 << 15
	tab, key := New[ledger](128, nil, nil), make([]byte, 4)
	write := func(every uint32) {
		for i := uint32(0); i < values; i += every {
			binary.BigEndian.PutUint32(key, i)
			Put(tab, key, &ledger{})
		}
	}
	write(1)
	got := testing.AllocsPerRun(5, func() {
		view := Freeze(tab)
		write(16)
		Release(view)
		write(1)
	})
	if most := len(tab.shards) + 10; int(got) > most {
		t.Errorf("%v allocations, want at most %d: a list of pages for each shard", got, most)
	}
}

// Keys that are added and removed again do not make their shard's key buffer grow without bound.
func TestKeyTextIsBounded(t *testing.T) {
	tab := New[ledger](1, nil, nil)
	for i := range uint64(10_000) {
		Put(tab, binary.BigEndian.AppendUint64(nil, i+10), &ledger{})
		Delete(tab, binary.BigEndian.AppendUint64(nil, i))
	}
	if n := tab.shards[0].keys.text.Cap(); n > 3*80 {
		t.Errorf("%d bytes for keys of 80", n)
	}
}

// TestCatchUpEnds checks that a table forgets its deferred edits although new ones keep arriving.
func TestCatchUpEnds(t *testing.T) {
	tab := New(4, (*deadline).part, nil)
	for i := range 400 {
		Put(tab, fmt.Append(nil, i), new(ends(0)))
	}
	for range 1000 {
		EditAllLater(tab, func(d *deadline) { d.delay(1) })
		CatchUp(tab, 100)
		if n := len(tab.copies.deferred.funcs); n > 12 {
			t.Fatalf("the table remembers %d edits", n)
		}
	}
	CatchUp(tab, 1000)
	if n := len(tab.copies.deferred.funcs); n > 0 {
		t.Errorf("the table still remembers %d edits", n)
	}
	for key, d := range All(tab) {
		if d.end != 1000 {
			t.Fatalf("%q has received %d of 1000 edits", key, d.end)
		}
	}
}

func TestRefreshOnReadCopiesOnce(t *testing.T) {
	copies, key := 0, []byte("k")
	tab := New(1, func(*int) { copies++ }, nil)
	Put(tab, key, new(1))
	EditAllLater(tab, func(v *int) { *v++ })
	view := Freeze(tab)
	RefreshOnRead(tab, true)
	for range 10 {
		if got := *Get(tab, key); got != 2 {
			t.Fatalf("got %d, want 2", got)
		}
	}
	if copies != 1 || *Get(view, key) != 2 {
		t.Errorf("ten reads have made %d copies, and the view has %d", copies, *Get(view, key))
	}
}
