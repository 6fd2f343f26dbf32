package fsm

import (
	"fmt"

	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/policy"
)

// A region spends its guaranteed minimum of every key without asking the root, and knows no key records.
// Under a policy with minimums, the root therefore keeps this invariant: no key's record has a limit below
// the sum of the minimums and, if regions spend their minimums first, no key is blocked. It refuses a record
// that would break the invariant, and gives a region no minimum that would. Under other policies, a block
// holds wherever the root can be reached.

// limitCounts is the multiset of the limits in the key records of one policy.
type limitCounts struct {
	// blocks is the number of records with a block, which may have ended.
	blocks  int
	records map[escrow.Credits]int // the number of records with each limit, never 0
	// cachedSmallest is the smallest limit, or 0 if it must be searched for.
	cachedSmallest escrow.Credits
}

// countLimit adds a record to the limitCounts of the policy ID if n is 1, and removes it if n is -1.
func (e *keyEngine) countLimit(id uint32, r *KeyRecord, n int) {
	if r.Size.Limit == 0 && r.BlockedUntil == 0 {
		return
	}
	if e.limits[id] == nil {
		e.limits[id] = &limitCounts{records: make(map[escrow.Credits]int)}
	}
	counts := e.limits[id]
	if r.BlockedUntil != 0 {
		counts.blocks += n
	}
	if r.Size.Limit != 0 {
		counts.add(escrow.Credits(r.Size.Limit), n)
	}
	if len(counts.records) == 0 && counts.blocks == 0 {
		delete(e.limits, id)
	}
}

// mayContradict reports whether a record may forbid the guaranteed minimum of q. c may be nil. It only reads.
func (c *limitCounts) mayContradict(q *policy.Policy) bool {
	if c == nil {
		return false
	}
	guaranteed := q.MinimumCredits()
	for limit := range c.records { // any order: the result is the same
		if limit < guaranteed {
			return true
		}
	}
	return c.blocks > 0 && q.SpendsMinimumFirst()
}

// add changes the number of records with the given limit by n.
func (c *limitCounts) add(limit escrow.Credits, n int) {
	c.records[limit] += n
	if c.records[limit] == 0 {
		delete(c.records, limit)
	}
	if limit <= c.cachedSmallest {
		c.cachedSmallest = 0
	}
}

// smallest returns the smallest limit in the multiset, or escrow.MaxCredits if it is empty.
func (c *limitCounts) smallest() escrow.Credits {
	if c.cachedSmallest == 0 {
		c.cachedSmallest = escrow.MaxCredits
		for limit := range c.records { // any order: it does not affect the minimum
			c.cachedSmallest = min(c.cachedSmallest, limit)
		}
	}
	return c.cachedSmallest
}

// smallestLimit returns the lowest limit that any key of a policy has, by its record, a plan or a pattern.
func (e *keyEngine) smallestLimit(p *policyState) escrow.Credits {
	if counts := e.limits[p.recordsID]; counts != nil {
		return min(p.smallestLimit, counts.smallest())
	}
	return p.smallestLimit
}

// checkAgainstMinimums returns an error that wraps ErrRegion if regions could admit requests from their
// guaranteed minimums that the record r of a key forbids.
func (ops Keys) checkAgainstMinimums(p *policyState, key string, r *KeyRecord) error {
	return checkRecordAbove(&p.Policy, max(p.minimums.Sum(ops.m.regions.rootInputs(p)), p.RegionMinimum.Of(p.smallestLimit)), key, r)
}

// checkAgainstPolicyMinimum is like checkAgainstMinimums for the minimum of a single region. It only reads.
func checkAgainstPolicyMinimum(p *policyState, key string, r *KeyRecord) error {
	return checkRecordAbove(&p.Policy, p.RegionMinimum.Of(p.smallestLimit), key, r)
}

// checkRecordAbove implements checkAgainstMinimums for minimums that add up to guaranteed credits.
func checkRecordAbove(p *policy.Policy, guaranteed escrow.Credits, key string, r *KeyRecord) error {
	var problem string
	switch {
	case guaranteed > 0 && p.SpendsMinimumFirst() && r.BlockedUntil != 0:
		problem = fmt.Sprintf("cannot be blocked: give it the limit %d, or remove regionMinimum", guaranteed)
	case r.Size.Limit != 0 && escrow.Credits(r.Size.Limit) < guaranteed:
		problem = fmt.Sprintf("cannot have the limit %d: give it at least %d, or lower regionMinimum", r.Size.Limit, guaranteed)
	default:
		return nil
	}
	return fmt.Errorf("%w: regions may spend %d credits of every key and window of policy %q without asking the root (regionMinimum), "+
		"so key %q %s", ErrRegion, guaranteed, p.Name, key, problem)
}

// checkPolicyChange returns an error if c gives a policy a guaranteed minimum that one of its key records
// contradicts. It visits the records only if the counts in e.limits suggest that there is such a record. If
// there are too many records to visit, the counts alone decide, although they include expired records until the sweep
// has removed them.
func (e *keyEngine) checkPolicyChange(c Policies) error {
	raised := make(map[uint32]*policy.Policy)
	for i := range c.Put {
		q := &c.Put[i]
		p := e.m.lookUpPolicy([]byte(q.Name))
		if p == nil || q.MinimumCredits() <= p.MinimumCredits() || !e.limits[p.recordsID].mayContradict(q) {
			continue
		}
		if e.records.Len() > e.m.maxScan() {
			return fmt.Errorf("put: %w: regions would spend %d credits of every key and window of policy %q without asking the root "+
				"(regionMinimum), and a key record has or recently had a lower limit or a block: find it with tkcoord key list",
				ErrRegion, q.MinimumCredits(), q.Name)
		}
		raised[p.recordsID] = q
	}
	if len(raised) == 0 {
		return nil
	}
	guaranteed := make(map[uint32]escrow.Credits, len(raised))
	for id, q := range raised { // any order: the result is a map
		guaranteed[id] = q.MinimumCredits()
	}
	for key, r := range cow.Sorted(e.records) {
		if q, p := raised[r.policy], e.policyOf(r); q != nil && p != nil && e.m.now < p.recordExpiry(r.end()) {
			if err := checkRecordAbove(q, guaranteed[r.policy], key[4:], new(r.unpack().At(e.m.now))); err != nil {
				return fmt.Errorf("put: a key record contradicts the policy: %w", err)
			}
		}
	}
	return nil
}
