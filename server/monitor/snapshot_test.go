package monitor

import (
	"encoding/json"
	"flag"
	"math"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/policy/strategy"
)

var update = flag.Bool("update", false, "rewrite the golden files")

func golden(t *testing.T, file string, got []byte) {
	t.Helper()
	if *update {
		if err := os.WriteFile(file, got, 0o644); err != nil {
			t.Fatal(err)
		}
	}
	want, err := os.ReadFile(file)
	if err != nil {
		t.Fatal(err)
	}
	if string(want) != string(got) {
		t.Errorf("%s differs:\n%s", file, got)
	}
}

// twoNodes returns sample data of two nodes.
func twoNodes() (a, b *Hub) {
	now := int64(2*WindowMs + 500)
	a, b = newHub(&now), newHub(&now)
	denial := strategy.Decision{Reason: strategy.ReasonLimit, Limit: 10, ResetAt: 120_900, RetryAfter: 400}
	a.RecordDecision("api", "gcra", "ann", 1, strategy.Decision{Allowed: true, Limit: 10, Remaining: 9}, 2*time.Millisecond)
	a.RecordDecision("api", "gcra", "bob", 1, denial, 4*time.Millisecond)
	b.RecordDecision("api", "gcra", "bob", 1, denial, 6*time.Millisecond)
	b.RecordDecision("api", "gcra", "bob", 1, strategy.Decision{Reason: strategy.ReasonUnavailable}, time.Second) // This is no denial.
	b.RecordDecision("deleted", "gcra", "zoe", 1, allow, 0)
	b.RecordAdmission(Admission{
		Policy: "jobs", Key: "cem", Decision: strategy.Decision{Reason: strategy.ReasonLimit, Limit: 3, ResetAt: 120_500, RetryAfter: 1},
		Lane: Concurrency, Took: time.Millisecond,
	})
	return a, b
}

func twoNodesView() View {
	reachable := true
	return View{
		At: 2*WindowMs + 600, Node: "a", Missing: []MissingNode{{"c", "deadline exceeded"}},
		Policies: []ConfiguredPolicy{
			{Name: "jobs", Strategy: "gcra", Kind: Admitter}, {Name: "api", Strategy: "gcra", Kind: Limiter},
			{Name: "idle", Strategy: "quota", Kind: Limiter},
		},
		ConcurrencyLimits: []ConcurrencyLimit{
			{Name: "jobs", Limit: 3, Inflight: 3, RTTNoload: Number(math.Inf(1)), LastRTT: Number(math.NaN())},
		},
		Health: &Health{Backend: "raft", FailMode: "closed", Reachable: &reachable},
		Forecast: func(policy, key string) (strategy.Forecast, bool) {
			return strategy.Forecast{SpendableNow: 1, NextReplenishAt: 2, FullAt: 3}, policy == "api" && key == "bob"
		},
	}
}

// The JSON has the fields of the ThrottleKit contract in the contract's order, with null for
// numbers that are not finite.
func TestSnapshotJSON(t *testing.T) {
	a, b := twoNodes()
	s := NewSnapshot(twoNodesView(), []Report{a.Report("a"), b.Report("b")})
	got, err := json.MarshalIndent(s, "", "  ")
	if err != nil {
		t.Fatal(err)
	}
	golden(t, "testdata/snapshot.json", append(got, '\n'))
}

// Policies that do not fit are omitted, the least busy first, and their number is reported.
func TestBusiest(t *testing.T) {
	for _, c := range []struct {
		n    int
		want string
	}{{5, "abcd"}, {4, "abcd"}, {3, "abd"}, {2, "ad"}, {1, "d"}, {0, ""}} {
		var s Snapshot
		for i, total := range []int64{5, 1, 1, 7} {
			s.Policies = append(s.Policies, PolicyView{Name: string(rune('a' + i)), Analytics: Analytics{Total: total}})
		}
		s.KeepBusiest(c.n)
		got := ""
		for _, p := range s.Policies {
			got += p.Name
		}
		if got != c.want || s.Meta.OmittedPolicies != 4-len(c.want) {
			t.Errorf("busiest %d: %s, %d left out; want %s", c.n, got, s.Meta.OmittedPolicies, c.want)
		}
	}
}

// Prometheus counters are not reset at the end of a window, and contain no keys.
func TestProm(t *testing.T) {
	now := int64(WindowMs)
	h := newHub(&now)
	concurrencyLimits := []ConcurrencyLimit{{Name: "jobs", Limit: 2.5, Inflight: 2}}
	configured := []ConfiguredPolicy{
		{Name: "jobs", Strategy: "", Kind: Admitter}, {Name: `a"\` + "\n", Strategy: "gcra", Kind: Limiter},
		{Name: "idle", Strategy: "quota", Kind: Limiter},
	}
	h.RecordDecision(`a"\`+"\n", "gcra", "secret-key", 1, allow, 1500*time.Microsecond)
	h.RecordAdmission(Admission{Policy: "jobs", Key: "secret-key", Decision: deny, Lane: Concurrency, Took: time.Millisecond})
	h.RecordDecision("deleted", "gcra", "secret-key", 1, allow, 0)
	now += WindowMs
	h.RecordDecision(`a"\`+"\n", "gcra", "secret-key", 1, deny, 2500*time.Microsecond)
	var b strings.Builder
	if err := h.WriteProm(&b, configured, concurrencyLimits); err != nil {
		t.Fatal(err)
	}
	golden(t, "testdata/metrics.txt", []byte(b.String()))
	if strings.Contains(b.String(), "secret") {
		t.Error("a key is in the metrics")
	}
	b.Reset()
	if err := New(Config{Now: func() int64 { return 0 }}).WriteProm(&b, nil, nil); err != nil {
		t.Fatal(err)
	}
	if got := strings.Count(b.String(), "\n"); got != 2*len(AllSeries) {
		t.Errorf("without samples there are %d lines of HELP and TYPE, want %d", got, 2*len(AllSeries))
	}
}
