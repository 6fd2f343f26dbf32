package monitor

import (
	"fmt"
	"slices"
	"testing"

	"github.com/tkcoord/tkcoord/policy/strategy"
)

func TestRecentTraffic(t *testing.T) {
	now := int64(10 * WindowMs)
	h := New(Config{Now: func() int64 { return now }})
	first := now
	h.RecordDecision("api", "gcra", "ann", 1, strategy.Decision{Allowed: true}, 0)
	h.RecordDecision("api", "gcra", "ann", 1, strategy.Decision{Reason: strategy.ReasonBlocked}, 0)
	h.RecordOutcome("tokens", "ann", allow)
	now += WindowMs
	h.RecordTraffic(Traffic{
		Policy: "api", Key: "bob", Admitted: 5,
		Refused: ReasonCounts{strategy.ReasonLimit: 3}, Shadowed: ReasonCounts{strategy.ReasonLimit: 2},
	})

	api := h.Recent("api", true)
	if got := api.ByInterval[first]; got != (Counts{Admitted: 1, Refused: ReasonCounts{strategy.ReasonBlocked: 1}}) {
		t.Errorf("the first interval has %+v", got)
	}
	if got := api.ByInterval[now]; got != (Counts{Admitted: 7, Refused: ReasonCounts{strategy.ReasonLimit: 3}, Shadowed: 2}) {
		t.Errorf("the second interval has %+v", got)
	}
	if !slices.Equal(api.TopRequested.Keys, []Count{{"bob", 10, 0}, {"ann", 2, 0}}) ||
		!slices.Equal(api.TopShadowed.Keys, []Count{{"bob", 2, 0}}) {
		t.Errorf("the keys of two windows are %+v", api)
	}
	if r := h.Recent("api", false); r.TopRequested.Keys != nil {
		t.Errorf("got the keys %v without asking for them", r.TopRequested.Keys)
	}
	if all := h.Recent("", false); all.ByInterval[first].Admitted != 2 || all.ByPolicy["api"].Admitted != 8 || all.Partial {
		t.Errorf("all policies have %+v", all)
	}
	now += (Intervals + 1) * IntervalMs
	if r := h.Recent("api", true); len(r.ByInterval) > 0 || r.TopRequested.Keys != nil {
		t.Errorf("old traffic remains: %+v", r)
	}
}

func TestRecentTrafficIsBounded(t *testing.T) {
	now := int64(10 * WindowMs)
	h := New(Config{Now: func() int64 { return now }})
	for i := range 10_000 {
		h.RecordOutcome(fmt.Sprint("p", i), "ann", allow)
	}
	if all := h.Recent("", false); all.ByInterval[now].Admitted != 10_000 || len(all.ByPolicy) != MaxTimelines || !all.Partial {
		t.Errorf("got %d requests of %d policies, partial: %v", all.ByInterval[now].Admitted, len(all.ByPolicy), all.Partial)
	}
	if !h.Recent("p9999", false).Partial {
		t.Error("a policy without a timeline claims to be complete")
	}
	now += (Intervals + 1) * IntervalMs
	h.RecordOutcome("p9999", "ann", allow)
	if r := h.Recent("p9999", false); r.ByInterval[now].Admitted != 1 || r.Partial {
		t.Errorf("idle policies have kept their places: %+v", r)
	}
}
