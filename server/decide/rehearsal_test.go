package decide

import (
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
)

// A flood of keys takes bounded room at the node and at the leader, and neither hides a busy key nor distorts the number of requests.
func TestRehearsalOfFlood(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const rounds, keysPerRound = 40, 2 * maxSampledParts
		var d Decider
		var r Rehearsal
		send := func(policy string, key uint64, fallback float64) {
			d.samples.add(key, []fsm.Part{{Cost: 1}}, 1, func() *tkcoordv1.RequestSample {
				return &tkcoordv1.RequestSample{Parts: []*tkcoordv1.PartSample{{
					Policy: policy, KeyHash: key, Reason: tkcoordv1.OutageReason_OUTAGE_REASON_NO_HOME,
					Fallback: &tkcoordv1.Allowance{Id: key, Units: fallback, RefillMs: 2000, Paced: true},
				}}}
			})
		}
		for round := range uint64(rounds) {
			for n := range uint64(keysPerRound) {
				send("flood", 2+round*keysPerRound+n, 10)
				send("busy", 1, keysPerRound/2)
			}
			time.Sleep(2 * time.Second)
			taken := d.TakeSamples()
			if len(taken.Samples) > maxSampledParts {
				t.Fatalf("the node has kept %d samples", len(taken.Samples))
			}
			r.Add([]*tkcoordv1.RequestSamples{taken}, time.Now())
		}
		if len(r.keys) > maxRehearsed || len(r.refilledAt) > maxRehearsed {
			t.Errorf("the leader remembers %d keys and %d allowances", len(r.keys), len(r.refilledAt))
		}
		got := ""
		for _, o := range r.Outlooks() {
			requests := float64(o.Requests)
			got += fmt.Sprintf("%s: %.1f of %.0f rounds; ", o.Policy, float64(o.Served)/requests, requests/keysPerRound)
		}
		if want := "busy: 0.5 of 30 rounds; flood: 1.0 of 30 rounds; "; got != want {
			t.Errorf("got %q, want %q", got, want)
		}
	})
}
