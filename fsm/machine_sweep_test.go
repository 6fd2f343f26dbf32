package fsm

import (
	"fmt"
	"strconv"
	"testing"

	"github.com/tkcoord/tkcoord/policy"
)

// The sweep cursor is part of the digest, so all releases must leave it at the same shard.
func TestSweepStopsAfterAFullShard(t *testing.T) {
	const full = 300
	m, c := requestMachine(t), NewCheck("window", 1)
	p := m.lookUpPolicy([]byte("window"))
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

// Keys that share a shard in one cluster are spread over the shards of another, also after a restore.
func TestShardsDependOnTheSecret(t *testing.T) {
	start := func(secret Secret) func(key int) int {
		j := &journal{t: t, m: New()}
		j.must(Bootstrap{ClusterID: "c", Secret: secret, Settings: DefaultSettings(), Policies: []policy.Policy{fixed("p", 1, 1000)}})
		j.reload()
		return func(key int) int {
			return j.m.ledgers.locate(j.m.lookUpPolicy([]byte("p")), fmt.Append(nil, key)).Shard()
		}
	}
	known, secret, shards := start(Secret{}), start(Secret{1}), map[int]bool{}
	for key, found := 0, 0; found < 20; key++ {
		if known(key) == 0 {
			found, shards[secret(key)] = found+1, true
		}
	}
	if len(shards) < 18 {
		t.Errorf("20 keys are in %d shards", len(shards))
	}
}
