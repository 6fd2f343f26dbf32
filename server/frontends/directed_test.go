package frontends

import (
	"fmt"
	"maps"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/edge"
)

// A directedCase is a small scenario that is written out. It gets the key "ann" under each of its policies.
type directedCase struct {
	policies []*policySpec
	run      func(w *world, keys ...subject)
}

// newPolicy returns a policy with the given limit for each hour.
func newPolicy(name string, kind limitKind, limit int64) *policySpec {
	return &policySpec{name: name, limits: []*limitSpec{{kind: kind, limit: limit, burst: limit, period: time.Hour}}}
}

func (p *policySpec) withShadow() *policySpec {
	p.shadow = true
	return p
}

func (p *policySpec) withBlockFor(d time.Duration) *policySpec {
	p.blockFor = d
	return p
}

func (p *policySpec) withCachedDenials() *policySpec {
	p.cacheDenials = true
	return p
}

func (p *policySpec) withPeriod(d time.Duration) *policySpec {
	p.limits[0].period = d
	return p
}

func (p *policySpec) withWindow(kind limitKind, limit int64) *policySpec {
	p.limits = append(p.limits, &limitSpec{window: "w1", kind: kind, limit: limit, burst: limit, period: time.Hour})
	return p
}

// withBillingPeriods makes the policy's last limit follow the periods of keys.
func (p *policySpec) withBillingPeriods() *policySpec {
	p.limits[len(p.limits)-1].billingPeriods = true
	return p
}

func (p *policySpec) withTrialWindow(kind limitKind, limit int64) *policySpec {
	p.withWindow(kind, limit).limits[1].trial = true
	return p
}

// check returns a request that charges cost to all of the subjects or to none.
func check(cost int64, subjects ...subject) request {
	q := request{mode: allOf}
	for _, s := range subjects {
		q.parts = append(q.parts, part{subject: s, cost: cost})
	}
	return q
}

// debit returns a request that debits cost.
func debit(cost int64, s subject) request {
	return request{mode: allOf, parts: []part{{subject: s, cost: cost, crossing: true}}}
}

// through returns a plain call through the first front end with the given API at the root.
func (w *world) through(name api) call { return call{via: w.at(name)} }

// reserveOne reserves an estimate over HTTP.
func (w *world) reserveOne(s subject, estimate int64) *receipt {
	q := request{mode: reserve, parts: []part{{subject: s, cost: estimate, estimate: true}}, ttl: time.Hour}
	_, r := w.charge(w.through(httpAPI), q)
	return r
}

// passBillingPeriods sends two periods of a key, each of them again through another API, and then with an earlier end. The window
// that is open at each change has charges, a reservation and a top-up, which are corrected afterwards.
func passBillingPeriods(w *world, s subject) {
	var start int64
	last := len(s.policy.limits) - 1
	for i, via := range []api{httpAPI, sdkAPI, httpAPI, sdkAPI, httpAPI, sdkAPI} {
		w.sleep(41 * time.Second)
		gift := keyChange{action: topUpAction, subject: s, amount: 3, window: last, reference: fmt.Sprint("gift ", i)}
		w.change(w.through(via), gift)
		reserved := w.reserveOne(s, 2)
		for _, by := range []api{envoyAPI, contractAPI, sdkAPI} {
			w.charge(w.through(by), check(3, s))
		}
		chargedAt := w.ref.now(s.policy)

		w.sleep(time.Second)
		if i%3 == 0 {
			start = time.Now().UnixMilli() - 500
		}
		period := span{start, start + []time.Duration{time.Hour, time.Hour, 3 * time.Minute}[i%3].Milliseconds()}
		w.change(w.through(via), keyChange{action: setAction, subject: s, record: record{plan: proPlan}, period: period})
		w.viewEverywhere(s)
		if reserved != nil {
			w.settle(w.through(httpAPI), reserved, []int64{1})
		}
		w.change(w.through(via), keyChange{action: revokeAction, subject: s, reference: gift.reference})
		if last == 0 {
			w.change(w.through(via), keyChange{action: refundAction, subject: s, amount: 2, chargedAt: chargedAt})
		}
		w.viewList(w.at(via), s.policy, keysWithPrevious, keyNames)
	}
	w.change(w.through(sdkAPI), keyChange{action: unsetAction, subject: s})
	w.viewEverywhere(s)
	w.sleep(2 * time.Minute) // The period ends, and a whole month follows it.
	w.viewEverywhere(s)
}

var directedCases = map[string]directedCase{
	"a cost that cannot be counted is an error": uncountedCosts,
	"assumed usage is shown and released":       assumedUsage,
	"the journal and the export add up":         journaledUsage,
	"a blocked balance hides no reservation":    reservedBesideBlockedBalance,
	"a late settlement returns its credits":     lateSettlementAfterAGift,
	"a billing period begins one window, and moves its end": {
		[]*policySpec{
			newPolicy("quota", monthlyQuota, 8).withBillingPeriods().withCachedDenials(),
			newPolicy("rate", gcra, 100).withWindow(monthlyQuota, 8).withBillingPeriods(),
		},
		func(w *world, keys ...subject) {
			for _, s := range keys {
				passBillingPeriods(w, s)
			}
		},
	},
	"Envoy charges a token budget together with the other descriptors": {
		[]*policySpec{newPolicy("requests", fixedWindow, 100), newPolicy("tokens", tokenBudget, 5)},
		func(w *world, keys ...subject) {
			w.burst(slices.Repeat([]*frontEnd{w.at(envoyAPI)}, 40), check(1, keys...))
			w.viewEverywhere(keys[0])
			w.viewEverywhere(keys[1])
			// Two descriptors cross the budget together, whatever the order of concurrent requests is.
			other := subject{keyID: keyID{keys[1].policy, "bob"}}
			w.charge(w.through(envoyAPI), check(5, other, other))
		},
	},
	"Envoy decides descriptors in shadow mode together with the others": {
		[]*policySpec{newPolicy("trial", fixedWindow, 3).withShadow()},
		func(w *world, keys ...subject) {
			w.charge(w.through(envoyAPI), check(2, keys[0], keys[0]))
			w.viewEverywhere(keys[0])
		},
	},
	"Envoy blocks no alternative of an admitted request": {
		[]*policySpec{newPolicy("small", fixedWindow, 1).withBlockFor(time.Minute), newPolicy("large", fixedWindow, 9)},
		func(w *world, keys ...subject) {
			for range 2 {
				w.charge(w.through(envoyAPI), request{mode: anyOf, parts: check(1, keys...).parts})
			}
			w.viewEverywhere(keys[0])
		},
	},
	"an alternative with room hides the trial window of another": {
		[]*policySpec{newPolicy("large", fixedWindow, 100).withTrialWindow(fixedWindow, 1), newPolicy("small", fixedWindow, 5)},
		func(w *world, keys ...subject) {
			w.charge(w.through(httpAPI), request{mode: anyOf, parts: check(2, keys...).parts})
			w.checkReplay()
		},
	},
	"an incurred cost begins a block when a check would": {
		[]*policySpec{newPolicy("api", fixedWindow, 3).withBlockFor(time.Minute)},
		func(w *world, keys ...subject) {
			w.charge(w.through(envoyAPI), request{mode: incurred, parts: check(9, keys...).parts})
			w.viewEverywhere(keys[0])
		},
	},
	"an incurred cost that is too large for one window begins no block under another": {
		[]*policySpec{
			newPolicy("small", fixedWindow, 2).withWindow(fixedWindow, 4).withBlockFor(time.Minute),
			newPolicy("large", fixedWindow, 4).withWindow(fixedWindow, 2).withBlockFor(time.Minute),
		},
		func(w *world, keys ...subject) {
			for _, key := range keys {
				w.charge(w.through(httpAPI), check(1, key))
				w.charge(w.through(envoyAPI), request{mode: incurred, parts: check(4, key).parts})
				w.viewEverywhere(key)
			}
		},
	},
	"a debit begins a block after a peek has found the budget used up": {
		[]*policySpec{newPolicy("api", tokenBudget, 2).withBlockFor(time.Minute).withCachedDenials()},
		func(w *world, keys ...subject) {
			w.charge(w.through(contractAPI), debit(2, keys[0]))
			w.viewEverywhere(keys[0])
			w.charge(w.through(contractAPI), debit(1, keys[0]))
			w.viewEverywhere(keys[0])
		},
	},
	"a window with a debt ends on time after an outage": {
		[]*policySpec{newPolicy("api", fixedWindow, 3).withPeriod(20 * time.Second)},
		func(w *world, keys ...subject) {
			w.charge(w.through(envoyAPI), request{mode: incurred, parts: check(9, keys...).parts})
			for _, n := range w.root.Nodes {
				n.Kill()
			}
			time.Sleep(20 * time.Second)
			for _, n := range w.root.Nodes {
				n.Start()
			}
			w.awaitCalm()
			w.viewEverywhere(keys[0])
		},
	},
	"an incurred cost beyond both halves is decided by the whole usage": {
		[]*policySpec{newPolicy("rate", gcra, 20), newPolicy("calls", fixedWindow, 19).withBlockFor(time.Minute)},
		func(w *world, keys ...subject) {
			via := w.in(eu, httpAPI)
			for _, s := range keys { // The cost takes the last unit of the first key, and blocks the second.
				w.earnHome(via, s)
				w.sleep(noticeTime)
				w.chargeAtHome(via, check(6, s))
				w.charge(call{via: via}, request{mode: incurred, parts: check(12, s).parts})
				w.viewEverywhere(s)
			}
		},
	},
	"the HTTP status of a key has unenforced": {
		[]*policySpec{newPolicy("trial", fixedWindow, 3).withShadow()},
		func(w *world, keys ...subject) { w.viewEverywhere(keys[0]) },
	},
	"the SDK's status of a key has all fields": {
		[]*policySpec{newPolicy("trial", gcra, 3).withShadow().withWindow(fixedWindow, 5)},
		func(w *world, keys ...subject) {
			w.charge(w.through(sdkAPI), check(1, keys...))
			w.viewEverywhere(keys[0])
		},
	},
	"lists show reserved units": {
		[]*policySpec{newPolicy("calls", fixedWindow, 10), newPolicy("rate", gcra, 10)},
		func(w *world, keys ...subject) {
			for _, s := range keys {
				w.reserveOne(s, 10)
				w.viewEverywhere(s)
			}
		},
	},
	"lists show the decision of a check": {
		[]*policySpec{newPolicy("calls", fixedWindow, 10), newPolicy("leased", fixedWindow, 1000)},
		func(w *world, keys ...subject) {
			w.charge(w.through(httpAPI), check(10, keys[0]))
			w.viewEverywhere(keys[0])
			w.compareListWithSilentHolder(keys[1])
		},
	},
	"a settlement reports what it has charged": {
		[]*policySpec{newPolicy("daily", gcra, 10), newPolicy("calls", fixedWindow, 10).withPeriod(5 * time.Second)},
		func(w *world, keys ...subject) {
			w.settle(w.through(httpAPI), w.reserveOne(keys[0], 5), []int64{50}) // The debt is at most that of an hour.
			late := w.reserveOne(keys[1], 8)
			w.sleep(5 * time.Second) // The estimate stays charged to the window that has ended.
			w.settle(w.through(httpAPI), late, []int64{1})
		},
	},
	"a refund reports the largest amount in any window": {
		[]*policySpec{newPolicy("both", gcra, 10).withPeriod(time.Second).withWindow(fixedWindow, 100)},
		func(w *world, keys ...subject) {
			w.charge(w.through(httpAPI), check(10, keys...))
			w.sleep(1500 * time.Millisecond)
			w.change(w.through(httpAPI), keyChange{action: refundAction, subject: keys[0], amount: 4})
		},
	},
}

// compareListWithSilentHolder lets an edge lease the whole limit of a key and fall silent. The reference knows no leases, so
// the list is compared with a check and with the key's own status.
func (w *world) compareListWithSilentHolder(s subject) {
	ctx, cancel := w.context()
	defer cancel()
	holder := newSDKClient(w.t, w.root, edge.FailClosed)
	limiter := holder.edge.Limiter(s.policy.name)
	if err := limiter.SetBatch(edge.Batch{Size: s.policy.limits[0].limit}); err != nil {
		w.t.Fatal(err)
	}
	limiter.Allow(ctx, s.key, 1)
	w.sleep(100 * time.Millisecond)
	holder.isSilent.Store(true)

	via := w.at(httpAPI)
	client := via.client.(httpClient)
	denial, err := client.charge(ctx, check(1, s), "")
	if err != nil || denial["reason"] != "LEASED_ELSEWHERE" {
		w.t.Fatalf("a check of a key whose holder is silent: got %v, %v", denial, err)
	}
	want, err := client.get(ctx, s)
	w.compare(observation{via: via, operation: "get", subject: s}, want, err, fields{"allowed": false, "reason": denial["reason"]})
	listed, err := client.list(ctx, s.policy, allKeys, nil)
	w.compare(observation{via: via, operation: "list", subject: s}, listed[s.key], err, want)
}

// A case must fail if and only if knownFaults has its name, so that the list cannot go stale.
func TestDirectedCases(t *testing.T) {
	for _, fault := range knownFaults {
		if directedCases[fault.name].run == nil {
			t.Errorf("the known fault %q has no directed case", fault.name)
		}
	}
	for _, name := range slices.Sorted(maps.Keys(directedCases)) {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) { runDirectedCase(t, name) })
		})
	}
}

func runDirectedCase(t *testing.T, name string) {
	c := directedCases[name]
	w := newWorld(t, c.policies, false)
	isThisFault := func(e *exception) bool { return e.name == name }
	isKnown, occurs := slices.ContainsFunc(knownFaults, isThisFault), false
	w.exceptions = slices.DeleteFunc(w.exceptions, isThisFault)
	if isKnown {
		w.onMismatch = func(m *mismatch) {
			if !occurs {
				t.Logf("known fault: %v", m)
			}
			occurs = true
		}
	}
	var keys []subject
	for _, p := range c.policies {
		keys = append(keys, subject{keyID: keyID{p, "ann"}})
	}
	c.run(w, keys...)
	if isKnown && !occurs {
		t.Error("the fault no longer occurs: delete its entry in knownFaults")
	}
}
