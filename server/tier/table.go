package tier

import (
	"hash/maphash"
	"sync"
	"sync/atomic"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/strategy"
)

// batchPolicyID generates the IDs of batchPolicy values.
var batchPolicyID atomic.Uint64

// The table of keys is divided into at most maxShards shards, each with its own lock. A small table
// has fewer shards, so that each shard has capacity for at least minKeysPerShard keys.
const (
	maxShards       = 64
	minKeysPerShard = 64
)

// A shard holds a subset of the keys of policies that do not use a ledger. When it is full, it evicts
// the least recently used key of the policy that has the most keys, so that a flood of keys under one
// policy does not cost the other policies their credits.
type shard struct {
	// mu guards the other fields and the shard's holdings.
	mu       sync.Mutex
	holdings map[holdingKey]*holding
	maxKeys  int

	// lists has the holdings of each policy that has any, by the policy's name.
	lists map[string]*lruList

	// These are the shard's contributions to Stats.Batches, Stats.Refused and Stats.Evicted.
	batches, refused, evicted uint64

	// closed is true after close. A closed shard adds no holdings, so no new fetch starts.
	closed bool
}

// An lruList is a linked list of holdings, ordered by their last use.
type lruList struct {
	newest, oldest *holding
	len            int
}

type holdingKey struct {
	policy *batchPolicy
	key    string
}

// A holding is the node's state for one key: its credits and the latest reply from the Raft log.
// Its times are readings of the node's monotonic clock.
type holding struct {
	holdingKey
	credits int64
	// last is the result of the latest strict check, or zero if there was none.
	last strategy.Decision
	// windowEndsAt is when last.ResetAt is reached.
	windowEndsAt clock.Nanos
	usedAt       clock.Nanos
	// fetch is the fetch in flight, or nil.
	fetch *fetch
	// removed is true once the holding has been removed from its shard.
	removed bool

	list         *lruList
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
		all[i].lists = make(map[string]*lruList)
		all[i].maxKeys = maxKeys / n
	}
	return all
}

// shard returns the shard that holds key under policy b.
func (t *Tier) shard(b *batchPolicy, key string) *shard {
	h := maphash.String(t.seed, key) + b.id*0x9E3779B97F4A7C15
	return &t.shards[h>>32&uint64(len(t.shards)-1)]
}

// find returns the holding of key, or nil if there is none. It discards the holding's expired
// credits and marks the holding as the most recently used.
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
	if e.list.newest != e {
		e.list.unlink(e)
		e.list.link(e)
	}
	return e
}

// findOrAdd is like find, but adds a holding if there is none. It returns nil if the shard is
// closed, or if it is full and no holding can be evicted.
func (s *shard) findOrAdd(b *batchPolicy, key string, now clock.Nanos) *holding {
	if e := s.find(b, key, now); e != nil {
		return e
	}
	if s.closed || len(s.holdings) >= s.maxKeys && !s.evict(s.lists[b.name]) {
		return nil
	}
	if s.lists[b.name] == nil {
		s.lists[b.name] = new(lruList)
	}
	e := &holding{holdingKey: holdingKey{b, key}, usedAt: now, list: s.lists[b.name]}
	s.holdings[e.holdingKey] = e
	e.list.link(e)
	return e
}

// maxScan bounds how many holdings evict examines.
const maxScan = 64

// longestList returns the list with the most holdings. It prefers own, which may be nil. The shard must
// not be empty.
func (s *shard) longestList(own *lruList) *lruList {
	if own != nil && 2*own.len >= len(s.holdings) {
		return own
	}
	longest := own
	for _, l := range s.lists {
		if longest == nil || l.len > longest.len {
			longest = l
		}
	}
	return longest
}

// evict removes the least recently used holding of the longest list, and reports whether it found one.
// own is the list of the policy that needs the room, or nil. evict skips holdings with a fetch in
// flight, because a second fetch could otherwise start for the same key.
func (s *shard) evict(own *lruList) bool {
	e := s.longestList(own).oldest
	for range maxScan {
		if e == nil {
			return false
		}
		if e.fetch == nil {
			e.list.unlink(e)
			if e.list.len == 0 {
				delete(s.lists, e.policy.name)
			}
			delete(s.holdings, e.holdingKey)
			e.removed = true
			s.evicted++
			return true
		}
		e = e.newer
	}
	return false
}

// close removes all holdings and prevents new ones.
func (s *shard) close() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.closed = true
	for _, e := range s.holdings {
		e.removed = true
	}
	s.holdings, s.lists = nil, nil
}

// link inserts e into the LRU list as the most recently used holding.
func (l *lruList) link(e *holding) {
	e.older, e.newer = l.newest, nil
	if l.newest != nil {
		l.newest.newer = e
	} else {
		l.oldest = e
	}
	l.newest = e
	l.len++
}

func (l *lruList) unlink(e *holding) {
	if e.newer != nil {
		e.newer.older = e.older
	} else {
		l.newest = e.older
	}
	if e.older != nil {
		e.older.newer = e.newer
	} else {
		l.oldest = e.newer
	}
	e.newer, e.older = nil, nil
	l.len--
}

func (s *shard) addStats(st *Stats) {
	s.mu.Lock()
	defer s.mu.Unlock()
	st.Keys += len(s.holdings)
	st.Evicted += s.evicted
	st.Batches += s.batches
	st.Refused += s.refused
	for _, e := range s.holdings {
		st.Credits += e.credits
	}
}
