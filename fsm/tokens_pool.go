package fsm

import (
	"encoding/binary"
	"errors"
	"fmt"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/internal/mutant"
	"github.com/tkcoord/tkcoord/policy"
)

// A poolMeter counts the tokens of one key for all policies of one policy.Policy.Pool whose
// windows have the same length. It belongs to none of them. So it goes on counting when one
// is deleted and made again.
type poolMeter struct {
	escrow.Meter
	pool *pool
}

// A pool is made from its meters.
type pool struct {
	id   string // see poolID
	keys int
}

var poolTable = tableSpec[poolMeter]{
	name: "shared meter", record: recordPool, shards: budgetShards,
	table: func(s *state) **cow.Table[poolMeter] { return &s.tokens.poolMeters },
	append: func(b []byte, key string, x *poolMeter) []byte {
		b = appendString(b, key)
		return appendMeter(b, &x.Meter)
	},
	read: func(l *loader, r *reader) ([]byte, *poolMeter) {
		key := r.bytes(poolHeaderLen + policy.MaxNameLen + MaxKeyLen)
		x := &poolMeter{Meter: r.meter()}
		id, ok := poolIDOf(key)
		if !ok {
			r.fail("a shared meter without a pool")
			return nil, nil
		}
		x.pool = l.m.tokens.poolOf(id)
		x.pool.keys++
		return key, x
	},
	validate: func(_ *Machine, key string, x *poolMeter) error {
		if id, ok := poolIDOf([]byte(key)); !ok || string(id) != x.pool.id || x.Leased < 0 || x.Leased > x.Served {
			return fmt.Errorf("shared meter %q of pool %q has served %d, of which %d are lent", key, x.pool.id, x.Served, x.Leased)
		}
		return nil
	},
	expiresAt:   func(_ *Machine, x *poolMeter) clock.Millis { return x.End },
	onRemove:    func(m *Machine, x *poolMeter) { m.tokens.removeFromPool(x) },
	onClockStep: func(x *poolMeter, before, now clock.Millis) { extendLeasedWindow(&x.Meter, before, now) },
	image:       images[poolMeter](func(img *Image) []PoolImage { return img.Pools }),
	hooks: hooks{
		keyed:   true,
		rebuild: func(m *Machine) { m.tokens.resetEmptyPools() },
		check:   func(m *Machine) error { return m.tokens.checkPools() },
	},
}

// poolHeaderLen is what precedes the name of a pool in a key: the length of its windows in ms,
// and that of the name.
const poolHeaderLen = 8 + 2

// poolID is the start of the keys of a pool. Policies whose windows differ share nothing.
func poolID(b []byte, name string, period clock.Millis) []byte {
	b = binary.BigEndian.AppendUint64(b, uint64(period))
	b = binary.BigEndian.AppendUint16(b, uint16(len(name)))
	return append(b, name...)
}

// poolIDOf returns the poolID in a key.
func poolIDOf(key []byte) (id []byte, ok bool) {
	if len(key) < poolHeaderLen {
		return nil, false
	}
	n := poolHeaderLen + int(binary.BigEndian.Uint16(key[poolHeaderLen-2:]))
	if len(key) < n {
		return nil, false
	}
	return key[:n], true
}

// poolOf returns the pool with an id, which may be new.
func (e *tokenEngine) poolOf(id []byte) *pool {
	p := e.pools[string(id)]
	if p == nil {
		p = &pool{id: string(id)}
		e.pools[p.id] = p
	}
	return p
}

// removeFromPool counts a meter that is gone.
func (e *tokenEngine) removeFromPool(x *poolMeter) {
	x.pool.keys--
	if x.pool.keys == 0 {
		delete(e.pools, x.pool.id)
	}
}

// resetEmptyPools forgets all pools after a recovery has dropped their meters.
func (e *tokenEngine) resetEmptyPools() {
	if e.poolMeters.Len() == 0 {
		clear(e.pools)
	}
}

// poolKeys returns how many keys the pool of a policy has.
func (e *tokenEngine) poolKeys(p *policyState) int64 {
	if x := e.pools[string(poolID(nil, p.Pool, p.Cadence.Period))]; x != nil {
		return int64(x.keys)
	}
	return 0
}

// editPoolMeter returns the meter of a key in a pool, for writing, in the window that runs now.
func (e *tokenEngine) editPoolMeter(p *policyState, name string, key []byte) (*escrow.Meter, error) {
	e.key = poolID(e.key[:0], name, p.Cadence.Period)
	id := len(e.key)
	e.key = append(e.key, key...)
	at := e.poolMeters.Locate(e.key)
	x := e.poolMeters.EditAt(at, e.key)
	switch {
	case x == nil:
		if err := e.m.checkKeyCapacity(p); err != nil {
			return nil, err
		}
		in, end := e.poolOf(e.key[:id]), p.Cadence.At(e.m.now).End
		in.keys++
		x = e.poolMeters.PutAt(at, e.key, &poolMeter{escrow.Meter{End: end}, in}, end)
	case e.m.now >= x.End:
		x.Meter = escrow.Meter{End: p.Cadence.At(e.m.now).End}
	}
	return &x.Meter, nil
}

// A pastPool is the pool that a policy had before, and still counts in until its window ends.
// Otherwise another pool would open the budget of the policy again.
type pastPool struct {
	name   string
	period clock.Millis // of its windows
	end    clock.Millis
}

// previousPool returns the pool in which a policy counts beside its own, if there is one.
func (p *policyState) previousPool(now clock.Millis) (name string, ok bool) {
	return p.past.name, now < p.past.end && p.past.name != p.Pool && p.past.period == p.Cadence.Period
}

// applyPolicy follows a change of the pool. After several changes in a window, what counts is
// the pool in which the policy began it: that one has all that it used. A deleted policy is
// kept until then, in case it is made again.
func (e *tokenEngine) applyPolicy(p *policyState, before *policy.Policy) {
	if p.deleted && mutant.Active(mutant.PoolDropped) {
		e.poolMeters.EditAll(func(x *poolMeter) {
			if x.pool.id == string(poolID(nil, p.Pool, p.Cadence.Period)) {
				x.Served = x.Leased
			}
		})
	}
	left := p.deleted || before.Pool != p.Pool && before.Cadence == p.Cadence
	if left && before.Pool != "" && (e.m.now >= p.past.end || p.past.period != p.Cadence.Period) {
		p.past = pastPool{before.Pool, p.Cadence.Period, p.Cadence.At(e.m.now).End}
	}
}

// checkPools checks how many meters each pool has.
func (e *tokenEngine) checkPools() error {
	keys := map[*pool]int{}
	for _, x := range e.poolMeters.Sorted() {
		keys[x.pool]++
	}
	var errs []error
	for id, p := range e.pools { // any order: it is an error for each
		if p.keys != keys[p] || p.keys == 0 || p.id != id {
			errs = append(errs, fmt.Errorf("pool %q has %d meters, counted as %d", id, keys[p], p.keys))
		}
	}
	if len(keys) != len(e.pools) {
		errs = append(errs, fmt.Errorf("%d pools are counted as %d", len(keys), len(e.pools)))
	}
	return errors.Join(errs...)
}
