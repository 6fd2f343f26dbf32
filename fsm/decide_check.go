package fsm

import (
	"cmp"
	"encoding/binary"
	"fmt"

	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/strategy"
)

// Check is the command for a strict check. It charges Cost to each of the Keys, from the first to
// the last, all at the same instant on the cluster clock. Each key is decided independently: a
// denied key is charged nothing, and the other keys may still be allowed. A key that is listed
// twice is charged twice. If any key must wait for a recall, no key is charged; see Result.Wait.
//
// The policy must serve policy.Check, which token budgets and concurrency limits do not. Under a
// policy of the root, a region decides either all keys or none; see regionEngine.decide.
type Check struct {
	Policy string
	Keys   []string // at most MaxCheckKeys; each may be ""
	Cost   int64    // in [1, strategy.MaxCost]
	// MaxDelay is in [0, strategy.MaxQueue]. If it is not 0, a leaky bucket denies a key that would have
	// to wait for more than this many ms.
	MaxDelay int64
	// Requested applies to each key; see Part.Requested.
	Requested policy.Requested
}

func (*Check) kind() Kind { return KindCheck }

// Validate reports the first field that is out of range.
func (c *Check) Validate() error {
	if err := checkPolicyName(c.Policy); err != nil {
		return err
	}
	if len(c.Keys) > MaxCheckKeys {
		return fieldError("keys", fmt.Sprintf("%d of them", len(c.Keys)), "at most %d", MaxCheckKeys)
	}
	for i, k := range c.Keys {
		if checkKey("", k) != nil { // The name of the field is formatted only for an error.
			return checkKey(fmt.Sprintf("keys[%d]", i), k)
		}
	}
	return cmp.Or(checkAmount("cost", c.Cost), checkMaxDelay(c.MaxDelay), validateRequested(c.Requested))
}

var checkCommand = allowIdempotent(commandSpec{
	kind: KindCheck,
	read: func(r *reader) Command {
		v := r.checkHead()
		c := &Check{Policy: string(v.policy), Cost: v.cost, MaxDelay: v.maxDelay, Requested: v.requested}
		for n := v.keys; n > 0 && r.err == nil; n-- {
			c.Keys = append(c.Keys, string(r.key()))
		}
		return c
	},
	skip: func(r *reader) {
		for n := r.checkHead().keys; n > 0 && r.err == nil; n-- {
			r.key()
		}
	},
	countDecisions: func(r reader) int { return r.checkHead().keys },
	run:            (*Machine).runCheck, expect: (*Machine).expectCheck,
})

func (c *Check) append(b []byte) []byte {
	b = appendMaxDelay(appendString(appendOptionalRequested(b, c.Requested), c.Policy), c.MaxDelay)
	b = binary.AppendUvarint(b, uint64(c.Cost))
	return appendStrings(b, c.Keys)
}

// A checkView is the decoded header of a Check. policy points into the entry, and keys is the
// number of encoded keys that follow the header.
type checkView struct {
	requested policy.Requested
	policy    []byte
	maxDelay  int64
	cost      int64
	keys      int
}

func (r *reader) checkHead() checkView {
	return checkView{
		requested: r.optionalRequested(), policy: r.bytes(policy.MaxNameLen), maxDelay: r.maxDelay(), cost: r.amount(),
		keys: int(r.count(MaxCheckKeys)),
	}
}

// A locatedKey is a key to charge, together with the location of its record in a table.
type locatedKey struct {
	key []byte // points into the entry
	at  cow.Location
	// estimate, if not nil, replaces the sketch's estimate of the key; see Machine.testPart.
	estimate  *strategy.Summary
	maxDelay  int64            // see Check.MaxDelay
	requested policy.Requested // see Part.Requested
}

// runCheck executes a Check. It reads all keys even if the command is refused, so that r ends up at
// the next command.
func (m *Machine) runCheck(r *reader, res *Result) error {
	c := r.checkHead()
	if r.err != nil {
		return r.err
	}
	p, err := m.policyFor(c.policy, policy.Check)
	if err == nil && p.inherited {
		*res, err = m.regions.runCheck(p, c, r)
		return err
	}
	if err == nil {
		err = p.checkRequested(c.requested)
	}
	// discarded receives the decisions when the caller of Apply does not need results.
	var discarded strategy.Decision
	res.Err = err
	if m.wantResults && err == nil {
		res.Decisions = m.allocDecisions(c.keys)
	}
	if err == nil && p.hasUnspentLeases() {
		res.Wait = m.recallForKeys(p, c, *r, res.Decisions)
	}
	for done := 0; done < c.keys; {
		keys := m.scratch.keys[:min(c.keys-done, len(m.scratch.keys))]
		for i := range keys {
			keys[i].key, keys[i].maxDelay, keys[i].requested = r.key(), c.maxDelay, c.requested
		}
		if r.err != nil {
			return r.err
		}
		if err == nil && res.Wait == nil {
			m.locateKeys(p, keys)
			for i := range keys {
				d := &discarded
				if m.wantResults {
					d = &res.Decisions[done+i]
				}
				if p.needsStack() {
					*d, _ = decideAsStack(m, p, &keys[i], c.cost) // recallForKeys has ruled out a wait.
				} else {
					m.charge(p, &keys[i], c.cost, d)
					p.applyShadow(d)
				}
			}
		}
		done += len(keys)
	}
	return nil
}

// recallForKeys recalls the leased credits that the keys of a Check need. r is a copy of the reader
// at the first key. If any key must wait, the whole command waits and charges nothing, so that it can
// be proposed again. recallForKeys then returns the first wait, and fills decisions with its denial.
func (m *Machine) recallForKeys(p *policyState, c checkView, r reader, decisions []strategy.Decision) (wait *Wait) {
	var denial strategy.Decision
	var costs map[string]escrow.Credits // the sum so far for each key, which may be listed many times
	if c.keys > 1 {
		costs = make(map[string]escrow.Credits, c.keys)
	}
	var total escrow.Credits
	for range c.keys {
		key, cost := r.key(), escrow.Credits(c.cost)
		if r.err != nil {
			return nil
		}
		total = min(total+cost, escrow.MaxCredits)
		if costs != nil {
			cost = min(costs[string(key)]+cost, escrow.MaxCredits)
			costs[string(key)] = cost
		}
		var d strategy.Decision
		switch {
		case m.keys.blockedUntil(p, key, m.now) != 0:
		case p.Kind == policy.Fair && wait == nil: // All tenants draw on one budget.
			wait = m.fair.recallCredits(p, &locatedKey{key: key, requested: c.requested}, cost, total-cost, &denial)
		case p.Kind != policy.Fair:
			if w := m.recallCredits(p, &locatedKey{key: key, requested: c.requested}, cost, 0, &d); w != nil && wait == nil {
				wait, denial = w, d
			}
		}
	}
	p.applyShadow(&denial)
	for i := 0; wait != nil && i < len(decisions); i++ {
		decisions[i] = denial
	}
	return wait
}

// A finder locates and prefetches records in a cow.Table of any value type.
type finder interface {
	Locate(key []byte) cow.Location
	Expect(cow.Location)
	Prefetch()
}

// finderOf returns the table that holds the per-key records of a policy with a strategy, and the ID
// that prefixes the policy's keys in that table. The records are budgets, tenant accounts or rate
// states.
func (m *Machine) finderOf(p *policyState) (finder, uint32) {
	switch {
	case p.hasLedgers:
		return m.ledgers.finder(), p.id
	case p.Kind == policy.Fair:
		return m.fair.finder(), p.statesID
	}
	return m.rates.finder(), p.statesID
}

// locateKey returns the location of the record for one key of a policy.
func (m *Machine) locateKey(p *policyState, key []byte) cow.Location {
	t, id := m.finderOf(p)
	return t.Locate(m.tableKey(id, key))
}

// locateKeys sets the location of each key, and prefetches the keys' records.
func (m *Machine) locateKeys(p *policyState, keys []locatedKey) {
	t, id := m.finderOf(p)
	for i := range keys {
		keys[i].at = t.Locate(m.tableKey(id, keys[i].key))
		if len(keys) > 1 {
			t.Expect(keys[i].at)
		}
	}
	t.Prefetch()
}

// expectCheck reads a Check with one key ahead of its execution, and marks the key's record for
// prefetching. It returns false, without reading the keys, if the policy is unknown or the Check
// does not have exactly one key. Machine.locateKeys prefetches the records of a larger Check.
func (m *Machine) expectCheck(r *reader) bool {
	c := r.checkHead()
	p := m.policies.Edit(c.policy)
	if p == nil || c.keys != 1 {
		return false
	}
	t, id := m.finderOf(p)
	t.Expect(t.Locate(m.tableKey(id, r.key())))
	return true
}

// charge decides whether a key of a policy with a strategy can pay cost, charges the key if so, and
// stores the decision in d.
func (m *Machine) charge(p *policyState, k *locatedKey, cost int64, d *strategy.Decision) {
	switch {
	case m.keys.blockedUntil(p, k.key, m.now) != 0:
		x := stackPart{locatedKey: *k, cost: cost, policy: p}
		m.testPart(&x)
		*d = x.Decision
	case p.hasLedgers:
		m.ledgers.charge(p, k, escrow.Credits(cost), escrow.Credits(cost), d)
	case p.Kind == policy.Fair:
		*d = m.fair.charge(p, k, escrow.Credits(cost), false)
	default:
		m.rates.charge(p, k, cost, d)
	}
	if !d.Allowed {
		p.Counters.refused++
		m.reservations.explainDenial(p, k.key, cost, d, m.now)
		m.keys.shortenRetry(p, k, cost, d, m.now)
	}
}

// allocDecisions returns a slice of n zero decisions.
func (m *Machine) allocDecisions(n int) []strategy.Decision {
	return allocFromSlab(&m.scratch.decisionSlab, n, 64)
}

// allocFromSlab returns a slice of n zero values from the front of *slab. If the slab is too short,
// it is replaced by a new one of at least minSlab values, so that most calls do not allocate.
func allocFromSlab[T any](slab *[]T, n, minSlab int) []T {
	if n > len(*slab) {
		*slab = make([]T, max(n, minSlab))
	}
	d := (*slab)[:n:n]
	*slab = (*slab)[n:]
	return d
}
