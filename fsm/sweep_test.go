package fsm

import (
	"strconv"
	"testing"
)

// The sweep cursor is part of the digest, so all releases must leave it at the same shard.
func TestSweepStopsAfterAFullShard(t *testing.T) {
	const full = 300
	m, c := requestMachine(t), NewCheck("window", 1)
	p := m.policies.Get([]byte("window"))
	for i, key := int64(0), []byte(nil); len(c.Parts) < sweepRecords; i++ {
		key = strconv.AppendInt(key[:0], i, 36)
		if m.ledgers.locate(p, key).Shard() == full {
			c.Parts = append(c.Parts, Part{Policy: "window", Key: string(key), Cost: 1})
		}
	}
	refuseNone(t, apply(t, m, 0, c))
	m.sweepCursor = full - 3
	for _, want := range []uint32{full + 1, full + 1 + sweepShards} {
		apply(t, m, 0)
		if m.sweepCursor != want {
			t.Errorf("the cursor is at %d, want %d", m.sweepCursor, want)
		}
	}
}
