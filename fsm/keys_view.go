package fsm

import (
	"cmp"
	"errors"
	"math/bits"
	"slices"
	"strings"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/escrow/fair"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// These constants bound the descriptions of keys.
const (
	MaxListedKeys    = 10_000 // in one page
	MaxListedHolders = 100    // of one key
)

// KeyUsage is the limit and the count of one key, in the units of its policy.
type KeyUsage struct {
	// Limit is the key's limit without its adjustments, or escrow.MaxCredits if the key is unlimited.
	Limit escrow.Credits
	// Burst and Weight are 0 if the policy's strategy has none.
	Burst  escrow.Credits
	Weight fair.Weight
	// Used is what counts against the limit. It excludes what was forgiven, and what holders have admitted
	// but not reported yet.
	Used escrow.Credits
	// Assumed is the part of Used that nobody has reported as admitted; see ledger_assumed.go. In a KeyStatus, Used excludes it.
	Assumed escrow.Credits
	// Released is how many assumed units a ReleaseAssumed has given back. Used does not include them.
	Released escrow.Credits
	// Leased is what holders have leased and not reported as used.
	Leased escrow.Credits
	escrow.Adjustments
	// Remaining is what is left. It includes Leased.
	Remaining escrow.Credits
	// InFlight is true under a concurrency limit. Used is then the number of requests in flight,
	// Leased is the idle part of the shares, and Waiting is the number of permits and requests that
	// wait.
	InFlight bool
	Waiting  int64
	// ResetAt is when the key has its whole limit again, on the cluster clock, or 0 if that does not depend
	// on time.
	ResetAt clock.Millis
	// draws is what a balance has paid for the window. Used does not include it.
	draws draws
}

// isInUse reports whether the key has a count, a lease or an adjustment.
func (u *KeyUsage) isInUse() bool {
	hasCount := u.Used+u.Assumed+u.Released != 0 || u.draws != draws{}
	return hasCount || u.Leased != 0 || u.Adjustments != escrow.Adjustments{}
}

// A KeyStatus describes one key at one instant.
type KeyStatus struct {
	Key string
	// Record is zero if the key has none, and in the elements of Windows. It lacks the windows that the policy no longer has.
	Record KeyRecord
	// PlansFrom names the source of a dependent policy, and is otherwise "". SharedRecord then has the plan, the period and the block of
	// the key's record there, and Record has no plan and no period. Both are zero in the elements of Windows.
	PlansFrom    string
	SharedRecord KeyRecord
	// Source says where the limit comes from. Plan or Pattern names its origin, if that is one.
	Source        LimitSource
	Plan, Pattern string
	Unlimited     bool
	// InShadow is true if the policy or window is in shadow mode.
	InShadow bool
	// BlockedUntil is the end of the key's block, Forever, or 0 if the key is not blocked.
	BlockedUntil clock.Millis
	// PausedUntil is the end of the key's pause, or 0. BlockedUntil includes the pause.
	PausedUntil clock.Millis
	KeyUsage
	// Windows describes the key under each further window of the policy (policy.Windows), and Window is the
	// name of that window in each element. Decision covers all windows. The other fields do not.
	Windows []KeyStatus
	Window  string

	// Reserved is what open reservations hold. Used does not include it.
	Reserved escrow.Credits
	// Prepaid is true if the policy is a prepaid balance; see policy.Policy.IsBalance.
	Prepaid bool
	// Then names the balance that pays for what the limit does not cover, or is "". Balance is what the key has there, and is negative
	// if the key is in debt. Remaining includes as much of it as can be spent.
	Then    string
	Balance escrow.Credits
	// Drawn is what a balance has paid for the window, without open estimates. Used does not include it.
	Drawn escrow.Credits
	// Decision is what a request with a cost of 1 would get.
	Decision strategy.Decision
	// Crowding is 0 unless the policy or window denies that request because of other keys.
	Crowding Crowding
	// HasOverdraft is true if a request is allowed even if it costs more than remains; see Part.Crossing.
	HasOverdraft bool
	// Holders lists up to MaxListedHolders holders: first the regions, and then those with most credits.
	// View.ListKeys leaves them out.
	Holders        []KeyHolder
	OmittedHolders int
	// Home is zero unless the key is delegated.
	Home KeyHome
	// Rank is what View.ListKeys has sorted the key by. It is zero except in a list of KeysNearestLimit.
	Rank KeyRank
	// Previous describes the key's latest calendar window that has ended, and BeforePrevious the window before that.
	Previous, BeforePrevious PreviousPeriod
}

// IsKnown reports whether the policy has any state of the key, in any of its windows. Otherwise s is the status of any new key.
func (s *KeyStatus) IsKnown() bool {
	switch {
	case !s.Record.IsZero(), !s.SharedRecord.IsZero():
		return true
	case s.hasTimedBlock(), s.Home != KeyHome{}: // A penalty or a delegation has singled the key out.
		return true
	case s.isInUse(), s.Reserved != 0, s.Waiting != 0: // The key has requests.
		return true
	case s.Previous != PreviousPeriod{}, s.BeforePrevious != PreviousPeriod{}:
		return true
	}
	return slices.ContainsFunc(s.Windows, func(w KeyStatus) bool { return w.IsKnown() })
}

// A KeyHolder is an edge or a region that holds a part of a key's limit.
type KeyHolder struct {
	// Name is the ID of the edge or the name of the region. It is "" if the holder's session has ended.
	Name     string
	IsRegion bool
	// Used is what the holder has reported as used, and Leased is what it may still have.
	Used, Leased escrow.Credits
	// Assumed is what a region has reported in LeaseRequest.Assumed. Used does not include it.
	Assumed escrow.Credits
}

// newKeyHolder returns the KeyHolder for the session with the given edge ID.
func newKeyHolder(edgeID string, used, leased escrow.Credits) KeyHolder {
	if name, isRegion := RegionOf(edgeID); isRegion {
		return KeyHolder{Name: name, IsRegion: true, Used: used, Leased: leased}
	}
	return KeyHolder{Name: edgeID, Used: used, Leased: leased}
}

// Keys has the operations on single keys, which combine a key's record with its counts. Its exported methods only
// read. They may run concurrently with each other and with Machine.Test, but not with Apply.
type Keys struct{ m *Machine }

// Keys returns the operations on single keys.
func (m *Machine) Keys() Keys { return Keys{m} }

// Describe returns the status of a key at now, in Unix ms, or at the time of the cluster clock if that is
// later. requested is what the key's requests ask for. Describe fails with ErrUnknownPolicy,
// ErrUnknownPlan, ErrUnsupported if the policy does not count keys, or ErrForward in a region that has
// inherited the policy and is not the key's home.
func (ops Keys) Describe(policyName, key string, requested policy.Requested, now clock.Millis) (KeyStatus, error) {
	p := ops.m.lookUpPolicy([]byte(policyName))
	err := cmp.Or(checkCountsKeys(p, policyName), checkKey("key", key))
	now = max(now, ops.m.now)
	if errors.Is(err, ErrForward) && p.checkRequested(requested) == nil {
		if at, isHeld := ops.m.timeOfKey(p, []byte(key), now); isHeld {
			return ops.statusOf(p, []byte(key), requested, at), nil
		}
	}
	if err != nil {
		return KeyStatus{}, err
	}
	if err := p.checkRequested(requested); err != nil {
		return KeyStatus{}, err
	}
	s := ops.statusOf(p, []byte(key), requested, now)
	ops.addHolders(p, &s, now)
	for i, w := range p.windowsOf(ops.m.lookUpPolicy) {
		ops.addHolders(w, &s.Windows[i], now)
	}
	return s, nil
}

// statusOf returns the status of a key at now, without its holders. It is the only source of a KeyStatus, and its decisions
// are those of a charge in ModeTest. Commands must not use it, because it shows the counts from before a recovery.
func (ops Keys) statusOf(p *policyState, key []byte, requested policy.Requested, now clock.Millis) KeyStatus {
	test := ops.m.newKeyTest(p, key, requested, now)
	if p.hasCounter() {
		test.decideParts()
	}
	s := ops.statusUnderLimit(&test.parts[0], now)
	if p.IsDependent() {
		s.PlansFrom = p.PlansFrom
	}
	for i := 1; i < len(test.parts); i++ {
		window := ops.statusUnderLimit(&test.parts[i], now)
		window.Window = test.parts[i].policy.windowName()
		s.Windows = append(s.Windows, window)
	}
	return s
}

// statusUnderLimit returns the status of a tested part's key under the part's own limit.
func (ops Keys) statusUnderLimit(x *part, now clock.Millis) KeyStatus {
	p, k, counter := x.policy, &x.resolvedKey, ops.m.keyCounterOf(x.policy)
	s := KeyStatus{
		Key: string(k.key), Source: k.limit.source, Unlimited: k.limit.Unlimited,
		InShadow: p.Shadow, Prepaid: p.IsBalance(), BlockedUntil: k.limit.blockedUntil,
		Reserved: ops.m.reservations.reservedUnits(p, k.key, now), Decision: x.Decision,
		PausedUntil: ops.m.keys.pausedUntilUnder(&k.limit, p, k.key, now),
	}
	ended := ops.endedPeriodsOf(p, k, now)
	s.Previous, s.BeforePrevious = ended[0], ended[1]
	if k.held != nil {
		s.Record, s.SharedRecord = k.held.shownRecords(p, now)
		s.KeyUsage, s.Home = ops.m.homes.usageOf(p, k, now), KeyHome{IsHere: true, ReportedAt: now}
	} else {
		s.Record, s.SharedRecord = ops.m.keys.shownRecords(p, k.key, now)
		s.KeyUsage, s.Home = counter.usageOf(p, k, now), ops.m.delegations.homeOf(p, k.key)
		ops.showRecovered(p, k, now, &s.KeyUsage)
	}
	s.ResetAt = hideNoEnd(s.ResetAt)
	s.Record.removeWindows(func(w WindowException) bool { return p.windowNamed(w.Window) == nil })
	if s.Source == FromPattern {
		s.Pattern = k.limit.name
	} else {
		s.Plan = k.limit.name
	}
	counter.describe(p, k, now, &s)
	if s.Decision.Reason == strategy.ReasonTooManyKeys {
		s.Crowding = ops.m.causeOfCrowding(p)
	}
	p.applyShadow(&s.Decision)
	reservedInLimit := ops.describeBalance(x, now, &s)
	s.Used -= s.Assumed
	if p.rate == nil {
		s.Used = max(0, s.Used-reservedInLimit)
	}
	if s.BlockedUntil != 0 {
		s.Remaining = 0
	}
	return s
}

// addHolders adds the holders at now to s, the status of a key under the limit p.
func (ops Keys) addHolders(p *policyState, s *KeyStatus, now clock.Millis) {
	all := ops.m.keyCounterOf(p).holdersOf(p, []byte(s.Key), now)
	slices.SortFunc(all, compareHolders)
	s.Holders, s.OmittedHolders = all[:min(len(all), MaxListedHolders)], max(0, len(all)-MaxListedHolders)
}

// compareHolders defines the order of KeyStatus.Holders.
func compareHolders(a, b KeyHolder) int {
	switch {
	case a.IsRegion && !b.IsRegion:
		return -1
	case b.IsRegion && !a.IsRegion:
		return 1
	}
	return cmp.Or(cmp.Compare(b.Leased, a.Leased), cmp.Compare(b.Used, a.Used), cmp.Compare(a.Name, b.Name))
}

// showRecovered sets the count in u to the recovered one if the policy is on a recovery hold. The key
// continues from that count if the policy is reopened.
func (ops Keys) showRecovered(p *policyState, k *resolvedKey, now clock.Millis, u *KeyUsage) {
	if now < p.notBefore {
		recovered := ops.m.keyCounterOf(p).usageOf(p.withoutHold(now), k, now)
		u.Used, u.Assumed, u.Adjustments, u.draws = recovered.Used, recovered.Assumed, recovered.Adjustments, recovered.draws
		u.Released = recovered.Released
	}
}

// A KeySelection says which keys View.ListKeys returns, and in which order.
type KeySelection uint8

const (
	// KeysWithRecords selects the keys that have a record or a shared record, sorted by key.
	KeysWithRecords KeySelection = iota
	// AllKeys selects the keys that have a record, are in use or are delegated, sorted by key.
	AllKeys
	// KeysNearestLimit selects the keys in use, sorted by the fraction of their limit that they have used,
	// highest first. Under a policy with several windows, that is the highest fraction of any window.
	KeysNearestLimit
	// KeysWithPrevious selects the keys that have an ended period in any window of the policy, sorted by key.
	KeysWithPrevious
)

// A KeyQuery selects one page of the keys of a policy.
type KeyQuery struct {
	Policy    string
	Selection KeySelection
	// Prefix selects the keys that begin with it. Only the first escrow.KeyPrefixLen bytes of a long key
	// are stored.
	Prefix string
	// Plan, if not nil, selects the keys whose records name that plan. The empty name selects the keys that
	// have none of the policy's plans.
	Plan *string
	// FromRank and From are the position at which the page begins. To get the next page, use the Rank of the
	// last key of a page, and append a zero byte to its Key.
	FromRank KeyRank
	From     string
	// MaxKeys is in [1, MaxListedKeys].
	MaxKeys int
}

// ListKeys returns the first q.MaxKeys keys that q selects, as of View.Now, and whether there are more.
// The statuses are those of Keys.Describe, without their holders. ListKeys visits all keys of the view, and fails
// as Keys.Describe does.
func (v *View) ListKeys(q KeyQuery) (page []KeyStatus, more bool, err error) {
	m := v.readOnlyMachine()
	p := m.lookUpPolicy([]byte(q.Policy))
	if err := checkCountsKeys(p, q.Policy); err != nil {
		return nil, false, err
	}
	if q.MaxKeys < 1 || q.MaxKeys > MaxListedKeys {
		return nil, false, fieldError("page_size", q.MaxKeys, "1 to %d", MaxListedKeys)
	}
	if q.Plan != nil {
		if err := p.checkPlan(*q.Plan); err != nil {
			return nil, false, err
		}
	}
	if q.Selection == KeysWithPrevious {
		if err := m.Keys().checkKeepsPeriods(p); err != nil {
			return nil, false, err
		}
	}
	m.indexForStatus(p)
	keys := m.Keys().selectKeys(p, &q)
	if len(keys) > q.MaxKeys {
		keys, more = keys[:q.MaxKeys], true
	}
	page = make([]KeyStatus, len(keys))
	for i, k := range keys {
		page[i] = m.Keys().statusOf(p, []byte(k.key), policy.Requested{}, m.now)
		page[i].Rank = k.KeyRank
	}
	return page, more, nil
}

// selectKeys returns the first q.MaxKeys + 1 keys that q selects, in order.
func (ops Keys) selectKeys(p *policyState, q *KeyQuery) []rankedKey {
	first, now := firstKeys{from: rankedKey{q.From, q.FromRank}, size: q.MaxKeys + 1}, ops.m.now
	matches := func(key string) bool {
		if !strings.HasPrefix(key, q.Prefix) {
			return false
		}
		// In the order of keys, a key that cannot be on the page is dropped before its state is read.
		if q.Selection != KeysNearestLimit && !first.accepts(rankedKey{key: key}) {
			return false
		}
		return q.Plan == nil || *q.Plan == ops.planOf(p, key)
	}
	if q.Selection == KeysWithPrevious {
		for key := range ops.keysWithPrevious(p, matches) {
			first.add(rankedKey{key: key})
		}
		return first.sorted()
	}
	hasRecord := func(key string) bool { return ops.m.keys.showsRecord(p, []byte(key), now) }
	if q.Selection != KeysNearestLimit {
		for key := range ops.m.keys.storedKeysUnder(p) {
			if matches(key) && hasRecord(key) {
				first.add(rankedKey{key: key})
			}
		}
	}
	if q.Selection == KeysWithRecords {
		return first.sorted()
	}
	if q.Selection == AllKeys { // The root may know of no usage of a delegated key.
		for key := range ops.m.delegations.keysOf(p) {
			if matches(key) && !hasRecord(key) {
				first.add(rankedKey{key: key})
			}
		}
	}
	isAdded := func(key string) bool { // The loops above have added such a key.
		return q.Selection == AllKeys && (hasRecord(key) || ops.m.delegations.isDelegated(p, []byte(key)))
	}
	limits := p.limitsOf(ops.m.lookUpPolicy)
	for i, limit := range limits {
		for key := range ops.m.keyCounterOf(limit).keysInUse(limit) {
			if !matches(key) || isAdded(key) {
				continue
			}
			switch ranked, firstUsed := ops.rankKey(limits, key); {
			case firstUsed != i: // The key is not in use, or is listed for another of the limits.
			case q.Selection == AllKeys:
				first.add(rankedKey{key: key})
			default:
				first.add(ranked)
			}
		}
	}
	return first.sorted()
}

// planOf returns the plan that a key's effective record names, or "" if the record names none of the policy's plans.
func (ops Keys) planOf(p *policyState, key string) string {
	if plan := p.plans.Named(ops.m.keys.effectiveRecord(p, []byte(key)).At(ops.m.now).Plan); plan != nil {
		return plan.Name
	}
	return ""
}

// rankKey ranks a key by the one of the limits, a policy and its windows, of which it has used the largest
// fraction. firstUsed is the index of the first limit under which the key is in use, or -1.
func (ops Keys) rankKey(limits []*policyState, key string) (highest rankedKey, firstUsed int) {
	highest, firstUsed = rankedKey{key, KeyRank{Of: 1}}, -1
	for i, p := range slices.Backward(limits) {
		k := ops.m.plainKey(p, []byte(key))
		u := ops.m.keyCounterOf(p).usageOf(p, k, ops.m.now)
		ops.showRecovered(p, k, ops.m.now, &u)
		if p.rate != nil { // Under fixed windows, Used already includes them.
			u.Used += ops.m.reservations.reservedUnits(p, k.key, ops.m.now)
		}
		if !u.isInUse() {
			continue
		}
		firstUsed = i
		ranked := rankedKey{key, KeyRank{Used: uint64(u.Used), Of: uint64(max(1, cmp.Or(u.Burst, u.Limit)+u.ToppedUp))}}
		if compareRanks(ranked, highest) < 0 {
			highest = ranked
		}
	}
	return highest, firstUsed
}

// A KeyRank says that a key has used the fraction Used/Of of its limit. Both numbers are 0 if keys are
// sorted by name alone.
type KeyRank struct{ Used, Of uint64 }

// A rankedKey is a position in a list of keys.
type rankedKey struct {
	key string
	KeyRank
}

// compareRanks sorts keys by their fraction, highest first, and then by name.
func compareRanks(a, b rankedKey) int {
	highA, lowA := bits.Mul64(a.Used, b.Of)
	highB, lowB := bits.Mul64(b.Used, a.Of)
	return cmp.Or(cmp.Compare(highB, highA), cmp.Compare(lowB, lowA), strings.Compare(a.key, b.key))
}

// firstKeys collects the first keys, by compareRanks, of a stream of any length.
type firstKeys struct {
	// from is the position before which keys are ignored. The zero value precedes all keys.
	from rankedKey
	size int
	// keys holds fewer than 2·size keys, among which are the first size keys so far.
	keys []rankedKey
	// full is true if keys begins with size sorted keys.
	full bool
}

// accepts reports whether k may be among the first keys.
func (f *firstKeys) accepts(k rankedKey) bool {
	followsLast := f.full && compareRanks(k, f.keys[f.size-1]) >= 0
	return !followsLast && compareRanks(k, f.from) >= 0
}

func (f *firstKeys) add(k rankedKey) {
	if !f.accepts(k) {
		return
	}
	f.keys = append(f.keys, k)
	if len(f.keys) == 2*f.size {
		f.keys, f.full = f.sorted(), true
	}
}

// sorted returns the first keys so far, in order.
func (f *firstKeys) sorted() []rankedKey {
	slices.SortFunc(f.keys, compareRanks)
	return f.keys[:min(len(f.keys), f.size)]
}
