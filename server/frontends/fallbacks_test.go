package frontends

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/internal/testing/testenv"
)

// fallbackKinds has the kinds that a fallback may have. An overdraft belongs to the policy.
var fallbackKinds = slices.DeleteFunc(slices.Clone(allKinds), func(k limitKind) bool { return k == tokenBudget || k == lifetimeAllowance })

// stepsInCut is the number of operations during the cut of TestFallbacksAgree.
const stepsInCut = 400

// While the root is cut off, every front end of a region must decide as if each policy were a local one with the fallback's limit.
// None of that may count at the root.
func TestFallbacksAgree(t *testing.T) {
	for seed := range testenv.Seeds(quickScenarios) {
		t.Run(fmt.Sprint("seed=", seed), func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) { runCut(t, seed) })
		})
	}
}

func runCut(t *testing.T, seed uint64) {
	rnd := rand.New(rand.NewPCG(seed, 0))
	policies := append(drawPolicies(rnd, allKinds), drawPaidPlans(rnd)...)
	for i, p := range policies {
		p.cacheDenials = false // The retry time of a cached denial is older than that of the reference.
		if p.isBalance() {     // The journal needs fixed windows, and a balance has no patterns.
			p.addFallback(rnd, fixedWindow)
			p.fallback.limits[0].patternLimit = 0
		} else if !p.local {
			p.addFallback(rnd, fallbackKinds[(seed+uint64(i))%uint64(len(fallbackKinds))])
		}
	}
	g := &generator{rnd: rnd, scope: scope{policies: policies, keys: keyNames, sites: []site{eu}}}
	g.world = newWorld(t, policies, seed%2 == 0)
	g.logf("cut the root off")
	g.root.Partition()
	time.Sleep(10 * time.Second)
	var receipts []*receipt
	for range stepsInCut {
		switch x := rnd.IntN(100); {
		case x < 75:
			if r := g.chargeInCut(g.drawRequest()); r != nil {
				receipts = append(receipts, r)
			}
		case x < 85:
			g.peekInCut(g.drawSubject())
		case x < 92 && len(receipts) > 0:
			g.settleWithOtherCosts(receipts[0])
			receipts = receipts[1:]
		default:
			g.sleep(time.Duration(1+rnd.IntN(6000)) * time.Millisecond)
		}
	}
	g.logf("heal the partition")
	g.root.Heal()
	g.awaitCalm()
	for _, r := range receipts {
		g.settleWithOtherCosts(r)
	}
	g.viewAllKeys()
}

// addFallback draws a fallback of the given kind for p.
func (p *policySpec) addFallback(rnd *rand.Rand, kind limitKind) {
	p.fallback = &policySpec{
		name: p.name, limits: []*limitSpec{drawLimit(rnd, kind)}, local: true, isFallback: true,
		shadow: p.shadow, overdraft: p.hasOverdraft(), neverLeased: p.neverLeased,
	}
	if kind != leakyBucket && oneIn(rnd, 2) {
		p.fallback.blockFor = p.blockFor / 2
	}
}

// inFallback returns the subject that the reference decides in place of s while the root is cut off.
func (s subject) inFallback() subject {
	if s.policy.fallback != nil {
		s.policy = s.policy.fallback
	}
	return s
}

// chargeInCut sends q through a front end of the region that is cut off, and returns the receipt of its reservation, if any.
func (g *generator) chargeInCut(q request) *receipt {
	q.ttl = time.Hour // The reference lets reservations expire only on the root's clock.
	substituted := q
	substituted.parts = slices.Clone(q.parts)
	for i := range q.parts {
		p := &substituted.parts[i]
		p.subject = p.inFallback()
		p.estimate = p.estimate && !p.policy.isLeaky()
		q.parts[i].estimate = p.estimate
	}
	g.catchUp()
	via := g.drawFrontEnd(func(f *frontEnd) bool {
		return g.isInScope(f) && g.canSend(f, q) && !g.mayWait(f, substituted)
	})
	if via == nil {
		return nil
	}
	if q.isRefused() {
		g.expectRefusal(call{via: via}, q)
		return nil
	}
	want, reserved := g.ref.decide(substituted)
	g.logf("%v through %v: allowed %t %s", q, via, want.Allowed, want.Reason)
	got, errs := g.chargeAtOnce([]*frontEnd{via}, []request{q}, callTimeout)
	g.compare(observation{via: via, operation: "charge", request: substituted}, got[0], errs[0], g.specifiedInCut(substituted, want))
	return g.newReceipt(via, reserved, got[0])
}

// peekInCut compares a peek through a front end of the region that is cut off with the reference.
func (g *generator) peekInCut(s subject) {
	via := g.drawFrontEnd(func(f *frontEnd) bool {
		_, ok := f.client.(peeker)
		return ok && g.isInScope(f)
	})
	g.catchUp()
	ctx, cancel := g.context()
	defer cancel()
	want := g.specifiedInCut(check(1, s.inFallback()), g.ref.peek(s.inFallback()))
	if got, err := via.client.(peeker).peek(ctx, s); !errors.Is(err, errNotOffered) {
		g.compare(observation{via: via, operation: "peek", subject: s}, got, err, want)
	}
}

// specifiedInCut is like specified, for a request whose parts have fallbacks in the place of the root's policies. A fallback hides
// the reason and the retry time of its denial, so any denying part may describe the whole request.
func (w *world) specifiedInCut(q request, d decision) fields {
	mark := func(d *decision, p *policySpec) {
		d.Fallback = p.isFallback
		if p.isFallback {
			d.IsCharged = false
		}
		if p.isFallback && d.wouldDeny() {
			d.Reason = reasonLeasedElsewhere
		}
	}
	mark(&d, q.parts[0].policy)
	for i := range d.Parts {
		mark(&d.Parts[i], q.parts[i].policy)
	}
	f := w.specified(q, d).without("retry_after_ms")
	if len(q.parts) > 1 {
		for _, path := range []string{"reason", "limit", "remaining", "fallback", "charged_at_ms"} {
			delete(f, path)
		}
	}
	return f
}

// settleWithOtherCosts settles a reservation in its region, with costs that differ from its estimates.
func (g *generator) settleWithOtherCosts(r *receipt) {
	var costs []int64
	for _, p := range r.parts {
		if p.estimate {
			p.cost = pick(g.rnd, 0, p.cost-1, p.cost+5)
		}
		costs = append(costs, p.cost)
	}
	g.settle(call{via: g.drawSettler(r.site, false)}, r, costs)
}
