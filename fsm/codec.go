package fsm

import (
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"

	"github.com/tkcoord/tkcoord/clock"
)

// An entry of the log is laid out as
//
//	format u8 | term uvarint | stamp uvarint | proposer u64 | count uvarint | commands | crc32c u32
//
// with numbers little endian, and a command as kind u8 followed by its fields
// in the order of its type. Strings and lists carry their length in front.
// Signed numbers that are never negative are uvarints.

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

var errCorrupt = errors.New("entry is damaged")

// A Batch builds one log entry. Add the commands first and then call Seal with
// a stamp that was read after the last one: it must be later than the sending
// of everything in the batch. The zero Batch is empty and ready for use.
type Batch struct {
	// Format is that of the entry, and of the commands in it. 0 is OldestFormat,
	// which every replica reads.
	Format Format
	// Term is the term of raft in which the proposer leads, see Void. 0 is any.
	Term uint64

	buf      []byte
	count    int
	verifier reader // checks what is added
}

// Len returns the number of commands.
func (b *Batch) Len() int { return b.count }

// Size returns the bytes of the commands.
func (b *Batch) Size() int { return len(b.buf) }

// Add appends a command, see Encode.
func (b *Batch) Add(c Command) {
	n := len(b.buf)
	b.buf = appendCommand(b.buf, c)
	b.verifier.mustRead(b.format(), c, b.buf[n:])
	b.count++
}

func (b *Batch) format() Format { return max(b.Format, OldestFormat) }

// AddEncoded appends a command that Encode encoded in the format of the batch.
func (b *Batch) AddEncoded(c []byte) {
	b.buf = append(b.buf, c...)
	b.count++
}

// Encode returns the encoding of one command in the oldest format, for AddEncoded.
func Encode(c Command) []byte { return OldestFormat.Encode(c) }

// Encode returns the encoding of one command, for AddEncoded. The command must be
// valid, and the format must have it, see Since. Otherwise it panics: in the log such
// a command would halt all replicas, again after each restart.
func (f Format) Encode(c Command) []byte {
	b := appendCommand(nil, c)
	new(reader).mustRead(f, c, b)
	return b
}

func (r *reader) mustRead(f Format, c Command, encoded []byte) {
	*r = reader{buf: encoded, format: f, commands: &commands}
	r.skip()
	if r.err != nil || len(r.buf) > 0 {
		panic(fmt.Sprintf("fsm: invalid %T was not validated: %v", c, r.err))
	}
}

// Reset empties the batch and keeps its memory and its format.
func (b *Batch) Reset() { b.buf, b.count = b.buf[:0], 0 }

// Finish returns the entry: the commands under one stamp. proposer is the number
// of the process that waits for the results, not 0. It panics if no replica
// could read the entry: with more than MaxBatchCmds commands, or a stamp
// outside [0, clock.MaxInstant].
func (b *Batch) Finish(stamp clock.Millis, proposer uint64) []byte {
	if b.count > MaxBatchCmds || stamp < 0 || stamp > clock.MaxInstant {
		panic(fmt.Sprintf("fsm: %d commands at %d are no entry", b.count, stamp))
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

// IsVoid reports whether an entry must not be applied, on any replica, because it
// is in the log in another term than its proposer meant. Then leadership was
// lost and regained while raft accepted the entry, and the clock of its stamp
// did not know the stamps of other leaders in between. A damaged entry is never
// void, so that Apply reports it.
func IsVoid(entry []byte, term uint64) bool {
	if len(entry) == 0 {
		return false
	}
	proposedTerm, n := binary.Uvarint(entry[1:])
	return n > 0 && proposedTerm != 0 && proposedTerm != term && hasValidChecksum(entry)
}

// hasValidChecksum reports whether the checksum of an entry is right.
func hasValidChecksum(e []byte) bool {
	n := len(e) - 4
	return n > 0 && crc32.Checksum(e[:n], castagnoli) == binary.LittleEndian.Uint32(e[n:])
}

// A header is what precedes the commands of an entry.
type header struct {
	format   Format
	term     uint64 // see Void
	stamp    clock.Millis
	proposer uint64
	count    int
}

// openEntry checks an entry as a whole and returns a reader at its commands.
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

func appendCommand(b []byte, c Command) []byte { return c.append(append(b, byte(c.kind()))) }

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

// appendNumbers appends numbers that are not negative.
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

// Proposer returns the number of the process that proposed an entry, see
// Batch.Finish. It returns 0 if the entry is too short. It does not check the
// rest.
func Proposer(entry []byte) uint64 {
	r := reader{buf: entry}
	r.u8()
	r.uvarint()
	r.uvarint()
	return r.u64()
}

// validateByDecoding is Validate for a command whose reader checks all ranges.
func validateByDecoding[C Command](c C, read func(*reader) C) error {
	r := reader{buf: c.append(nil), format: NewestFormat}
	read(&r)
	if r.err != nil {
		return &FieldError{Field: "request", Value: r.err.Error(), Want: "numbers and names in range"}
	}
	return nil
}

func appendList[T any](b []byte, all []T, one func([]byte, *T) []byte) []byte {
	b = appendNumbers(b, len(all))
	for i := range all {
		b = one(b, &all[i])
	}
	return b
}
