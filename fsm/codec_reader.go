package fsm

import (
	"encoding/binary"
	"fmt"
	"math"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
)

// A reader decodes values from the front of a buffer. After the first failure, err holds the cause
// and all reads return zero values.
type reader struct {
	buf    []byte
	format Format // the format of the entry or snapshot
	err    error

	commands *[256]commandSpec // specs by Kind; nil if the data has no command kinds, as in a snapshot
	// inner is reused to read the command inside each Idempotent or Sequenced.
	inner *reader
	// perAttempt locates the bytes that markPerAttempt has marked last.
	perAttempt struct{ size, bytesAfter int32 }
	// part is reused for each part of a Charge.
	part requestedPart
}

// readState returns a reader for encoded bytes within the state, such as a stored response. Those bytes
// may come from any format, and the newest format accepts everything that an older one can have written.
func readState(buf []byte) reader { return reader{buf: buf, format: NewestFormat} }

// fail records that the data is corrupt, unless an earlier error is already recorded.
func (r *reader) fail(what string) {
	if r.err == nil {
		r.err = fmt.Errorf("%w: %s", errCorrupt, what)
	}
	r.buf = nil
}

// failOn puts the reader into the failed state if err is not nil.
func (r *reader) failOn(err error) {
	if err != nil && r.err == nil {
		r.err, r.buf = err, nil
	}
}

func (r *reader) u8() uint8 {
	if len(r.buf) < 1 {
		r.fail("it ends early")
		return 0
	}
	v := r.buf[0]
	r.buf = r.buf[1:]
	return v
}

func (r *reader) u64() uint64 {
	if len(r.buf) < 8 {
		r.fail("it ends early")
		return 0
	}
	v := binary.LittleEndian.Uint64(r.buf)
	r.buf = r.buf[8:]
	return v
}

func (r *reader) uvarint() uint64 {
	if len(r.buf) > 0 && r.buf[0] < 0x80 { // fast path for one byte
		v := r.buf[0]
		r.buf = r.buf[1:]
		return uint64(v)
	}
	v, n := binary.Uvarint(r.buf)
	if n <= 0 {
		r.fail("bad number")
		return 0
	}
	r.buf = r.buf[n:]
	return v
}

func (r *reader) varint() int64 {
	v, n := binary.Varint(r.buf)
	if n <= 0 {
		r.fail("bad number")
		return 0
	}
	r.buf = r.buf[n:]
	return v
}

// count reads a uvarint, and fails if it is greater than limit.
func (r *reader) count(limit uint64) uint64 {
	if b := r.buf; len(b) > 0 && uint64(b[0]) <= min(limit, 0x7f) {
		r.buf = r.buf[1:]
		return uint64(b[0])
	}
	v := r.uvarint()
	if v > limit {
		r.failAbove(v, limit)
		return 0
	}
	return v
}

func (r *reader) failAbove(v, limit uint64) {
	r.fail(fmt.Sprintf("%d is above the limit of %d", v, limit))
}

func (r *reader) credits() escrow.Credits {
	return escrow.Credits(r.count(uint64(escrow.MaxCredits)))
}

func (r *reader) millis() clock.Millis { return clock.Millis(r.count(uint64(clock.MaxInstant))) }

func (r *reader) int() int { return int(r.count(math.MaxInt64)) }

// bytes reads a length-prefixed byte string of at most limit bytes. The result points into the
// buffer.
func (r *reader) bytes(limit int) []byte {
	if b := r.buf; len(b) > 0 && int(b[0]) <= min(limit, len(b)-1, 0x7f) { // fast path for a one-byte length
		r.buf = r.buf[1+b[0]:]
		return b[1 : 1+b[0]]
	}
	n := r.count(uint64(limit))
	if n > uint64(len(r.buf)) {
		r.fail("it ends early")
		return nil
	}
	v := r.buf[:n]
	r.buf = r.buf[n:]
	return v
}

// fixed reads n bytes, or fails and returns nil if fewer are left. The result points into the
// buffer.
func (r *reader) fixed(n int) []byte {
	if n > len(r.buf) {
		r.fail("it ends early")
		return nil
	}
	v := r.buf[:n]
	r.buf = r.buf[n:]
	return v
}

// markPerAttempt says that the last n bytes that were read may differ between the attempts of one request, as a nonce does. An
// Idempotent ignores them when it compares requests. A command has at most one such range of bytes.
func (r *reader) markPerAttempt(n int) {
	r.perAttempt.size, r.perAttempt.bytesAfter = int32(n), int32(len(r.buf))
}

// perAttemptBytes is like fixed, followed by markPerAttempt.
func (r *reader) perAttemptBytes(n int) []byte {
	v := r.fixed(n)
	r.markPerAttempt(len(v))
	return v
}

// perAttemptNonce reads a nonce with perAttemptBytes.
func (r *reader) perAttemptNonce() (nonce [16]byte) {
	copy(nonce[:], r.perAttemptBytes(len(nonce)))
	return nonce
}

func (r *reader) string(limit int) string { return string(r.bytes(limit)) }

func (r *reader) bool() bool { return r.count(1) == 1 }

func (r *reader) id() uint32 { return uint32(r.count(1<<32 - 1)) }

func readList[T any](r *reader, limit uint64, one func(*reader) T) (all []T) {
	for n := r.count(limit); n > 0 && r.err == nil; n-- {
		all = append(all, one(r))
	}
	return all
}

// An Entry is a decoded log entry.
type Entry struct {
	Format   Format
	Stamp    clock.Millis
	Proposer uint64
	Commands []Command
}

// Decode decodes a log entry, for tools that inspect a log. It checks the encoding as Apply does,
// but not the conditions that depend on the state, such as the cluster version. The result shares
// no memory with the entry.
func Decode(entry []byte) (Entry, error) {
	h, r, err := openEntry(entry)
	if err != nil {
		return Entry{}, err
	}
	e := Entry{Format: h.format, Stamp: h.stamp, Proposer: h.proposer}
	for range h.count {
		c, err := r.decodeCommand()
		if err != nil {
			return Entry{}, err
		}
		e.Commands = append(e.Commands, c)
	}
	if len(r.buf) > 0 {
		return Entry{}, fmt.Errorf("%w: %d bytes follow its last command", errCorrupt, len(r.buf))
	}
	return e, nil
}
