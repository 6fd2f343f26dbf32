package monitor

import (
	"slices"
	"testing"
)

func TestRank(t *testing.T) {
	upTo := func(n int) (s []float64) {
		for i := n; i > 0; i-- {
			s = append(s, float64(i))
		}
		return s
	}
	for _, c := range []struct{ n, p50, p99, max int }{
		{1, 1, 1, 1}, {2, 1, 2, 2}, {3, 2, 3, 3}, {100, 50, 99, 100}, {101, 51, 100, 101}, {256, 128, 254, 256},
	} {
		l := summarize(upTo(c.n))
		if l.P50 != Number(c.p50) || l.P99 != Number(c.p99) || l.Max != Number(c.max) || l.Avg != Number(float64(c.n+1)/2) || l.N != c.n {
			t.Errorf("1 to %d: %+v, want p50 %d, p99 %d, max %d", c.n, l, c.p50, c.p99, c.max)
		}
	}
	if l := summarize(nil); l != (Latency{}) {
		t.Errorf("of nothing: %+v", l)
	}
}

// The newest samples are kept.
func TestLatencies(t *testing.T) {
	for _, n := range []int{
		0, 1, MaxLatencySamples - 1, MaxLatencySamples, MaxLatencySamples + 1, 2 * MaxLatencySamples, 3*MaxLatencySamples + 5,
	} {
		var l latencies
		for i := range n {
			l.add(float64(i))
		}
		got := l.all()
		slices.Sort(got)
		if len(got) != min(n, MaxLatencySamples) || n > 0 && (got[0] != float64(n-len(got)) || got[len(got)-1] != float64(n-1)) {
			t.Errorf("of %d: %v", n, got)
		}
	}
}

func TestMerge(t *testing.T) {
	a := Report{Node: "a", At: 5*WindowMs + 10, Policies: []PolicyReport{
		{
			Name: "old", Window: 3 * WindowMs, Allowed: 9, Denied: 9, TopDenied: Ranking{Keys: []Count{{"x", 9, 0}}}, Limit: 4, LimitAt: 7,
			Latency: []float64{1},
		},
		{
			Name: "p", Window: 5 * WindowMs, Allowed: 1, Denied: 2, ByLane: [lanes]int64{1, 1, 0, 0},
			TopRequested: Ranking{Keys: []Count{{"k", 3, 0}}},
			Limit:        10, LimitAt: 5*WindowMs + 5, Latency: []float64{1, 2},
		},
	}, Denials: []Denial{{At: 1, Key: "1"}, {At: 4, Key: "4"}}}
	b := Report{Node: "b", At: 5*WindowMs - 3, Policies: []PolicyReport{ // This node is still in the previous window.
		{
			Name: "p", Window: 4 * WindowMs, Allowed: 100, Denied: 100, TopRequested: Ranking{Keys: []Count{{"l", 200, 0}}}, Limit: 11,
			LimitAt: 5*WindowMs - 5, Latency: []float64{9},
		},
	}, Denials: []Denial{{At: 2, Key: "2"}}}
	c := Report{Node: "c", At: 5*WindowMs + 20, Policies: []PolicyReport{
		{
			Name: "p", Window: 5 * WindowMs, Allowed: 10, Denied: 20, ByLane: [lanes]int64{0, 0, 0, 20},
			TopRequested: Ranking{Keys: []Count{{"l", 30, 0}}},
			Limit:        12, LimitAt: 5*WindowMs + 6,
		},
	}, Denials: []Denial{{At: 3, Key: "3"}}}
	m := Merge(a, b, c)
	if len(m.Policies) != 2 || m.At != c.At {
		t.Fatalf("%+v", m)
	}
	if o := m.Policies[0]; o.Name != "old" || o.Window != 5*WindowMs || o.Allowed+o.Denied != 0 || o.TopDenied.Keys != nil ||
		o.Limit != 4 || len(o.Latency) != 1 {
		t.Errorf("counts of a past window: %+v", o)
	}
	p := m.Policies[1]
	if p.Allowed != 11 || p.Denied != 22 || p.ByLane != [lanes]int64{1, 1, 0, 20} || p.Limit != 12 {
		t.Errorf("%+v", p)
	}
	if !slices.Equal(p.TopRequested.Keys, []Count{{"l", 30, 0}, {"k", 3, 0}}) {
		t.Errorf("keys %v", p.TopRequested.Keys)
	}
	slices.Sort(p.Latency)
	if !slices.Equal(p.Latency, []float64{1, 2, 9}) {
		t.Errorf("samples %v", p.Latency)
	}
	var order string
	for _, d := range m.Denials {
		order += d.Key + d.Node
	}
	if order != "1a2b3c4a" {
		t.Errorf("denials %s", order)
	}
	if got := Merge(); len(got.Policies) != 0 || len(got.Denials) != 0 {
		t.Errorf("of none: %+v", got)
	}
}

// A merged report keeps the most recent denials of all nodes.
func TestMergeBounds(t *testing.T) {
	many := Report{Node: "a"}
	for i := range MaxRecentDenials {
		many.Denials = append(many.Denials, Denial{At: int64(i)})
	}
	m := Merge(many, Report{Node: "b", Denials: []Denial{{At: 0}, {At: 1000}}})
	if len(m.Denials) != MaxRecentDenials || m.Denials[MaxRecentDenials-1].Node != "b" || m.Denials[0].At != 1 {
		t.Errorf("%d denials, from %+v to %+v", len(m.Denials), m.Denials[0], m.Denials[len(m.Denials)-1])
	}
}
