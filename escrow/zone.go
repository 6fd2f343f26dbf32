package escrow

import (
	"encoding/binary"
	"errors"
	"fmt"
	"math"
	"math/bits"
	"strings"
	"unicode"
)

// A Zone is a named time zone together with its offsets from UTC. Time zone rules differ between
// machines and builds, so a replica never looks them up: they are compiled into a Zone once, and are
// replicated with the policy. The empty Zone means none. Zones can be compared with ==.
//
// A Zone consists of the name, a zero byte, the offset before the first transition as a varint, and
// any number of encoded series. A zone with daylight saving takes about 80 bytes for a century.
type Zone string

// These constants bound a Zone.
const (
	MaxZoneLen     = 4096 // bytes, including the name
	maxZoneNameLen = 64   // bytes
	maxOffset      = 840  // minutes east or west of UTC
)

// A Transition is a change of a time zone's offset.
type Transition struct {
	At            Millis // a whole minute, in [0, clock.MaxInstant]
	OffsetMinutes int32  // east of UTC from At on, in [−840, 840]
}

// A series holds up to 64 transitions to the same offset, each of which follows the previous one
// after 52 or 53 weeks. That describes a rule such as "on the last Sunday in March".
type series struct {
	first  Millis // the first transition
	offset Millis
	// Bit i of gaps is 1 if transition i+1 is 53 weeks after transition i. The highest 1 bit marks
	// the end, so its position is the index of the last transition.
	gaps uint64
}

const week = 7 * day

func (s series) lastIndex() int { return bits.Len64(s.gaps) - 1 }

// at returns the time of the transition with the index i, from 0 to s.lastIndex().
func (s series) at(i int) Millis {
	return s.first + Millis(52*i+bits.OnesCount64(s.gaps&(1<<i-1)))*week
}

// extend appends t to the series, and reports whether that was possible.
func (s *series) extend(t Transition) bool {
	n := s.lastIndex()
	gap := t.At - s.at(n)
	isYearLater := gap == 52*week || gap == 53*week
	isFull := n == 63 // s.gaps has 64 bits.
	hasSameOffset := s.offset == Millis(t.OffsetMinutes)*minute
	if isFull || !hasSameOffset || !isYearLater {
		return false
	}
	if gap == 52*week {
		s.gaps &^= 1 << n
	}
	s.gaps |= 2 << n
	return true
}

// NewZone returns the zone that has the offset initial, in minutes east of UTC, until the first of the
// transitions, which must be sorted by time. The offset of the last transition applies forever. The
// caller must validate the result.
func NewZone(name string, initial int32, transitions []Transition) Zone {
	var all []series
	for _, t := range transitions {
		extended := false
		for i := 0; i < len(all) && !extended; i++ {
			extended = all[i].extend(t)
		}
		if !extended {
			all = append(all, series{first: t.At, offset: Millis(t.OffsetMinutes) * minute, gaps: 1})
		}
	}
	b := binary.AppendVarint(append([]byte(name), 0), int64(initial))
	for _, s := range all {
		b = binary.AppendUvarint(b, uint64(s.first/minute))
		b = binary.AppendVarint(b, int64(s.offset/minute))
		b = binary.AppendUvarint(b, s.gaps)
	}
	return Zone(b)
}

// Name returns the name of the zone, such as Europe/Paris.
func (z Zone) Name() string {
	name, _, _ := strings.Cut(string(z), "\x00")
	return name
}

// Validate returns an error if z is empty, too long or malformed.
func (z Zone) Validate() error {
	name := z.Name()
	isForbidden := func(r rune) bool { return r <= ' ' || r >= unicode.MaxASCII }
	switch {
	case name == "" || len(name) > maxZoneNameLen || strings.ContainsFunc(name, isForbidden):
		return fmt.Errorf("time zone %.80q: want a name of 1 to %d printable ASCII characters", name, maxZoneNameLen)
	case len(z) > MaxZoneLen:
		return fmt.Errorf("time zone %q: its rules take %d bytes, at most %d are allowed", name, len(z), MaxZoneLen)
	}
	r := z.reader()
	r.offset()
	for r.rest != "" {
		r.series()
	}
	if r.failed {
		return errors.New("time zone " + name + ": its compiled rules are missing or malformed")
	}
	return nil
}

// offsetAt returns the offset of a valid zone at t, and the time of its next transition, which is
// math.MaxInt64 if there is none.
func (z Zone) offsetAt(t Millis) (offset, until Millis) {
	r := z.reader()
	offset, until = r.offset(), math.MaxInt64
	since := Millis(math.MinInt64)
	for r.rest != "" {
		s := r.series()
		if t < s.first {
			until = min(until, s.first)
			continue
		}
		// No gap is shorter than 52 weeks, so this index is never too low.
		i := int(min((t-s.first)/(52*week), Millis(s.lastIndex())))
		for s.at(i) > t {
			i--
		}
		if at := s.at(i); at > since {
			since, offset = at, s.offset
		}
		if i < s.lastIndex() {
			until = min(until, s.at(i+1))
		}
	}
	return offset, until
}

// A zoneReader decodes the part of a Zone after its name. After a failure, rest is empty.
type zoneReader struct {
	rest   string
	failed bool
}

func (z Zone) reader() zoneReader {
	_, rest, _ := strings.Cut(string(z), "\x00")
	return zoneReader{rest: rest}
}

// uvarint reads a number in [lo, hi].
func (r *zoneReader) uvarint(lo, hi uint64) uint64 {
	x, n := binary.Uvarint([]byte(r.rest[:min(len(r.rest), binary.MaxVarintLen64)]))
	if n <= 0 || x < lo || x > hi {
		r.rest, r.failed = "", true
		return lo
	}
	r.rest = r.rest[n:]
	return x
}

// offset reads an offset, and returns it in ms.
func (r *zoneReader) offset() Millis {
	zigzag := Millis(r.uvarint(0, 2*maxOffset))
	return (zigzag>>1 ^ -(zigzag & 1)) * minute
}

func (r *zoneReader) series() series {
	return series{first: Millis(r.uvarint(0, math.MaxUint32)) * minute, offset: r.offset(), gaps: r.uvarint(1, math.MaxUint64)}
}
