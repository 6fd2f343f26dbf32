package fsm

import (
	"fmt"
	"maps"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
)

// penaltyEngine keeps the blocks that policies with policy.Policy.BlockFor impose on keys that exceed
// their limits. Such a policy grants no leases, so this machine decides each of its requests.
//
// Clients can cause penalties, so penalties are not key records. A policy has at most maxKeys of them.
type penaltyEngine struct {
	m *Machine // nil in a View

	table *cow.Table[penalty] // by policyState.recordsID and key

	counts map[uint32]int // the number of valid penalties by policyState.recordsID; derived from the table
}

func newPenaltyEngine(m *Machine) penaltyEngine { return penaltyEngine{m: m, counts: map[uint32]int{}} }

// A penalty is the block of one key. Its times are on the cluster clock.
type penalty struct {
	policy  uint32 // policyState.recordsID
	version versionStamp
	block
}

// A block has the times of a penalty.
type block struct {
	// from and until are the start and the end of the block.
	from, until clock.Millis
	// retryAt is the retry time of the request that began the block. It is later than until if the limit
	// has no room before then. No new block begins before retryAt, because that time would then be false.
	// A retry time holds only while nothing else uses the key, so this ends with the key's next admission, which a
	// top-up, a refund or a higher limit may allow.
	retryAt clock.Millis
}

// penaltyTable describes the table of penalties.
var penaltyTable = tableSpec[penalty]{
	name: "penalty", record: recordPenalty, shards: budgetShards,
	table: func(s *state) **cow.Table[penalty] { return &s.penalties.table },
	append: func(b []byte, key string, x *penalty) []byte {
		return appendNumbers(appendNumbers(appendString(b, key), x.version), x.from, x.until, x.retryAt)
	},
	read: func(l *loader, r *reader) ([]byte, *penalty) {
		key, id := l.idKey(r)
		return key, &penalty{id, r.versionStamp(), block{r.millis(), r.millis(), r.millis()}}
	},
	verifiesAlone: true,
	size:          (*penalty).size,
	attribution:   func(x *penalty) attribution { return attributeToID(x.policy) },
	validate: func(m *Machine, key string, x *penalty) error {
		if p := m.penalties.policyOf(x); p != nil && (p.recordsID != x.policy || p.BlockFor == 0) || x.retryAt < x.until {
			return fmt.Errorf("penalty %q is %+v, and needs a policy that blocks keys and a retry time after the block", key[4:], *x)
		}
		return nil
	},
	expiresAt: func(m *Machine, x *penalty) clock.Millis {
		if p := m.penalties.policyOf(x); p != nil {
			return p.recordExpiry(x.retryAt)
		}
		return 0
	},
	onRemove: func(m *Machine, x *penalty) { m.penalties.uncount(x) },
	hooks: hooks{
		expiresWithPolicy: true,
		rebuild:           func(m *Machine) { m.penalties.recount() },
		check: func(m *Machine) error {
			if want := m.penalties.countAll(); !maps.Equal(m.penalties.counts, want) {
				return fmt.Errorf("penalties are counted as %v, and the records make %v", m.penalties.counts, want)
			}
			return nil
		},
	},
}

// policyOf returns the policy of a penalty for reading, or nil if the policy has dropped the penalty.
func (e *penaltyEngine) policyOf(x *penalty) *policyState {
	if p := e.m.owner(x.policy); p != nil && x.version >= p.penaltiesFrom {
		return p
	}
	return nil
}

// stored returns the penalty of a key for reading, or nil. It may have ended. stored may run concurrently
// with itself.
func (e *penaltyEngine) stored(p *policyState, key []byte) *penalty {
	if x := cow.Get(e.table, newTableKey(p.recordsID, key)); x != nil && x.version >= p.penaltiesFrom {
		return x
	}
	return nil
}

// recount rebuilds the derived state from the table.
func (e *penaltyEngine) recount() { e.counts = e.countAll() }

func (e *penaltyEngine) countAll() map[uint32]int {
	counts := map[uint32]int{}
	for _, x := range cow.Sorted(e.table) {
		if e.policyOf(x) != nil {
			counts[x.policy]++
		}
	}
	return counts
}

func (e *penaltyEngine) uncount(x *penalty) {
	if e.policyOf(x) == nil {
		return
	}
	e.counts[x.policy]--
	if e.counts[x.policy] == 0 {
		delete(e.counts, x.policy)
	}
}

// blockedUntil returns the end of the key's block, or 0 if the key is not blocked at now. It may run
// concurrently with itself.
func (e *penaltyEngine) blockedUntil(p *policyState, key []byte, now clock.Millis) clock.Millis {
	if p.BlockFor == 0 || e.table.Len() == 0 {
		return 0
	}
	if x := e.stored(p, key); x != nil && now < x.until {
		return x.until
	}
	return 0
}

// blockKey begins the block of a key that has exceeded its limit, and returns the end of the block. retryAfter is in how
// many ms the limit admits the request. blockKey returns 0 if it is too early for another block, or if there is no room.
func (e *penaltyEngine) blockKey(p *policyState, key []byte, retryAfter clock.Millis) (until clock.Millis) {
	if b := p.newBlock(retryAfter, e.m.now); e.m.now >= e.blockOf(p, key).retryAt && e.store(p, key, b) {
		return b.until
	}
	return 0
}

// newBlock returns the block that a request begins at now, if the limit admits that request after retryAfter ms.
func (p *policyState) newBlock(retryAfter, now clock.Millis) block {
	until := min(now+p.BlockFor, clock.MaxInstant)
	return block{now, until, max(until, now+min(retryAfter, clock.MaxInstant-now))}
}

// blockOf returns the times of the key's penalty, which may have ended, or zero.
func (e *penaltyEngine) blockOf(p *policyState, key []byte) block {
	if x := e.stored(p, key); x != nil {
		return x.block
	}
	return block{}
}

// mergeBlock gives a key the block that its home has, unless the key has a later one or there is no room. wasCharged is true
// if this cluster has charged the key during the delegation.
//
// This cluster may have begun a block only because it did not know of the home's. That block is dropped, or it would prolong the
// home's block beyond the announced retry time.
func (e *penaltyEngine) mergeBlock(p *policyState, key []byte, b block, wasCharged bool) {
	nextBlockFrom := b.retryAt
	if wasCharged {
		nextBlockFrom = b.until
	}
	switch own := e.blockOf(p, key); {
	case own.until > b.until && own.from >= nextBlockFrom:
	case e.m.now >= nextBlockFrom:
		e.liftBlock(p, key)
	case own.until != b.until:
		e.store(p, key, b)
	}
}

// store sets the penalty of a key, and reports whether there was room for it.
func (e *penaltyEngine) store(p *policyState, key []byte, b block) bool {
	e.m.ensureRecordsID(p)
	if e.stored(p, key) == nil {
		e.m.newKeys++ // makes the sweep free more records
		bytes := penaltyBytes + tableKeyBytes(policyIDLen+len(key))
		if e.counts[p.recordsID] >= p.KeyBound() || e.m.bounds.checkRoomOfPolicy(p.Name, forKnownKey, bytes) != nil {
			return false
		}
		e.counts[p.recordsID]++
	}
	tableKey := e.m.tableKey(p.recordsID, key)
	cow.PutAt(e.table, cow.Locate(e.table, tableKey), tableKey, &penalty{p.recordsID, e.m.currentVersion(), b}, b.retryAt)
	return true
}

// liftBlock removes the key's penalty, and reports whether the key was blocked.
func (e *penaltyEngine) liftBlock(p *policyState, key []byte) bool {
	x := e.stored(p, key)
	if x == nil {
		return false
	}
	blocked := e.m.now < x.until
	e.uncount(x)
	cow.Delete(e.table, e.m.tableKey(p.recordsID, key))
	return blocked
}

// count returns the number of penalties of a policy.
func (e *penaltyEngine) count(p *policyState) int { return e.counts[p.recordsID] }

// dropAll drops all penalties of a policy in constant time. The sweep removes them later.
func (e *penaltyEngine) dropAll(p *policyState) {
	if e.counts[p.recordsID] > 0 {
		p.penaltiesFrom = e.m.nextVersion()
		delete(e.counts, p.recordsID)
	}
}
