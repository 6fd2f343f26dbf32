package fsm

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/tkcoord/tkcoord/policy"
)

// These constants bound the changes in one SetKeys and their encoded size, so that the command fits into a log entry
// together with its audit note.
const (
	MaxKeyChanges   = 1000
	maxSetKeysBytes = MaxEntryBytes - 8<<10
)

// SetKeys is the command that changes the records of keys under any policies, all of them or none. The keys
// keep their counts, unless a new period begins. The leases of a key whose limit or block changes are recalled. A change of a plan, a
// period or a block also changes the key under each dependent policy.
//
// It is refused with ErrUnknownPolicy, ErrUnknownPlan, ErrUnsupported if the policy does not count keys,
// ErrExhausted at the maximum state size, ErrLeasedElsewhere, ErrForward in a region
// that has inherited the policy, or a FieldError.
type SetKeys struct {
	// Policy is the policy of the changes that name none.
	Policy string
	// Changes has 1 to MaxKeyChanges elements, which apply from the first to the last.
	Changes []KeyChange
}

// KeysChanged is the response to a SetKeys.
type KeysChanged struct {
	// Count is the number of keys whose record is different than before.
	Count int
	// Ignored has an element for each change that was ignored wholly or in part, in their order.
	Ignored []IgnoredChange
}

// A ChangedKey names a key whose record or count was changed by a SetKeys or an AdjustKey, or that was paused.
// Cached denials and limits of that key are out of date.
type ChangedKey struct{ Policy, Key string }

func (*SetKeys) kind() Kind { return KindSetKeys }

// Validate reports the first field that is out of range.
func (c *SetKeys) Validate() error {
	if n := len(c.Changes); n < 1 || n > MaxKeyChanges {
		return fieldError("changes", fmt.Sprintf("%d of them", n), "1 to %d", MaxKeyChanges)
	}
	for i := range c.Changes {
		if err := cmp.Or(c.Changes[i].validate(), checkPolicyName(c.PolicyOf(i))); err != nil {
			return c.ErrorAt(i, err)
		}
	}
	if size := len(c.append(nil)); size > maxSetKeysBytes {
		return fieldError("changes", size, "at most %d bytes in all; send fewer at once", maxSetKeysBytes)
	}
	return checkPolicyName(cmp.Or(c.Policy, c.PolicyOf(0)))
}

// PolicyOf returns the name of the policy of the change with the index i.
func (c *SetKeys) PolicyOf(i int) string { return cmp.Or(c.Changes[i].Policy, c.Policy) }

// ErrorAt adds the position and the key of a change to its error, unless it is the only change.
func (c *SetKeys) ErrorAt(i int, err error) error {
	if len(c.Changes) == 1 {
		return err
	}
	return fmt.Errorf("changes[%d], key %q: %w", i, abbreviate(c.Changes[i].Key), err)
}

func (c *SetKeys) append(b []byte) []byte {
	return appendStructs(appendString(b, c.Policy), c.Changes, appendKeyChange)
}

func (r *reader) setKeys() *SetKeys {
	return &SetKeys{Policy: r.policyName(), Changes: readStructs(r, MaxKeyChanges, (*reader).keyChange)}
}

// withoutIgnored returns c without the parts of its changes that were ignored.
func (c *SetKeys) withoutIgnored(ignored []IgnoredChange) *SetKeys {
	rest := &SetKeys{Policy: c.Policy, Changes: slices.Clone(c.Changes)}
	for _, x := range ignored {
		x.removeFrom(&rest.Changes[x.Index])
	}
	return rest
}

var setKeysCommand = allowAudited(allowIdempotent(newCommandSpec(KindSetKeys, (*reader).setKeys, asCommand,
	func(m *Machine, c *SetKeys) Result { return m.Keys().setKeys(c) })))

var keysChangedReply = replyCodec{
	matches: func(r *Result) bool { return r.KeysChanged != nil },
	append: func(b []byte, r *Result) []byte {
		return appendStructs(appendNumbers(b, r.KeysChanged.Count), r.KeysChanged.Ignored, appendIgnoredChange)
	},
	read: func(r *reader, res *Result) {
		res.KeysChanged = &KeysChanged{Count: int(r.count(MaxKeyChanges)), Ignored: readStructs(r, MaxKeyChanges, (*reader).ignoredChange)}
	},
}

// A recordUpdate is the effect of all changes of a SetKeys on one key under one policy.
type recordUpdate struct {
	policy               *policyState
	key                  string
	before, after        KeyRecord
	eventsBefore, events *keyEvents
	// unblocks is true if a change has FieldUnblock.
	unblocks bool
}

// changesRecord reports whether the record is different than before.
func (u *recordUpdate) changesRecord() bool { return !u.after.hasValuesOf(&u.before, AllKeyFields) }

// needsStore reports whether the record or its event times may have changed.
func (u *recordUpdate) needsStore() bool {
	return u.changesRecord() || u.events != u.eventsBefore
}

// pack returns the stored form of the update's result.
func (u *recordUpdate) pack() storedKeyRecord {
	r := packKeyRecord(u.after)
	r.events = u.events
	return r
}

// addChange applies a valid change to u on the clock of m, and returns the parts that it has ignored. After an error, u is invalid.
func (u *recordUpdate) addChange(requested *KeyChange, m *Machine) (IgnoredChange, error) {
	now := m.now
	p, c, digest := u.policy, requested.resolve(u.policy, now), requested.digest()
	ignored := u.events.findIgnored(&c, digest, &u.after)
	ignored.removeFrom(&c)
	if err := cmp.Or(requested.checkInstants(m), requested.checkIsStoredHere(p), c.checkSuits(p)); err != nil {
		return ignored, err
	}
	r := c.applyTo(p, u.after)
	if !c.hasPlanForExpiry(&r) {
		return ignored, fieldError("plan", "", "a plan for the expiry; to change the expiry of an exception, set the exception again")
	}
	u.after, u.unblocks = r.At(now), u.unblocks || c.Fields&FieldUnblock != 0
	unsetsWholly := requested.IsUnset() && ignored.LatestEvent == 0
	switch { // A record ends if only its note is left, as in KeyRecord.At, unless the note is newer than the change.
	case u.events.find(FieldNote, "").isLaterThan(c.EventTime):
		u.after.Note = r.Note
	case unsetsWholly && r.hasOnlyNote():
		u.after.Note = ""
	}
	c.Fields |= ignored.Fields // An ignored unblock still matters for the events that arrive after it.
	u.events = u.events.withChange(p, &c, digest, now)
	return ignored, nil
}

// hasPlanForExpiry reports whether the plan's expiry, if c changes it, clearly belongs to a plan. r is the record after c.
func (c *KeyChange) hasPlanForExpiry(r *KeyRecord) bool {
	switch {
	case r.Plan == "":
		return r.PlanExpiresAt == 0 && !c.changesOnlyPlanExpiry()
	case c.changesOnlyPlanExpiry() && r.SetsException(): // The caller may have meant the expiry of the exception.
		return r.PlanExpiresAt == 0
	}
	return true
}

// setKeys executes a SetKeys.
func (ops Keys) setKeys(c *SetKeys) Result {
	ops.m.bounds.beginOperatorChange()
	updates, ignored, err := ops.planUpdates(c, false)
	if err == nil {
		err = ops.checkRoomFor(updates)
	}
	if err != nil {
		return Result{Err: err}
	}
	changed := &KeysChanged{Ignored: ignored}
	for _, u := range updates {
		if ops.applyUpdate(u) {
			changed.Count++
		}
	}
	return Result{ResultDetails: ResultDetails{KeysChanged: changed}}
}

// A recordEffect is what a recordUpdate does to the effective record of its key under one policy.
type recordEffect struct {
	policy        *policyState
	key           string
	before, after KeyRecord
}

// effectsOf returns the effect of u under its own policy, followed by those under the dependent policies if it changes the key's shared
// record. u must not be stored yet. lookUp is state.lookUpPolicy or state.editPolicy.
func (ops Keys) effectsOf(u *recordUpdate, lookUp func(name []byte) *policyState) []recordEffect {
	key, now := []byte(u.key), ops.m.now
	if u.policy.IsDependent() {
		shared := ops.m.keys.storedShared(u.policy, key).unpack().At(now)
		return []recordEffect{{u.policy, u.key, u.before.withShared(shared), u.after.withShared(shared)}}
	}
	all := []recordEffect{{u.policy, u.key, u.before, u.after}}
	if u.after.hasValuesOf(&u.before, sharedFields|FieldBlock) {
		return all
	}
	for _, p := range u.policy.dependentsOf(lookUp) {
		own := ops.m.keys.recordOf(p, key, now)
		all = append(all, recordEffect{p, u.key, own.withShared(u.before), own.withShared(u.after)})
	}
	return all
}

// applyUpdate stores an update, and reports whether it has changed more than the key's event times.
func (ops Keys) applyUpdate(u *recordUpdate) bool {
	p, key, effects := u.policy, []byte(u.key), ops.effectsOf(u, ops.m.editPolicy)
	isChanged, liftsPenalty := u.changesRecord(), u.unblocks && p.BlockFor > 0
	if isChanged || liftsPenalty { // Only its home knows whether a delegated key has a penalty.
		ops.m.delegations.recallForChange(p, key, liftsPenalty)
	}
	unblocked := liftsPenalty && ops.m.penalties.liftBlock(p, key)
	if u.unblocks && ops.m.keys.pausedUntil(p, key, ops.m.now) != 0 {
		ops.setPause(p, key, 0)
		unblocked = true
	}
	if u.needsStore() {
		ops.storeWithEffects(u, effects)
	}
	if isChanged || unblocked {
		ops.m.reportKeyChange(p, u.key)
	}
	for _, dependent := range effects[1:] {
		ops.m.delegations.recallForChange(dependent.policy, key, false)
		ops.m.reportKeyChange(dependent.policy, u.key)
	}
	return isChanged || unblocked
}

// storeWithEffects stores an update, and lets the counts of its key follow each of its effects.
func (ops Keys) storeWithEffects(u *recordUpdate, effects []recordEffect) {
	key, completions := []byte(u.key), make([]func(), len(effects))
	for i := range effects {
		completions[i] = ops.beginEffect(&effects[i])
	}
	ops.m.keys.store(u.policy, key, u.pack())
	ops.m.ledgers.noteKeyRecord(u.policy, key, ops.m.keys.stored(u.policy, key) != nil)
	for _, complete := range completions {
		complete()
	}
}

// beginEffect must be called while the key still has its earlier record, and complete must be called when the new record is stored.
// Together, they move the key's windows to its new period, and tell the counters of the policy and its windows if its limit has changed.
func (ops Keys) beginEffect(x *recordEffect) (complete func()) {
	key := []byte(x.key)
	limitUnder := func(p *policyState) keyLimit { return ops.m.keys.limitOf(p, key, policy.Requested{}, ops.m.now) }
	formerPeriods, windows := ops.moveEnds(x), x.policy.windowsOf(ops.m.editPolicy)
	before, windowsBefore := limitUnder(x.policy), make([]keyLimit, len(windows))
	for i, w := range windows {
		windowsBefore[i] = limitUnder(w)
	}
	return func() {
		for i, w := range windows {
			if limitUnder(w) != windowsBefore[i] {
				ops.m.keyCounterOf(w).limitChanged(w, key, &windowsBefore[i])
			}
		}
		ops.followPeriod(x, formerPeriods)
		if !x.after.hasOwnLimitOf(&x.before) {
			ops.m.keyCounterOf(x.policy).limitChanged(x.policy, key, &before)
		}
	}
}

// CheckChanges returns the error with which the machine would refuse c, if there is room for the records. c may
// have no changes.
func (ops Keys) CheckChanges(c *SetKeys) error {
	if len(c.Changes) == 0 {
		return checkCountsKeys(ops.m.lookUpPolicy([]byte(c.Policy)), c.Policy)
	}
	_, _, err := ops.planUpdates(c, true)
	return err
}

// planUpdates returns one update for each policy and key that c names, or the reason why c must be refused. It changes
// nothing. If onlyReads is true, it may run concurrently with itself, and the updates cannot be applied.
func (ops Keys) planUpdates(c *SetKeys, onlyReads bool) (all []*recordUpdate, ignored []IgnoredChange, _ error) {
	if err := c.Validate(); err != nil {
		return nil, nil, err
	}
	lookUp := ops.m.editPolicy
	if onlyReads {
		lookUp = ops.m.lookUpPolicy
	}
	byKey, now := make(map[ChangedKey]*recordUpdate, len(c.Changes)), ops.m.now
	for i := range c.Changes {
		id := ChangedKey{c.PolicyOf(i), c.Changes[i].Key}
		if byKey[id] == nil {
			p := lookUp([]byte(id.Policy))
			if err := checkCountsKeys(p, id.Policy); err != nil {
				return nil, nil, err
			}
			r, events := ops.m.keys.recordOf(p, []byte(id.Key), now), ops.m.keys.eventsOf(p, []byte(id.Key), now)
			byKey[id] = &recordUpdate{policy: p, key: id.Key, before: r, after: r, eventsBefore: events, events: events}
			all = append(all, byKey[id])
		}
		x, err := byKey[id].addChange(&c.Changes[i], ops.m)
		if err != nil {
			return nil, nil, c.ErrorAt(i, err)
		}
		if x.LatestEvent != 0 {
			x.Index = i
			ignored = append(ignored, x)
		}
	}
	return all, ignored, ops.checkPeriodChanges(all)
}

// checkPeriodChanges returns the first error of Machine.checkPeriodChange for the effects of the updates.
func (ops Keys) checkPeriodChanges(updates []*recordUpdate) error {
	for _, u := range updates {
		if u.after.period() == u.before.period() {
			continue
		}
		for _, x := range ops.effectsOf(u, ops.m.lookUpPolicy) {
			if err := ops.m.checkPeriodChange(&x); err != nil {
				return err
			}
		}
	}
	return nil
}

// checkRoomFor returns an error if there is no room for the records that the updates add.
func (ops Keys) checkRoomFor(updates []*recordUpdate) error {
	added := map[string]int{}
	for _, u := range updates {
		added[u.policy.Name] += ops.addedBytes(u)
	}
	for _, u := range updates {
		if err := ops.m.bounds.checkRoomOfPolicy(u.policy.Name, forOperator, added[u.policy.Name]); err != nil {
			return fmt.Errorf("there is no room for more key records: %w", err)
		}
	}
	return nil
}

// addedBytes returns by how much an update raises the claim of its policy. The result may be negative.
func (ops Keys) addedBytes(u *recordUpdate) (bytes int) {
	if !u.needsStore() {
		return 0
	}
	keyLen := policyIDLen + len(u.key)
	keyAndCounts := tableKeyBytes(keyLen) + ops.m.bounds.bytesOfCounts(u.policy, keyLen)
	// NB: The table may still hold a record that has ended, which the update replaces.
	if old := ops.m.keys.stored(u.policy, []byte(u.key)); old != nil {
		bytes -= old.size(u.key) + keyAndCounts
	}
	if next := u.pack(); ops.m.now < next.keptUntil() {
		bytes += next.size(u.key) + keyAndCounts
	}
	return bytes
}
