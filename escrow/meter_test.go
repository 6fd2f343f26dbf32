package escrow

import "testing"

func TestMeter(t *testing.T) {
	var m Meter
	for i, d := range []struct {
		budget, tokens Credits
		ok             bool
		served         Credits
	}{
		{10, 9, true, 9},
		{10, 1, true, 10},
		{10, 1, false, 10},
		{11, MaxCredits, true, 10 + MaxCredits}, // crosses the budget, and counts in full
		{MaxCredits, MaxCredits, false, 10 + MaxCredits},
	} {
		ok := m.Left(d.budget) > 0
		if ok {
			m.Count(d.tokens)
		}
		if ok != d.ok || m.Served != d.served {
			t.Errorf("debit %d: %v, served %d; want %v, %d", i, ok, m.Served, d.ok, d.served)
		}
	}
	m = Meter{Served: MaxCredits - 1}
	for _, want := range []Credits{2*MaxCredits - 1, MaxServed} {
		m.Count(MaxCredits)
		if m.Served != want {
			t.Errorf("after the largest debit: served %d, want %d", m.Served, want)
		}
	}
}
