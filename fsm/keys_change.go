package fsm

import (
	"cmp"
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/policy"
)

// A KeyChange replaces some parts of one key's record. A record in which no field is set is removed.
type KeyChange struct {
	// Policy is the name of the policy, or "" for SetKeys.Policy.
	Policy string
	Key    string
	// Fields selects the fields to copy from Record. It must not be 0.
	Fields KeyFields
	Record KeyRecord
	// BlockFor, if it is not 0, sets Record.BlockedUntil. ExpiresIn, if it is not 0, sets an expiry as
	// KeyRecord.SetExpiry does. Both are in ms from EventTime, or else from when the command is applied.
	// Unlike an instant that a node computes, they are the same in a retry.
	BlockFor, ExpiresIn clock.Millis
	// EventTime is when the cause of the change happened, in Unix ms on the caller's clock, or 0. The change is ignored
	// for each part that an event with a later time has set or removed, and if it is a repeat. A change without
	// an event time always applies.
	EventTime clock.Millis
	// AllowsEnded permits an expiry or an end of a block that has passed, as in an old export. An EventTime implies it.
	AllowsEnded bool
	// OnlyIfUnlimited makes the change leave an exception alone unless that is unlimited.
	OnlyIfUnlimited bool
}

// Blocks reports whether the change imposes a block.
func (c *KeyChange) Blocks() bool {
	hasEnd := c.Record.BlockedUntil != 0 || c.BlockFor != 0
	return c.Fields&FieldBlock != 0 && hasEnd
}

// changesOnlyPlanExpiry reports whether the change moves the expiry of whichever plan the key has.
func (c *KeyChange) changesOnlyPlanExpiry() bool {
	return c.Fields&(FieldPlan|FieldPlanExpiry) == FieldPlanExpiry
}

// IsUnset reports whether the change removes the plan and all exceptions, and does nothing else.
func (c *KeyChange) IsUnset() bool { return c.Fields == PlanAndExceptions && c.Record.IsZero() }

func (c *KeyChange) validate() error {
	switch {
	case c.Fields == 0 || c.Fields > knownKeyFields:
		return fieldError("update_mask", c.Fields, "at least one field of the record to change")
	case c.Record.BlockNote != "" && !c.Blocks():
		return fieldError("block_note", abbreviate(c.Record.BlockNote), "none, unless the change blocks the key")
	case c.Fields == FieldBlock && !c.Blocks():
		return fieldError("blocked", false, "true; only unblock lifts a block")
	case c.changesOnlyPlanExpiry() && c.EventTime != 0:
		// The event that sets the plan may still be on its way.
		return fieldError("plan", "", "the name of the plan, because an event that changes its expiry must name it")
	}
	return cmp.Or(checkKey("key", c.Key), validateMillis("block_for_ms", c.BlockFor), validateMillis("expires_in_ms", c.ExpiresIn),
		validateMillis("event_time_ms", c.EventTime), c.Record.validate())
}

// These are the optional fields of a KeyChange.
const (
	tagKeyChangePolicy fieldTag = iota + 1
	tagKeyChangeEventTime
	tagKeyChangeAllowsEnded
	tagKeyChangeOnlyIfUnlimited
)

func appendKeyChange(b []byte, c *KeyChange) []byte {
	b = appendNumbers(appendKeyRecord(appendNumbers(appendString(b, c.Key), int(c.Fields)), &c.Record), c.BlockFor, c.ExpiresIn)
	b = appendNumberField(appendStringField(b, tagKeyChangePolicy, c.Policy), tagKeyChangeEventTime, c.EventTime)
	return appendFlagField(appendFlagField(b, tagKeyChangeAllowsEnded, c.AllowsEnded), tagKeyChangeOnlyIfUnlimited, c.OnlyIfUnlimited)
}

func (r *reader) keyFields() KeyFields { return KeyFields(r.count(uint64(knownKeyFields))) }

func (r *reader) keyChange() KeyChange {
	return KeyChange{
		Key: string(r.key()), Fields: r.keyFields(), Record: r.keyRecord(), BlockFor: r.millis(), ExpiresIn: r.millis(),
		Policy:      string(r.bytesField(tagKeyChangePolicy, policy.MaxNameLen)),
		EventTime:   clock.Millis(r.numberField(tagKeyChangeEventTime, uint64(clock.MaxInstant))),
		AllowsEnded: r.hasField(tagKeyChangeAllowsEnded), OnlyIfUnlimited: r.hasField(tagKeyChangeOnlyIfUnlimited),
	}
}

// resolve returns the form in which the change is applied under the policy p at now. Its durations have become instants,
// Record.Windows lists exactly the windows that change, and it has FieldBlock only if it imposes a block.
func (c KeyChange) resolve(p *policyState, now clock.Millis) KeyChange {
	r, from := &c.Record, cmp.Or(c.EventTime, now)
	r.Windows = slices.Clone(r.Windows)
	if c.Fields&FieldWindows == 0 {
		r.Windows = nil
	}
	for i := range p.Windows {
		if name := p.Windows[i].Name; c.Fields&FieldOtherWindows != 0 && r.exceptionIn(name).Window == "" {
			r.Windows = append(r.Windows, WindowException{Window: name})
		}
	}
	if !c.Blocks() {
		c.Fields &^= FieldBlock
	}
	if c.BlockFor != 0 {
		r.BlockedUntil = min(from+c.BlockFor, Forever)
	}
	if c.ExpiresIn != 0 {
		r.SetExpiry(min(from+c.ExpiresIn, Forever))
	}
	return c
}

// SetExpiry gives the expiry of a change to the first of these that its record r has: the exception for the policy's own
// limit, the exceptions for windows, or the plan. It replaces no expiry that r has. r.Windows must not be shared.
func (r *KeyRecord) SetExpiry(at clock.Millis) {
	if !r.SetsException() {
		r.PlanExpiresAt = cmp.Or(r.PlanExpiresAt, at)
	}
	if r.Size != (policy.Size{}) {
		r.ExpiresAt = cmp.Or(r.ExpiresAt, at)
	}
	for i := range r.Windows {
		// If r has both kinds of exception, as an exported record may, a window without an expiry must not get one.
		if w := &r.Windows[i]; w.Size != (policy.Size{}) && r.Size == (policy.Size{}) {
			w.ExpiresAt = cmp.Or(w.ExpiresAt, at)
		}
	}
}

// applyTo returns the record r after the resolved change under the policy p. The result may have parts that have ended.
func (c *KeyChange) applyTo(p *policyState, r KeyRecord) KeyRecord {
	to := &c.Record
	replaced := c.Fields & (FieldPlan | FieldLimit | plainFields)
	if c.OnlyIfUnlimited && !r.Size.Unlimited {
		replaced &^= FieldLimit
	}
	for v := range recordValuesOf(replaced) {
		v.copy(&r, to)
	}
	if c.Fields&FieldPlanExpiry != 0 {
		r.PlanExpiresAt = to.PlanExpiresAt
	}
	if c.Fields&(FieldWindows|FieldOtherWindows) != 0 {
		r.Windows = c.mergeWindows(p, &r)
	}
	if c.Fields&FieldUnblock != 0 {
		r.BlockedUntil, r.BlockNote = 0, ""
	}
	if c.Fields&FieldBlock != 0 && to.BlockedUntil >= r.BlockedUntil {
		r.BlockedUntil, r.BlockNote = to.BlockedUntil, cmp.Or(to.BlockNote, r.BlockNote)
	}
	return r
}

// mergeWindows returns the windows of r after the resolved change, without those that the policy p no longer has.
func (c *KeyChange) mergeWindows(p *policyState, r *KeyRecord) (merged []WindowException) {
	for i := range p.Windows {
		w, to := r.exceptionIn(p.Windows[i].Name), c.Record.exceptionIn(p.Windows[i].Name)
		if to.Window != "" {
			w = to
		}
		if w.Size != (policy.Size{}) {
			merged = append(merged, w)
		}
	}
	return merged
}

// checkSuits returns an error if the resolved change does not suit the policy p. Fields that the change leaves alone are
// not checked, because the policy may have changed since they were set, and that must not prevent a block.
func (c *KeyChange) checkSuits(p *policyState) error {
	r := &c.Record
	if err := p.checkPlan(r.Plan); c.Fields&FieldPlan != 0 && err != nil {
		return err
	}
	if c.Fields&FieldLimit != 0 && r.Size != (policy.Size{}) {
		if err := p.checkTakesLimit("record", r.Size); err != nil {
			return err
		}
		if err := p.CheckSize(r.Size); err != nil {
			return fieldError("record", r.Size, "a size that suits policy %q: %v", p.Name, err)
		}
	}
	for _, w := range r.Windows {
		window := p.windowNamed(w.Window)
		if window == nil {
			return p.unknownWindow(w.Window)
		}
		if err := window.CheckSize(w.Size); err != nil {
			return fieldError("record", w.Size, "a size that suits window %q of policy %q: %v", w.Window, p.Name, err)
		}
	}
	return nil
}

// IsInSeconds reports whether a caller's Unix time t is so far before now that it must count seconds instead of milliseconds.
// A time in seconds is about a thousandth of now, and no time in ms after 1971 is less than a hundredth.
func IsInSeconds(t, now clock.Millis) bool { return t > 0 && t < now/100 }

// checkInstants returns an error if a time in the change is implausible on the clock of m. An end that has passed would
// silently remove the key's plan or exception, and an event time in the future would make all real events be ignored.
func (c *KeyChange) checkInstants(m *Machine) (err error) {
	now := m.now
	if IsInSeconds(c.EventTime, now) || c.EventTime > now+maxEventLead {
		const want = "a Unix time in milliseconds, not seconds, and at most a day after now, %s"
		return fieldError("event_time_ms", c.EventTime, want, m.describeNow())
	}
	// An event may arrive after the end that it sets, and so may a line of an old export.
	mustLast := !c.AllowsEnded && c.EventTime == 0
	check := func(fields KeyFields, name string, end clock.Millis) {
		endsTooEarly := mustLast && hasEnded(end, now)
		isImplausible := endsTooEarly || IsInSeconds(end, now)
		if c.Fields&fields != 0 && isImplausible {
			err = fieldError(name, end, "a Unix time in milliseconds that is later than now, %s", m.describeNow())
		}
	}
	check(FieldPlan|FieldPlanExpiry, "plan_expires_at_ms", c.Record.PlanExpiresAt)
	check(FieldLimit, "expires_at_ms", c.Record.ExpiresAt)
	check(FieldBlock, "blocked_until_ms", c.Record.BlockedUntil)
	for _, w := range c.Record.Windows {
		check(FieldWindows, "expires_at_ms", w.ExpiresAt)
	}
	return cmp.Or(err, c.checkPeriod(m))
}
