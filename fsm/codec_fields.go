package fsm

import (
	"encoding/binary"
	"fmt"
)

// Every command and every snapshot record ends in a list of optional fields:
//
//	required fields | (tag u8 | value)* | 0 u8
//
// The tags ascend, and a field with its zero value is omitted, so each value has exactly one encoding. A
// reader fails on a tag that it does not know, because a replica that ignored a field would diverge; the
// rules of Format keep such a tag out of the log until all replicas know it.
//
// To add a field, declare the next free tag beside the encoder. Append the field at the end of the encoder,
// and read it at the end of the decoder, if reader.format has the field. Older data then still decodes, and so
// does newer data in which the field is zero. appendSlot and reader.slot are a small example.
//
// An encoder or a decoder does not end its own list. appendCommand and withEndOfFields do that for all
// commands, appendFramedRecord and loader.load for all records, and appendStructs and readStructs for the
// elements of lists. Only a part that several encodings share, such as an AuditNote, calls appendEndOfFields
// and reader.endOfFields itself, so that it has tags of its own.

// A fieldTag identifies an optional field within one record or command. Tags begin at 1, and are never reused.
type fieldTag uint8

// appendNumberField appends an optional field with a number that is not negative, unless the number is 0.
func appendNumberField[N ~int | ~int32 | ~int64 | ~uint8 | ~uint32 | ~uint64](b []byte, tag fieldTag, n N) []byte {
	if n == 0 {
		return b
	}
	return binary.AppendUvarint(append(b, byte(tag)), uint64(n))
}

// appendStringField appends an optional field with a string, unless the string is empty.
func appendStringField(b []byte, tag fieldTag, s string) []byte {
	if s == "" {
		return b
	}
	return appendString(append(b, byte(tag)), s)
}

// appendFlagField appends the tag of an optional field if isSet is true. A boolean field consists of its tag alone.
// For a field of any other type, the caller then appends the value.
func appendFlagField(b []byte, tag fieldTag, isSet bool) []byte {
	if !isSet {
		return b
	}
	return append(b, byte(tag))
}

// appendEndOfFields ends a list of optional fields.
func appendEndOfFields(b []byte) []byte { return append(b, 0) }

// hasField reports whether the next optional field has the tag, and if so consumes the tag. A decoder asks for its
// fields in the order of their tags, and then calls endOfFields.
func (r *reader) hasField(tag fieldTag) bool {
	if len(r.buf) == 0 || r.buf[0] != byte(tag) {
		return false
	}
	r.buf = r.buf[1:]
	return true
}

// numberField reads an optional field with a number in [1, limit], and returns 0 if the field is absent.
func (r *reader) numberField(tag fieldTag, limit uint64) uint64 {
	if !r.hasField(tag) {
		return 0
	}
	n := r.count(limit)
	if n == 0 {
		r.fail("an optional field is 0")
	}
	return n
}

// bytesField reads an optional field with a string of 1 to limit bytes, and returns nil if the field is absent. The
// result points into the buffer.
func (r *reader) bytesField(tag fieldTag, limit int) []byte {
	if !r.hasField(tag) {
		return nil
	}
	s := r.bytes(limit)
	if len(s) == 0 {
		r.fail("an optional field is empty")
	}
	return s
}

// endOfFields reads the end of a list of optional fields, and fails if a field is left.
func (r *reader) endOfFields() {
	if tag := r.u8(); tag != 0 {
		r.fail(fmt.Sprintf("the optional field %d is unknown or out of order", tag))
	}
}

// appendStructs is like appendList, but ends the optional fields of each element.
func appendStructs[T any](b []byte, all []T, one func([]byte, *T) []byte) []byte {
	return appendList(b, all, func(b []byte, x *T) []byte { return appendEndOfFields(one(b, x)) })
}

// readStructs decodes a list of at most limit elements that appendStructs has encoded.
func readStructs[T any](r *reader, limit uint64, one func(*reader) T) []T {
	return readList(r, limit, func(r *reader) T {
		x := one(r)
		r.endOfFields()
		return x
	})
}
