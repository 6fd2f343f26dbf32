package frontends

import (
	"errors"
	"slices"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
)

// awaitCalm waits until the next operation will be decided at once: every client is connected, and no cluster clock is so
// far behind that it is about to step forward.
func (w *world) awaitCalm() {
	w.t.Helper()
	isDisturbed := func(f *frontEnd) bool {
		c, ok := f.client.(charger)
		return ok && !w.probe(c) || time.Since(w.clusters[f.site].Now()) >= time.Second
	}
	deadline := time.Now().Add(2 * time.Minute)
	for i := slices.IndexFunc(w.frontEnds, isDisturbed); i >= 0; i = slices.IndexFunc(w.frontEnds, isDisturbed) {
		if time.Now().After(deadline) {
			w.fatalf("%v has not returned to normal", w.frontEnds[i])
		}
		time.Sleep(500 * time.Millisecond)
	}
	w.alignHomeTimes()
	time.Sleep(time.Until(w.faultEndsAt))
	w.catchUp()
}

// restartFromSnapshots makes every node of the root restart from a snapshot. It first leaves as much as it can for the snapshots to
// carry: keys in use, open reservations under plans, and responses that callers may ask for again. It uses all of that
// afterwards.
func (g *generator) restartFromSnapshots() {
	for _, p := range g.scope.policies {
		s := subject{keyID{p, pick(g.rnd, keyNames...)}, pick(g.rnd, append(p.plans(), proPlan)...)}
		if p.isBalance() {
			s.plan = ""
		}
		g.sendChange(keyChange{action: unsetAction, subject: subject{keyID: s.keyID}}) // A record would override the plan.
		g.sendChange(keyChange{action: unblockAction, subject: subject{keyID: s.keyID}})
		g.sendRequest(request{mode: reserve, parts: []part{{subject: s, cost: 1, estimate: !p.isLeaky()}}, ttl: time.Hour})
		g.sendRequest(request{mode: allOf, parts: []part{{subject: s, cost: pick[int64](g.rnd, 1, 3, 9)}}})
	}
	g.logf("restart all nodes from snapshots")
	for _, n := range g.root.Nodes {
		n.RestartFromSnapshot()
	}
	g.awaitCalm()
	for range len(g.retries) {
		g.sendRetry()
	}
	for _, r := range slices.Clone(g.receipts) {
		g.settleReceipt(r)
	}
}

// outageRequests is the number of requests during one loss of the quorum.
const outageRequests = 150

// loseQuorum kills two nodes of the root, and sends requests to the third, to the SDK and to the region.
func (g *generator) loseQuorum() {
	for range 3 {
		g.sendChange(keyChange{action: blockAction, subject: subject{keyID: g.drawSubject().keyID}, duration: time.Minute})
	}
	for _, r := range slices.Clone(g.receipts) {
		if r.ttl < time.Hour { // The cluster clock steps forward after the outage, which postpones the expiry.
			g.settleReceipt(r)
		}
	}
	g.sleep(time.Second) // All nodes learn of the latest blocks.
	survivor := pick(g.rnd, g.root.Nodes...)
	lost := slices.DeleteFunc(slices.Clone(g.root.Nodes), func(n *testcluster.Node) bool { return n == survivor })
	var (
		vias     []*frontEnd
		requests []request
	)
	for len(requests) < outageRequests {
		q := g.drawRequest()
		via := g.drawFrontEnd(func(f *frontEnd) bool {
			// TestUsersWhoStay covers what a home admits without the root.
			return g.canSend(f, q) && !slices.Contains(g.homesOf(q), f.site) &&
				(f.inRegion() || f.node == nil || f.node.Name == survivor.Name)
		})
		// A node keeps trying to charge an incurred cost. A block that blockFor has imposed may end at any time.
		mayBeUnblocked := slices.ContainsFunc(q.parts, func(p part) bool { return g.ref.blockEndsWithin(p.keyID, 30*time.Second) })
		if via != nil && q.mode != incurred && q.mode != eachOf && !q.has(isLocal) && !mayBeUnblocked {
			for i, p := range q.parts {
				// After the outage, the SDK charges the debits that it has admitted, and tokens may be leased for the waiting demand.
				if p.crossing && via.api == sdkAPI || p.policy.hasOverdraft() && !p.policy.neverLeased {
					q.parts[i].key = "unwatched-" + p.key
				}
			}
			vias, requests = append(vias, via), append(requests, q)
		}
	}

	g.logf("kill all nodes of the root but %s", survivor.Name)
	for _, n := range lost {
		n.Kill()
	}
	time.Sleep(6 * time.Second) // A surviving leader steps down, and the region notices that it is cut off.
	results, errs := g.chargeAtOnce(vias, requests, 5*time.Second)
	for i, q := range requests {
		g.checkOutage(vias[i], q, results[i], errs[i])
	}
	g.logf("start the nodes again")
	for _, n := range lost {
		n.Start()
	}
	g.awaitCalm()
	g.outageEndedAt = time.Now()
}

// checkOutage compares the result of a request that the root could not decide with the reference.
func (w *world) checkOutage(via *frontEnd, q request, got fields, err error) {
	w.t.Helper()
	o := observation{via: via, operation: "outage", request: q, failsOpen: w.failsOpen}
	o.wasEverDenied = slices.ContainsFunc(q.parts, func(p part) bool { return !w.lastDenial[p.keyID].IsZero() })
	if errors.Is(err, errUnavailable) {
		got, err = fields{"allowed": false}, nil
	}
	w.compare(o, got.only("allowed"), err, fields{"allowed": w.ref.decideInOutage(q, w.failsOpen)})
}

// recoverRoot replaces the root by a cluster that is recovered from a backup, sends requests during the recovery hold, and
// reopens the policies.
func (g *generator) recoverRoot() {
	g.resetInexactHomeKeys()
	g.catchUp()
	g.probe(g.at(httpAPI).client.(charger)) // The backup gets the present time.
	g.logf("recover the root from a backup")
	backup := g.root.Backup()
	g.ref.recover()
	g.receipts = slices.DeleteFunc(g.receipts, func(r *receipt) bool { return r.has(isInherited) })
	g.retries = nil // A recovery drops the stored responses.
	recoveredAt := time.Now().UnixMilli()
	g.root.Restore(backup)
	g.root.AddNode()
	g.root.AddNode()
	g.reopen(probePolicy, clockPolicy)
	g.awaitCalm()

	for range 40 {
		q := g.drawRequest()
		via := g.drawFrontEnd(func(f *frontEnd) bool { return g.canSend(f, q) })
		isUnsure := func(p part) bool { return !g.isSurelyOnHold(p.subject, recoveredAt) }
		if via != nil && q.mode != incurred && !slices.ContainsFunc(q.parts, isUnsure) {
			g.charge(g.drawCall(via), q)
		}
	}
	g.logf("reopen the policies")
	g.reopen()
	g.ref.onHold, g.reopenedAt = false, g.root.Now().UnixMilli()
	g.sleep(noticeTime)
}

// resetInexactHomeKeys resets the keys that are at a home and have a limit without fixed windows. A recovered root counts the
// usage of such a key as if all of it were new, which the reference does not describe.
func (g *generator) resetInexactHomeKeys() {
	for _, s := range g.watchedKeys() {
		if g.homeOf(s.keyID) != "" && !s.policy.hasOnlyFixedWindows() {
			g.sendChange(keyChange{action: resetAction, subject: s})
		}
	}
}

// holdMargin is how long before the earliest end of a recovery hold the last request is sent.
const holdMargin = 100 * time.Millisecond

// isSurelyOnHold reports whether no limit of a subject can admit anything yet after the recovery at the given time, in Unix
// ms. A fixed window is held at least until it ends, and the keys of other strategies start as exhausted.
func (w *world) isSurelyOnHold(s subject, recoveredAt int64) bool {
	w.catchUp()
	return !s.policy.local && !slices.ContainsFunc(s.policy.limits, func(l *limitSpec) bool {
		end, ok := l.windowAt(recoveredAt)
		if limit, _ := w.ref.limitOf(s, l); !ok && limit != unlimited {
			end = recoveredAt + l.period.Milliseconds()/max(limit, l.limit, l.planLimit, l.patternLimit) // One unit has come back.
		}
		return w.ref.rootTime+holdMargin.Milliseconds() >= end
	})
}

// reopen ends the recovery holds of the named policies, or of all policies.
func (w *world) reopen(names ...string) {
	req := &tkcoordv1.ReopenPoliciesRequest{Names: names, All: len(names) == 0}
	if _, err := tkcoordv1.NewAdminClient(w.root.Conn()).ReopenPolicies(w.t.Context(), req); err != nil {
		w.fatalf("reopen the policies: %v", err)
	}
}
