package cow

import (
	"hash/maphash"
	"math"
)

// A Scale tells a table how to report the memory of its values; see SetScale.
type Scale[V any] struct {
	// Size returns the bytes that a value takes, including its key. The edits of EditAllLater must not change the result.
	Size func(key string, v *V) int
	// Count is called after the table has gained the given bytes and values because of v. values is 1 for an added value, -1
	// for a removed one, and 0 for one whose size has changed. Count must not use the table.
	Count func(key string, v *V, bytes, values int)
	// Meter must not be nil.
	Meter *Meter
}

// A Meter knows which of its tables have handed out values for writing, and so may have values whose size has changed.
// The zero value is ready for use.
type Meter struct{ pending []func() }

// Measure counts the changes in size of all values that were handed out for writing since its previous call. The
// pointers to those values must not be written through afterwards. The calls of Scale.Count come in an order that may
// differ between replicas.
func (m *Meter) Measure() {
	for _, measure := range m.pending {
		measure()
	}
	m.pending = m.pending[:0]
}

// metering is the state of a table that has a Scale.
type metering[V any] struct {
	Scale[V]
	// written lists the slots that may have changed since they were last measured. It may have duplicates, and slots that
	// are no longer in use.
	written []slotPosition
	measure func() // calls measureWritten
}

type slotPosition struct{ shard, slot int32 }

// maxKeptPositions is the capacity above which metering.written is freed after use.
const maxKeptPositions = 8192

// SetScale makes the table report each value that is added or removed at once, and each change in place at the next
// Meter.Measure. The values that the table has now are reported as removed to the previous scale, and as added to s. s may be
// nil. Views have no scale.
func SetScale[V any](t *Table[V], s *Scale[V]) {
	uncountAll(t)
	t.metering = nil
	if s == nil {
		return
	}
	t.metering = &metering[V]{Scale: *s, measure: func() { measureWritten(t) }}
	for i := range t.shards {
		for n := range int(t.shards[i].len) {
			countSlot(t, i, n)
		}
	}
}

// sizeOf returns the size of the value in slot n.
func sizeOf[V any](m *metering[V], s *shard[V], n int) uint32 {
	return uint32(min(uint64(m.Size(keyAt(s, n), &slotAt(s, n).value)), math.MaxUint32))
}

// countSlot reports the value that has just been stored in slot n of shard i.
func countSlot[V any](t *Table[V], i, n int) {
	if m, s := t.metering, &t.shards[i]; m != nil {
		w := writableSlot(s, n, &t.copies)
		w.size = sizeOf(m, s, n)
		m.Count(keyAt(s, n), &w.value, int(w.size), 1)
	}
}

// uncountSlot reports that the value in slot n of shard i is about to be removed or replaced.
func uncountSlot[V any](t *Table[V], i, n int) {
	if m, s := t.metering, &t.shards[i]; m != nil {
		w := slotAt(s, n)
		m.Count(keyAt(s, n), &w.value, -int(w.size), -1)
	}
}

// uncountAll reports all values as removed.
func uncountAll[V any](t *Table[V]) {
	if t.metering == nil || t.len == 0 {
		return
	}
	for i, end := NextShard(t, 0, len(t.shards)), len(t.shards); i < end; i = NextShard(t, i+1, end) {
		for n := range int(t.shards[i].len) {
			uncountSlot(t, i, n)
		}
	}
}

// noteWrite makes the next Meter.Measure look at slot n of shard i.
func noteWrite[V any](t *Table[V], i, n int) {
	m := t.metering
	if m == nil {
		return
	}
	if len(m.written) == 0 {
		m.Meter.pending = append(m.Meter.pending, m.measure)
	}
	m.written = append(m.written, slotPosition{int32(i), int32(n)})
}

// deleteSlot removes slot n of shard i, and reports that.
func deleteSlot[V any](t *Table[V], i, n int) {
	uncountSlot(t, i, n)
	removeSlot(&t.shards[i], n, func(key string) uint32 { return uint32(maphash.String(t.seed, key)) }, &t.copies)
	t.len--
	if t.metering != nil && len(t.metering.written) > 0 {
		noteWrite(t, i, n) // The value that has moved into the slot may have been written at its old position.
	}
}

// measureWritten implements Meter.Measure for one table.
func measureWritten[V any](t *Table[V]) {
	m := t.metering
	if m == nil {
		return
	}
	for _, at := range m.written {
		s, n := &t.shards[at.shard], int(at.slot)
		if n >= int(s.len) {
			continue
		}
		if before, size := slotAt(s, n).size, sizeOf(m, s, n); size != before {
			w := writableSlot(s, n, &t.copies)
			w.size = size
			m.Count(keyAt(s, n), &w.value, int(size)-int(before), 0)
		}
	}
	m.written = m.written[:0]
	if cap(m.written) > maxKeptPositions {
		m.written = nil
	}
}

// CopiedBytes returns the total size of the values that the table has copied for its views since it last had none. That is an
// upper bound on the memory that only the views keep alive. It is 0 for a table without a Scale.
func CopiedBytes[V any](t *Table[V]) int { return t.copies.copiedBytes }
