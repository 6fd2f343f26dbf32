package fsm

import (
	"cmp"
	"iter"
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/policy"
)

// This file has the types of the table recordParts, and the operations on a whole KeyRecord.

// A RecordPart describes one part of a KeyRecord. A change replaces a part as a whole, and the events of each part are ordered
// separately.
type RecordPart struct {
	// Name is the name of the part in responses and in the audit log.
	Name string
	// Fields replaces the part. alsoChangedBy changes it in other ways.
	Fields, alsoChangedBy KeyFields
	// RemovedBy is the path of an update mask that removes the part, or "" if no mask does.
	RemovedBy string
	values    []recordValue
}

// plainFields are the fields of the plain parts. Such a part has no expiry and no rule for merging: it keeps the values that the
// latest change has given it. The other parts have rules of their own in KeyChange.applyTo and KeyRecord.At.
const plainFields = AllKeyFields &^ (PlanAndExceptions | FieldBlock)

// newPlainPart describes a plain part, which has at least one value.
func newPlainPart(name string, field KeyFields, values ...recordValue) RecordPart {
	return RecordPart{Name: name, Fields: field, RemovedBy: name, values: values}
}

// RecordParts returns the parts of a record, in the order in which they are shown. The note is the last, because it is free text.
func RecordParts() (parts []*RecordPart) {
	var note *RecordPart
	for i := range recordParts {
		if part := &recordParts[i]; part.Fields == FieldNote {
			note = part
		} else {
			parts = append(parts, part)
		}
	}
	return append(parts, note)
}

// IsPlain reports whether the part has neither an expiry nor a rule for merging.
func (p *RecordPart) IsPlain() bool { return p.Fields&plainFields != 0 }

// Paths returns the names of the part's fields in the APIs, which are also their paths in an update mask.
func (p *RecordPart) Paths() (paths []string) {
	for i := range p.values {
		paths = append(paths, p.values[i].paths...)
	}
	return paths
}

// ForEachValue calls f with the path and the value of each field of a plain part that is not zero in r.
func (p *RecordPart) ForEachValue(r *KeyRecord, f func(path string, value any)) {
	for i := range p.values {
		if v := &p.values[i]; !v.equal(r, &noRecord) {
			f(v.paths[0], v.get(r))
		}
	}
}

// changedBy returns all fields that change the part.
func (p *RecordPart) changedBy() KeyFields { return p.Fields | p.alsoChangedBy }

// PartNames returns the names of the parts that the fields change.
func (f KeyFields) PartNames() (names []string) {
	for i := range recordParts {
		if f&recordParts[i].changedBy() != 0 {
			names = append(names, recordParts[i].Name)
		}
	}
	return names
}

// A recordValue describes one field of the struct KeyRecord.
//
// NB: A record that is passed to one of its functions escapes to the heap, so a charge must pass only records that are already there.
type recordValue struct {
	// paths has the names of the fields that represent the value in the APIs.
	paths    []string
	get      func(*KeyRecord) any
	equal    func(a, b *KeyRecord) bool
	copy     func(to, from *KeyRecord)
	validate func(*KeyRecord) error
	// size returns the number of bytes that the value points to.
	size func(*KeyRecord) int
}

// newRecordValue describes the field whose address is returned by field. validate receives the last of the paths.
func newRecordValue[T comparable](field func(*KeyRecord) *T, validate func(path string, value T) error, paths ...string) recordValue {
	return recordValue{
		paths:    paths,
		get:      func(r *KeyRecord) any { return *field(r) },
		equal:    func(a, b *KeyRecord) bool { return *field(a) == *field(b) },
		copy:     func(to, from *KeyRecord) { *field(to) = *field(from) },
		validate: func(r *KeyRecord) error { return validate(paths[len(paths)-1], *field(r)) },
		size: func(r *KeyRecord) int {
			if text, isText := any(field(r)).(*string); isText {
				return len(*text)
			}
			return 0
		},
	}
}

// windowsValue describes KeyRecord.Windows, which is not comparable.
var windowsValue = recordValue{
	paths:    []string{"windows"},
	get:      func(r *KeyRecord) any { return r.Windows },
	equal:    func(a, b *KeyRecord) bool { return slices.Equal(a.Windows, b.Windows) },
	copy:     func(to, from *KeyRecord) { to.Windows = from.Windows },
	validate: func(r *KeyRecord) error { return validateWindows(r.Windows) },
	size: func(r *KeyRecord) (bytes int) {
		for _, w := range r.Windows {
			bytes += exceptionBytes + len(w.Window)
		}
		return bytes
	},
}

// recordValuesOf yields the values of the parts that the given fields replace.
func recordValuesOf(fields KeyFields) iter.Seq[*recordValue] {
	return func(yield func(*recordValue) bool) {
		for i := range recordParts {
			part := &recordParts[i]
			if part.Fields&fields == 0 {
				continue
			}
			for j := range part.values {
				if !yield(&part.values[j]) {
					return
				}
			}
		}
	}
}

// noRecord is the zero KeyRecord. It is never modified.
var noRecord KeyRecord

// hasValuesOf reports whether r and o are equal in the parts that the given fields replace.
func (r *KeyRecord) hasValuesOf(o *KeyRecord, fields KeyFields) bool {
	for v := range recordValuesOf(fields) {
		if !v.equal(r, o) {
			return false
		}
	}
	return true
}

// Equal reports whether two records have the same values.
func (r KeyRecord) Equal(o KeyRecord) bool { return r.hasValuesOf(&o, AllKeyFields) }

// IsZero reports whether no field is set.
func (r KeyRecord) IsZero() bool { return r.hasValuesOf(&noRecord, AllKeyFields) }

// orNil returns a copy of r, or nil if r is zero.
func (r KeyRecord) orNil() *KeyRecord {
	if r.IsZero() {
		return nil
	}
	return &r
}

// hasOnlyNote has a value receiver, so that the record of its caller does not escape.
func (r KeyRecord) hasOnlyNote() bool { return r.hasValuesOf(&noRecord, AllKeyFields&^FieldNote) }

// hasOwnLimitOf reports whether r has the plan, the exception and the end of the block of o. The leases under the policy's own
// limit depend on those values.
func (r *KeyRecord) hasOwnLimitOf(o *KeyRecord) bool {
	return r.hasValuesOf(o, FieldPlan|FieldLimit) && r.BlockedUntil == o.BlockedUntil
}

// validate returns an error for the first field that is out of range, whatever the policy is.
func (r *KeyRecord) validate() error {
	for v := range recordValuesOf(AllKeyFields) {
		if err := v.validate(r); err != nil {
			return err
		}
	}
	return checkExpiryHasSize(r.Size, r.ExpiresAt)
}

// hasEnded reports whether an end, which is 0 if there is none, has been reached at now.
func hasEnded(end, now clock.Millis) bool { return end != 0 && now >= end }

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
	// A note ends with the plan and the exceptions, if there are any. No other plain part has an end.
	hasLastingNote := r.Note != "" && last == 0
	if hasLastingNote || !r.hasValuesOf(&noRecord, plainFields&^FieldNote) {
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
