package escrow

import (
	"testing"

	"pgregory.net/rapid"

	"github.com/tkcoord/tkcoord/internal/testing/property"
)

func TestLedgerConserves(t *testing.T) {
	property.Check(t, func(t *rapid.T) {
		l := Open(Window{0, 50}, Credits(rapid.Int64Range(0, 100).Draw(t, "capacity")))
		holder := rapid.Custom(func(t *rapid.T) HolderID { return HolderID(rapid.Uint64Range(1, 20).Draw(t, "h")) })
		total := rapid.Custom(func(t *rapid.T) Credits { return Credits(rapid.Int64Range(0, 120).Draw(t, "total")) })
		granted, used := map[HolderID]Credits{}, map[HolderID]Credits{}
		var taken, untracked Credits
		t.Repeat(map[string]func(*rapid.T){
			"grant": func(t *rapid.T) {
				h, want := holder.Draw(t, "h"), total.Draw(t, "want")
				left := l.Left()
				g := l.Grant(h, want)
				if again := l.Grant(h, want); again != g {
					t.Fatalf("Grant(%d, %d) = %d, then %d: not idempotent", h, want, g, again)
				}
				if rise := g - granted[h]; rise < 0 || rise > left || rise != min(max(0, want-granted[h]), left) {
					t.Fatalf("Grant(%d, %d) rose from %d to %d with %d left", h, want, granted[h], g, left)
				}
				granted[h] = g
			},
			"report": func(t *rapid.T) { // possibly more than was granted, which must be rejected
				h, r, u := holder.Draw(t, "h"), total.Draw(t, "returned"), total.Draw(t, "used")
				before, _ := l.AllotmentOf(h)
				err := l.Report(h, r, u)
				after, _ := l.AllotmentOf(h)
				fits := max(r, before.Returned)+max(u, before.Used) <= before.Granted
				if fits != (err == nil) {
					t.Fatalf("Report(%d, %d, %d) on %+v: %v", h, r, u, before, err)
				}
				if err != nil && before != after {
					t.Fatalf("a refused report changed %+v to %+v", before, after)
				}
				if after.Used < used[h] || after.Returned < before.Returned {
					t.Fatalf("totals ran backwards: %+v after %+v", after, before)
				}
				used[h] = after.Used
			},
			"overspend": func(t *rapid.T) {
				h, u := holder.Draw(t, "h"), total.Draw(t, "used")
				before, known := l.AllotmentOf(h)
				out, all := l.Outstanding(), l.Used()
				l.RecordOverspend(h, u)
				after, _ := l.AllotmentOf(h)
				rise := after.Used - before.Used
				if known && after.Used != max(before.Used, u) || !known && rise != 0 || l.Used() != all+rise || l.Outstanding() != out {
					t.Fatalf("Overspent(%d, %d) made %+v of %+v", h, u, after, before)
				}
				used[h] = after.Used
			},
			"take": func(t *rapid.T) {
				n, left := 1+total.Draw(t, "n"), l.Left()
				if ok := l.Take(n); ok != (n <= left) {
					t.Fatalf("Take(%d) = %v with %d left", n, ok, left)
				} else if ok {
					taken += n
				}
			},
			"give": func(t *rapid.T) {
				n, left := 1+total.Draw(t, "n"), l.Left()
				got := l.GrantUntracked(n)
				if got != min(n, left) {
					t.Fatalf("Give(%d) = %d with %d left", n, got, left)
				}
				untracked += got
			},
			"load": func(t *rapid.T) {
				c := Open(l.Window(), l.Peak())
				l.Each(func(h HolderID, a Allotment) {
					if err := c.Load(h, a); err != nil {
						t.Fatal(err)
					}
					c.SetExpected(h, l.Expected(h))
				})
				if err := c.LoadHistory(l.History()); err != nil || c.Outlook() != l.Outlook() {
					t.Fatalf("%+v was loaded from %+v: %v", c.Outlook(), l.Outlook(), err)
				}
				if err := c.LoadWithoutHolder(l.WithoutHolder()); err != nil {
					t.Fatal(err)
				}
				if c.Outstanding() != l.Outstanding() || c.Used() != l.Used() ||
					c.LoadWithoutHolder(0, c.Peak()-c.Outstanding()+1) == nil || c.LoadWithoutHolder(-1, 0) == nil {
					t.Fatalf("%+v was loaded from %+v", c, l)
				}
				c.SetCapacity(l.Capacity())
				l = c
			},
			"expect": func(t *rapid.T) {
				l.SetExpected(holder.Draw(t, "h"), Credits(rapid.Int64Range(0, int64(MaxCredits)).Draw(t, "expect")))
			},
			"next": func(t *rapid.T) { // the immediately following window
				o, w := l.Outlook(), l.Window()
				l = l.Next(Window{w.End, w.End + 50}, l.Capacity())
				if now := l.Outlook(); now.Demand > o.Demand || now.Holders > o.Holders {
					t.Fatalf("the next window begins with %+v after %+v", now, o)
				}
				clear(granted)
				clear(used)
				taken, untracked = 0, 0
			},
			"capacity": func(t *rapid.T) {
				before := l.Outstanding()
				l.SetCapacity(total.Draw(t, "capacity"))
				if l.Outstanding() != before {
					t.Fatalf("changing the capacity changed what is out from %d to %d", before, l.Outstanding())
				}
			},
			"clone": func(t *rapid.T) {
				c := l.Clone()
				c.SetCapacity(1000)
				c.Grant(holder.Draw(t, "h"), 500)
			},
			"": func(t *rapid.T) { // after every step
				if err := l.Check(); err != nil {
					t.Fatal(err)
				}
				if a, b := l.WithoutHolder(); a != taken || b != untracked {
					t.Fatalf("taken %d, given %d; want %d, %d", a, b, taken, untracked)
				}
				leased := untracked > 0
				l.Each(func(_ HolderID, a Allotment) { leased = leased || a.Granted > a.Returned })
				if l.HasLeased() != leased {
					t.Fatalf("HasLeased() = %v of %+v", !leased, l)
				}
			},
		})
	})
}

func TestRemovedHoldersKeepNoMemory(t *testing.T) {
	r := new(allotments)
	for h := HolderID(1); h <= 1000; h++ {
		r.add(h).expected = Credits(h)
	}
	for h := HolderID(1); h < 1000; h++ {
		r.remove(h)
		if last := r.find(1000); last == nil || last.expected != 1000 || r.find(h) != nil {
			t.Fatalf("after holder %d was removed, the last one has the account %+v", h, last)
		}
		r = r.clone()
	}
	if cap(r.list) > 10 || r.index != nil {
		t.Errorf("one holder is left in a list for %d, with the index %v", cap(r.list), r.index)
	}
}
