package frontends

import "strings"

// withRoomForOneKey gives the policy a maxKeys of 1, and the given onMaxKeys.
func (p *policySpec) withRoomForOneKey(onMaxKeys string) *policySpec {
	p.onMaxKeys = onMaxKeys
	return p
}

// uncountedCosts reports costs of keys for which a policy has no room. The reference knows no maxKeys, and learns only of the costs
// that must be counted.
var uncountedCosts = directedCase{
	[]*policySpec{
		newPolicy("other", monthlyQuota, 100),
		newPolicy("denies", monthlyQuota, 8).withRoomForOneKey("deny"),
		newPolicy("allows", monthlyQuota, 8).withRoomForOneKey("allow"),
		newPolicy("rate", slidingWindowLog, 8).withWindow(monthlyQuota, 9).withRoomForOneKey("allow"),
		newPolicy("lifetime", lifetimeAllowance, 8).withRoomForOneKey("deny"),
		newPolicy("trial", monthlyQuota, 8).withShadow().withRoomForOneKey("deny"),
	},
	func(w *world, keys ...subject) {
		other := keys[0]
		for _, first := range keys[1:] {
			w.charge(w.through(httpAPI), check(1, first))
			for i, at := range []site{rootSite, eu} {
				w.reportWithoutRoom(at, subject{keyID: keyID{first.policy, keyNames[1+i]}}, other)
			}
		}
	},
}

// reportWithoutRoom reports a cost for s through every API at a site, and repeats one report when s has room.
func (w *world) reportWithoutRoom(at site, s, other subject) {
	send := func(c call, q request) error {
		ctx, cancel := w.context()
		defer cancel()
		_, err := c.via.client.(charger).charge(ctx, q, c.idempotencyKey)
		return err
	}
	expectError := func(c call, q request) {
		if err := send(c, q); err == nil || !strings.Contains(err.Error(), "the cost was not counted") {
			w.fatalf("%v through %v: got the error %v, want NOT_COUNTED", q, c, err)
		}
	}
	report := request{mode: incurred, parts: []part{{subject: s, cost: 3}}}
	repeated := call{via: w.in(at, httpAPI), idempotencyKey: s.String()}
	expectError(repeated, report)
	if s.policy.onMaxKeys == "allow" { // Otherwise such a debit is denied.
		expectError(call{via: w.in(at, contractAPI)}, debit(3, s))
		expectError(call{via: w.in(at, sdkAPI)}, debit(3, s))
	}

	// Envoy ignores the response, so the other cost of its call must count.
	both := request{mode: incurred, parts: []part{{subject: s, cost: 3}, {subject: other, cost: 2}}}
	w.catchUp()
	if err := send(call{via: w.in(at, envoyAPI)}, both); err != nil {
		w.fatalf("%v through Envoy: %v", both, err)
	}
	w.decide(w.in(at, envoyAPI), request{mode: incurred, parts: both.parts[1:]})
	w.viewEverywhere(other)

	w.change(w.through(httpAPI), keyChange{action: setAction, subject: s, record: record{plan: proPlan}})
	w.charge(repeated, report)
	w.viewEverywhere(s)
}
