package clock

import "testing"

func TestSourceOfItsState(t *testing.T) {
	var s Source
	s.RecordApplied(1000, 5)
	s.RecordApplied(1010, 9_000_000)
	s.BecomeLeader()
	s.Steer(400, 500, 12_345_678)
	s.RecordApplied(1011, 13_000_000)
	if got := SourceOf(s.State()); got != s {
		t.Errorf("SourceOf(%+v) = %+v, want %+v", s.State(), got, s)
	}
}
