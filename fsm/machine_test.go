package fsm

import (
	"errors"
	"fmt"
	"strings"
	"testing"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/policy"
)

// A journal drives a machine entry by entry.
type journal struct {
	t     testing.TB
	m     *Machine
	index uint64
	now   clock.Millis
}

// newJournal bootstraps a cluster with the given policies at time 0. It checks the machine's
// invariants when the test ends.
func newJournal(t testing.TB, s Settings, policies ...policy.Policy) *journal {
	t.Helper()
	j := &journal{t: t, m: New()}
	j.apply(Bootstrap{ClusterID: "test", Settings: s})
	if len(policies) > 0 {
		j.apply(Policies{Put: policies})
	}
	t.Cleanup(func() {
		if err := j.m.Check(); err != nil && !t.Failed() {
			t.Errorf("at the end: %v", err)
		}
	})
	return j
}

// apply applies one entry at j.now.
func (j *journal) apply(cmds ...Command) Outcome {
	j.t.Helper()
	var b Batch
	for _, c := range cmds {
		b.Add(c)
	}
	j.index++
	out, err := applyAndAudit(j.m, j.index, b.Finish(j.now, 1))
	if err != nil {
		j.t.Fatal(err)
	}
	return out
}

// fixed returns a policy with windows of one length.
func fixed(name string, limit escrow.Credits, period clock.Millis) policy.Policy {
	return policy.Policy{
		Name: name, Strategy: policy.FixedWindow, Limit: limit, MaxKeys: policy.MaxMaxKeys,
		Cadence: escrow.Cadence{Kind: escrow.Fixed, Period: period},
	}
}

// TestSweepKeepsUp uses short windows and a stream of new keys. The sweep once visited a fixed
// number of records per entry, however many the entry created. Records of ended windows then
// accumulated up to the maximum state size, and new keys were refused needlessly.
func TestSweepKeepsUp(t *testing.T) {
	const perEntry, live = 2000, 10 * 2000
	j := newJournal(t, DefaultSettings(), fixed("api", 10, 100))
	x := &Exchange{EdgeID: "e", Incarnation: 1, Seq: 1, Leases: make([]LeaseRequest, perEntry)}
	most := 0
	for n := range 100 {
		for i := range x.Leases {
			x.Leases[i] = LeaseRequest{Policy: "api", Key: fmt.Sprintf("key-%d-%d", n, i), Need: 1, Want: 1}
		}
		j.apply(x)
		j.now += 10
		budgets, _ := j.m.Sizes()
		most = max(most, budgets)
	}
	if most > 3*live {
		t.Errorf("%d records while at most %d windows run", most, live)
	}
}

// TestSweepRecoversFromBound checks that keys that are refused at a size limit make the sweep
// remove the records of ended windows faster.
func TestSweepRecoversFromBound(t *testing.T) {
	s := DefaultSettings()
	s.MaxStateBytes = 20 << 20 // The policy has room for about 40,000 keys.
	j := newJournal(t, s, fixed("api", 10, 100))
	ask := func(window, n int) (refused int) {
		x := &Exchange{EdgeID: "e", Incarnation: 1, Seq: j.index, Leases: make([]LeaseRequest, n)}
		for i := range x.Leases {
			x.Leases[i] = LeaseRequest{Policy: "api", Key: fmt.Sprintf("key-%d-%d", window, i), Need: 1, Want: 1}
		}
		for _, a := range j.apply(x).Results[0].Leases {
			if errors.Is(a.Err, ErrExhausted) {
				refused++
			}
		}
		return refused
	}
	for w := range 25 {
		ask(w, 2000)
	}
	j.now = 100 // all windows have ended
	entries := 0
	for ask(100+entries, 2000) > 0 && entries < 100 {
		entries++
	}
	if entries > 2 {
		t.Errorf("keys were refused for %d entries after all windows had ended", entries)
	}
}

func TestAlarmsAreBounded(t *testing.T) {
	j := newJournal(t, DefaultSettings())
	for i := range maxAlarms {
		if out := j.apply(Alarm{Kind: "clock", Node: fmt.Sprint(i)}); out.Results[0].Err != nil || !out.AlarmsChanged {
			t.Fatalf("alarm %d: %+v", i, out)
		}
	}
	out := j.apply(Alarm{Kind: "clock", Node: "one more"})
	if err := out.Results[0].Err; !errors.Is(err, ErrExhausted) || !strings.Contains(err.Error(), "alarm: ") {
		t.Errorf("one alarm more: %v, want ErrExhausted", err)
	}
	if out.AlarmsChanged || len(j.m.Alarms()) != maxAlarms {
		t.Errorf("a refused alarm changed something: %+v", out)
	}
	if out := j.apply(Alarm{Kind: "clock", Node: "7", Detail: "news"}); out.Results[0].Err != nil || j.m.Alarms()[7].Detail != "news" {
		t.Errorf("an alarm in force was not renewed at the bound: %+v", out)
	}
}

// TestPoliciesAreBounded checks the maximum number of policies. A deleted policy makes room at once,
// although its record stays until its windows have ended.
func TestPoliciesAreBounded(t *testing.T) {
	j := newJournal(t, DefaultSettings())
	all := Policies{Put: make([]policy.Policy, policy.MaxPolicies)}
	for i := range all.Put {
		all.Put[i] = fixed(fmt.Sprint("p", i), 1, 1000)
	}
	j.apply(all)
	j.apply(&Exchange{EdgeID: "e", Incarnation: 1, Seq: 1, Leases: []LeaseRequest{{Policy: "p7", Key: "k", Need: 1, Want: 1}}})
	out := j.apply(Policies{Put: []policy.Policy{fixed("more", 1, 1000)}})
	if !errors.Is(out.Results[0].Err, ErrExhausted) {
		t.Errorf("one policy more: %v, want ErrExhausted", out.Results[0].Err)
	}
	if out := j.apply(Policies{Put: []policy.Policy{fixed("more", 2, 1000)}, Delete: []string{"p7"}}); out.Results[0].Err != nil {
		t.Errorf("a change within the bound: %v", out.Results[0].Err)
	}
	if _, all := j.m.Policies(); len(all) != policy.MaxPolicies {
		t.Errorf("%d policies are in force, want %d", len(all), policy.MaxPolicies)
	}
}
