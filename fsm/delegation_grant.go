package fsm

import (
	"cmp"
	"maps"
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
)

// A delegator moves keys between the root's counters and their homes. It has no state of its own.
type delegator struct{ m *Machine }

const (
	// MinDelegatedRequests is how many requests one of a key's limits must cover for the key to be delegated. A half of a smaller
	// limit, such as that of a login, would be used up at once.
	MinDelegatedRequests = 16
	// minFreeRequests is how many requests each of the key's limits must cover. A limit without fixed windows must have that room
	// now, because a key that stays at such a limit needs the root for each unit that it gets back. The exception is
	// AskedKey.CannotWaitForRoot.
	minFreeRequests = 4
	// lostReplyAfter is after how many ms a region that asks for its own key is taken to have missed the delegation.
	lostReplyAfter clock.Millis = 2000
	// ownLeaseGrace is for how many ms a region's lease request keeps the key from that region itself. Otherwise a renewal that is
	// under way could take the key away before the region has repeated the request.
	ownLeaseGrace clock.Millis = 3000
	// minDeferral is the shortest delay of a DeferredAsk, in ms.
	minDeferral clock.Millis = 500
	// indefinitely is the delay of a delegation that the passing of time alone does not make possible.
	indefinitely = clock.MaxInstant
)

// A homeExchange is the root's working state while it answers one HomeRequest.
type homeExchange struct {
	region  *RegionState
	session escrow.HolderID
	reply   HomeReply
	room    messageRoom
}

// runRegionExchange executes a RegionExchange, including its HomeRequest.
func (m *Machine) runRegionExchange(x *RegionExchange) Result {
	name := x.EdgeID
	res := m.regions.runExchange(x)
	mayGrant := res.Err == nil && !res.ParentStatus.Overtaken
	if mayGrant && !m.regions.hasParent() { // Only the root delegates keys.
		if x.Session == 0 { // The region no longer uses the keys of its earlier session.
			m.review.begin()
		}
		res.ParentStatus.Homes = delegator{m}.answer(m.regionNamed(name), res.Session, &x.Homes)
	}
	return res
}

// answer executes the HomeRequest of a region.
func (ops delegator) answer(region *RegionState, session escrow.HolderID, q *HomeRequest) HomeReply {
	x := &homeExchange{region: region, session: session, room: maxHomeBytes}
	acknowledge := func(list *[]DelegationID, k *DelegatedKey) {
		x.room.take(appendDelegationID(nil, &k.DelegationID)) // There is room, because the request had it for the whole key.
		*list = append(*list, k.DelegationID)
	}
	for i := range q.Returns {
		if k := &q.Returns[i]; ops.acceptReturn(x, k) {
			acknowledge(&x.reply.Ended, k)
		}
	}
	hasReturnedAll := !q.HoldsEarlierKeys && len(x.reply.Ended) == len(q.Returns)
	for i := range q.Reports {
		if k := &q.Reports[i]; ops.acceptReport(x, k) {
			acknowledge(&x.reply.Reported, k)
		} else {
			acknowledge(&x.reply.Ended, k)
		}
	}
	if region.MayHoldLostKeys && hasReturnedAll {
		ops.m.extendHoldsForHomes()
		ops.m.regions.clearLostKeys(region.Name)
	}
	if region.mayBeHome() && !ops.m.awaitsHomes() {
		for _, ask := range q.Asks {
			ops.answerAsk(x, ask)
		}
	}
	ops.listCrowded(x)
	if ops.m.wantResults {
		ops.listRecalls(x)
	}
	return x.reply
}

// answerAsk delegates the keys of an Ask, if each of them can be delegated or is at the asking region already. It defers the ask if
// that is only a matter of time. It answers an inquiry with an offer instead.
func (ops delegator) answerAsk(x *homeExchange, ask Ask) {
	var keys []DelegatedKey
	var added []*policyState // the policies of the keys that have no record yet
	room, delay := x.room, clock.Millis(0)
	for _, a := range ask {
		p := ops.m.lookUpPolicy([]byte(a.Policy))
		if !p.mayDelegate() || !x.region.Access.mayUse(p) {
			return
		}
		d := ops.m.delegations.edit(p, []byte(a.Key))
		if a.Replaces != 0 {
			if d != nil && d.index == a.Replaces {
				ops.m.delegations.recall(d, []byte(a.Key))
			}
			continue
		}
		if d != nil {
			delay = max(delay, ops.noteAsk(x, d, &a))
		}
		isListed := slices.ContainsFunc(keys, func(k DelegatedKey) bool { return k.Policy == a.Policy && k.Key == a.Key })
		if d.isActive() || isListed {
			continue
		}
		k, refill := ops.exportKey(p, &a, a.IsInquiry && ops.isOnlyHolder(x.session, p, []byte(a.Key)))
		keys, delay = append(keys, k), max(delay, refill)
		if d == nil {
			added = append(added, p)
		}
		if delay == 0 && (!room.take(appendDelegatedKey(nil, &k)) || !ops.findRoom(p, added)) {
			delay = indefinitely
		}
	}
	if slices.ContainsFunc(ask, func(a AskedKey) bool { return a.IsInquiry }) {
		if delay == 0 && x.room.take(appendAsk(nil, &ask)) {
			x.reply.Offers = append(x.reply.Offers, ask)
		}
		return
	}
	if delay > 0 || len(x.reply.Delegations)+len(keys) > MaxHomeItems {
		x.deferAsk(ask, delay)
		return
	}
	for i := range keys {
		ops.recordDelegation(x, &keys[i])
	}
	x.reply.Delegations, x.room = append(x.reply.Delegations, keys...), room
}

// isOnlyHolder reports whether all unspent credits of a key belong to the given holder.
func (ops delegator) isOnlyHolder(holder escrow.HolderID, p *policyState, key []byte) bool {
	var ledger *escrow.Ledger
	if p.rate != nil {
		if pending := ops.m.rates.pendingOf(p, key); pending != nil {
			ledger = &pending.Ledger
		}
	} else if b := ops.m.ledgers.liveBudget(p, key); b != nil {
		ledger = &b.Ledger
	}
	if ledger == nil {
		return true
	}
	own, _ := ledger.AllotmentOf(holder)
	return own.Unspent() >= ledger.Unspent()
}

// deferAsk tells the region to repeat an ask after delay ms or more, unless its keys would be idle by then or the reply has no room.
// Each repetition at least doubles the total delay, because other sites may keep a key at its limit for a long time.
func (x *homeExchange) deferAsk(ask Ask, delay clock.Millis) {
	deferred := DeferredAsk{slices.Clone(ask), max(delay, minDeferral, ask[0].DeferredFor)}
	total := ask[0].DeferredFor + deferred.Delay
	for i := range deferred.Ask {
		deferred.Ask[i].DeferredFor = total
	}
	if total < idleAfter && len(x.reply.Deferred) < MaxHomeItems && x.room.take(appendDeferredAsk(nil, &deferred)) {
		x.reply.Deferred = append(x.reply.Deferred, deferred)
	}
}

// noteAsk applies an ask to the key's record d, and returns for how many ms the record keeps the key from the asking region. A new
// ask counts as a use of the key, because the region forwards no request that cannot be answered in time. A repeated ask does not.
func (ops delegator) noteAsk(x *homeExchange, d *delegation, a *AskedKey) (delay clock.Millis) {
	now, isNew, isElsewhere := ops.m.now, a.DeferredFor == 0, d.isActive() && d.home != x.region.Name
	if isNew {
		d.noteSite(x.region.Name, now)
	}
	// A region asks for its own key if the reply that delegated the key was lost.
	isReplyLost := d.home == x.region.Name && now >= d.reportedAt+lostReplyAfter
	if isReplyLost || (isElsewhere && isNew) {
		ops.m.delegations.recall(d, []byte(a.Key))
	}
	keptUntil := d.keptUntil
	if !a.ReplacesEscrow {
		keptUntil = max(keptUntil, d.leasedUntil-quietPeriod+ownLeaseGrace)
	}
	switch {
	case d.lastSite != x.region.Name, isElsewhere && now >= d.waitUntil: // The user has moved on, or the home does not answer.
		return indefinitely
	case isElsewhere:
		return minDeferral
	case a.CannotWaitForRoot:
		return max(0, keptUntil-now)
	}
	return max(0, keptUntil-now, d.sharedUntil-now)
}

// findRoom reports whether the records of the policy p stay within its maxKeys and the maximum state size, if one record is added for each
// element of added. Otherwise it marks the policy as crowded, so that its homes make room.
func (ops delegator) findRoom(p *policyState, added []*policyState) bool {
	m, records := ops.m, ops.m.bounds.delegationsOf(p.Name)
	for _, other := range added {
		if other.Name == p.Name {
			records++
		}
	}
	bytes := len(added) * (delegationBytes + halfBytes + p.bytesOfCount(MaxKeyLen))
	if records <= p.KeyBound() && (bytes == 0 || bytes <= m.bounds.roomOfPolicy(p.Name, forNewKey)) {
		return true
	}
	m.markCrowded(p.Name)
	m.delegations.crowded[p.Name] = struct{}{}
	return false
}

// listCrowded adds the crowded policies to the reply. Every region gets them, because the idle keys may be at another region than
// the one that lacks room.
func (ops delegator) listCrowded(x *homeExchange) {
	crowded := ops.m.delegations.crowded
	for _, name := range slices.Sorted(maps.Keys(crowded)) {
		switch {
		case !ops.m.isCrowded(ops.m.lookUpPolicy([]byte(name))):
			delete(crowded, name)
		case !x.region.Access.mayUse(ops.m.lookUpPolicy([]byte(name))):
		case len(x.reply.Crowded) < MaxHomeItems && x.room.take(appendString(nil, name)):
			x.reply.Crowded = append(x.reply.Crowded, name)
		}
	}
}

// exportKey returns the delegation of a key that has none. It is valid only if delay is 0. Otherwise the key cannot be delegated for
// that many ms. If ignoresLeases is true, the key may have unspent credits, and only the delay may be used.
func (ops delegator) exportKey(p *policyState, a *AskedKey, ignoresLeases bool) (_ DelegatedKey, delay clock.Millis) {
	m, key := ops.m, []byte(a.Key)
	if cmp.Or(validateRequested(a.Requested), p.checkRequested(a.Requested)) != nil {
		return DelegatedKey{}, indefinitely
	}
	s := keyState{
		generation: m.recovery.Generation, chargedAt: m.now, cost: a.Cost, requested: a.Requested, penalty: m.penalties.blockOf(p, key),
	}
	// NB: The test finds what the counters do not know, which is a recovery hold, and whether the key has room for a record.
	test := m.newKeyTest(p, key, a.Requested, m.now)
	test.addWindows()
	test.testParts()
	delay = max(0, m.keys.pausedUntil(p, key, m.now)-m.now) // A delegation does not carry a pause.
	needed := minFreeRequests * escrow.Credits(max(1, a.Cost))
	for i := range test.parts {
		x := &test.parts[i]
		x.hasLeases = x.hasLeases && !ignoresLeases
		l, ok := ops.exportLimit(x)
		if !ok {
			return DelegatedKey{}, indefinitely
		}
		s.limits = append(s.limits, l)
		isEnforcedRate := x.policy.rate != nil && !p.isTrial(x.policy)
		needsRoomNow := isEnforcedRate && !a.CannotWaitForRoot // See minFreeRequests.
		// A lower ceiling will never have that room, and is left to suitsHome.
		if needsRoomNow && l.ceiling >= needed {
			delay = max(delay, l.exact.timeUntilFree(x, needed, m.now))
		}
	}
	if !ops.suitsHome(p, &s) {
		return DelegatedKey{}, indefinitely
	}
	own, shared := m.keys.shownRecords(p, key, m.now)
	s.record, s.shared = own.orNil(), shared.orNil()
	return DelegatedKey{DelegationID{p.Name, a.Key, m.index}, s}, delay
}

// suitsHome reports whether the limits of a key of the policy p are large enough for a delegation, and its state is small enough.
func (ops delegator) suitsHome(p *policyState, s *keyState) bool {
	var enforced []escrow.Credits
	for _, q := range p.limitsOf(ops.m.lookUpPolicy) {
		l := s.limitUnder(q)
		if l == nil || l.exact.rate.Entries() > maxHistory/len(s.limits)/2 {
			return false
		}
		if !p.isTrial(q) { // A window in shadow mode must not change what the others admit.
			enforced = append(enforced, l.ceiling+l.toppedUp)
		}
	}
	return areWorthHalving(enforced, escrow.Credits(max(1, s.cost)))
}

// exportLimit returns the state of a tested part's key under the part's limit. ok is false if the root does not know the key's
// usage exactly.
func (ops delegator) exportLimit(x *part) (l homeLimit, ok bool) {
	m, p := ops.m, x.policy
	isSketched := x.room == overflows || (x.record != needsNoRecord && x.sketched.Expires() > int64(m.now))
	isOnHold := m.now < p.ownHold().Until
	if isSketched || isOnHold {
		return l, false
	}
	if x.hasLeases || m.reservations.mayCorrect(p, x.key) { // A report or a settlement may still change the usage.
		return l, false
	}
	l.policy, l.ceiling = p.Name, x.unitsAtOnce()
	if p.rate != nil {
		m.rates.exportUsage(p, &x.resolvedKey, &l)
	} else if !m.ledgers.exportUsage(p, &x.resolvedKey, &l) {
		return l, false
	}
	l.doubled = l.exact.clone()
	return l, true
}

// recordDelegation stores the root's record of a key that it delegates.
func (ops delegator) recordDelegation(x *homeExchange, k *DelegatedKey) {
	m := ops.m
	d := &delegation{
		policy: k.Policy, lastSite: x.region.Name, lastUseAt: m.now, home: x.region.Name, session: x.session, index: k.Index,
		delegatedAt: m.now, reportedAt: m.now, version: m.currentVersion(), halves: make([]rootHalf, len(k.limits)), requested: k.requested,
	}
	for i := range k.limits {
		d.halves[i] = rootHalf{half: k.limits[i].half, version: d.version}
		d.halves[i].doubled = k.limits[i].doubled.clone()
	}
	m.delegations.replace(string(delegationKey(nil, k.Policy, k.Key)), d)
}

// listRecalls adds as many of the region's recalls to the reply as fit. Their choice does not affect the root's state.
func (ops delegator) listRecalls(x *homeExchange) {
	e := &ops.m.delegations
	for tableKey := range e.recalled[x.region.Name] { // any order: later replies have the others
		d := cow.Get(e.table, []byte(tableKey))
		name, key := splitDelegationKey(tableKey)
		r := DelegationRecall{DelegationID{name, key, d.index}, d.renews(ops.m.now) && x.region.mayBeHome()}
		if len(x.reply.Recalls) == MaxHomeItems || !x.room.take(appendDelegationRecall(nil, &r)) {
			break
		}
		x.reply.Recalls = append(x.reply.Recalls, r)
	}
	slices.SortFunc(x.reply.Recalls, func(a, b DelegationRecall) int {
		return cmp.Or(cmp.Compare(a.Policy, b.Policy), cmp.Compare(a.Key, b.Key))
	})
}
