package strategy

import "testing"

func TestShaper(t *testing.T) {
	l, err := New(Params{Name: Leaky, Limit: 10, Period: 1000, MaxDelay: 250})
	if err != nil {
		t.Fatal(err)
	}
	var s State
	for i, c := range []struct {
		now  int64
		cost float64
		want Decision
	}{
		{1000, 4, Decision{Reason: ReasonTooLarge, Remaining: 3, ResetAt: 1000, Contract: Deviation{RetryAfter: 300}}},
		{1000, 1, Decision{Allowed: true, Remaining: 2, ResetAt: 1100}},
		{1000, 1, Decision{Allowed: true, Delay: 100, Remaining: 1, ResetAt: 1200}},
		{1010, 3, Decision{Allowed: true, Delay: 190, ResetAt: 1500}},
		{1249, 1, Decision{Reason: ReasonLimit, ResetAt: 1500, RetryAfter: 1}},
		{1250, 1, Decision{Allowed: true, Delay: 250, ResetAt: 1600}},
	} {
		c.want.Limit = 3
		if test, got := l.Test(&s, c.now, c.cost), l.Check(&s, c.now, c.cost); got != c.want || test != got {
			t.Errorf("request %d: Test %+v, Check %+v, want %+v", i, test, got, c.want)
		}
	}
	if got, want := l.Forecast(&s, 1400, 1), (Forecast{1, 1450, 1600}); got != want {
		t.Errorf("Forecast = %+v, want %+v", got, want)
	}
	for _, p := range []Params{
		{}, {Limit: 2e6, Period: 1000}, {Limit: 1, Period: 1000, MaxDelay: MaxQueue + 1}, {Limit: 1, Period: 1000, Burst: 1},
	} {
		p.Name = Leaky
		if p.Validate() == nil {
			t.Errorf("%+v is valid", p)
		}
	}
}
