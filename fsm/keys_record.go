package fsm

import (
	"cmp"
	"fmt"
	"slices"
	"unicode/utf8"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/escrow/fair"
	"github.com/tkcoord/tkcoord/internal/policy"
)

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
	// BillingDay is the day of the month on which the key's monthly windows begin, from 1 to 31, or 0 for
	// the policy's own windows.
	BillingDay int
}

// A WindowException is like KeyRecord.Size and KeyRecord.ExpiresAt for one further window. It has no effect while the
// policy has no such window.
type WindowException struct {
	Window    string
	Size      policy.Size
	ExpiresAt clock.Millis
}

// hasEnded reports whether an end, which is 0 if there is none, has been reached at now.
func hasEnded(end, now clock.Millis) bool { return end != 0 && now >= end }

// Equal reports whether two records have the same values.
func (r KeyRecord) Equal(o KeyRecord) bool {
	return r.hasOwnLimitOf(&o) && slices.Equal(r.Windows, o.Windows) && r.BlockNote == o.BlockNote && r.Note == o.Note &&
		r.BillingDay == o.BillingDay
}

// hasOwnLimitOf reports whether r has the plan, the exception and the block of o.
func (r *KeyRecord) hasOwnLimitOf(o *KeyRecord) bool {
	return r.Plan == o.Plan && r.PlanExpiresAt == o.PlanExpiresAt && r.Size == o.Size && r.ExpiresAt == o.ExpiresAt &&
		r.BlockedUntil == o.BlockedUntil
}

// IsZero reports whether no field is set.
func (r KeyRecord) IsZero() bool { return r.Equal(KeyRecord{}) }

func (r *KeyRecord) hasOnlyNote() bool { return r.Equal(KeyRecord{Note: r.Note}) }

// SetsException reports whether r has an exception for the policy's own limit or for a window.
func (r *KeyRecord) SetsException() bool {
	return r.Size != policy.Size{} || slices.ContainsFunc(r.Windows, func(w WindowException) bool { return w.Size != policy.Size{} })
}

// At returns the record as it is at now, without the parts that have ended. If a plan or an exception has ended and
// only the note is left, the whole record has ended, and At returns the zero KeyRecord.
func (r KeyRecord) At(now clock.Millis) KeyRecord {
	windows := len(r.Windows)
	r.removeWindows(func(w WindowException) bool { return hasEnded(w.ExpiresAt, now) })
	ended := len(r.Windows) < windows
	if hasEnded(r.PlanExpiresAt, now) {
		r.Plan, r.PlanExpiresAt, ended = "", 0, true
	}
	if hasEnded(r.ExpiresAt, now) {
		r.Size, r.ExpiresAt, ended = policy.Size{}, 0, true
	}
	if hasEnded(r.BlockedUntil, now) {
		r.BlockedUntil, r.BlockNote = 0, ""
	}
	if ended && r.hasOnlyNote() {
		return KeyRecord{}
	}
	return r
}

// end returns the instant from which At returns the zero KeyRecord, or Forever.
func (r *KeyRecord) end() (last clock.Millis) {
	if r.Plan != "" {
		last = cmp.Or(r.PlanExpiresAt, Forever)
	}
	if r.Size != (policy.Size{}) {
		last = max(last, cmp.Or(r.ExpiresAt, Forever))
	}
	for i := range r.Windows {
		last = max(last, cmp.Or(r.Windows[i].ExpiresAt, Forever))
	}
	if r.BillingDay != 0 || r.Note != "" && last == 0 {
		return Forever
	}
	return max(last, r.BlockedUntil)
}

// exceptionIn returns the element of r.Windows for the named window, or the zero value.
func (r *KeyRecord) exceptionIn(window string) WindowException {
	for _, w := range r.Windows {
		if w.Window == window {
			return w
		}
	}
	return WindowException{}
}

// removeWindows removes the matching elements of r.Windows, without modifying the shared slice.
func (r *KeyRecord) removeWindows(matches func(WindowException) bool) {
	if slices.ContainsFunc(r.Windows, matches) {
		r.Windows = slices.DeleteFunc(slices.Clone(r.Windows), matches)
	}
}

// validate returns an error for the first field that is out of range, whatever the policy is.
func (r *KeyRecord) validate() error {
	switch {
	case len(r.Plan) > policy.MaxPlanNameLen || !utf8.ValidString(r.Plan):
		return fieldError("plan", abbreviate(r.Plan), "the name of a plan, at most %d bytes", policy.MaxPlanNameLen)
	case r.BillingDay < 0 || r.BillingDay > escrow.MaxBillingDay:
		return fieldError("billing_day", r.BillingDay, "1 to %d", escrow.MaxBillingDay)
	case len(r.Windows) > policy.MaxWindows:
		return fieldError("windows", len(r.Windows), "at most %d windows", policy.MaxWindows)
	}
	for i, w := range r.Windows {
		if w.Window == "" || len(w.Window) > policy.MaxNameLen || i > 0 && w.Window <= r.Windows[i-1].Window {
			return fieldError("window", abbreviate(w.Window), "the name of a window, once and in order")
		}
		if err := validateException(w.Size, w.ExpiresAt); err != nil {
			return fmt.Errorf("window %q: %w", w.Window, err)
		}
	}
	return cmp.Or(validateException(r.Size, r.ExpiresAt), validateMillis("plan_expires_at_ms", r.PlanExpiresAt),
		validateMillis("blocked_until_ms", r.BlockedUntil), validateNote("note", r.Note), validateNote("block_note", r.BlockNote))
}

func validateException(size policy.Size, expiresAt clock.Millis) error {
	switch err := size.Validate(); {
	case err != nil:
		return fieldError("record", size, "a valid size: %v", err)
	case size.ZeroLimit:
		return fieldError("limit", 0, "at least 1; to deny all requests, block the key")
	case size == policy.Size{} && expiresAt != 0:
		return fieldError("expires_at_ms", expiresAt, "none without a limit, a burst, a weight or unlimited")
	}
	return validateMillis("expires_at_ms", expiresAt)
}

func validateMillis(field string, t clock.Millis) error {
	if t < 0 || t > clock.MaxInstant {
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
	b = appendNumbers(appendString(b, r.Note), r.BillingDay)
	b = appendStringField(appendNumberField(b, tagRecordPlanExpiry, r.PlanExpiresAt), tagRecordBlockNote, r.BlockNote)
	if len(r.Windows) > 0 {
		b = appendStructs(appendFlagField(b, tagRecordWindows, true), r.Windows, func(b []byte, w *WindowException) []byte {
			return appendNumbers(appendExceptionSize(appendString(b, w.Window), w.Size), w.ExpiresAt)
		})
	}
	return appendEndOfFields(b)
}

func (r *reader) keyRecord() KeyRecord {
	record := KeyRecord{
		Size: r.exceptionSize(), Plan: r.string(policy.MaxPlanNameLen), ExpiresAt: r.millis(), BlockedUntil: r.millis(),
		Note: r.string(MaxKeyNoteLen), BillingDay: int(r.count(escrow.MaxBillingDay)),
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
	r.endOfFields()
	return record
}
