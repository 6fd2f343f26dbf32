package concurrency

import (
	"encoding/binary"
	"errors"
	"fmt"
	"math"

	"github.com/tkcoord/tkcoord/clock"
)

// ErrCorrupt means that the bytes are not a valid encoding of a Limiter.
var ErrCorrupt = errors.New("limiter is damaged")

// Append appends the limiter's state, without its Config, to b. Equal states have equal encodings.
func (l *Limiter) Append(b []byte) []byte {
	b = binary.LittleEndian.AppendUint64(b, math.Float64bits(l.estimate))
	b = binary.AppendUvarint(b, uint64(l.lastRTT))
	b = binary.AppendUvarint(b, l.minRTT.seq)
	b = binary.AppendUvarint(b, uint64(l.minRTT.n))
	for i := range l.minRTT.n {
		s := l.minRTT.at(i)
		b = binary.AppendUvarint(b, l.minRTT.seq-s.seq)
		b = binary.AppendUvarint(b, uint64(s.rtt))
	}
	if l.cfg.Recalibration.Every > 0 {
		b = binary.AppendUvarint(b, uint64(l.probe.lastEndedAt))
		b = binary.AppendUvarint(b, uint64(l.probe.samplesNeeded))
		b = binary.AppendUvarint(b, uint64(l.probe.lowest))
	}
	return b
}

// Decode reads a state that Append wrote for a limiter with the configuration cfg, and also returns
// the rest of b. It rejects a state that violates the limiter's invariants. Errors wrap ErrCorrupt.
func Decode(cfg Config, b []byte) (Limiter, []byte, error) {
	d := decoder{buf: b}
	l := Limiter{cfg: cfg, estimate: d.double(), lastRTT: d.millis()}
	l.minRTT.seq = d.uvarint()
	for n := d.uvarint(); n > 0 && d.err == nil; n-- {
		age, rtt := d.uvarint(), d.millis()
		switch {
		case d.err != nil:
		case age >= l.minRTT.seq || l.minRTT.n == MaxRTTWindow:
			d.fail("a sample before the first")
		case l.minRTT.n > 0 && (l.minRTT.at(l.minRTT.n-1).seq >= l.minRTT.seq-age || l.minRTT.at(l.minRTT.n-1).rtt >= rtt):
			d.fail("samples out of order")
		default:
			l.minRTT.put(sample{l.minRTT.seq - age, rtt})
		}
	}
	probes := cfg.Recalibration.Every > 0
	if probes {
		l.probe = probe{lastEndedAt: d.millis(), samplesNeeded: int(d.uvarint()), lowest: d.millis()}
	}
	switch {
	case d.err != nil:
	case l.probe.samplesNeeded < 0 || l.probe.samplesNeeded > cfg.Recalibration.Samples || l.minRTT.seq == 0 && l.probe != probe{}:
		d.fail("an impossible probe")
	case !(l.estimate >= float64(cfg.MinLimit) && l.estimate <= float64(cfg.MaxLimit)):
		d.fail(fmt.Sprintf("estimate %v is outside [%d, %d]", l.estimate, cfg.MinLimit, cfg.MaxLimit))
	case l.minRTT.seq > 0 && (l.minRTT.n == 0 || l.minRTT.at(l.minRTT.n-1).seq != l.minRTT.seq ||
		!probes && l.minRTT.at(l.minRTT.n-1).rtt != l.lastRTT):
		d.fail("the newest sample is not the last")
	case l.minRTT.seq == 0 && l.lastRTT != 0:
		d.fail("a round trip without a sample")
	}
	if d.err != nil {
		return Limiter{}, nil, d.err
	}
	return l, d.buf, nil
}

// A decoder reads numbers from the front of a buffer. After the first error it returns zeros.
type decoder struct {
	buf []byte
	err error
}

func (d *decoder) fail(what string) {
	if d.err == nil {
		d.err = fmt.Errorf("%w: %s", ErrCorrupt, what)
	}
	d.buf = nil
}

func (d *decoder) double() float64 {
	if len(d.buf) < 8 {
		d.fail("it ends early")
		return 0
	}
	x := math.Float64frombits(binary.LittleEndian.Uint64(d.buf))
	d.buf = d.buf[8:]
	return x
}

// uvarint reads a varint. It rejects non-minimal encodings, so that each state has exactly one
// encoding.
func (d *decoder) uvarint() uint64 {
	x, n := binary.Uvarint(d.buf)
	if n <= 0 || n > 1 && d.buf[n-1] == 0 {
		d.fail("bad number")
		return 0
	}
	d.buf = d.buf[n:]
	return x
}

func (d *decoder) millis() Millis {
	x := d.uvarint()
	if x > uint64(clock.MaxInstant) {
		d.fail(fmt.Sprintf("a round trip of %d ms", x))
		return 0
	}
	return Millis(x)
}
