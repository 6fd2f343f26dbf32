package real

import (
	"encoding/binary"
	"slices"

	"github.com/tkcoord/tkcoord/clock"
)

// A codec is a state as bytes, being written or read. Whatever is part of a state
// lists its fields in one method that does both. Numbers are small, most of them
// take one byte.
type codec struct {
	reading bool
	buf     []byte // what was written, or is left to be read
	bad     bool   // what was read is no state
	w       *World
	base    clock.Millis // instants are near it
}

func (w *World) writing(dst []byte) codec { return codec{buf: dst, w: w, base: w.base()} }

type integer interface {
	~int | ~int64 | ~uint8 | ~uint32 | ~uint64
}

// num is a number.
func num[T integer](f *codec, p *T) {
	if f.reading {
		*p = T(f.next())
	} else {
		f.put(int64(*p))
	}
}

// nums are numbers.
func nums[T integer](f *codec, list ...*T) {
	for _, p := range list {
		num(f, p)
	}
}

func (f *codec) put(n int64) {
	if 0 <= n && n < 0x40 {
		f.buf = append(f.buf, byte(n)<<1)
		return
	}
	f.buf = binary.AppendVarint(f.buf, n)
}

func (f *codec) next() int64 {
	if len(f.buf) > 0 && f.buf[0] < 0x80 {
		n := int64(f.buf[0])
		f.buf = f.buf[1:]
		return n>>1 ^ -(n & 1)
	}
	n, k := binary.Varint(f.buf)
	if k <= 0 {
		f.bad = true
		return 0
	}
	f.buf = f.buf[k:]
	return n
}

// instant is an instant on the cluster clock, by its distance to the base; 0 is
// itself.
func (f *codec) instant(t *clock.Millis) {
	switch {
	case !f.reading && *t == 0:
		f.put(0)
	case !f.reading && *t >= f.base:
		f.put(int64(*t-f.base) + 1)
	case !f.reading:
		f.put(int64(*t - f.base))
	default:
		*t = clock.Millis(f.next())
		if *t > 0 {
			*t += f.base - 1
		} else if *t < 0 {
			*t += f.base
		}
	}
}

// pair is what a clock.Source noted, by how long it is ago.
func (f *codec) pair(p *clock.Sample, at clock.Nanos) {
	f.instant(&p.Now)
	if p.Now == 0 {
		p.At = 0
		return
	}
	ago := at - p.At
	num(f, &ago)
	p.At = at - ago
}

// bits are booleans, as one number.
func (f *codec) bits(bits ...*bool) {
	if f.reading {
		n := f.next()
		for i, b := range bits {
			*b = n>>i&1 == 1
		}
		return
	}
	var n int64
	for i, b := range bits {
		if *b {
			n |= 1 << i
		}
	}
	f.put(n)
}

// bytes is a string of bytes, which are copied when they are read.
func (f *codec) bytes(p *[]byte) {
	n := len(*p)
	num(f, &n)
	switch {
	case !f.reading:
		f.buf = append(f.buf, *p...)
	case n < 0 || n > len(f.buf):
		f.bad = true
	default:
		*p, f.buf = append((*p)[:0], f.buf[:n]...), f.buf[n:]
	}
}

// list is a list, whose parts are zero before they are read.
func list[T any](f *codec, l *[]T, part func(*T, *codec)) {
	n := len(*l)
	num(f, &n)
	if f.reading {
		if n < 0 || n > 255 {
			f.bad = true
			n = 0
		}
		*l = slices.Grow((*l)[:0], n)[:n]
		clear(*l)
	}
	for i := range *l {
		part(&(*l)[i], f)
	}
}
