package fsm

import (
	"cmp"
	"fmt"
	"unicode/utf8"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow/fair"
	"github.com/tkcoord/tkcoord/policy"
)

// This file declares a key's record, describes its parts and encodes it. It is the only file of the package that a new field
// must change; see "Adding a field to key records" in docs/changing-the-code.md.

const (
	// MaxKeyNoteLen bounds KeyRecord.Note and KeyRecord.BlockNote, in bytes.
	MaxKeyNoteLen = 256
	// Forever is the value of KeyRecord.BlockedUntil for a block that lasts until it is lifted.
	Forever = clock.MaxInstant
)

// A KeyRecord holds the settings of one key under one policy and its windows. Its parts have different owners, such as
// a billing system and support staff, and are therefore independent. The zero KeyRecord stands for no record. Instants
// are in Unix ms on the cluster clock, and an expiry of 0 means never.
type KeyRecord struct {
	// Plan is the name of the key's plan until PlanExpiresAt. It has no effect while the policy has no such plan.
	Plan          string
	PlanExpiresAt clock.Millis
	// Size is the key's exception until ExpiresAt. It overrides the values that it sets in the policy's own limit. Only
	// Size.Unlimited covers the further windows too.
	Size      policy.Size
	ExpiresAt clock.Millis
	// Windows has the exceptions for up to policy.MaxWindows further windows, sorted by name. Copies of a record share
	// the slice, so it is never modified.
	Windows []WindowException
	// BlockedUntil is the end of the key's block, Forever, or 0 if the key is not blocked. BlockNote ends with the block.
	BlockedUntil clock.Millis
	BlockNote    string
	// Note is free text.
	Note string
	// PeriodStart and PeriodEnd are the current period of the key's subscription, which places its monthly windows under a policy
	// with billing periods. Both are 0 if the key follows the calendar. The period stays in the record after its end.
	PeriodStart, PeriodEnd clock.Millis
}

// A WindowException is like KeyRecord.Size and KeyRecord.ExpiresAt for one further window. It has no effect while the
// policy has no such window.
type WindowException struct {
	Window    string
	Size      policy.Size
	ExpiresAt clock.Millis
}

// KeyFields is a set of fields of a KeyRecord. The log has these values, so a new one must be the last.
type KeyFields uint16

const (
	// FieldLimit stands for the exception: Size and ExpiresAt.
	FieldLimit KeyFields = 1 << iota
	// FieldPlan stands for Plan and PlanExpiresAt.
	FieldPlan
	// FieldBlock imposes or extends a block, with its BlockNote. It never lifts or shortens a block.
	FieldBlock
	// FieldNote stands for Note.
	FieldNote
	// FieldPeriod stands for PeriodStart and PeriodEnd.
	FieldPeriod
	// FieldWindows stands for the windows that Record.Windows lists. An element without a size removes an exception.
	FieldWindows
	// FieldOtherWindows removes the exceptions of all other windows.
	FieldOtherWindows
	// FieldPlanExpiry changes PlanExpiresAt of the plan that the key has. An expiry is refused if the key also has an exception,
	// which the caller may have meant.
	FieldPlanExpiry
	// FieldUnblock lifts the key's block, its pause and the block of policy.Policy.BlockFor, before FieldBlock applies.
	FieldUnblock

	knownKeyFields KeyFields = 1<<iota - 1

	// PlanAndExceptions are the fields that the end of a subscription removes.
	PlanAndExceptions = FieldPlan | FieldLimit | FieldWindows | FieldOtherWindows
	// AllKeyFields replaces the whole record, except that it lifts no block.
	AllKeyFields = knownKeyFields &^ (FieldPlanExpiry | FieldUnblock)
	// blockPart are the fields that change a block.
	blockPart = FieldBlock | FieldUnblock
)

// recordParts describes the parts of a record, and has each field of KeyRecord once. It determines which records are equal and
// valid, their size, what a change replaces, how events are ordered, the paths of update masks, and the text of the audit log.
// Snapshots have the events of a change in this order, so a new part must be the last.
var recordParts = [...]RecordPart{
	{Name: "plan", Fields: FieldPlan, alsoChangedBy: FieldPlanExpiry, RemovedBy: "plan", values: []recordValue{
		newRecordValue(func(r *KeyRecord) *string { return &r.Plan }, validatePlanName, "plan"),
		newRecordValue(func(r *KeyRecord) *clock.Millis { return &r.PlanExpiresAt }, validateMillis, "plan_expires_at_ms"),
	}},
	{Name: "exception", Fields: FieldLimit, RemovedBy: "limit", values: []recordValue{
		newRecordValue(func(r *KeyRecord) *policy.Size { return &r.Size }, validateSize, "unlimited", "limit", "burst", "weight"),
		newRecordValue(func(r *KeyRecord) *clock.Millis { return &r.ExpiresAt }, validateMillis, "expires_at_ms"),
	}},
	{Name: "windows", Fields: FieldWindows | FieldOtherWindows, RemovedBy: "windows", values: []recordValue{windowsValue}},
	{Name: "block", Fields: FieldBlock, alsoChangedBy: FieldUnblock, values: []recordValue{
		newRecordValue(func(r *KeyRecord) *clock.Millis { return &r.BlockedUntil }, validateMillis, "blocked", "blocked_until_ms"),
		newRecordValue(func(r *KeyRecord) *string { return &r.BlockNote }, validateNote, "block_note"),
	}},
	newPlainPart("note", FieldNote, newRecordValue(func(r *KeyRecord) *string { return &r.Note }, validateNote, "note")),
	newPlainPart("period", FieldPeriod,
		newRecordValue(func(r *KeyRecord) *clock.Millis { return &r.PeriodStart }, validateMillis, "period_start_ms"),
		newRecordValue(func(r *KeyRecord) *clock.Millis { return &r.PeriodEnd }, validateMillis, "period_end_ms")),
}

func validatePlanName(field, name string) error {
	if len(name) > policy.MaxPlanNameLen || !utf8.ValidString(name) {
		return fieldError(field, abbreviate(name), "the name of a plan, at most %d bytes", policy.MaxPlanNameLen)
	}
	return nil
}

// validateSize checks the size of an exception, which has several fields in the APIs.
func validateSize(_ string, size policy.Size) error {
	switch err := size.Validate(); {
	case err != nil:
		return fieldError("record", size, "a valid size: %v", err)
	case size.ZeroLimit:
		return fieldError("limit", 0, "at least 1; to deny all requests, block the key")
	}
	return nil
}

// checkExpiryHasSize returns an error if an exception has an expiry and nothing else.
func checkExpiryHasSize(size policy.Size, expiresAt clock.Millis) error {
	if size == (policy.Size{}) && expiresAt != 0 {
		return fieldError("expires_at_ms", expiresAt, "none without a limit, a burst, a weight or unlimited")
	}
	return nil
}

func validateWindows(windows []WindowException) error {
	if len(windows) > policy.MaxWindows {
		return fieldError("windows", len(windows), "at most %d windows", policy.MaxWindows)
	}
	previous := "" // It also excludes an empty name.
	for _, w := range windows {
		if w.Window <= previous || len(w.Window) > policy.MaxNameLen {
			return fieldError("window", abbreviate(w.Window), "the name of a window, once and in order")
		}
		err := cmp.Or(validateSize("", w.Size), checkExpiryHasSize(w.Size, w.ExpiresAt), validateMillis("expires_at_ms", w.ExpiresAt))
		if err != nil {
			return fmt.Errorf("window %q: %w", w.Window, err)
		}
		previous = w.Window
	}
	return nil
}

// isInstant reports whether t is in the range of the cluster clock.
func isInstant(t clock.Millis) bool { return 0 <= t && t <= clock.MaxInstant }

func validateMillis(field string, t clock.Millis) error {
	if !isInstant(t) {
		return fieldError(field, t, "0 to %d", clock.MaxInstant)
	}
	return nil
}

func validateNote(field, note string) error {
	if len(note) > MaxKeyNoteLen || !isPrintable(note) {
		return fieldError(field, abbreviate(note), "at most %d bytes of UTF-8 without control characters", MaxKeyNoteLen)
	}
	return nil
}

// These are the optional fields of a KeyRecord.
const (
	tagRecordPlanExpiry fieldTag = iota + 1
	tagRecordBlockNote
	tagRecordWindows
	tagRecordPeriodStart
	tagRecordPeriodEnd
)

func appendExceptionSize(b []byte, s policy.Size) []byte {
	return appendBool(appendNumbers(b, s.Limit, s.Burst, int64(s.Weight)), s.Unlimited)
}

func (r *reader) exceptionSize() policy.Size {
	return policy.Size{
		Limit: int64(r.credits()), Burst: int64(r.credits()), Weight: fair.Weight(r.count(uint64(fair.MaxWeight))), Unlimited: r.bool(),
	}
}

func appendKeyRecord(b []byte, r *KeyRecord) []byte {
	b = appendNumbers(appendString(appendExceptionSize(b, r.Size), r.Plan), r.ExpiresAt, r.BlockedUntil)
	b = appendString(b, r.Note)
	b = appendStringField(appendNumberField(b, tagRecordPlanExpiry, r.PlanExpiresAt), tagRecordBlockNote, r.BlockNote)
	if len(r.Windows) > 0 {
		b = appendStructs(appendFlagField(b, tagRecordWindows, true), r.Windows, func(b []byte, w *WindowException) []byte {
			return appendNumbers(appendExceptionSize(appendString(b, w.Window), w.Size), w.ExpiresAt)
		})
	}
	return appendEndOfFields(appendNumberField(appendNumberField(b, tagRecordPeriodStart, r.PeriodStart), tagRecordPeriodEnd, r.PeriodEnd))
}

func (r *reader) keyRecord() KeyRecord {
	record := KeyRecord{
		Size: r.exceptionSize(), Plan: r.string(policy.MaxPlanNameLen), ExpiresAt: r.millis(), BlockedUntil: r.millis(),
		Note:          r.string(MaxKeyNoteLen),
		PlanExpiresAt: clock.Millis(r.numberField(tagRecordPlanExpiry, uint64(clock.MaxInstant))),
		BlockNote:     string(r.bytesField(tagRecordBlockNote, MaxKeyNoteLen)),
	}
	if r.hasField(tagRecordWindows) {
		record.Windows = readStructs(r, policy.MaxWindows, func(r *reader) WindowException {
			return WindowException{r.policyName(), r.exceptionSize(), r.millis()}
		})
		if len(record.Windows) == 0 {
			r.fail("an optional field is empty")
		}
	}
	record.PeriodStart = clock.Millis(r.numberField(tagRecordPeriodStart, uint64(clock.MaxInstant)))
	record.PeriodEnd = clock.Millis(r.numberField(tagRecordPeriodEnd, uint64(clock.MaxInstant)))
	r.endOfFields()
	return record
}
