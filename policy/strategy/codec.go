package strategy

import (
	"encoding/binary"
	"errors"
	"fmt"
	"math"

	"github.com/tkcoord/tkcoord/clock"
)

// Decode returns these errors.
var (
	ErrTruncated = errors.New("the state ends early")
	ErrCorrupt   = errors.New("the state is damaged")
)

// Append appends the encoded state to b. A cold state takes one byte. Other states take 19 to 29
// bytes, plus about 9 for each bucket of a SlidingWindow or 3 for each entry of a SlidingWindowLog.
// Equal states have equal encodings.
func (s *State) Append(b []byte) []byte {
	b = append(b, byte(s.kind))
	if s.kind == kindCold {
		return b
	}
	b = binary.AppendUvarint(b, uint64(s.expiresAt))
	if s.kind == kindLog {
		return appendLog(b, s.history)
	}
	b = appendDouble(appendDouble(b, s.a), s.b)
	switch {
	case s.kind == kindRing:
		b = appendRing(b, s.history)
	case s.kind.isPaced():
		b = binary.AppendUvarint(b, uint64(s.writtenAt()))
	}
	return b
}

func appendDouble(b []byte, x float64) []byte {
	return binary.LittleEndian.AppendUint64(b, math.Float64bits(x))
}

// appendRing appends the buckets of a ring. Each bucket's tick is encoded as the difference from
// the previous tick.
func appendRing(b []byte, p *history) []byte {
	b = binary.AppendUvarint(b, uint64(len(p.items())))
	at := int64(0)
	for _, e := range p.items() {
		b = binary.AppendUvarint(b, uint64(e.at-at))
		b = binary.LittleEndian.AppendUint64(b, e.n)
		at = e.at
	}
	return b
}

// appendLog appends the entries of a log. Each entry is the time since the previous entry, followed
// by the units admitted at that instant.
func appendLog(b []byte, p *history) []byte {
	b = binary.AppendUvarint(b, uint64(len(p.items())))
	at, n := int64(0), p.droppedTotal
	for _, e := range p.items() {
		b = binary.AppendUvarint(b, uint64(e.at-at))
		b = binary.AppendUvarint(b, e.n-n)
		at, n = e.at, e.n
	}
	return b
}

// Decode reads a state that Append wrote, and also returns the rest of b. It rejects non-canonical
// encodings, and values that no strategy can produce. Errors wrap ErrTruncated or ErrCorrupt.
func Decode(b []byte) (State, []byte, error) {
	d := decoder{buf: b}
	s := d.state()
	if d.err != nil {
		return State{}, nil, d.err
	}
	return s, d.buf, nil
}

// A decoder reads values from the front of buf. After the first error it returns zeros.
type decoder struct {
	buf []byte
	err error
}

func (d *decoder) state() State {
	if len(d.buf) == 0 {
		d.err = ErrTruncated
		return State{}
	}
	s := State{kind: kind(d.buf[0])}
	d.buf = d.buf[1:]
	if s.kind == kindCold {
		return s
	}
	if s.kind > kindLeaky {
		d.err = fmt.Errorf("kind %d: %w", s.kind, ErrCorrupt)
		return State{}
	}
	// 2^55 exceeds the sum of any valid instant and any valid period.
	s.expiresAt = int64(d.within("expiry", d.uvarint(), 1, 1<<55))
	switch s.kind {
	case kindGCRA, kindLeaky:
		arrival, interval := d.double("arrival", 0, 1<<55), d.double("interval", minInterval, MaxNumber)
		s.setPaced(s.kind, arrival, interval, d.writtenAt(), s.expiresAt)
	case kindBucket:
		tokens, capacity := d.double("tokens", -MaxNumber, MaxNumber), d.double("capacity", 0, MaxNumber)
		s.setPaced(s.kind, tokens, capacity, d.writtenAt(), s.expiresAt)
	case kindWindow:
		s.a = d.double("start", -1<<55, 1<<55)
		s.b = d.double("count", 0, MaxNumber)
	case kindRing:
		s.a = d.instant()
		s.b = d.double("bucket", MinSpan, MaxNumber)
		s.history = d.ring(math.Floor(s.a / s.b))
	case kindLog:
		s.history = d.log()
	}
	return s
}

// ring reads the buckets of a ring. The tick of the last bucket must not exceed newestTick.
func (d *decoder) ring(newestTick float64) *history {
	p := &history{all: make([]item, 0, d.count(9, MaxBuckets+1))}
	at := uint64(0)
	for i := range cap(p.all) {
		at += d.delta(i, at)
		p.put(float64(at), d.double("units", math.SmallestNonzeroFloat64, maxUnits))
	}
	if d.err == nil && (float64(at) > newestTick || int64(at)-p.all[0].at > MaxBuckets) {
		d.err = fmt.Errorf("ticks %d to %d, the newest one is %v: %w", p.all[0].at, at, newestTick, ErrCorrupt)
	}
	return p
}

func (d *decoder) log() *history {
	p := &history{all: make([]item, 0, d.count(2, MaxLogEntries+logSlots+logSlots))}
	at, n := uint64(0), uint64(0)
	for i := range cap(p.all) {
		at += d.delta(i, at)
		n += d.within("units", d.uvarint(), 1, MaxNumber-min(n, MaxNumber))
		p.all = append(p.all, item{int64(at), n})
	}
	d.within("instant", at, 0, uint64(clock.MaxInstant))
	return p
}

// count reads the number of items that follow. It must be from 1 to maxCount, and the buffer must
// be long enough for that many items of minItemSize bytes.
func (d *decoder) count(minItemSize, maxCount int) int {
	n := d.within("items", d.uvarint(), 1, uint64(maxCount))
	if d.err == nil && n > uint64(len(d.buf)/minItemSize) {
		d.err = ErrTruncated
	}
	if d.err != nil {
		return 0
	}
	return int(n)
}

// delta reads the difference between the time of item i and at, the time of the previous item. The
// difference must be positive except for the first item, and the sum must stay below 2^53.
func (d *decoder) delta(i int, at uint64) uint64 {
	return d.within("distance", d.uvarint(), uint64(min(i, 1)), MaxNumber-at)
}

// uvarint reads a varint, and rejects non-minimal encodings.
func (d *decoder) uvarint() uint64 {
	if d.err != nil {
		return 0
	}
	v, n := binary.Uvarint(d.buf)
	switch {
	case n == 0:
		d.err = ErrTruncated
		return 0
	case n < 0 || n > 1 && d.buf[n-1] == 0:
		d.err = fmt.Errorf("number of %d bytes: %w", max(n, -n), ErrCorrupt)
		return 0
	}
	d.buf = d.buf[n:]
	return v
}

// within returns v if it is in [lowest, highest]. Otherwise it records an error about the value
// named what, and returns 0.
func (d *decoder) within(what string, v, lowest, highest uint64) uint64 {
	if d.err == nil && (v < lowest || v > highest) {
		d.err = fmt.Errorf("%s %d is outside [%d, %d]: %w", what, v, lowest, highest, ErrCorrupt)
	}
	if d.err != nil {
		return 0
	}
	return v
}

// double reads a float64 in [lowest, highest]. It rejects negative zero.
func (d *decoder) double(what string, lowest, highest float64) float64 {
	if d.err == nil && len(d.buf) < 8 {
		d.err = ErrTruncated
	}
	if d.err != nil {
		return 0
	}
	x := math.Float64frombits(binary.LittleEndian.Uint64(d.buf))
	d.buf = d.buf[8:]
	if !(x >= lowest && x <= highest) || x == 0 && math.Signbit(x) {
		d.err = fmt.Errorf("%s %v is outside [%v, %v]: %w", what, x, lowest, highest, ErrCorrupt)
		return 0
	}
	return x
}

// writtenAt reads the value of State.writtenAt.
func (d *decoder) writtenAt() int64 {
	return int64(d.within("instant", d.uvarint(), 0, uint64(clock.MaxInstant)))
}

// instant reads a whole number of Unix ms that is stored as a float64.
func (d *decoder) instant() float64 {
	x := d.double("instant", 0, float64(clock.MaxInstant))
	if d.err == nil && x != math.Floor(x) {
		d.err = fmt.Errorf("instant %v has a fraction: %w", x, ErrCorrupt)
	}
	return x
}
