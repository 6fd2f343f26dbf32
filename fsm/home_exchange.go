package fsm

import (
	"cmp"
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
)

// These are the intervals of a home, in ms.
const (
	// A home reports a key after maxReportDelay, or after minReportDelay if it has charged a limit with a long window.
	minReportDelay, maxReportDelay clock.Millis = 60_000, 3_600_000
	// A home returns a key after idleAfter without a request. If room was lacking for another key of the policy within the last
	// crowdedIdleAfter, it does so after that time.
	idleAfter, crowdedIdleAfter clock.Millis = 3_600_000, 120_000
	// freshReply is how old the parent's latest reply may be when a home returns a key of its own accord. Neither side can use
	// the home's half of a key whose return does not arrive.
	freshReply clock.Millis = 3000
)

// ReturnKeys is the command with which a home gives up the keys that notices of the root have recalled. It ignores a delegation that
// the region does not hold, because the notice may have overtaken it.
type ReturnKeys struct {
	Recalls []DelegationRecall // at most MaxHomeItems
}

func (ReturnKeys) kind() Kind { return KindReturnKeys }

// Validate returns an error if a field is out of range.
func (c ReturnKeys) Validate() error { return validateByDecoding(c, (*reader).returnKeys) }

func (c ReturnKeys) append(b []byte) []byte {
	return appendStructs(b, c.Recalls, appendDelegationRecall)
}

func (r *reader) returnKeys() ReturnKeys {
	return ReturnKeys{readStructs(r, MaxHomeItems, (*reader).delegationRecall)}
}

var returnKeysCommand = newCommandSpec(KindReturnKeys, (*reader).returnKeys, asCommand, func(m *Machine, c ReturnKeys) Result {
	for _, r := range c.Recalls {
		if tableKey, h := m.homes.editByID(&r.DelegationID); h != nil {
			m.homes.beginReturn(tableKey, h, r.Renews)
		}
	}
	return Result{}
})

// editByID returns the record of a delegation for writing, or nil.
func (e *homeEngine) editByID(id *DelegationID) (tableKey string, h *heldKey) {
	tableKey = string(delegationKey(nil, id.Policy, id.Key))
	if h := cow.Edit(e.table, []byte(tableKey)); h != nil && h.index == id.Index {
		return tableKey, h
	}
	return tableKey, nil
}

// beginReturn stops deciding a key. The leader sends the return only after this entry, so no later leader can use the key.
func (e *homeEngine) beginReturn(tableKey string, h *heldKey, renews bool) {
	if h.isReturning {
		return
	}
	h.isReturning = true
	if parent := e.m.Parent(); renews && !e.isIdle(h) {
		h.awaitedUntil = e.m.after(2*parent.RoundTrip() + escrow.RecallTimeout/4)
	}
	e.updateIndex(tableKey, h)
}

// applyReply applies the root's reply. hasPolicies is true if the region has the policies under which the root has made the reply.
func (e *homeEngine) applyReply(a *HomeReply, hasPolicies bool) {
	// NB: A renewal replaces the record that it ends, so the delegations come first.
	for i := range a.Delegations {
		e.install(&a.Delegations[i], hasPolicies)
	}
	for i := range a.Ended {
		if tableKey, h := e.editByID(&a.Ended[i]); h != nil {
			e.replace(tableKey, nil)
		}
	}
	for i := range a.Reported {
		if tableKey, h := e.editByID(&a.Reported[i]); h != nil {
			h.mustReport = false
			e.updateIndex(tableKey, h)
		}
	}
	for _, r := range a.Recalls {
		tableKey, h := e.editByID(&r.DelegationID)
		if h == nil { // The reply with the delegation was lost, and can no longer be applied.
			h = e.put(tableKey, &DelegatedKey{DelegationID: r.DelegationID})
		}
		e.beginReturn(tableKey, h, r.Renews && len(h.limits) > 0)
	}
	for _, name := range a.Crowded {
		e.m.markCrowded(name)
	}
}

// install stores a new delegation. If the region cannot use it, it returns the delegation at once.
func (e *homeEngine) install(k *DelegatedKey, hasPolicies bool) {
	tableKey, h := e.editByID(&k.DelegationID)
	if h != nil {
		return
	}
	hasRoom := cow.Get(e.table, []byte(tableKey)) != nil ||
		(&heldKey{keyState: k.keyState}).size(tableKey) <= e.m.bounds.roomOfPolicy(k.Policy, forNewKey)
	if !hasRoom {
		e.m.markCrowded(k.Policy)
	}
	h = e.put(tableKey, k)
	p := e.m.lookUpPolicy([]byte(k.Policy))
	matchesPolicy := hasPolicies && e.isUsable(p, h) && e.m.hasAllLimits(p, &h.keyState)
	if !hasRoom || !matchesPolicy {
		// A renewal can only help if the delegation has arrived before the root's newest policies.
		lacksOnlyPolicies := hasRoom && !hasPolicies
		e.beginReturn(tableKey, h, lacksOnlyPolicies && p.mayDelegate())
	}
}

// put stores the record for k, in the place of that for an earlier delegation of its key.
func (e *homeEngine) put(tableKey string, k *DelegatedKey) *heldKey {
	h := &heldKey{
		policy: k.Policy, index: k.Index, keyState: k.keyState, incarnation: e.m.Parent().Incarnation, version: e.m.currentVersion(),
		activity: activity{usedAt: e.m.now}, reportedAt: e.m.now,
	}
	if old := cow.Get(e.table, []byte(tableKey)); old != nil {
		h.activity = old.activity
	}
	e.replace(tableKey, h)
	return cow.Edit(e.table, []byte(tableKey))
}

// isIdle reports whether a key has been unused for so long that its home should give it up.
func (e *homeEngine) isIdle(h *heldKey) bool {
	switch unused := e.m.now - h.usedAt; {
	case unused >= idleAfter:
		return true
	case unused < crowdedIdleAfter:
		return false
	}
	// The home gives the key up early if other keys of its policy need its room, or if the policy is gone.
	p := e.m.lookUpPolicy([]byte(h.policy))
	return p == nil || e.m.isCrowded(p)
}

// review does the home's step of the scan; see type review.
func (e *homeEngine) review() {
	isDue := func(h *heldKey) bool { return !h.isReturning && (e.shouldReturn(h) || e.shouldReport(h)) }
	for _, tableKey := range findDue(e.m, e.table, isDue) {
		h := cow.Edit(e.table, []byte(tableKey))
		if e.shouldReturn(h) {
			e.beginReturn(tableKey, h, e.m.lookUpPolicy([]byte(h.policy)).mayDelegate())
			continue
		}
		h.mustReport, h.hasNews, h.reportedAt = true, false, e.m.now
		e.updateIndex(tableKey, h)
	}
}

// shouldReturn reports whether the home should return a key although the root has not recalled it.
func (e *homeEngine) shouldReturn(h *heldKey) bool {
	if !e.isUsable(e.m.lookUpPolicy([]byte(h.policy)), h) {
		return true
	}
	parent := e.m.Parent()
	isReachable := !parent.Unreachable && e.m.now-parent.LastReplyAt < freshReply
	isRenewalDue := h.needsRenewal && e.m.now >= h.reportedAt+minReportDelay
	return isReachable && (isRenewalDue || e.isIdle(h))
}

// shouldReport reports whether the root is due a report of a usable key.
func (e *homeEngine) shouldReport(h *heldKey) bool {
	age := e.m.now - h.reportedAt
	if h.mustReport || age < minReportDelay {
		return false
	}
	if age >= maxReportDelay || e.m.owesPeriodReport(h) {
		return true
	}
	return h.hasNews && slices.ContainsFunc(e.m.lookUpPolicy([]byte(h.policy)).limitsOf(e.m.lookUpPolicy), (*policyState).hasLongWindow)
}

// hasLongWindow reports whether escrow.IsLong is true for the window of a limit, or for the time in which the limit refills.
func (p *policyState) hasLongWindow() bool {
	if p.rate != nil {
		return escrow.IsLong(refillTimeOf(p.rate))
	}
	return escrow.IsLong(p.FixedWindowLength())
}

// NewHomeRequest returns what this region has to tell the root about its keys, as far as it fits into one exchange: its returns,
// then the first of the given asks, and then its reports. It leaves out the delegations for which skip is true. taken is the number
// of the given asks that the request has. NewHomeRequest only reads, and the result shares no memory with the machine.
func (m *Machine) NewHomeRequest(asks []Ask, skip func(DelegationID) bool) (q HomeRequest, taken int) {
	e, room := &m.homes, messageRoom(maxHomeBytes)
	q.Returns = e.collect(e.toReturn, skip, &room)
	incarnation := m.Parent().Incarnation
	earlier := e.table.Len() - e.byIncarnation[incarnation]
	for i := range q.Returns {
		k := &q.Returns[i]
		h := cow.Get(e.table, delegationKey(nil, k.Policy, k.Key))
		if h.awaitedUntil != 0 {
			q.Asks = append(q.Asks, k.renewal())
		}
		if h.incarnation != incarnation {
			earlier--
		}
	}
	q.HoldsEarlierKeys = earlier > 0
	for ; taken < len(asks) && len(q.Asks) < MaxHomeItems && room.take(appendAsk(nil, &asks[taken])); taken++ {
		q.Asks = append(q.Asks, asks[taken])
		room -= messageRoom(replyBytesPerKey * len(asks[taken]))
	}
	q.Reports = e.collect(e.toReport, skip, &room)
	return q, taken
}

// replyBytesPerKey is about by how many bytes a delegation is larger than its ask. The root ignores the asks for which its reply has
// no room.
const replyBytesPerKey = 128

// renewal returns the ask for another delegation of k.
func (k *DelegatedKey) renewal() Ask {
	return Ask{{Policy: k.Policy, Key: k.Key, Cost: k.cost, Requested: k.requested}}
}

// collect returns copies of as many of the records with the given table keys as fit into room, with their renewals.
func (e *homeEngine) collect(tableKeys map[string]struct{}, skip func(DelegationID) bool, room *messageRoom) (keys []DelegatedKey) {
	var encoded []byte
	for tableKey := range tableKeys { // any order: later requests have the others
		h := cow.Get(e.table, []byte(tableKey))
		name, key := splitDelegationKey(tableKey)
		k := DelegatedKey{DelegationID{name, key, h.index}, h.keyState}
		// A recovered root would end a delegation of an earlier session on its report, without taking its usage.
		isOutdatedReport := !h.isReturning && h.incarnation != e.m.Parent().Incarnation
		if skip(k.DelegationID) || isOutdatedReport {
			continue
		}
		encoded = appendAsk(appendDelegatedKey(encoded[:0], &k), new(k.renewal()))
		if len(keys) == MaxHomeItems || !room.take(encoded) {
			break
		}
		k.clone()
		keys = append(keys, k)
	}
	slices.SortFunc(keys, func(a, b DelegatedKey) int { return cmp.Or(cmp.Compare(a.Policy, b.Policy), cmp.Compare(a.Key, b.Key)) })
	return keys
}
