package fsm

import "testing"

// An edge that claims the session number of another edge is refused, and its totals are not counted.
func TestReportUnderForeignSession(t *testing.T) {
	j := newJournal(t, DefaultSettings(), fixed("p", 10, 1000))
	j.now = 1000
	victim := j.apply(&Exchange{
		EdgeID: "victim", Incarnation: 1, Seq: 1, Leases: []LeaseRequest{{Policy: "p", Key: "k", Need: 1, Want: 1}},
	}).Results[0]
	j.apply(&Exchange{EdgeID: "forger", Incarnation: 1, Seq: 1}, &Exchange{EdgeID: "forger", Incarnation: 2, Seq: 1})
	report := []LeaseRequest{{Policy: "p", Key: "k", Window: victim.Leases[0].Window.Start, Used: 1 << 50}}
	for _, x := range []*Exchange{
		{EdgeID: "unknown", Incarnation: 1},
		{EdgeID: "forger", Incarnation: 1}, // replaced
		{EdgeID: "forger", Incarnation: 2}, // current
		{EdgeID: "forger", Incarnation: 3}, // new
	} {
		x.Session, x.Seq, x.Leases = victim.Session, 2, report
		res := j.apply(x).Results[0]
		if c := j.m.lookUpPolicy([]byte("p")).Counters; res.Err == nil || c.overshoot != 0 || c.usedTotal != 0 {
			t.Errorf("%s/%d: error %v, overshoot %d, used %d", x.EdgeID, x.Incarnation, res.Err, c.overshoot, c.usedTotal)
		}
	}
}
