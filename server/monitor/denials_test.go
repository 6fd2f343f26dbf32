package monitor

import (
	"fmt"
	"slices"
	"testing"

	"github.com/tkcoord/tkcoord/policy/strategy"
)

func anyPolicy(string) bool { return true }

func TestDenialsAreGroupedAcrossNodes(t *testing.T) {
	var now int64
	hubs := []*Hub{newHub(&now), newHub(&now)}
	second, blocked := DenialCause{"api", "second", strategy.ReasonLimit}, DenialCause{"api", "", strategy.ReasonBlocked}
	for i := range 4 { // Each node sees pauses of two minutes.
		now += maxGroupGapMs
		hubs[i%2].RecordDenial("ann", second)
	}
	now += maxGroupGapMs + 1
	refused := ReasonCounts{strategy.ReasonLimit: 5, strategy.ReasonBlocked: 2}
	hubs[0].RecordTraffic(Traffic{Policy: "api", Key: "ann", Window: "second", Refused: refused, Shadowed: refused})
	got := hubs[0].KeyDenials("ann", anyPolicy)
	got.Add(hubs[1].KeyDenials("ann", anyPolicy))
	want := []DenialGroup{{blocked, now, now, 2}, {second, now, now, 5}, {second, maxGroupGapMs, 4 * maxGroupGapMs, 4}}
	if !slices.Equal(got.Groups, want) {
		t.Errorf("got %v, want %v", got.Groups, want)
	}
	now += DenialRetentionMs
	if got := hubs[0].KeyDenials("ann", anyPolicy); !slices.Equal(got.Groups, want[:2]) || got.CompleteSince != want[0].LastAt {
		t.Errorf("after a week, got %v", got)
	}
}

// A flood evicts only the denials of its own key or policy, and the result says up to when denials are missing.
func TestFloodsOfDenials(t *testing.T) {
	now := int64(1)
	h := newHub(&now)
	want := func(policy, key string, groups int, completeSince int64) {
		t.Helper()
		got := h.KeyDenials(key, func(name string) bool { return name == policy })
		if len(got.Groups) != groups || got.CompleteSince != completeSince {
			t.Errorf("%s under %s has %v, want %d groups since %d", key, policy, got, groups, completeSince)
		}
	}
	h.RecordDenial("ann", DenialCause{Policy: "api"})
	for range 2 * maxGroupsPerKey {
		now += 2 * maxGroupGapMs
		for range 1000 {
			h.RecordDenial("mallory", DenialCause{Policy: "api"})
		}
	}
	want("api", "mallory", maxGroupsPerKey, now-maxGroupsPerKey*2*maxGroupGapMs)
	for i := range 2 * maxDeniedKeys {
		h.RecordDenial(fmt.Sprint(i), DenialCause{Policy: "login"})
		h.RecordDenial("steady", DenialCause{Policy: "login"})
	}
	h.RecordDenial("bob", DenialCause{Policy: "api"})
	want("api", "ann", 1, 0)
	want("api", "bob", 1, 0)
	want("login", "steady", 1, 0)
	want("login", "0", 0, now)
	h.RecordDenial("0", DenialCause{Policy: "login"})
	want("login", "0", 1, now)

	for i := range maxDeniedKeys + 10 {
		h.RecordDenial("ann", DenialCause{Policy: fmt.Sprint(i)})
	}
	if s := &h.deniedKeys; s.size != maxDeniedKeys || len(s.byPolicy) > maxDeniedKeys {
		t.Errorf("the node keeps %d keys of %d policies", s.size, len(s.byPolicy))
	}
	if got := h.KeyDenials("ann", anyPolicy); len(got.Groups) != maxListedGroups {
		t.Errorf("got %d groups", len(got.Groups))
	}
}

// The result says that denials are missing if it omits groups, or if a policy has lost its last key.
func TestDenialsUnderManyPolicies(t *testing.T) {
	var now int64
	h := newHub(&now)
	for i := range maxDeniedKeys + 1 {
		now++
		h.RecordDenial("ann", DenialCause{Policy: fmt.Sprint(i)})
		if i != maxListedGroups {
			continue
		}
		if got := h.KeyDenials("ann", anyPolicy).CompleteSince; got != 1 {
			t.Errorf("without its oldest group, the list is complete since %d", got)
		}
	}
	if h.KeyDenials("bob", anyPolicy).CompleteSince == 0 {
		t.Error("the list is complete, although a key was evicted")
	}
}
