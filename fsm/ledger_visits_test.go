package fsm

import (
	"slices"
	"strconv"
	"testing"

	"github.com/tkcoord/tkcoord/concurrency/share"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// TestRequestsVisitABoundedNumberOfHolders leases a whole limit to many edges, and then applies an entry with many
// requests that need those credits.
func TestRequestsVisitABoundedNumberOfHolders(t *testing.T) {
	const edges, requests = 600, 200
	for name, tt := range map[string]struct {
		definition string
		keyOf      func(edge int) string
	}{
		"window":       {"limit: 600, period: 1h", func(int) string { return "k" }},
		"rate":         {"strategy: gcra, limit: 600, period: 1h", func(int) string { return "k" }},
		"one tenant":   {"limit: 600, period: 1h, fairShare: true", func(int) string { return "k" }},
		"many tenants": {"limit: 600, period: 1h, fairShare: true", strconv.Itoa},
	} {
		t.Run(name, func(t *testing.T) {
			s := DefaultSettings()
			s.WorkPerEntry = 8
			j := newJournal(t, s, policiesOfFile(t, "  p: {"+tt.definition+"}")...)
			j.now = in2027(1, 15, 0)
			var leased int
			for i := range edges {
				ask := LeaseRequest{Policy: "p", Key: tt.keyOf(i), Need: 1, Want: 1}
				res := j.must(&Exchange{EdgeID: strconv.Itoa(i), Incarnation: 1, Seq: 1, Leases: []LeaseRequest{ask}})
				leased += int(res.Leases[0].Granted)
			}
			check := NewCheck("p", int64(edges-leased+1), tt.keyOf(0))
			if all, err := j.m.Test(check, j.now); err != nil || all[0].Reason == strategy.ReasonLimit {
				t.Errorf("a test of the request has the result %+v, %v", all, err)
			}

			out := j.apply(slices.Repeat([]Command{check}, requests)...)
			visits := j.m.visitedHolders[j.m.lookUpPolicy([]byte("p")).id]
			if visits < edges || visits > passesPerRequest*edges {
				t.Errorf("the entry has visited %d holders, want %d to %d", visits, edges, passesPerRequest*edges)
			}
			if len(out.Recalls) != leased || out.Results[0].Wait == nil {
				t.Errorf("%d of %d leases were recalled, and the first result is %+v", len(out.Recalls), leased, out.Results[0])
			}
			for _, res := range out.Results {
				if d := res.Decisions[0]; d.Allowed || d.Reason != strategy.ReasonLeasedElsewhere {
					t.Fatalf("a request has the decision %+v", d)
				}
			}
		})
	}
}

// Many edges report that they need more than their shares of a concurrency limit.
func TestReportsVisitABoundedNumberOfHolders(t *testing.T) {
	const edges = 300
	s := DefaultSettings()
	s.WorkPerEntry = 8
	j := newJournal(t, s, policiesOfFile(t, "  p: {concurrency: {limit: 10}}")...)
	j.now = in2027(1, 15, 0)
	var reports []Command
	for i := range edges {
		needs := []ConcurrencyReport{{Policy: "p", Report: share.Report{Want: 5, Waiting: 5}}}
		reports = append(reports, &Exchange{EdgeID: strconv.Itoa(i), Incarnation: 1, Seq: 1, ConcurrencyReports: needs})
	}
	j.apply(reports...)
	if visits := j.m.visitedHolders[j.m.lookUpPolicy([]byte("p")).id]; visits < edges || visits > passesPerRequest*edges {
		t.Errorf("the entry has visited %d holders, want %d to %d", visits, edges, passesPerRequest*edges)
	}
}

// The requests of one key must not keep the holders of another key from learning of its block or its reset.
func TestChangeOfKeyRecallsBeyondTheBound(t *testing.T) {
	for _, change := range []Command{
		&SetKeys{Policy: "p", Changes: []KeyChange{{Key: "victim", Fields: FieldBlock, Record: KeyRecord{BlockedUntil: Forever}}}},
		&AdjustKey{Policy: "p", Key: "victim", Kind: Reset},
	} {
		j := newJournal(t, slowSettings(DefaultSettings()), fixed("p", 10, oneHour))
		for i := range 10 {
			asks := []LeaseRequest{{Policy: "p", Key: "k", Need: 1, Want: 1}, {Policy: "p", Key: "victim", Need: 1, Want: 1}}
			j.must(&Exchange{EdgeID: strconv.Itoa(i), Incarnation: 1, Seq: 1, Leases: asks})
		}
		out := j.apply(append(slices.Repeat([]Command{NewCheck("p", 1, "k")}, 20), change)...)
		if notices := slices.DeleteFunc(out.Recalls, func(r Recall) bool { return r.Key != "victim" }); len(notices) != 10 {
			t.Errorf("%T has recalled %d of 10 leases", change, len(notices))
		}
	}
}
