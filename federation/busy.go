package federation

import (
	"hash/maphash"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm"
)

// An escrow costs a record in two clusters and several lease requests in each window. That pays only
// for a busy key. The requests of all other keys are forwarded, and the leader only counts them.
const (
	// A key is busy once it has had busyRequests requests within busyPeriod ms. It stays busy while it
	// has at least half that rate.
	busyRequests              = 32
	busyPeriod   clock.Millis = 16_000
	// maxSlowKeys bounds the keys that a leader counts, at about 60 bytes each.
	maxSlowKeys = 1 << 19
)

// A slowKeys counts the requests of the keys that are not busy.
type slowKeys struct {
	seed maphash.Seed
	// policies holds the counts of each policy by the hash of the key. size is their total number.
	policies map[string]map[uint64]slowKey
	size     int
	// since is when all counts were last reset.
	since clock.Millis
}

// A slowKey has the requests of one key since firstAt.
type slowKey struct {
	firstAt  clock.Millis
	requests int
	// cost is the total cost of the checks, and forwarded the part that the region forwarded.
	cost, forwarded escrow.Credits
}

func newSlowKeys() slowKeys {
	return slowKeys{seed: maphash.MakeSeed(), policies: make(map[string]map[uint64]slowKey)}
}

// count counts one request, and returns the counts of its key if the key is now busy.
func (s *slowKeys) count(now clock.Millis, d *fsm.Demand) (k slowKey, busy bool) {
	if now-s.since >= busyPeriod {
		clear(s.policies)
		s.size, s.since = 0, now
	}
	if s.size >= maxSlowKeys {
		s.resetLargestPolicy()
	}
	keys, hash := s.policies[d.Policy], maphash.String(s.seed, d.Key)
	if keys == nil {
		keys = make(map[uint64]slowKey)
		s.policies[d.Policy] = keys
	}
	k, known := keys[hash]
	if !known {
		k.firstAt = now
		s.size++
	}
	if k.requests+1 >= busyRequests {
		delete(keys, hash)
		s.size--
		return k, true
	}
	k.requests++
	if d.Holder == 0 {
		k.cost += d.Cost
	}
	if d.Forwarded {
		k.forwarded += d.Cost
	}
	keys[hash] = k
	return k, false
}

// resetLargestPolicy drops the counts of the policy with the most keys. A flood of new keys therefore
// cannot keep the keys of another policy from becoming busy.
func (s *slowKeys) resetLargestPolicy() {
	var largest string
	for name, keys := range s.policies {
		if len(keys) > len(s.policies[largest]) {
			largest = name
		}
	}
	s.size -= len(s.policies[largest])
	delete(s.policies, largest)
}
