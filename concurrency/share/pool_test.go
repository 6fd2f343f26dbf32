package share_test

import (
	"fmt"
	"math"
	"slices"
	"testing"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/concurrency/share"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/internal/testing/property"
	"pgregory.net/rapid"
)

// TestHandover follows capacity from one holder to another: the first holder's share is lowered and
// acknowledged, and only then is the capacity granted.
func TestHandover(t *testing.T) {
	var c share.Pool
	turn := share.Env{Now: 1000}
	c.SetLimit(&turn, 10)
	report := func(h escrow.HolderID, u share.Report) string {
		turn.Now += 10
		turn.Pushes = nil
		s := c.ApplyReport(&turn, h, u, ttl)
		text := fmt.Sprintf("%d by %d", s.Share, s.Generation)
		for _, p := range turn.Pushes {
			text += fmt.Sprintf(", push %d to %d by %d", p.Share, p.Holder, p.Generation)
		}
		if err := c.Check(turn.Newest); err != nil {
			t.Fatal(err)
		}
		return text
	}
	for i, step := range []struct {
		holder escrow.HolderID
		use    share.Report
		want   string
	}{
		{1, share.Report{Seq: 1, Want: 50}, "10 by 2, push 10 to 1 by 2"},
		{1, share.Report{Seq: 2, Applied: 2, InUse: 10, Want: 50}, "10 by 2"},
		{2, share.Report{Seq: 1, Want: 50}, "0 by 3, push 5 to 1 by 4"},
		{1, share.Report{Seq: 2, Applied: 2, InUse: 10, Want: 50}, "5 by 4"},                  // a duplicate
		{1, share.Report{Seq: 3, Applied: 2, InUse: 0, Want: 50}, "5 by 4"},                   // may still start 10
		{1, share.Report{Seq: 4, Applied: 4, InUse: 8, Want: 50}, "5 by 4, push 2 to 2 by 5"}, // 2 of 10 have ended
		{1, share.Report{Seq: 3, Applied: 4, InUse: 0, Want: 50}, "5 by 4"},                   // reordered
		{1, share.Report{Seq: 5, Applied: 4, InUse: 5, Want: 50}, "5 by 4, push 5 to 2 by 6"},
		{2, share.Report{Seq: 2, Applied: 6, InUse: 0, Want: 50}, "5 by 6"},
		{2, share.Report{Seq: 3, Applied: 6, Leave: true}, "0 by 0, push 10 to 1 by 7"},
		{2, share.Report{Seq: 3, Applied: 6, Leave: true}, "0 by 0"},
	} {
		if got := report(step.holder, step.use); got != step.want {
			t.Errorf("step %d: %s, want %s", i, got, step.want)
		}
	}
}

// A silent holder expires after its TTL and no earlier, even if the TTL is shortened or the clock
// steps.
func TestHolderExpires(t *testing.T) {
	var c share.Pool
	turn := share.Env{Now: 1000}
	c.SetLimit(&turn, 1)
	c.ApplyReport(&turn, 1, share.Report{Seq: 1, Want: 1}, 4000)
	c.ApplyReport(&turn, 1, share.Report{Seq: 2, Want: 1}, 100)
	turn.Now = 4999
	if c.Admit(&turn) {
		t.Error("a slot was granted beside a share that may be in use")
	}
	c.Step(3000)
	turn.Now = 7999
	if c.Admit(&turn) {
		t.Error("a step of the clock took a share away")
	}
	turn.Now = 8000
	if !c.Admit(&turn) {
		t.Error("what a silent holder had is not granted")
	}
	c.Release(&turn)
	if c.Outstanding() != 0 {
		t.Errorf("not idle: %+v", c)
	}

	c.Reset(9000)
	if s := c.ApplyReport(&turn, 2, share.Report{Seq: 1, InUse: 1, Want: 1}, ttl); s.Share != 0 {
		t.Errorf("a share of %d is granted before OpensAt", s.Share)
	}
	c.ApplyReport(&turn, 2, share.Report{Seq: 2, Leave: true}, ttl)
	if c.Admit(&turn) {
		t.Error("a slot is granted before OpensAt")
	}
	turn.Now = 9000
	if !c.Admit(&turn) {
		t.Error("nothing is granted after OpensAt")
	}
}

// A holder that claims to want or use the whole limit gets no more than the others.
func TestGreed(t *testing.T) {
	var c share.Pool
	turn := share.Env{Now: 1000}
	c.SetLimit(&turn, 9)
	for h := escrow.HolderID(1); h <= 3; h++ {
		c.ApplyReport(&turn, h, share.Report{Seq: 1, Want: math.MaxInt64}, ttl)
	}
	for seq := uint64(2); seq < 4; seq++ {
		for h := escrow.HolderID(1); h <= 3; h++ {
			c.ApplyReport(&turn, h, share.Report{Seq: seq, Applied: turn.Newest, Want: math.MaxInt64}, ttl)
		}
	}
	for _, m := range c.Members() {
		if m.Share != 3 {
			t.Errorf("holder %d has %d of 9", m.Holder, m.Share)
		}
	}
	c.ApplyReport(&turn, 1, share.Report{Seq: 9, InUse: math.MaxInt64}, ttl)
	if c.Outstanding() < 9 || c.Admit(&turn) {
		t.Errorf("%d are out, and another one can be", c.Outstanding())
	}
}

// Two pools that receive the same calls stay equal, even if one is stored and reloaded at arbitrary
// times.
func TestReplicas(t *testing.T) {
	property.Check(t, func(t *rapid.T) {
		var c, d share.Pool
		x, y := share.Env{Now: 5000}, share.Env{Now: 5000}
		both := func(do func(*share.Pool, *share.Env)) {
			x.Pushes, y.Pushes = x.Pushes[:0], nil
			before := c.Outstanding()
			do(&c, &x)
			do(&d, &y)
			if !slices.Equal(x.Pushes, y.Pushes) || c.State != d.State || !slices.Equal(c.Members(), d.Members()) || x.Newest != y.Newest {
				t.Fatalf("%+v, pushed %v\n%+v, pushed %v", c, x.Pushes, d, y.Pushes)
			}
			if err := c.Check(x.Newest); err != nil {
				t.Fatal(err)
			}
			if raised := slices.ContainsFunc(x.Pushes, func(s share.Share) bool { return !s.Recalls }); raised &&
				c.Outstanding() > max(before, c.Limit) {
				t.Fatalf("%d are out, of %d", c.Outstanding(), c.Limit)
			}
		}
		seq := uint64(0)
		t.Repeat(map[string]func(*rapid.T){
			"report": func(t *rapid.T) {
				seq++
				u := share.Report{
					Seq:     seq - rapid.Uint64Range(0, min(3, seq-1)).Draw(t, "late"),
					Applied: share.Generation(rapid.Uint64Range(0, uint64(x.Newest)).Draw(t, "applied")),
					InUse:   rapid.Int64Range(0, 9).Draw(t, "in use"), Want: rapid.Int64Range(0, 30).Draw(t, "want"),
					Leave: rapid.IntRange(0, 9).Draw(t, "leave") == 0,
				}
				h := escrow.HolderID(rapid.IntRange(1, 150).Draw(t, "holder"))
				// A report's InUse was already outstanding. Expire holders first, so that the
				// shares raised by an expiry are checked separately.
				both((*share.Pool).Expire)
				both(func(c *share.Pool, turn *share.Env) { c.ApplyReport(turn, h, u, ttl) })
			},
			"admit": func(*rapid.T) { both(func(c *share.Pool, turn *share.Env) { c.Admit(turn) }) },
			"release": func(t *rapid.T) {
				if c.Slots == 0 {
					t.Skip()
				}
				both((*share.Pool).Release)
			},
			"limit": func(t *rapid.T) {
				n := rapid.Int64Range(0, 50).Draw(t, "limit")
				both(func(c *share.Pool, turn *share.Env) { c.SetLimit(turn, n) })
			},
			"time": func(t *rapid.T) {
				by := clock.Millis(rapid.IntRange(0, 2000).Draw(t, "time"))
				x.Now, y.Now = x.Now+by, y.Now+by
			},
			"step": func(*rapid.T) {
				x.Now, y.Now = x.Now+500, y.Now+500
				both(func(c *share.Pool, _ *share.Env) { c.Step(500) })
			},
			"load": func(t *rapid.T) {
				var err error
				d, err = share.Load(c.State, slices.Clone(c.Members()), x.Newest)
				if err != nil {
					t.Fatal(err)
				}
			},
		})
	})
}

// Load rejects invalid states.
func TestCheck(t *testing.T) {
	good := share.Member{Holder: 2, Generation: 3, Share: 1, High: 2, OverSince: 5}
	for name, members := range map[string][]share.Member{
		"order":      {good, good},
		"generation": {{Holder: 1, Generation: 4}},
		"mark":       {{Holder: 1, Generation: 3, Share: 2, High: 1}},
		"over":       {{Holder: 1, Generation: 3, Share: 1, High: 2}},
	} {
		if _, err := share.Load(share.State{Limit: 1}, members, 3); err == nil {
			t.Errorf("%s: loaded %+v", name, members)
		}
	}
	if _, err := share.Load(share.State{Limit: 1}, []share.Member{good}, 3); err != nil {
		t.Error(err)
	}
	if _, err := share.Load(share.State{Slots: -1}, nil, 3); err == nil {
		t.Error("loaded a negative number of slots")
	}
}

// BenchmarkReport shows that a report costs about as much among 5000 holders as among 64.
func BenchmarkReport(b *testing.B) {
	for _, n := range []int{1, 64, 5000} {
		b.Run(fmt.Sprint(n), func(b *testing.B) {
			var c share.Pool
			turn := share.Env{Now: 1000}
			c.SetLimit(&turn, int64(10*n))
			seq := uint64(0)
			for b.Loop() {
				seq++
				turn.Pushes = turn.Pushes[:0]
				c.ApplyReport(&turn, escrow.HolderID(1+seq%uint64(n)), share.Report{
					Seq: seq, Applied: turn.Newest, InUse: int64(seq % 17), Want: int64(seq % 23),
				}, ttl)
			}
		})
	}
}

func TestHoldersThatAreGoneKeepNoMemory(t *testing.T) {
	const holders = 200
	for _, doLeave := range []bool{true, false} {
		var c share.Pool
		turn := share.Env{Now: 1000}
		c.SetLimit(&turn, 10)
		c.ApplyReport(&turn, holders, share.Report{Seq: 1, Want: 1}, 2*ttl)
		for h := escrow.HolderID(1); h < holders; h++ {
			c.ApplyReport(&turn, h, share.Report{Seq: 1, Want: 1}, ttl)
		}
		for h := escrow.HolderID(1); h < holders && doLeave; h++ {
			c.ApplyReport(&turn, h, share.Report{Seq: 2, Applied: turn.Newest, Leave: true}, ttl)
		}
		turn.Now += ttl + 1
		c.Expire(&turn)
		if members := c.Members(); len(members) != 1 || cap(members) > 10 {
			t.Errorf("leave %t: %d holders are left in a list for %d", doLeave, len(members), cap(members))
		}
	}
}
