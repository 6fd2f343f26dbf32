package frontends

import (
	"fmt"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm"
)

// query calls read with the state machine of a site's leader.
func (w *world) query(s site, read func(*fsm.Machine)) {
	node := w.clusters[s].Nodes[0]
	if s == rootSite { // A region has only one node, and the search for a leader is expensive.
		node = w.root.Leader()
	}
	node.Server().Node().Replica().Query(read)
}

// homeOf returns the region that decides a key, or "" if the key has no home.
func (w *world) homeOf(id keyID) (home site) {
	for _, s := range regionSites {
		w.query(s, func(m *fsm.Machine) {
			if m.IsHomeOf(id.policy.name, id.key) {
				home = s
			}
		})
	}
	return home
}

// homesOf returns each region that is the home of a key of q.
func (w *world) homesOf(q request) (homes []site) {
	for _, p := range q.parts {
		if home := w.homeOf(p.keyID); home != "" && !slices.Contains(homes, home) {
			homes = append(homes, home)
		}
	}
	return homes
}

// rootIndex returns the index of the root's latest log entry. It rises with each request that the root decides.
func (w *world) rootIndex() (index uint64) {
	w.query(rootSite, func(m *fsm.Machine) { index = m.Index() })
	return index
}

// changesPlan reports whether an earlier request for the key of s has named another plan than s.
func (w *world) changesPlan(s subject) bool {
	return slices.ContainsFunc(append(s.policy.plans(), ""), func(plan string) bool {
		return plan != s.plan && w.requestedPlans[subject{s.keyID, plan}]
	})
}

// clockSpec stands for clockPolicy in requests.
var clockSpec = &policySpec{name: clockPolicy, limits: []*limitSpec{{kind: fixedWindow}}}

// alignHomeTimes makes the homes decide by the same time as the root, so that their numbers can be compared exactly. A home's
// estimate of the root's clock falls a few ms behind between two exchanges, and is ahead if the root has lost time in an
// election. Each region is the home of a key of clockPolicy, whose top-up causes an exchange. Time passes only at the start
// and after a fault.
func (w *world) alignHomeTimes() {
	deadline := time.Now().Add(time.Minute)
	for i := 0; i < len(regionSites); i++ {
		s := regionSites[i]
		key := subject{keyID: keyID{clockSpec, string(s)}}
		switch {
		case time.Now().After(deadline):
			w.fatalf("%s is %d ms ahead of the root, and the home of %v is %q", s, w.leadOf(s), key, w.homeOf(key.keyID))
		case w.homeOf(key.keyID) != s:
			_, _ = w.chargeAtOnce([]*frontEnd{w.in(s, httpAPI)}, []request{check(1, key)}, callTimeout) // The loop tries again.
			time.Sleep(noticeTime)
		case w.leadOf(s) == 0:
			continue
		default:
			topUp := &fsm.AdjustKey{Kind: fsm.TopUp, Policy: clockPolicy, Key: key.key, Amount: 1}
			_, _ = w.root.Leader().Server().Node().Propose(w.t.Context(), topUp) // The loop tries again.
			synctest.Wait()
			if w.leadOf(s) == 0 {
				continue
			}
			time.Sleep(2 * time.Millisecond) // The estimate stands still for this long after an exchange.
		}
		synctest.Wait()
		i = -1 // Time has passed in the other region too.
	}
}

// leadOf returns by how many ms the time of a home is ahead of the root's clock.
func (w *world) leadOf(s site) (lead int64) {
	now, rootNow := clock.Millis(w.clusters[s].Now().UnixMilli()), w.root.Now().UnixMilli()
	w.query(s, func(m *fsm.Machine) { lead = int64(m.HomeTime(now)) - rootNow })
	return lead
}

// chargingAPIs lists the APIs that decide requests.
var chargingAPIs = []api{httpAPI, proxyAPI, contractAPI, sdkAPI, envoyAPI}

// earnHome sends the two requests after which a region asks for a key. The key is at home after noticeTime.
func (w *world) earnHome(via *frontEnd, s subject) {
	for range 2 {
		w.charge(call{via: via}, check(1, s))
	}
}

// chargeAtHome is like charge, and fails the test unless the region decides the request without the root.
func (w *world) chargeAtHome(via *frontEnd, q request) {
	w.t.Helper()
	before := w.atHome
	w.charge(call{via: via}, q)
	if w.atHome == before {
		w.fatalf("%v through %v was not decided at home", q, via)
	}
}

// A user has a new key under some of the generator's homePolicies.
type user struct {
	// plan is the plan that the user's requests name, unless changesPlans is true.
	plan         string
	changesPlans bool
}

// stepsPerUser is the most operations that a user sends from one place.
const stepsPerUser = 24

// runUsers sends the operations of a user who stays in one region, one who travels, and one who uses two regions at once.
func (g *generator) runUsers() {
	outer, focus := g.scope, g.focus
	g.userKeys = nil

	g.addUser("stays")
	g.runUser()

	home := g.addUser("travels")
	g.runSteps(3)
	g.scope.sites = []site{pick(g.rnd, slices.DeleteFunc(slices.Clone(allSites), func(s site) bool { return s == home })...)}
	g.runUser()

	g.addUser("roams")
	g.scope.sites = regionSites
	if oneIn(g.rnd, 2) {
		g.sendBurst()
	}
	g.runUser()

	g.scope, g.focus = outer, focus
}

// runUser sends operations in the scope of a user, until shortly after the user's keys have left their home.
func (g *generator) runUser() {
	isAtHome := func(p *policySpec) bool { return g.homeOf(keyID{p, g.scope.keys[0]}) != "" }
	const stepsAfterReturn = 2
	for n := stepsAfterReturn; n < stepsPerUser && slices.ContainsFunc(g.scope.policies, isAtHome); n++ {
		g.runSteps(1)
	}
	g.runSteps(stepsAfterReturn)
}

// addUser draws a user, checks that the user's keys get a home, and narrows the scope to those keys and that home.
func (g *generator) addUser(habit string) (home site) {
	g.users++
	home, key := pick(g.rnd, regionSites...), fmt.Sprint(pick(g.rnd, "", "", vipPrefix), habit, g.users)
	u := &user{plan: pick(g.rnd, "", "", proPlan), changesPlans: oneIn(g.rnd, 4)}
	policies := slices.Compact([]*policySpec{pick(g.rnd, g.homePolicies...), pick(g.rnd, g.homePolicies...)})
	g.scope = scope{policies: slices.Repeat(policies, 3), keys: []string{key}, sites: []site{home}, user: u}
	if oneIn(g.rnd, 3) { // Some stacks have a part that is not at home.
		g.scope.policies = append(g.scope.policies, pick(g.rnd, g.policies...))
	}
	via := g.in(home, pick(g.rnd, chargingAPIs...))
	for _, p := range policies {
		g.focus = subject{keyID{p, key}, u.plan}
		// The first request leaves at least 8 units. With so few, the user soon reaches the end of the half and of the limit.
		least := slices.MinFunc(g.ref.test(g.focus, 1, 0, false).byLimit, func(a, b decision) int { return int(a.Remaining - b.Remaining) })
		g.charge(call{via: via}, check(pick(g.rnd, 1, 1+g.rnd.Int64N(least.Remaining-8), least.Remaining-8), g.focus))
		g.charge(call{via: via}, check(1, g.focus))
		g.sleep(noticeTime)
		g.chargeAtHome(via, check(1+g.rnd.Int64N(2), g.focus))
		g.userKeys = append(g.userKeys, g.focus)
	}
	return home
}

// The users of the following tests have the limit homeLimit for an hour or more. After two requests have earned a home, the
// home's half covers requestsInHalf requests that cost homeCost.
const homeLimit, homeCost, requestsInHalf = 40, 6, 3

// withUsersAtHome runs a test with one user for each API and each kind of limit, whose home is eu.
func withUsersAtHome(t *testing.T, run func(w *world, eachUser func(func(api, subject)))) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		var policies []*policySpec
		for i, kind := range homeKinds {
			policies = append(policies, newPolicy(fmt.Sprint("h", i), kind, homeLimit).withPeriod(24*time.Hour))
		}
		w := newWorld(t, policies, true)
		w.sleep(-calendarOffset) // No window ends after this.
		eachUser := func(do func(api, subject)) {
			for _, p := range policies {
				for i, name := range chargingAPIs {
					do(name, subject{keyID: keyID{p, fmt.Sprint("user", i)}})
				}
			}
		}
		eachUser(func(name api, s subject) { w.earnHome(w.in(eu, name), s) })
		w.sleep(noticeTime)
		run(w, eachUser)
	})
}

// A user who stays is decided at home, gets exactly the home's half without the root, and gets the rest afterwards.
func TestUsersWhoStay(t *testing.T) {
	withUsersAtHome(t, func(w *world, eachUser func(func(api, subject))) {
		// The reference knows no halves, and a home that is cut off has a time of its own.
		expect := func(name api, s subject, cost int64, want fields) {
			w.expect(call{via: w.in(eu, name)}, check(cost, s), want)
		}
		eachUser(func(name api, s subject) { w.chargeAtHome(w.in(eu, name), check(homeCost, s)) })
		w.logf("cut the root off")
		w.root.Partition()
		time.Sleep(10 * time.Second)
		eachUser(func(name api, s subject) {
			for n := int64(2); n <= requestsInHalf; n++ {
				expect(name, s, homeCost, fields{
					"allowed": true, "reason": "", "remaining": homeLimit - 2 - n*homeCost, "delay_ms": int64(0),
				})
			}
			expect(name, s, homeCost, fields{"allowed": false, "reason": "LEASED_ELSEWHERE", "delay_ms": int64(0)})
		})
		w.logf("heal the partition")
		w.root.Heal()
		w.awaitCalm()
		eachUser(func(name api, s subject) {
			expect(name, s, homeLimit-2-requestsInHalf*homeCost, fields{"allowed": true, "reason": "", "remaining": int64(0)})
			expect(name, s, 1, fields{"allowed": false, "reason": string(reasonLimit)})
		})
	})
}

// The home of a key follows its user, and the user gets exactly the limit.
func TestUsersWhoMove(t *testing.T) {
	withUsersAtHome(t, func(w *world, eachUser func(func(api, subject))) {
		eachUser(func(name api, s subject) {
			w.chargeAtHome(w.in(eu, name), check(homeCost, s))
			w.charge(call{via: w.in(us, name)}, check(homeCost, s))
		})
		w.sleep(time.Minute)
		eachUser(func(name api, s subject) { w.earnHome(w.in(us, name), s) })
		w.sleep(noticeTime)
		eachUser(func(name api, s subject) { // 24 units are left.
			for range 2 {
				w.chargeAtHome(w.in(us, name), check(homeCost, s))
			}
			for range 3 {
				w.charge(call{via: w.in(us, name)}, check(homeCost, s))
			}
		})
	})
}

// A home forwards a request with a blocked alternative if the root must decide another alternative. The root does not know of
// the block, and must not admit the request from its half of the blocked key.
func TestAlternativeBlockedAtHome(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		blocking := newPolicy("blocking", fixedWindow, homeLimit).withPeriod(24 * time.Hour).withBlockFor(time.Minute)
		small := newPolicy("small", fixedWindow, 1).withPeriod(24 * time.Hour)
		w := newWorld(t, []*policySpec{blocking, small}, true)
		w.sleep(-calendarOffset) // No window ends after this.
		for i, name := range []api{httpAPI, contractAPI} {
			via, key := w.in(eu, name), fmt.Sprint("user", i)
			blocked, exhausted := subject{keyID: keyID{blocking, key}}, subject{keyID: keyID{small, key}}
			w.charge(call{via: via}, check(1, exhausted))
			w.earnHome(via, blocked)
			w.sleep(noticeTime)
			w.chargeAtHome(via, check(homeLimit, blocked))
			w.charge(call{via: via}, request{mode: anyOf, parts: check(1, blocked, exhausted).parts})
		}
	})
}
