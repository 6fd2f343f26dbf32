package fsm

import (
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"

	"github.com/tkcoord/tkcoord/clock"
)

// A log entry has the layout
//
//	format u8 | term uvarint | stamp uvarint | proposer u64 | count uvarint | commands | crc32c u32
//
// Fixed-size numbers are little endian. A command is encoded as its kind (u8), followed by its
// required fields and its optional fields, which are described below. Strings and lists are prefixed with
// their length. Signed numbers that are never negative are encoded as uvarints.

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// errCorrupt is wrapped by the errors for a malformed log entry or snapshot record, such as one
// that is truncated or has a value out of range. The errors for an unsupported format and an
// unknown command kind do not wrap it.
var errCorrupt = errors.New("entry is damaged")

// A Batch builds one log entry. Add the commands first, then read the clock and pass the reading to
// Finish: the stamp must be later than the time at which any request in the batch was sent. The
// zero Batch is empty and ready for use.
type Batch struct {
	// Format is the log format of the entry and its commands. 0 means OldestFormat, which every
	// replica can read.
	Format Format
	// Term is the Raft term in which the proposer is the leader. Replicas skip the entry if Raft
	// appends it to the log in another term; see IsVoid. 0 means that any term is acceptable.
	Term uint64

	buf   []byte
	count int
	// verifier decodes each added command, to check that replicas can read it.
	verifier reader
}

// Len returns the number of commands in the batch.
func (b *Batch) Len() int { return b.count }

// Size returns the total size of the encoded commands, in bytes.
func (b *Batch) Size() int { return len(b.buf) }

// Add appends a command to the batch. Like Format.Encode, it panics if replicas could not decode
// the command.
func (b *Batch) Add(c Command) {
	n := len(b.buf)
	b.buf = appendCommand(b.buf, c)
	b.verifier.mustRead(b.format(), c, b.buf[n:])
	b.count++
}

func (b *Batch) format() Format { return max(b.Format, OldestFormat) }

// AddEncoded appends a command that Format.Encode has encoded in the batch's format.
func (b *Batch) AddEncoded(c []byte) {
	b.buf = append(b.buf, c...)
	b.count++
}

// Encode encodes one command in OldestFormat, for Batch.AddEncoded.
func Encode(c Command) []byte { return OldestFormat.Encode(c) }

// Encode encodes one command in format f, for Batch.AddEncoded. It panics if replicas could not
// decode the command, because a field is out of range or the command does not exist in f (see
// MinFormat): such a command in the log would halt every replica, and halt it again after each
// restart.
func (f Format) Encode(c Command) []byte {
	b := appendCommand(make([]byte, 0, 96), c) // Most commands fit, so the buffer need not grow.
	new(reader).mustRead(f, c, b)
	return b
}

// mustRead panics unless encoded, the encoding of c, can be decoded completely in format f.
func (r *reader) mustRead(f Format, c Command, encoded []byte) {
	*r = reader{buf: encoded, format: f, commands: &commands}
	r.skip()
	if r.err != nil || len(r.buf) > 0 {
		panic(fmt.Sprintf("fsm: invalid %T was not validated: %v", c, r.err))
	}
}

// Reset empties the batch. It keeps the batch's buffer, Format and Term.
func (b *Batch) Reset() { b.buf, b.count = b.buf[:0], 0 }

// Finish returns the encoded log entry, in which all commands share one stamp. proposer is the
// nonzero ID of the process that waits for the results. Finish panics if replicas could not read
// the entry, that is, if it has more than MaxBatchCmds commands or a stamp outside [0,
// clock.MaxInstant].
func (b *Batch) Finish(stamp clock.Millis, proposer uint64) []byte {
	if b.count > MaxBatchCmds || stamp < 0 || stamp > clock.MaxInstant {
		panic(fmt.Sprintf("fsm: %d commands at %d are not a valid entry", b.count, stamp))
	}
	e := make([]byte, 0, 1+3*binary.MaxVarintLen64+8+len(b.buf)+4)
	e = append(e, byte(b.format()))
	e = binary.AppendUvarint(e, b.Term)
	e = binary.AppendUvarint(e, uint64(stamp))
	e = binary.LittleEndian.AppendUint64(e, proposer)
	e = binary.AppendUvarint(e, uint64(b.count))
	e = append(e, b.buf...)
	return binary.LittleEndian.AppendUint32(e, crc32.Checksum(e, castagnoli))
}

// IsVoid reports whether every replica must skip an entry, because it was appended to the log in a
// different Raft term than Batch.Term. That happens if the proposer loses and regains leadership
// while Raft accepts the entry. The entry's stamp then comes from a clock that did not account for
// the stamps of the leaders in between. A corrupt entry is never void, so that Apply reports the
// corruption.
func IsVoid(entry []byte, term uint64) bool {
	if len(entry) == 0 {
		return false
	}
	proposedTerm, n := binary.Uvarint(entry[1:])
	namesTerm := n > 0 && proposedTerm != 0
	return namesTerm && proposedTerm != term && hasValidChecksum(entry)
}

// EntryChecksum returns the checksum at the end of an entry, without verifying it. It returns 0 if the entry is too short to have one.
func EntryChecksum(entry []byte) uint32 {
	if len(entry) < crc32.Size {
		return 0
	}
	return binary.LittleEndian.Uint32(entry[len(entry)-crc32.Size:])
}

// hasValidChecksum reports whether the checksum at the end of an entry matches its contents.
func hasValidChecksum(e []byte) bool {
	n := len(e) - 4
	return n > 0 && crc32.Checksum(e[:n], castagnoli) == binary.LittleEndian.Uint32(e[n:])
}

// A header holds the fields that precede the commands in a log entry.
type header struct {
	format Format
	// term is the Raft term in which the entry was proposed, or 0 if it is valid in any term.
	term     uint64
	stamp    clock.Millis
	proposer uint64
	count    int
}

// openEntry verifies an entry's checksum and format. It returns the entry's header and a reader
// that is positioned at the first command.
func openEntry(e []byte) (header, reader, error) {
	var h header
	if len(e) < 1+1+1+8+1+4 {
		return h, reader{}, fmt.Errorf("%w: %d bytes are too few", errCorrupt, len(e))
	}
	body, sum := e[:len(e)-4], binary.LittleEndian.Uint32(e[len(e)-4:])
	if got := crc32.Checksum(body, castagnoli); got != sum {
		return h, reader{}, fmt.Errorf("%w: checksum is %08x, want %08x", errCorrupt, got, sum)
	}
	h.format = Format(e[0])
	if err := h.format.Check(); err != nil {
		return h, reader{}, err
	}
	r := reader{buf: body[1:], format: h.format, commands: &commands}
	h.term = r.uvarint()
	h.stamp = clock.Millis(r.count(uint64(clock.MaxInstant)))
	h.proposer = r.u64()
	h.count = int(r.count(MaxBatchCmds))
	return h, r, r.err
}

// appendCommand appends the kind of c and its fields, and ends its optional fields.
func appendCommand(b []byte, c Command) []byte {
	return appendEndOfFields(c.append(append(b, byte(c.kind()))))
}

func appendString(b []byte, s string) []byte {
	b = binary.AppendUvarint(b, uint64(len(s)))
	return append(b, s...)
}

func appendBool(b []byte, v bool) []byte {
	if v {
		return append(b, 1)
	}
	return append(b, 0)
}

// appendNumbers appends non-negative numbers as uvarints.
func appendNumbers[N ~int | ~int64 | ~uint32 | ~uint64](b []byte, all ...N) []byte {
	for _, n := range all {
		b = binary.AppendUvarint(b, uint64(n))
	}
	return b
}

func appendStrings(b []byte, list []string) []byte {
	b = binary.AppendUvarint(b, uint64(len(list)))
	for _, s := range list {
		b = appendString(b, s)
	}
	return b
}

// Proposer returns the ID of the process that proposed an entry (see Batch.Finish), or 0 if the
// entry's header is truncated or malformed. It does not verify the checksum.
func Proposer(entry []byte) uint64 {
	r := reader{buf: entry}
	r.u8()
	r.uvarint()
	r.uvarint()
	return r.u64()
}

// validateByDecoding implements Validate for a command whose decoder checks the range of every
// field: it encodes the command, and returns a FieldError if decoding fails.
func validateByDecoding[C Command](c C, read func(*reader) C) error {
	r := reader{buf: c.append(nil), format: NewestFormat}
	read(&r)
	if r.err != nil {
		return &FieldError{Field: "request", Value: r.err.Error(), Want: "numbers and names in range"}
	}
	return nil
}

// appendList appends the length of the slice all to b, and then each element, which the function
// one encodes. The elements cannot get further fields, so a list of structs uses appendStructs instead.
func appendList[T any](b []byte, all []T, one func([]byte, *T) []byte) []byte {
	b = appendNumbers(b, len(all))
	for i := range all {
		b = one(b, &all[i])
	}
	return b
}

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
