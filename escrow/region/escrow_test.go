package region

import (
	"testing"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
)

var testCadence = escrow.Cadence{Kind: escrow.Fixed, Period: 10_000}

// A fixture is a region with one escrow.
type fixture struct {
	Inputs
	Escrow
}

// newFixture returns a region that has just applied the reply of sampledParent. Its escrow has no
// window.
func newFixture() *fixture {
	return &fixture{Inputs: Inputs{MaxLeaseTTL: 30_000, Parent: sampledParent(), Term: 1, Now: 5020}}
}

// grant applies a grant for the window that starts at start. The parent has 30 credits left.
func (f *fixture) grant(start clock.Millis, total escrow.Credits, ttl clock.Millis) {
	upstream := Upstream{ParentLeft: 30, Obtainable: 70}
	f.ApplyGrant(&f.Inputs, &Grant{Window: testCadence.At(start), Granted: total, TTL: ttl, Upstream: upstream})
}

// reply advances the region's clock by ms, and applies a reply that took no time.
func (f *fixture) reply(ms clock.Millis, root RootClock) {
	f.Now += ms
	f.Parent.ApplySample(root, f.Term, f.Now, f.Now)
}

func TestEscrowTotals(t *testing.T) {
	type totals struct {
		start                         clock.Millis
		granted, returned, free, left escrow.Credits
	}
	// Each case begins with 40 credits granted in the window at 100_000, of which 15 are spent.
	tests := []struct {
		name   string
		change func(*fixture)
		want   totals
	}{
		{"a repeated grant adds nothing", func(f *fixture) { f.grant(100_000, 40, 5000) }, totals{100_000, 40, 0, 25, 30}},
		{"a larger total adds the difference", func(f *fixture) { f.grant(100_000, 70, 5000) }, totals{100_000, 70, 0, 55, 30}},
		{"a smaller total takes nothing away", func(f *fixture) { f.grant(100_000, 20, 5000) }, totals{100_000, 40, 0, 25, 30}},
		{"a later window starts from zero", func(f *fixture) { f.grant(110_000, 10, 5000) }, totals{110_000, 10, 0, 10, 30}},
		{"an earlier window adds nothing", func(f *fixture) { f.grant(90_000, 70, 5000) }, totals{100_000, 40, 0, 25, 30}},
		{"a return never includes spent credits", func(f *fixture) { f.Return() }, totals{100_000, 40, 25, 0, 55}},
		{
			"a repeated grant does not undo a return",
			func(f *fixture) {
				f.Return()
				f.grant(100_000, 40, 5000)
			},
			totals{100_000, 40, 25, 0, 30},
		},
	}
	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			f := newFixture()
			f.grant(100_000, 40, 5000)
			f.Take(15)
			tt.change(f)
			if got := (totals{f.Window().Start, f.Granted, f.Returned, f.Free(), f.ParentLeft}); got != tt.want {
				t.Errorf("got %+v, want %+v", got, tt.want)
			}
			if err := f.Check(); err != nil {
				t.Error(err)
			}
		})
	}
}

func TestHolding(t *testing.T) {
	f := newFixture()
	f.grant(100_000, 10, 5000)
	f.Take(5)
	if got, want := f.Holding().Allotment, (escrow.Allotment{Granted: 10, Used: 5}); got != want {
		t.Errorf("Holding() = %+v, want %+v", got, want)
	}
	f.Take(6)
	if f.Check() == nil {
		t.Error("Check() = nil with 11 of 10 credits spent, want an error")
	}
}

func TestExpired(t *testing.T) {
	steppedAt := func(step, stamp clock.Millis) RootClock {
		root := rootAt(stamp)
		root.SteppedAt = step
		return root
	}
	// Each case begins with a grant in the window [100_000, 110_000).
	tests := []struct {
		name    string
		granted escrow.Credits
		change  func(*fixture)
		want    bool
	}{
		{"everything was returned, but the window runs", 40, func(f *fixture) { f.Return() }, false},
		{"only the region's clock has passed the window", 40, func(f *fixture) { f.Now += 60_000 }, false},
		{"a timestamp is just before the end", 40, func(f *fixture) { f.reply(60_000, rootAt(109_999)) }, false},
		{"a timestamp is at the end", 40, func(f *fixture) { f.reply(10_000, rootAt(110_000)) }, true},
		{"a step may have extended the window", 40, func(f *fixture) { f.reply(100, steppedAt(200_000, 210_000)) }, false},
		{"the extension after a step is over", 40, func(f *fixture) { f.reply(100, steppedAt(200_000, 210_001)) }, true},
		{"nothing was granted, and the window runs", 0, func(f *fixture) { f.Now += 10_000 }, false},
		{"nothing was granted, so the lower bound suffices", 0, func(f *fixture) { f.Now += 10_001 }, true},
	}
	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			f := newFixture()
			f.grant(100_000, tt.granted, 5000)
			tt.change(f)
			if got := f.Expired(f.Parent, f.Now); got != tt.want {
				t.Errorf("Expired() = %t, want %t", got, tt.want)
			}
		})
	}
}
