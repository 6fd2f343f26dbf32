package tier

import (
	"hash/maphash"
	"sync"
	"sync/atomic"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/strategy"
)

// batchPolicyID numbers books.
var batchPolicyID atomic.Uint64

// maxShards is how many parts the table of keys has, each with a lock of its own.
const (
	maxShards       = 64
	minKeysPerShard = 64 // at least, or there are fewer shards
)

// A shard holds a part of the keys.
type shard struct {
	mu       sync.Mutex // guards the rest, and the holdings
	holdings map[holdingKey]*holding
	maxKeys  int

	// The holdings in the order of their last use, the newest first.
	newest, oldest *holding

	batches, refused, evicted uint64

	closed bool // no holding is added and no batch begins any more
}

type holdingKey struct {
	policy *batchPolicy
	key    string
}

// A holding is what the node holds and knows of one key.
type holding struct {
	holdingKey
	credits      int64
	last         strategy.Decision // newest reply of the log; zero while there is none
	windowEndsAt clock.Nanos       // reading from which last.ResetAt is past
	deniedUntil  clock.Nanos       // reading until which last is repeated
	usedAt       clock.Nanos
	fetch        *fetch // the batch under way, nil for none
	removed      bool   // no longer in the table

	newer, older *holding
}

func newShards(maxKeys int) []shard {
	n := 1
	for n < maxShards && maxKeys/(2*n) >= minKeysPerShard {
		n *= 2
	}
	all := make([]shard, n)
	for i := range all {
		all[i].holdings = make(map[holdingKey]*holding)
		all[i].maxKeys = maxKeys / n
	}
	return all
}

// shard returns the shard of a key.
func (t *Tier) shard(b *batchPolicy, key string) *shard {
	h := maphash.String(t.seed, key) + b.id*0x9E3779B97F4A7C15
	return &t.shards[h>>32&uint64(len(t.shards)-1)]
}

// find returns the holding of a key, nil if there is none. It notes the use,
// and first removes credits that have ended.
func (s *shard) find(b *batchPolicy, key string, now clock.Nanos) *holding {
	e := s.holdings[holdingKey{b, key}]
	if e == nil {
		return nil
	}
	if b.idle > 0 && now-e.usedAt > b.idle && e.fetch == nil {
		e.credits, e.last, e.windowEndsAt = 0, strategy.Decision{}, 0
	}
	e.usedAt = max(e.usedAt, now)
	if b.coupled && e.credits > 0 && now >= e.windowEndsAt {
		e.credits = 0
	}
	if s.newest != e {
		s.unlink(e)
		s.link(e)
	}
	return e
}

// findOrAdd is find, but it adds a holding if there is none. It returns nil if
// there is no room for it.
func (s *shard) findOrAdd(b *batchPolicy, key string, now clock.Nanos) *holding {
	if e := s.find(b, key, now); e != nil {
		return e
	}
	if s.closed || len(s.holdings) >= s.maxKeys && !s.evict() {
		return nil
	}
	e := &holding{holdingKey: holdingKey{b, key}, usedAt: now}
	s.holdings[e.holdingKey] = e
	s.link(e)
	return e
}

// maxScan bounds the search for a holding that can be removed.
const maxScan = 64

// evict removes the holding that was not used for longest. It skips those with
// a batch under way, since a second one could then begin for the same key.
func (s *shard) evict() bool {
	e := s.oldest
	for range maxScan {
		if e == nil {
			return false
		}
		if e.fetch == nil {
			s.unlink(e)
			delete(s.holdings, e.holdingKey)
			e.removed = true
			s.evicted++
			return true
		}
		e = e.newer
	}
	return false
}

// close forgets everything.
func (s *shard) close() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.closed = true
	for _, e := range s.holdings {
		e.removed = true
	}
	s.holdings, s.newest, s.oldest = nil, nil, nil
}

func (s *shard) link(e *holding) {
	e.older, e.newer = s.newest, nil
	if s.newest != nil {
		s.newest.newer = e
	} else {
		s.oldest = e
	}
	s.newest = e
}

func (s *shard) unlink(e *holding) {
	if e.newer != nil {
		e.newer.older = e.older
	} else {
		s.newest = e.older
	}
	if e.older != nil {
		e.older.newer = e.newer
	} else {
		s.oldest = e.newer
	}
	e.newer, e.older = nil, nil
}

func (s *shard) addStats(st *Stats) {
	s.mu.Lock()
	defer s.mu.Unlock()
	st.Keys += len(s.holdings)
	st.Evicted += s.evicted
	st.Batches += s.batches
	st.Refused += s.refused
	for e := s.newest; e != nil; e = e.older {
		st.Credits += e.credits
	}
}
