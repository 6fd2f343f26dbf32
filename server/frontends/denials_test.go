package frontends

import (
	"fmt"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/server/httpapi/jsonv1"
)

// findDenial fails unless the site that has just denied a request lists the reference's decision among the key's denials.
// It skips the requests for which documentedDifferences allow another reason or window.
func (w *world) findDenial(o observation, want decision) {
	w.t.Helper()
	q, p := o.request, o.request.parts[0]
	if want.Allowed || len(q.parts) > 1 || q.mode == eachOf || q.mode == incurred || o.mayBeCached || w.hadHome[p.keyID] || w.ref.onHold {
		return
	}
	ctx, cancel := w.context()
	defer cancel()
	var got jsonv1.KeyDenials
	err := w.in(o.via.site, httpAPI).client.(httpClient).call(ctx, "/v1/key/denials?key="+p.key, nil, "", &got)
	if !slices.ContainsFunc(got.Denials, func(g jsonv1.DenialGroup) bool {
		isNew := g.LastAtMs >= w.clusters[o.via.site].Now().Add(-denialLifetime).UnixMilli()
		return isNew && g.Policy == p.policy.name && g.Window == want.Window && g.Reason == string(want.Reason)
	}) {
		w.fatalf("the denials of %v are %+v, %v, and lack %+v", p, got, err, want)
	}
}

// Each site counts exactly the denials that its clients have got, including those from the caches of nodes and edges.
func TestDenialsOfAllFrontEnds(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		p := newPolicy("calls", fixedWindow, 100).withWindow(fixedWindow, 1).withCachedDenials()
		w, q := newWorld(t, []*policySpec{p}, false), check(1, subject{keyID: keyID{p, "ann"}})
		w.charge(w.through(httpAPI), q)
		denied := map[site]int64{}
		for _, via := range w.frontEnds {
			for i := 0; i < 3 && w.canSend(via, q); i++ {
				if via.api == sdkAPI && via.site == us {
					w.charge(call{via: via}, debit(1, q.parts[0].subject))
				} else {
					w.charge(call{via: via}, q)
				}
				denied[via.site]++
			}
		}
		w.sleep(3 * time.Minute)
		for _, s := range allSites {
			got, err := w.in(s, sdkAPI).client.(sdkClient).edge.Keys().Denials(t.Context(), "ann")
			if err != nil || len(got.Groups) != 1 {
				t.Fatalf("%s has %+v, %v", s, got, err)
			}
			if g := got.Groups[0]; g.Window != "w1" || g.Reason != edge.ReasonLimit || g.Count != denied[s] {
				t.Errorf("%s has %+v, want %d denials by the window", s, g, denied[s])
			}
			if got.CompleteSince.Before(w.start.Add(-time.Second)) {
				t.Errorf("%s claims to know the denials since %v, before it started", s, got.CompleteSince)
			}
		}
	})
}

// A front end repeats its denial for up to a second, even if the log would now do more than deny
// the request. Afterwards, and after a change of the key, it must decide like the reference again.
func TestRepeatedDenials(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		rate := newPolicy("rate", gcra, 4).withPeriod(20 * time.Second).withCachedDenials()
		rate.limits[0].planLimit = 20
		blocking := newPolicy("blocking", fixedWindow, 4).withBlockFor(time.Minute).withCachedDenials()
		w := newWorld(t, []*policySpec{rate, blocking}, false)
		other := call{via: w.in(us, httpAPI)}
		for i, name := range chargingAPIs {
			tested, key := call{via: w.in(eu, name)}, fmt.Sprint("user", i)

			// A charge under a faster plan makes room, which the cache hides.
			s := subject{keyID: keyID{rate, key}}
			w.charge(other, check(4, s))
			w.sleep(3 * time.Second)
			w.charge(tested, check(1, s))
			w.charge(other, check(1, subject{s.keyID, proPlan}))
			w.expect(tested, check(1, s), fields{"allowed": false, "reason": string(reasonLimit)})
			w.sleep(denialLifetime + time.Millisecond)
			w.charge(tested, check(1, s))

			// After an operator's block, only a request that reaches the log begins another block.
			s = subject{keyID: keyID{blocking, key}}
			w.charge(other, check(4, s))
			w.change(w.through(httpAPI), keyChange{action: blockAction, subject: s, duration: time.Second})
			w.sleep(800 * time.Millisecond)
			w.charge(tested, check(1, s))
			w.sleep(300 * time.Millisecond)
			w.expect(tested, check(1, s), fields{"allowed": false, "reason": string(reasonBlocked)})
			w.view(w.at(httpAPI), s)
			w.sleep(denialLifetime)
			w.charge(tested, check(1, s))
			w.view(w.at(httpAPI), s)

			// A reset ends the block and its cached denial.
			w.change(w.through(httpAPI), keyChange{action: resetAction, subject: s})
			w.sleep(noticeTime)
			w.charge(tested, check(1, s))

			// A repeated denial of one part of a stack begins no block under the other part.
			exhausted, s := subject{keyID: keyID{rate, key + "-stack"}}, subject{keyID: keyID{blocking, key + "-stack"}}
			if stack := check(1, exhausted, s); tested.via.client.(charger).serves(stack) {
				w.charge(other, check(4, exhausted))
				w.charge(tested, stack)
				w.charge(other, check(4, s))
				w.expect(tested, stack, fields{"allowed": false, "reason": string(reasonLimit)})
				w.view(w.at(httpAPI), s)
				w.sleep(denialLifetime + time.Millisecond)
				w.charge(tested, stack)
				w.view(w.at(httpAPI), s)
			}
		}
	})
}

// The SDK repeats a request whose denial it has lost. The retry is denied too, and charges nothing.
func TestLostDenials(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		plain, blocking := newPolicy("plain", fixedWindow, 3), newPolicy("blocking", fixedWindow, 3).withBlockFor(time.Minute)
		w, keys := newWorld(t, []*policySpec{plain, blocking}, true), 0
		for _, at := range []site{rootSite, eu} {
			for _, m := range []mode{allOf, reserve} {
				keys++
				key, lossy := fmt.Sprint("user", keys), call{via: w.in(at, sdkAPI), losesResponse: true}
				for p, why := range map[*policySpec]reason{plain: reasonLimit, blocking: reasonBlocked} {
					s := subject{keyID: keyID{p, key}}
					w.charge(w.through(httpAPI), check(2, s))
					q := request{mode: m, parts: []part{{subject: s, cost: 2, estimate: m == reserve}}, ttl: time.Hour}
					w.expect(lossy, q, fields{"allowed": false, "reason": string(why), idField: ""})
					got, err := w.at(httpAPI).client.(getter).get(t.Context(), s)
					w.compare(w.observeKey(w.at(httpAPI), "get", s), got, err, fields{"used": int64(2), "reserved": int64(0)})
				}
			}
		}
	})
}
