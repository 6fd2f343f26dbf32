package fsm

import (
	"cmp"
	"encoding/binary"
	"fmt"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/policy"
)

// MaxKeyChanges bounds the changes in one SetKeys, so that the command fits into a log entry.
const MaxKeyChanges = 1000

// SetKeys is the command that changes the records of keys under one policy, all of them or none. The keys
// keep their counts. The leases of a key whose limit or block changes are recalled.
//
// It is refused with ErrUnknownPolicy, ErrUnknownPlan, ErrUnsupported if the policy does not count keys,
// ErrExhausted at Settings.MaxKeyRecords, ErrRegion if a record contradicts the regions' guaranteed
// minimums, ErrForward in a region that has inherited the policy, or a FieldError.
type SetKeys struct {
	Policy string
	// Changes has 1 to MaxKeyChanges elements, which apply from the first to the last.
	Changes []KeyChange
}

// A KeyChange replaces some fields of one key's record. A record in which no field is set is removed.
type KeyChange struct {
	Key string
	// Fields selects the fields to copy from Record. It must not be 0.
	Fields KeyFields
	Record KeyRecord
	// BlockFor and ExpiresIn, if they are not 0, set Record.BlockedUntil and Record.ExpiresAt to this many
	// ms after the command is applied. Unlike an instant that a node computes, they are the same in a retry.
	BlockFor, ExpiresIn clock.Millis
}

// KeyFields is a set of fields of a KeyRecord.
type KeyFields uint8

const (
	// FieldLimit stands for Size and Plan together, so that a new plan replaces an earlier limit.
	FieldLimit KeyFields = 1 << iota
	FieldExpiry
	FieldBlock
	FieldNote
	FieldBillingDay

	// AllKeyFields replaces the whole record.
	AllKeyFields KeyFields = 1<<iota - 1
)

// KeysChanged is the response to a SetKeys.
type KeysChanged struct {
	// Count is the number of keys whose record is different than before.
	Count int
}

// A ChangedKey names a key whose record or count was changed by a SetKeys or an AdjustKey. Cached
// denials and limits of that key are out of date.
type ChangedKey struct{ Policy, Key string }

func (*SetKeys) kind() Kind { return KindSetKeys }

// Validate reports the first field that is out of range.
func (c *SetKeys) Validate() error {
	if n := len(c.Changes); n < 1 || n > MaxKeyChanges {
		return fieldError("changes", fmt.Sprintf("%d of them", n), "1 to %d", MaxKeyChanges)
	}
	for i := range c.Changes {
		if err := c.Changes[i].validate(); err != nil {
			return c.ErrorAt(i, err)
		}
	}
	return checkPolicyName(c.Policy)
}

// ErrorAt adds the position and the key of a change to its error, unless it is the only change.
func (c *SetKeys) ErrorAt(i int, err error) error {
	if len(c.Changes) == 1 {
		return err
	}
	return fmt.Errorf("changes[%d], key %q: %w", i, abbreviate(c.Changes[i].Key), err)
}

func (c *KeyChange) validate() error {
	switch {
	case c.Fields == 0 || c.Fields > AllKeyFields:
		return fieldError("update_mask", c.Fields, "at least one field of the record to change")
	case c.BlockFor < 0 || c.BlockFor > clock.MaxInstant:
		return fieldError("block_for_ms", c.BlockFor, "1 to %d", clock.MaxInstant)
	case c.ExpiresIn < 0 || c.ExpiresIn > clock.MaxInstant:
		return fieldError("expires_in_ms", c.ExpiresIn, "1 to %d", clock.MaxInstant)
	}
	return cmp.Or(checkKey("key", c.Key), c.Record.validate())
}

func (c *SetKeys) append(b []byte) []byte {
	return appendKeyChanges(appendString(b, c.Policy), c.Changes)
}

func appendKeyChanges(b []byte, changes []KeyChange) []byte {
	return appendStructs(b, changes, func(b []byte, x *KeyChange) []byte {
		b = append(appendString(b, x.Key), byte(x.Fields))
		return appendNumbers(appendKeyRecord(b, &x.Record), x.BlockFor, x.ExpiresIn)
	})
}

func (r *reader) setKeys() *SetKeys { return &SetKeys{Policy: r.policyName(), Changes: r.keyChanges()} }

func (r *reader) keyChanges() []KeyChange {
	return readStructs(r, MaxKeyChanges, func(r *reader) KeyChange {
		return KeyChange{
			Key: string(r.key()), Fields: KeyFields(r.u8()), Record: r.keyRecord(), BlockFor: r.millis(), ExpiresIn: r.millis(),
		}
	})
}

var setKeysCommand = allowAudited(allowIdempotent(newCommandSpec(KindSetKeys, (*reader).setKeys, asCommand,
	func(m *Machine, c *SetKeys) Result { return m.Keys().setKeys(c) })))

var keysChangedReply = replyCodec{
	matches: func(r *Result) bool { return r.KeysChanged != nil },
	append:  func(b []byte, r *Result) []byte { return binary.AppendUvarint(b, uint64(r.KeysChanged.Count)) },
	read:    func(r *reader, res *Result) { res.KeysChanged = &KeysChanged{Count: int(r.count(MaxKeyChanges))} },
}

// applyTo returns the record r after the change, which is applied at now.
func (c *KeyChange) applyTo(r KeyRecord, now clock.Millis) KeyRecord {
	if c.Fields&FieldLimit != 0 {
		// A new limit is permanent unless the change says otherwise, even if the earlier one was not.
		r.Size, r.Plan, r.ExpiresAt = c.Record.Size, c.Record.Plan, 0
	}
	if c.Fields&FieldExpiry != 0 {
		r.ExpiresAt = c.Record.ExpiresAt
		if c.ExpiresIn > 0 {
			r.ExpiresAt = min(now+c.ExpiresIn, Forever)
		}
	}
	if c.Fields&FieldBlock != 0 {
		r.BlockedUntil = c.Record.BlockedUntil
		if c.BlockFor > 0 {
			r.BlockedUntil = min(now+c.BlockFor, Forever)
		}
	}
	if c.Fields&FieldNote != 0 {
		r.Note = c.Record.Note
	}
	if c.Fields&FieldBillingDay != 0 {
		r.BillingDay = c.Record.BillingDay
	}
	return r.At(now)
}

// A recordUpdate is the effect of all changes of a SetKeys on one key.
type recordUpdate struct {
	key           string
	before, after KeyRecord
	// setsBlock is true if a change has FieldBlock. Clearing that field also lifts a block of policy.Policy.BlockFor.
	setsBlock bool
}

// setKeys executes a SetKeys.
func (ops Keys) setKeys(c *SetKeys) Result {
	p := ops.m.policies.Edit([]byte(c.Policy))
	if err := cmp.Or(checkCountsKeys(p, c.Policy), c.Validate()); err != nil {
		return Result{Err: err}
	}
	updates, err := ops.planUpdates(p, c)
	if err != nil {
		return Result{Err: err}
	}
	changed := new(KeysChanged)
	for _, u := range updates {
		key := []byte(u.key)
		liftsPenalty := u.setsBlock && u.after.BlockedUntil == 0 && p.BlockFor > 0
		if u.after != u.before || liftsPenalty { // Only its home knows whether a delegated key has a penalty.
			ops.m.delegations.recallForChange(p, key, liftsPenalty)
		}
		unblocked := liftsPenalty && ops.m.penalties.liftBlock(p, key)
		if u.after == u.before && !unblocked {
			continue
		}
		before := ops.m.keys.limitOf(p, key, policy.Requested{}, ops.m.now)
		ops.storeForAllWindows(p, key, u.after)
		if u.after.Size != u.before.Size || u.after.Plan != u.before.Plan || u.after.ExpiresAt != u.before.ExpiresAt ||
			u.after.BlockedUntil != u.before.BlockedUntil {
			ops.m.keyCounterOf(p).limitChanged(p, key, &before)
		}
		ops.reportChange(p, u.key)
		changed.Count++
	}
	return Result{ResultDetails: ResultDetails{KeysChanged: changed}}
}

// CheckChanges returns the error with which the machine would refuse c, if each change is taken by itself
// and there is room for the records. It considers the policy's regionMinimum, but not the minimums that
// regions still have from an earlier version of the policy. c may have no changes.
func (ops Keys) CheckChanges(c *SetKeys) error {
	p := ops.m.policies.Get([]byte(c.Policy))
	if err := checkCountsKeys(p, c.Policy); err != nil || len(c.Changes) == 0 {
		return err
	}
	if err := c.Validate(); err != nil {
		return err
	}
	for i := range c.Changes {
		change := &c.Changes[i]
		after := change.applyTo(ops.m.keys.recordOf(p, []byte(change.Key), ops.m.now), ops.m.now)
		if err := ops.checkChange(p, change, &after); err != nil {
			return c.ErrorAt(i, err)
		}
	}
	return nil
}

// planUpdates returns one update for each key that c names, or the reason why c must be refused. It
// changes nothing.
func (ops Keys) planUpdates(p *policyState, c *SetKeys) ([]recordUpdate, error) {
	updates, places := make([]recordUpdate, 0, len(c.Changes)), make(map[string]int, len(c.Changes))
	for i := range c.Changes {
		change := &c.Changes[i]
		if _, known := places[change.Key]; !known {
			r := ops.m.keys.recordOf(p, []byte(change.Key), ops.m.now)
			places[change.Key], updates = len(updates), append(updates, recordUpdate{key: change.Key, before: r, after: r})
		}
		u := &updates[places[change.Key]]
		u.after, u.setsBlock = change.applyTo(u.after, ops.m.now), u.setsBlock || change.Fields&FieldBlock != 0
		if err := cmp.Or(ops.checkAgainstMinimums(p, u.key, &u.after), ops.checkChange(p, change, &u.after)); err != nil {
			return nil, c.ErrorAt(i, err)
		}
	}
	added := 0 // NB: The table may still hold a record that has ended, which an update replaces.
	for _, u := range updates {
		switch isStored := ops.m.keys.stored(p, []byte(u.key)) != nil; {
		case u.after == u.before:
		case !isStored:
			added++
		case u.after == KeyRecord{}:
			added--
		}
	}
	if err := ops.m.bounds.checkKeyRecords(p, added); err != nil {
		return nil, fmt.Errorf("there is no room for %d more key records: %w", added, err)
	}
	return updates, nil
}

// checkChange returns an error if a change does not suit the policy. after is the record that results
// from it. Fields that the change leaves alone are not checked, because the policy may have changed since
// they were set, and that must not prevent a block. checkChange may run concurrently with itself.
func (ops Keys) checkChange(p *policyState, c *KeyChange, after *KeyRecord) error {
	if c.Fields&FieldLimit != 0 {
		if err := p.checkPlan(c.Record.Plan); err != nil {
			return err
		}
		if size := c.Record.Size; size != (policy.Size{}) {
			if err := p.CheckSize(size); err != nil {
				return fieldError("record", size, "a size that suits policy %q: %v", p.Name, err)
			}
		}
	}
	if c.Fields&FieldBillingDay != 0 && c.Record.BillingDay != 0 && !p.acceptsBillingDays() {
		const want = "none, unless policy %q has period: month and billingDays: true"
		return fieldError("billing_day", c.Record.BillingDay, want, p.Name)
	}
	return cmp.Or(c.checkInstants(ops.m.now), checkRecordAbove(&p.Policy, p.RegionMinimum.Of(p.smallestLimit), c.Key, after))
}

// checkInstants returns an error if the change sets an end that has passed at now, such as a time in seconds.
// It would silently remove the key's limit or block. A whole record may have such an end, so that an old
// export can be imported.
func (c *KeyChange) checkInstants(now clock.Millis) error {
	const want = "a Unix time in milliseconds that is later than now, %d"
	switch r := &c.Record; {
	case c.Fields == AllKeyFields:
	case c.Fields&FieldExpiry != 0 && r.ExpiresAt != 0 && r.ExpiresAt <= now:
		return fieldError("expires_at_ms", r.ExpiresAt, want, now)
	case c.Fields&FieldBlock != 0 && r.BlockedUntil != 0 && r.BlockedUntil <= now:
		return fieldError("blocked_until_ms", r.BlockedUntil, want, now)
	}
	return nil
}
