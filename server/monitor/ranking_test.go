package monitor

import (
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/tkcoord/tkcoord/internal/testing/testenv"
)

// checkBounds fails unless r has true bounds for all exact counts.
func checkBounds(t *testing.T, r Ranking, exact map[string]int64) {
	t.Helper()
	unlisted := maps.Clone(exact)
	for _, c := range r.Keys {
		if n := unlisted[c.Key]; n > c.Count || n < c.Count-c.Error {
			t.Fatalf("got %+v for a key that was seen %d times", c, n)
		}
		delete(unlisted, c.Key)
	}
	for key, n := range unlisted {
		if n > r.Unlisted {
			t.Fatalf("%s was seen %d times, but the bound for unlisted keys is %d", key, n, r.Unlisted)
		}
	}
	if !slices.IsSortedFunc(r.Keys, compareCounts) {
		t.Fatalf("the keys are not sorted: %v", r.Keys)
	}
}

func TestRankingsHaveTrueBounds(t *testing.T) {
	rnd := testenv.Rand(0)
	for _, keys := range []int{1, MaxRankedKeys + 1, maxCounters, maxCounters + 1, 5000} {
		var merged Ranking
		all := map[string]int64{}
		for range 4 {
			var h heavyHitters
			var total int64
			exact := map[string]int64{}
			for range 5000 {
				key, n := fmt.Sprint(rnd.IntN(keys)), int64(1)<<rnd.IntN(8)
				h.add(key, n)
				exact[key], all[key], total = exact[key]+n, all[key]+n, total+n
			}
			if h.evicted > 2*total/maxCounters || keys <= maxCounters && h.evicted > 0 {
				t.Errorf("%d keys have the error %d in %d occurrences", keys, h.evicted, total)
			}
			checkBounds(t, h.ranking(), exact)
			merged.add(h.ranking())
			checkBounds(t, merged, all)
			checkBounds(t, merged.Top(), all)
		}
	}
}

// Three nodes get the requests of 100,000 keys for two windows. Each of the ten rows has a count within 10 % of both
// the exact count of its key and the exact count of its rank.
func TestBusiestKeysOfZipfTraffic(t *testing.T) {
	check := func(r Ranking, exact map[string]int64) {
		t.Helper()
		top, ascending := r.Top(), slices.Sorted(maps.Values(exact))
		checkBounds(t, top, exact)
		if len(top.Keys) != MaxTopKeys {
			t.Fatalf("got the keys %v", top.Keys)
		}
		for i, c := range top.Keys {
			if want := ascending[len(ascending)-1-i]; c.Count < want*9/10 || c.Count > min(want, exact[c.Key])*11/10 {
				t.Errorf("row %d is %+v, whose exact count is %d, want a key with %d", i, c, exact[c.Key], want)
			}
		}
	}
	rnd := testenv.Rand(0)
	for _, exponent := range []float64{1.01, 1.5} {
		now, zipf := int64(0), rand.NewZipf(rnd, exponent, 1, 100_000)
		hubs, ofBoth := []*Hub{newHub(&now), newHub(&now), newHub(&now)}, map[string]int64{}
		for range 2 {
			now += WindowMs
			ofWindow := map[string]int64{}
			for i := range 60_000 {
				key := fmt.Sprint("tenant-", zipf.Uint64())
				hubs[i%3].RecordDecision("api", "gcra", key, 1, deny, 0)
				ofWindow[key]++
				ofBoth[key]++
			}
			merged := Merge(hubs[0].Report("a"), hubs[1].Report("b"), hubs[2].Report("c")).Policies[0]
			check(merged.TopRequested, ofWindow)
			check(merged.TopDenied, ofWindow)
		}
		recent := newRecent()
		for _, h := range hubs {
			recent.Add(h.Recent("api", true))
		}
		check(recent.TopRequested, ofBoth)
		check(recent.TopDenied, ofBoth)
	}
}

// Keys with one request neither displace a busy key, nor appear with more than one request.
func TestBusyKeyAmongSingleRequests(t *testing.T) {
	for singles, wantRows := range map[int]int{250: MaxTopKeys, 600: 1, 5000: 1} {
		now := int64(WindowMs)
		h := newHub(&now)
		h.RecordTraffic(Traffic{Policy: "api", Key: "busy", Admitted: 20})
		for i := range singles {
			h.RecordDecision("api", "gcra", fmt.Sprint(i), 1, allow, 0)
		}
		view := View{At: now, Policies: []ConfiguredPolicy{{Name: "api"}}}
		got := NewSnapshot(view, []Report{h.Report("a")}).Policies[0].Analytics.TopRequested
		if len(got) != wantRows || got[0] != (KeyCount{"busy", 20}) || wantRows > 1 && got[1].Count != 1 {
			t.Errorf("with %d other keys, got %v", singles, got)
		}
	}
}

func TestBusiestKeysAfterIdleWindow(t *testing.T) {
	var now int64
	h := newHub(&now)
	for _, key := range []string{"old", "new"} {
		now += 2 * WindowMs
		h.RecordOutcome("api", key, allow)
	}
	if got := h.Recent("api", true).TopRequested.Keys; !slices.Equal(got, []Count{{Key: "new", Count: 1}}) {
		t.Errorf("got %v, want only the key of the last two windows", got)
	}
}
