package concurrency

import (
	"encoding/binary"
	"errors"
	"fmt"
	"math"

	"github.com/tkcoord/tkcoord/clock"
)

// ErrCorrupt means that the bytes are not a valid encoding of a Limiter or of Samples.
var ErrCorrupt = errors.New("limiter is damaged")

// Append appends the limiter's state, without its Config, to b. Equal states have equal encodings.
func (l *Limiter) Append(b []byte) []byte {
	b = binary.AppendUvarint(appendDoubles(b, l.estimate), uint64(l.lastRTT))
	if l.cfg.Algorithm == Probing {
		return l.prober.append(b)
	}
	b = binary.AppendUvarint(b, l.minRTT.seq)
	b = binary.AppendUvarint(b, uint64(l.minRTT.n))
	for i := range l.minRTT.n {
		s := l.minRTT.at(i)
		b = binary.AppendUvarint(b, l.minRTT.seq-s.seq)
		b = binary.AppendUvarint(b, uint64(s.rtt))
	}
	return b
}

func (p *prober) append(b []byte) []byte {
	r := &p.round
	b = appendDoubles(b, p.baseline.Count, p.baseline.Sum, p.baseline.Squares, p.latency, p.step, p.decline, p.confirmed)
	b = appendDoubles(b, r.measured.Count, r.measured.Sum, r.measured.Squares, r.dropped, r.work, p.before.latency, p.before.throughput)
	for _, n := range [...]int64{p.probeLimit, int64(p.probeAt), int64(r.startedAt), int64(r.settledAt), r.peak} {
		b = binary.AppendUvarint(b, uint64(n))
	}
	return append(b, boolByte(p.isStarted))
}

func boolByte(x bool) byte {
	if x {
		return 1
	}
	return 0
}

func appendDoubles(b []byte, all ...float64) []byte {
	for _, x := range all {
		b = binary.LittleEndian.AppendUint64(b, math.Float64bits(x))
	}
	return b
}

// Decode reads a state that Append wrote for a limiter with the configuration cfg, and also returns
// the rest of b. It rejects a state that violates the limiter's invariants. Errors wrap ErrCorrupt.
func Decode(cfg Config, b []byte) (Limiter, []byte, error) {
	d := decoder{buf: b}
	l := Limiter{cfg: cfg, estimate: d.double(), lastRTT: d.millis()}
	if cfg.Algorithm == Probing {
		l.prober = d.prober(cfg)
	} else {
		d.readWindow(&l)
	}
	if !(l.estimate >= float64(cfg.MinLimit) && l.estimate <= float64(cfg.MaxLimit)) {
		d.fail(fmt.Sprintf("estimate %v is outside [%d, %d]", l.estimate, cfg.MinLimit, cfg.MaxLimit))
	}
	if d.err != nil {
		return Limiter{}, nil, d.err
	}
	return l, d.buf, nil
}

func (d *decoder) prober(cfg Config) prober {
	p := prober{baseline: Latencies{d.double(), d.double(), d.double()}, latency: d.double(), step: d.double(), decline: d.double()}
	p.confirmed = d.double()
	r := round{measured: Latencies{d.double(), d.double(), d.double()}, dropped: d.double(), work: d.double()}
	p.before.latency, p.before.throughput = d.double(), d.double()
	p.probeLimit, p.probeAt = d.upTo(int64(cfg.MaxLimit)), Millis(d.upTo(2*int64(clock.MaxInstant)))
	r.startedAt, r.settledAt, r.peak = d.millis(), Millis(d.upTo(2*int64(clock.MaxInstant))), d.upTo(MaxMaxLimit)
	p.isStarted = d.upTo(1) == 1
	p.round = r
	switch {
	case !p.baseline.isValid() || !r.measured.isValid() || !isCount(r.dropped) || !isSum(r.work) || !isCount(p.before.latency) ||
		!isSum(p.before.throughput) || !isSum(p.confirmed):
		d.fail("impossible samples")
	case !(isCount(p.latency) && p.latency <= math.MaxInt32 && p.step >= stepAfterDrops && p.step <= maxStep && isSum(p.decline) &&
		p.decline <= 1):
		d.fail("an impossible round")
	case p.probeLimit > 0 && (p.probeLimit < int64(cfg.MinLimit) || p.before.latency == 0):
		d.fail("an impossible probe")
	}
	return p
}

// readWindow reads l.minRTT.
func (d *decoder) readWindow(l *Limiter) {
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
	switch {
	case d.err != nil:
	case l.minRTT.seq > 0 && (l.minRTT.n == 0 || *l.minRTT.at(l.minRTT.n - 1) != sample{l.minRTT.seq, l.lastRTT}):
		d.fail("the newest sample is not the last")
	case l.minRTT.seq == 0 && l.lastRTT != 0:
		d.fail("a round trip without a sample")
	}
}

// Append appends valid samples to b. Empty samples take one byte.
func (s *Samples) Append(b []byte) []byte {
	if s.IsEmpty() {
		return append(b, 0)
	}
	return binary.AppendUvarint(appendDoubles(append(b, 1), s.Count, s.Sum, s.Squares, s.Work, s.Dropped), uint64(s.Age))
}

// DecodeSamples reads what Samples.Append wrote, and also returns the rest of b. Errors wrap
// ErrCorrupt.
func DecodeSamples(b []byte) (s Samples, rest []byte, err error) {
	d := decoder{buf: b}
	if d.upTo(1) == 1 {
		s = Samples{Latencies{d.double(), d.double(), d.double()}, d.double(), d.double(), d.millis()}
		if s.IsEmpty() || !s.IsValid() {
			d.fail("impossible samples")
		}
	}
	if d.err != nil {
		return Samples{}, nil, d.err
	}
	return s, d.buf, nil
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

func (d *decoder) upTo(most int64) int64 {
	x := d.uvarint()
	if x > uint64(most) {
		d.fail(fmt.Sprintf("%d is above %d", x, most))
		return 0
	}
	return int64(x)
}

func (d *decoder) millis() Millis { return Millis(d.upTo(int64(clock.MaxInstant))) }
