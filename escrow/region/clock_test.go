package region

import (
	"testing"

	"github.com/tkcoord/tkcoord/clock"
)

// sampledParent returns the state after the leader of term 1 sent a request at 5000 and applied
// the reply at 5020. The reply has the root's timestamp 100_000. The clock rates are 0, so the
// bounds differ from exact arithmetic only by the clock's resolution of 1 ms.
func sampledParent() *ParentState {
	p := &ParentState{}
	p.Seq = 3
	p.ApplySample(rootAt(100_000), 1, 5000, 5020)
	return p
}

// rootAt returns what the root reports about its own clock.
func rootAt(stamp clock.Millis) RootClock {
	return RootClock{ID: "root", RootStamp: stamp, Latest: stamp, PolicyVersion: 1}
}

func TestClockBounds(t *testing.T) {
	tests := []struct {
		name             string
		change           func(*ParentState)
		term             uint64
		now              clock.Millis
		earliest, latest clock.Millis // latest is 0 if there is no bound
	}{
		{"the bounds differ by the round trip", nil, 1, 5020, 100_000, 100_021},
		{"both bounds follow the region's clock", nil, 1, 6020, 100_999, 101_021},
		{"a new leader has only the lower bound", nil, 2, 6020, 100_999, 0},
		{"a dropped sample leaves only the lower bound", (*ParentState).DropSample, 1, 6020, 100_999, 0},
		{"there are no bounds before the first reply", func(p *ParentState) { *p = ParentState{} }, 0, 6020, 0, 0},
		{"drift widens the bounds", func(p *ParentState) { p.Root.Rates.Drift = 100_000 }, 1, 6020, 100_817, 101_248},
		{"a step raises only the upper bound", func(p *ParentState) { p.Step(50_000) }, 1, 56_020, 100_999, 151_021},
		{
			"a new sample replaces a tighter upper bound",
			func(p *ParentState) { p.ApplySample(rootAt(101_400), 1, 6000, 6500) }, 1, 6500, 101_479, 101_901,
		},
		{
			"a new sample never lowers the lower bound",
			func(p *ParentState) { p.ApplySample(rootAt(100_500), 2, 7000, 7020) }, 2, 7020, 101_999, 100_521,
		},
	}
	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			p := sampledParent()
			if tt.change != nil {
				tt.change(p)
			}
			if got := p.Earliest(tt.now); got != tt.earliest {
				t.Errorf("Earliest(%d) = %d, want %d", tt.now, got, tt.earliest)
			}
			if got, ok := p.Latest(tt.term, tt.now); got != tt.latest || ok != (tt.latest != 0) {
				t.Errorf("Latest(%d, %d) = %d, %t, want %d", tt.term, tt.now, got, ok, tt.latest)
			}
		})
	}
}

func TestIsStale(t *testing.T) {
	tests := []struct {
		name string
		seq  uint64
		root RootClock
		want bool
	}{
		{"the next reply", 4, rootAt(100_001), false},
		{"a reply after lost ones", 9, rootAt(100_000), false},
		{"a duplicate", 3, rootAt(100_000), true},
		{"a delayed reply", 2, rootAt(100_001), true},
		{"an earlier timestamp", 4, rootAt(99_999), true},
		{"older policies", 4, RootClock{RootStamp: 100_001, Latest: 100_001}, true},
		{"a reply without a clock sample", 4, RootClock{}, false},
	}
	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			if got := sampledParent().IsStale(tt.seq, &tt.root); got != tt.want {
				t.Errorf("IsStale(%d, %+v) = %t, want %t", tt.seq, tt.root, got, tt.want)
			}
		})
	}
}
