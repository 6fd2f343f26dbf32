package frontends

import (
	"cmp"
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/internal/testing/testenv"
)

const (
	// quickScenarios is the number of scenarios in TestFrontEndsAgree. Of two consecutive scenarios, one fails open.
	quickScenarios = 2
	// policiesPerScenario is the number of the root's policies with small limits, and homePoliciesPerScenario is that of its
	// policies for users with homes. Consecutive scenarios take turns through the kinds.
	policiesPerScenario, homePoliciesPerScenario = 4, 3
	// stepsPerPhase is the number of operations on small limits before, between and after the faults of a scenario.
	stepsPerPhase = 60
)

func TestFrontEndsAgree(t *testing.T) {
	runScenarios(t, slices.Collect(testenv.Seeds(quickScenarios)))
}

// runScenarios runs one scenario for each seed, in parallel and on virtual time.
func runScenarios(t *testing.T, seeds []uint64) {
	for _, seed := range seeds {
		// A scenario depends only on its own seed, so that TKTEST_SEED can make it the first.
		t.Run(fmt.Sprint("seed=", seed), func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) { runScenario(t, seed) })
		})
	}
}

// runScenario draws policies, and sends operations before and after each fault.
func runScenario(t *testing.T, seed uint64) {
	rnd := rand.New(rand.NewPCG(seed, 0))
	var kinds []limitKind
	for i := range uint64(policiesPerScenario) {
		kinds = append(kinds, allKinds[(seed+3*i)%uint64(len(allKinds))])
	}
	g := &generator{rnd: rnd, scope: scope{policies: drawPolicies(rnd, kinds), keys: keyNames, sites: allSites}}
	for i := range uint64(homePoliciesPerScenario) {
		g.homePolicies = append(g.homePolicies, drawHomePolicy(rnd, fmt.Sprint("h", i), homeKinds[(seed+3*i)%uint64(len(homeKinds))]))
	}
	g.scope.policies[policiesPerScenario-1].takePlansFrom(g.scope.policies[0])
	g.homePolicies[homePoliciesPerScenario-1].takePlansFrom(g.homePolicies[0])
	g.world = newWorld(t, slices.Concat(g.scope.policies, g.homePolicies), seed%2 == 0)
	const startAfter = 5 * time.Second // The first elections take a random time.
	g.sleep(time.Until(time.Now().Truncate(startAfter).Add(startAfter)))
	g.focus = g.drawSubject()
	faults := []struct {
		inject   func()
		duration time.Duration
	}{{g.restartFromSnapshots, 15 * time.Second}, {g.loseQuorum, 30 * time.Second}, {g.recoverRoot, 10 * time.Second}}
	rnd.Shuffle(len(faults), func(i, j int) { faults[i], faults[j] = faults[j], faults[i] })
	g.runSteps(stepsPerPhase)
	g.runUsers()
	for _, fault := range faults {
		g.faultEndsAt = time.Now().Add(fault.duration)
		fault.inject()
		g.viewAllKeys()
		g.runSteps(stepsPerPhase)
		g.runUsers()
	}
	g.viewAllKeys()
	g.checkReplay()
	t.Logf("homes have decided %d of %d requests and settlements", g.atHome, len(g.traffic))
}

// A scope has the choices from which operations are drawn. A choice that is listed twice is twice as likely.
type scope struct {
	policies []*policySpec
	keys     []string
	// sites has the places from which requests come. Views and changes of keys are not bound to them.
	sites []site
	// user is nil unless the keys belong to one user.
	user *user
	// referenced has the top-ups and refunds that have a reference.
	referenced []keyChange
}

// A generator draws the operations of a world.
type generator struct {
	*world
	rnd   *rand.Rand
	scope scope
	// homePolicies has the policies of the users. users is their number so far, and userKeys has the keys of the latest ones.
	homePolicies []*policySpec
	users        int
	userKeys     []subject
	// focus is the subject of a recent operation. Many operations use it again, so that they meet at one key.
	focus subject
	// receipts has recent reservations, of which some have ended.
	receipts []*receipt
	// retries has the operations with an idempotency key whose callers may still repeat them.
	retries []retry
	denied  []deniedRequest
	// outageEndedAt is when the root last regained its quorum.
	outageEndedAt time.Time
	// reopenedAt is when the policies were reopened after a recovery, in Unix ms on the root's clock, or 0.
	reopenedAt int64
	// idempotencyKeys is the number of idempotency keys so far.
	idempotencyKeys int
}

// A retry repeats an operation whose response its caller may have lost.
type retry struct {
	observation
	sentAt time.Time
	// send repeats the operation through a front end, and want has the fields of the first response that must not change.
	send func(context.Context, *frontEnd) (fields, error)
	want fields
}

// retryTime is how long after an operation the generator may repeat it. The cluster remembers a response for a minute.
const retryTime = 50 * time.Second

func (g *generator) runSteps(n int) {
	for range n {
		switch x := g.rnd.IntN(100); {
		case x < 50:
			g.sendRequest(g.drawRequest())
		case x < 56:
			g.sendBurst()
		case x < 68:
			g.sendSettlement()
		case x < 84:
			g.sendChange(g.drawChange())
		case x < 89:
			g.sendRetry()
			g.retryDenied()
		default:
			g.sleep(time.Duration(1+g.rnd.IntN(pick(g.rnd, 300, 1500, 6000))) * time.Millisecond)
			g.viewSome(g.focus)
		}
	}
}

func (g *generator) drawSubject() subject {
	if g.focus.policy != nil && oneIn(g.rnd, 3) {
		return g.focus
	}
	s := subject{keyID: keyID{pick(g.rnd, g.scope.policies...), pick(g.rnd, g.scope.keys...)}}
	if u := g.scope.user; u != nil && !u.changesPlans {
		s.plan = u.plan
	} else if !s.policy.isBalance() && oneIn(g.rnd, 3) {
		s.plan = pick(g.rnd, append(s.policy.plans(), proPlan)...)
	}
	return s
}

func (g *generator) drawCost() int64 { return pick[int64](g.rnd, 1, 1, 1, 1, 2, 2, 3, 4, 9) }

func (g *generator) drawRequest() request {
	q := request{mode: pick(g.rnd, allOf, allOf, allOf, allOf, allOf, anyOf, eachOf, reserve, reserve, reserve, incurred)}
	if q.mode == reserve && g.scope.user != nil && !oneIn(g.rnd, 6) { // A reservation keeps its keys at the root for a minute.
		q.mode = pick(g.rnd, allOf, eachOf, incurred)
	}
	n := pick(g.rnd, 1, 1, 2, 2, 3)
	if q.mode == anyOf {
		n = max(n, 2)
	}
	for range n {
		p := part{subject: g.drawSubject(), cost: g.drawCost()}
		if q.mode == eachOf && len(q.parts) > 0 {
			p = q.parts[0]
			p.key = pick(g.rnd, g.scope.keys...)
		}
		if len(q.parts) > 0 && p.sharesPlanOf(q.parts[0].subject) { // The HTTP API cannot say that such a part has no plan.
			p.plan = cmp.Or(p.plan, q.parts[0].plan)
		}
		for _, earlier := range q.parts {
			if earlier.keyID == p.keyID {
				p.plan = earlier.plan // A request may name only one plan for a key.
			}
		}
		p.estimate = q.mode == reserve && !p.policy.isLeaky() && !oneIn(g.rnd, 4)
		q.parts = append(q.parts, p)
	}
	if q.mode == anyOf && q.has(func(p *policySpec) bool { return p.then != nil }) {
		q.mode = allOf
	}
	if first := &q.parts[0]; q.mode == allOf && n == 1 {
		first.crossing = oneIn(g.rnd, 4) || first.policy.hasOverdraft() && oneIn(g.rnd, 2)
	}
	switch {
	case q.mode != reserve:
	case q.has(isLocal): // The reference lets reservations expire only on the root's clock.
		q.ttl = time.Hour
	default:
		q.ttl = pick(g.rnd, 2*time.Second, 15*time.Second, time.Hour)
	}
	g.focus = pick(g.rnd, q.parts...).subject
	return q
}

// drawFrontEnd returns one of the front ends that match, or nil if none does. It first draws an API and a cluster, so
// that the SDK and the APIs of an edge are as likely as an API that each node has.
func (g *generator) drawFrontEnd(matches func(*frontEnd) bool) *frontEnd {
	var all []*frontEnd
	for _, f := range g.frontEnds {
		switch {
		case !matches(f):
		case f.node == nil && !f.inRegion():
			all = append(all, f, f, f)
		case f.site == eu:
			all = append(all, f, f)
		default:
			all = append(all, f)
		}
	}
	if all == nil {
		return nil
	}
	return pick(g.rnd, all...)
}

// drawCall decides how an operation is sent through a front end.
func (g *generator) drawCall(via *frontEnd) call {
	// The SDK takes a failure soon after an outage for a part of that outage, and does not retry it.
	retries := via.api == sdkAPI && time.Since(g.outageEndedAt) > 10*time.Second
	c := call{via: via, losesResponse: retries && oneIn(g.rnd, 3)}
	if via.takesIdempotencyKeys() && oneIn(g.rnd, 3) {
		g.idempotencyKeys++
		c.idempotencyKey = fmt.Sprint("once-", g.idempotencyKeys)
	}
	return c
}

func (g *generator) isInScope(f *frontEnd) bool { return slices.Contains(g.scope.sites, f.site) }

func (g *generator) sendRequest(q request) {
	g.catchUp()
	via := g.drawFrontEnd(func(f *frontEnd) bool { return g.isInScope(f) && g.canSend(f, q) })
	if via == nil {
		return
	}
	g.sendRequestBy(g.drawCall(via), q)
}

func (g *generator) sendRequestBy(c call, q request) {
	via, sentAt := c.via, time.Now()
	got, r := g.charge(c, q)
	if r != nil {
		g.receipts = append(g.receipts, r)
	}
	switch {
	case c.idempotencyKey == "", q.isRefused():
	case isUnchargedDenial(q, got):
		// A region remembers that it has forwarded a request, so it would not decide the retry like a new one.
		if !via.inRegion() || !q.isMixed() && g.scope.user == nil {
			g.denied = append(g.denied, deniedRequest{c, q})
		}
	default:
		send := func(ctx context.Context, via *frontEnd) (fields, error) {
			return via.client.(charger).charge(ctx, q, c.idempotencyKey)
		}
		g.retries = append(g.retries, retry{observation{via: via, operation: "retry", request: q}, sentAt, send, got})
	}
	g.viewParts(q)
}

// A deniedRequest has an idempotency key, and was denied without a charge.
type deniedRequest struct {
	call
	request
}

// isUnchargedDenial reports whether got, the response to q, says that no part was charged.
func isUnchargedDenial(q request, got fields) bool {
	for path, value := range got {
		if value == true && (path == "allowed" || q.mode == eachOf && lastName(path) == "allowed") {
			return false
		}
	}
	return q.mode != incurred
}

// retryDenied repeats the latest denied requests with their idempotency keys. They must be decided like new requests.
func (g *generator) retryDenied() {
	denied := g.denied
	g.denied = nil
	for _, d := range denied[max(0, len(denied)-2):] {
		g.catchUp()
		if slices.Contains(g.scope.keys, d.parts[0].key) && g.isInScope(d.via) && g.canSend(d.via, d.request) {
			g.sendRequestBy(d.call, d.request)
		}
	}
}

func (g *generator) sendBurst() {
	g.catchUp()
	q := g.drawRequest()
	hasShadowLimit := func(p *policySpec) bool { return p.shadow || p.hasTrialWindow() }
	// A burst needs one verdict for each request, and reservations that do not differ from each other.
	if q.mode == eachOf || q.mode == reserve && q.has(hasShadowLimit) {
		return
	}
	var vias []*frontEnd
	for range 4 + g.rnd.IntN(12) {
		via := g.drawFrontEnd(func(f *frontEnd) bool {
			return g.isInScope(f) && g.canSend(f, q) && !waitsByDefault(f, q) &&
				!g.isAvoided(func(e *exception) bool { return e.avoidsInBursts != nil && e.avoidsInBursts(g.world, q) })
		})
		if via == nil {
			return
		}
		vias = append(vias, via)
	}
	g.receipts = append(g.receipts, g.burst(vias, q)...)
	g.viewParts(q)
}

// sendSettlement settles one of the receipts, which may be late or a repetition.
func (g *generator) sendSettlement() {
	if len(g.receipts) > 0 {
		g.settleReceipt(pick(g.rnd, g.receipts...))
	}
}

// drawSettler returns a front end of a site that serves reservations. An edge serves no operator.
func (g *generator) drawSettler(at site, isOperator bool) *frontEnd {
	return g.drawFrontEnd(func(f *frontEnd) bool {
		_, ok := f.client.(settler)
		return ok && f.site == at && !(isOperator && f.isAtEdge)
	})
}

// settleReceipt settles a reservation, after an operator has looked for it and has sometimes canceled it.
func (g *generator) settleReceipt(r *receipt) {
	id := pick(g.rnd, r.parts...).keyID
	operator := g.drawSettler(id.policy.owner(), true)
	g.viewReservation(operator, r, id)
	if (r.settlement == nil || r.settlement.Canceled) && oneIn(g.rnd, 5) {
		g.cancel(call{via: operator, losesResponse: g.drawCall(operator).losesResponse}, r)
	}
	costs := r.costs
	for _, p := range r.parts[len(costs):] {
		if p.estimate {
			p.cost = pick(g.rnd, 0, p.cost-1, p.cost, p.cost+1, p.cost+5)
		}
		costs = append(costs, p.cost)
	}
	// Only the caller that has reserved can settle, and a caller in the region is not the same as one at the root.
	via := g.drawSettler(r.site, false)
	g.settle(call{via: via, losesResponse: g.drawCall(via).losesResponse}, r, costs)
	if !oneIn(g.rnd, 4) {
		g.receipts = slices.DeleteFunc(g.receipts, func(x *receipt) bool { return x == r })
	}
	if s := r.parts[0].subject; slices.Contains(g.scope.keys, s.key) {
		g.focus = s
	}
	g.viewParts(r.request)
}

func (g *generator) drawChange() keyChange {
	x := keyChange{subject: g.drawSubject()}
	g.focus = x.subject
	x.action = pick(g.rnd, setAction, setAction, unsetAction, unsetAction, blockAction, unblockAction, unblockAction,
		topUpAction, topUpAction, refundAction, refundAction, resetAction, resetAction)
	// A balance has neither limits nor resets, and the reference does not know which units a refund under it gives back.
	if x.policy.isBalance() && x.action != blockAction && x.action != unblockAction {
		x.action = topUpAction
	}
	switch x.action {
	case setAction:
		x.record = pick(g.rnd, record{plan: pick(g.rnd, x.policy.plans()...)}, record{limit: pick[int64](g.rnd, 2, 5, 16)})
		if g.scope.user != nil {
			x.record.limit *= 3
		}
		if x.policy.neverLeased && oneIn(g.rnd, 6) {
			x.record = record{limit: unlimited}
		} else if x.record.limit != 0 {
			x.window = g.rnd.IntN(len(x.policy.limits))
		}
	case blockAction:
		x.duration = pick(g.rnd, 0, 2*time.Second, 15*time.Second)
	case topUpAction:
		x.amount, x.window = g.drawCost(), g.rnd.IntN(len(x.policy.limits))
		l := x.policy.limits[x.window]
		if x.policy.isBalance() {
			x.amount *= 3
		}
		takesTopUps := l.hasFixedWindows() && l.kind != lifetimeAllowance
		if limit, _ := g.ref.limitOf(x.subject, l); limit == unlimited || !takesTopUps {
			x.action, x.window = refundAction, 0
		}
		return g.drawReference(x)
	case refundAction:
		x.amount = g.drawCost()
		return g.drawReference(x)
	case resetAction:
		return x
	}
	x.plan = ""
	if x.record.plan != "" || x.action != setAction && oneIn(g.rnd, 2) {
		x.policy = x.policy.planSource()
	}
	if x.record.plan != "" && x.policy.limits[len(x.policy.limits)-1].billingPeriods {
		x.period = g.drawPeriod(x.policy)
		return x
	}
	if x.duration == 0 && oneIn(g.rnd, 2) {
		x.eventTime = 900_000_000_000 + 2*g.rnd.Int64N(4)
	}
	isAboutBlock := x.action == unblockAction || x.action == blockAction && x.duration == 0
	if other := pick(g.rnd, g.scope.policies...); isAboutBlock && other.local == x.policy.local {
		x.also = other
	}
	return x
}

// drawPeriod returns a billing period that may begin a new window or only move its end, and that outlasts the scenario.
func (g *generator) drawPeriod(p *policySpec) span {
	now := g.ref.now(p)
	age, rest := pick(g.rnd, time.Second, 100*time.Second, 300*time.Second), pick(g.rnd, time.Hour, 24*time.Hour)
	return span{now - age.Milliseconds(), now + rest.Milliseconds()}
}

// drawReference gives a top-up a reference, and may give a refund a reference or a window. It may instead replace either by the repeat
// or the revocation of an earlier one.
func (g *generator) drawReference(x keyChange) keyChange {
	if len(g.scope.referenced) > 0 && oneIn(g.rnd, 2) {
		x = pick(g.rnd, g.scope.referenced...)
		isKnown := g.ref.key(x.keyID).references[referenceID{x.action, x.reference}] != nil
		if isKnown && x.action == topUpAction && oneIn(g.rnd, 2) {
			x = keyChange{action: revokeAction, subject: x.subject, reference: x.reference}
		}
		g.focus = x.subject
		return x
	}
	hasOneWindow := len(x.policy.limits) == 1 && x.policy.limits[0].hasFixedWindows()
	mayNameCharge := x.action == refundAction && hasOneWindow && !g.ref.onHold // A hold refuses the refunds of lost charges.
	if mayNameCharge && oneIn(g.rnd, 2) {
		x.chargedAt = g.drawTimeOfCharge(x.keyID)
	}
	if x.action == topUpAction || !oneIn(g.rnd, 3) {
		x.reference = fmt.Sprint("event-", g.rnd.Uint64())
		g.scope.referenced = append(g.scope.referenced, x)
	}
	return x
}

// drawTimeOfCharge returns the time that a refund names, in Unix ms. A recent time is never before
// the end of a recovery hold, because no request is charged during a hold.
func (g *generator) drawTimeOfCharge(id keyID) int64 {
	const recently, longAgo = 3 * time.Second, 366 * 24 * time.Hour
	now, c := g.ref.now(id.policy), g.ref.key(id).counts[0]
	switch {
	case id.policy.neverResets():
		return now
	case c.spec.billingPeriods:
		return pick(g.rnd, now, max(0, c.ended[0].EndMs-1))
	}
	recent := max(now-recently.Milliseconds(), min(now, g.reopenedAt))
	return pick(g.rnd, now, recent, now-longAgo.Milliseconds())
}

func (g *generator) sendChange(x keyChange) {
	if g.isAvoided(func(e *exception) bool { return e.avoidsChange != nil && e.avoidsChange(g.world, x) }) {
		return
	}
	// A region forwards only refunds and resets to the root.
	isForwarded := x.action == refundAction || x.action == resetAction
	via := g.drawFrontEnd(func(f *frontEnd) bool {
		c, ok := f.client.(changer)
		return ok && c.offers(x) && (f.site == x.policy.owner() || isForwarded && !x.policy.local)
	})
	c, sentAt := g.drawCall(via), time.Now()
	got := g.change(c, x)
	if c.idempotencyKey != "" {
		send := func(ctx context.Context, via *frontEnd) (fields, error) {
			return via.client.(changer).change(ctx, x, c.idempotencyKey)
		}
		o := observation{via: via, operation: "retry", subject: x.subject}
		g.retries = append(g.retries, retry{o, sentAt, send, got.only("amount")})
	}
	g.sleep(noticeTime)
	g.viewSome(x.subject)
}

// noticeTime is the time after which all edges and regions have heard that a key has changed.
const noticeTime = 60 * time.Millisecond

// sendRetry repeats an earlier operation at any node of the same cluster, or at the same edge, as a caller does that has lost the
// response. It must get the first response again, and change nothing.
func (g *generator) sendRetry() {
	g.retries = slices.DeleteFunc(g.retries, func(r retry) bool { return time.Since(r.sentAt) > retryTime })
	if len(g.retries) == 0 {
		return
	}
	r := pick(g.rnd, g.retries...)
	r.via = g.drawFrontEnd(func(f *frontEnd) bool {
		return f.api == r.via.api && f.site == r.via.site && f.isAtEdge == r.via.isAtEdge
	})
	g.logf("repeat the operation of %.3fs through %v", r.sentAt.Sub(g.start).Seconds(), r.via)
	got, err := g.run(call{via: r.via}, func(ctx context.Context) (fields, error) { return r.send(ctx, r.via) })
	g.compare(r.observation, got, err, r.want)
	if r.request.parts == nil {
		g.viewSome(r.subject)
	}
	g.viewParts(r.request)
}

// viewParts compares some views of each key of a request with the reference.
func (g *generator) viewParts(q request) {
	for _, p := range q.parts {
		g.viewSome(p.subject)
	}
}

// viewSome compares a key's status with the reference, so that a wrong charge is noticed at once, and one further view.
func (g *generator) viewSome(s subject) {
	isOwner := func(f *frontEnd) bool { return f.site == s.policy.owner() }
	g.catchUp()
	exactAt := cmp.Or(g.homeOf(s.keyID), s.policy.owner())
	g.view(g.drawFrontEnd(func(f *frontEnd) bool { return f.site == exactAt && (f.api == httpAPI || f.api == sdkAPI) }), s)
	if oneIn(g.rnd, 3) {
		keys := keyNames
		if !slices.Contains(keys, s.key) {
			keys = []string{s.key}
		}
		g.viewList(g.drawFrontEnd(isOwner), s.policy, pick(g.rnd, keysWithRecords, keysInUse, keysInUse, allKeys), keys)
		if !s.policy.local && oneIn(g.rnd, 4) {
			g.viewLookup(g.drawFrontEnd(isOwner), g.scope.policies, s.key)
		}
	} else {
		// Envoy's peek is a request, which would take the key from its home.
		mayView := func(f *frontEnd) bool {
			return (isOwner(f) || !s.policy.local) && (f.api != envoyAPI || g.isInScope(f))
		}
		g.view(g.drawFrontEnd(mayView), s)
	}
}

// viewAllKeys compares some views of every key with the reference.
func (g *generator) viewAllKeys() {
	for _, s := range g.watchedKeys() {
		g.viewSome(s)
	}
}

// watchedKeys returns the keys in the scope, and those of the latest users.
func (g *generator) watchedKeys() []subject {
	all := slices.Clone(g.userKeys)
	for _, p := range g.scope.policies {
		for _, key := range g.scope.keys {
			all = append(all, subject{keyID: keyID{p, key}})
		}
	}
	return all
}
