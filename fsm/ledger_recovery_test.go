package fsm

import "testing"

// If the limit was raised after the backup, the credits that edges used under the higher limit are
// not an overshoot.
func TestLearnsMoreThanTheBackupAllows(t *testing.T) {
	j := newJournal(t, DefaultSettings(), fixed("p", 10, 1<<34))
	first := j.apply(&Exchange{
		EdgeID: "e", Incarnation: 1, Seq: 1, Leases: []LeaseRequest{{Policy: "p", Key: "k", Need: 1, Want: 1}},
	}).Results[0]
	j.apply(Recover{Generation: 7, To: j.m.now + 1})
	j.apply(&Exchange{
		EdgeID: "e", Incarnation: 1, Session: first.Session, Seq: 2, Generation: 1, Leases: []LeaseRequest{
			{Policy: "p", Key: "k", Window: max(1, first.Leases[0].Window.Start), Used: 50},
		},
	})
	if c := j.m.policies.Get([]byte("p")).Counters; c.outstanding != c.used || c.usedTotal != 50 || c.overshoot != 0 {
		t.Errorf("%d used, and an overshoot of %d", c.usedTotal, c.overshoot)
	}
}
