package fsm

import (
	"encoding/binary"
	"fmt"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/policy"
)

// tokenEngine keeps token budgets, which count tokens after they were spent. Each key has a meter
// that belongs either to one policy, or to a pool that several policies share (tokens_pool.go).
// Tokens can also be leased to edges through ledgers (tokens_lease.go).
type tokenEngine struct {
	// m is the machine that owns the engine. It is nil in a View.
	m *Machine

	// meters holds the meters of policies without a pool, by policyState.statesID and key.
	meters *cow.Table[meter]
	// poolMeters holds the meters of pools, by poolID and key.
	poolMeters *cow.Table[poolMeter]

	// pools holds the pools that have meters, by poolID. It is derived from poolMeters, and is not
	// in snapshots.
	pools map[string]*pool
	// members caches the names of each pool's policies. It is nil until cacheMembers fills it.
	members map[string][]string

	// key is a scratch buffer for building keys of the poolMeters table.
	key []byte
}

func newTokenEngine(m *Machine) tokenEngine { return tokenEngine{m: m, pools: make(map[string]*pool)} }

// A meter counts the tokens of one key in one window, under a token budget (policy.Meter) that has
// no pool.
type meter struct {
	escrow.Meter
	// policy is the policyState.statesID of the meter's policy.
	policy uint32
}

// meterTable describes the table of the meters of token budgets that have no pool.
var meterTable = keyStateTable(tableSpec[meter]{
	name: "meter", record: recordMeter, shards: budgetShards,
	table: func(s *state) **cow.Table[meter] { return &s.tokens.meters },
	append: func(b []byte, key string, x *meter) []byte {
		b = appendString(b, key)
		return appendMeter(b, &x.Meter)
	},
	read: func(l *loader, r *reader) ([]byte, *meter) {
		key, id := l.idKey(r)
		return key, &meter{r.meter(), id}
	},
	validate: func(_ *Machine, key string, x *meter) error {
		if x.Leased < 0 || x.Leased > x.Served {
			return fmt.Errorf("meter %q has served %d, of which %d are leased", key[4:], x.Served, x.Leased)
		}
		return nil
	},
	owner:       func(x *meter) uint32 { return x.policy },
	onClockStep: func(x *meter, before, now clock.Millis) { extendLeasedWindow(&x.Meter, before, now) },
	image:       images[meter](func(img *Image) []MeterImage { return img.Meters }),
	hooks:       hooks{check: func(m *Machine) error { return m.tokens.checkLeased() }},
}, stateRule{
	has:        func(p *policy.Policy) bool { return p.Kind == policy.Meter && p.Pool == "" },
	compatible: func(before, after *policy.Policy) bool { return before.Cadence.Unit() == after.Cadence.Unit() },
}, func(x *meter) clock.Millis { return x.End })

// preparePolicy returns an error if a Meter policy has a rate strategy, or if its windows are not
// valid.
func (*tokenEngine) preparePolicy(p *policyState) error {
	switch {
	case p.Kind != policy.Meter:
		return nil
	case p.Strategy != "":
		return fmt.Errorf("a meter has no strategy, this one has %q", p.Strategy)
	}
	return p.checkWindows()
}

// appendMeter appends a meter, which must be the last field of its record.
func appendMeter(b []byte, x *escrow.Meter) []byte {
	return appendAdjustments(appendNumbers(binary.AppendVarint(b, int64(x.End)), x.Served, x.Leased), x.Adjustments)
}

func (r *reader) meter() escrow.Meter {
	const limit = uint64(escrow.MaxServed)
	return escrow.Meter{
		End: clock.Millis(r.varint()), Served: escrow.Credits(r.count(limit)), Leased: escrow.Credits(r.count(limit)),
		Adjustments: r.adjustments(),
	}
}

// editMeter returns the meter of a key for writing. The meter belongs to the named pool, or to the
// policy itself if pool is "". editMeter creates the meter if necessary, and resets it if its
// window has ended. It fails only if there is no capacity for another key.
func (e *tokenEngine) editMeter(k *meteredKey, pool string) (*escrow.Meter, error) {
	if pool != "" {
		return e.editPoolMeter(k, pool)
	}
	p := k.policy
	tableKey := e.m.tableKey(p.statesID, k.key)
	at := e.meters.Locate(tableKey)
	x := e.meters.EditAt(at, tableKey)
	switch {
	case x == nil:
		if err := e.m.checkKeyCapacity(p, k.key); err != nil {
			return nil, err
		}
		initial := e.meterOfNewKey(k, "")
		x = e.meters.PutAt(at, tableKey, &meter{initial, p.statesID}, initial.End)
		p.Counters.states++
	case k.now >= x.End:
		x.Meter = k.emptyMeter()
	}
	return &x.Meter, nil
}

// mustEditMeter is like editMeter, for a meter that exists.
func (e *tokenEngine) mustEditMeter(k *meteredKey, pool string) *escrow.Meter {
	x, err := e.editMeter(k, pool)
	if err != nil {
		panic(fmt.Sprintf("fsm: a key of policy %q has no meter: %v", k.policy.Name, err))
	}
	return x
}

// storedMeter returns the record of a key in the named pool, or in the policy itself if pool is "", for
// reading. It returns nil if there is none, and may run concurrently with itself.
func (e *tokenEngine) storedMeter(p *policyState, pool string, key []byte) *escrow.Meter {
	buf := make([]byte, 0, 128)
	if pool != "" {
		if x := e.poolMeters.Get(append(poolID(buf, pool, p.poolPeriod()), key...)); x != nil {
			return &x.Meter
		}
	} else if x := e.meters.Get(append(binary.BigEndian.AppendUint32(buf, p.statesID), key...)); x != nil {
		return &x.Meter
	}
	return nil
}

// meterOfNewKey returns the meter of a key that has no record in the named pool, or in the policy
// itself if pool is "". The meter has served the sketch's estimate of the key.
func (e *tokenEngine) meterOfNewKey(k *meteredKey, pool string) escrow.Meter {
	p, x := k.policy, k.emptyMeter()
	// The other policies of a pool may count the key in the sketch although it has a key record
	// under this one.
	if e.m.sketches.isEmpty() || pool == "" && e.m.keys.bypassesSketch(p, k.key, k.now) {
		return x
	}
	usage := e.m.sketches.estimate(p.meterSketchID(pool), k.key, nil, k.now)
	x.Served = escrow.Credits(usage.Units())
	if x.Served > 0 && k.billingDay != 0 { // The key is still in the window that it had before its billing day.
		x.End = clock.Millis(usage.Expires())
	}
	return x
}

// meterSketchID returns the ID of the sketch of the named pool, or of the policy's own meters if pool
// is "".
func (p *policyState) meterSketchID(pool string) []byte {
	if pool != "" {
		return poolID(nil, pool, p.poolPeriod())
	}
	return sketchID(p.statesID)
}

// recoverFrom carries the meters whose windows have not ended across a recovery. old is the
// engine's state before the recovery. Leased tokens stay counted as served, because their holders
// can no longer return them.
func (e *tokenEngine) recoverFrom(old *tokenEngine) {
	keep := func(p *policyState, x escrow.Meter) (_ escrow.Meter, ok bool) {
		w, ok := p.recoveryWindow(e.m.now)
		if !ok || x.End <= e.m.now {
			return x, false
		}
		x.End, x.Leased = p.recoveredWindow(w, x.End).End, 0
		return x, true
	}
	for key, x := range old.meters.Sorted() {
		p := e.m.owner(x.policy)
		if kept, ok := keep(p, x.Meter); ok {
			e.meters.Put([]byte(key), &meter{kept, x.policy})
			e.m.policies.Edit([]byte(p.Name)).Counters.states++
		}
	}
	members := policiesBySketchID(&e.m.state) // The ID of a pool is also that of its sketch.
	for key, x := range old.poolMeters.Sorted() {
		if kept, ok := keep(members[x.pool.id], x.Meter); ok {
			e.poolMeters.Put([]byte(key), &poolMeter{kept, e.poolOf([]byte(x.pool.id))}).pool.keys++
		}
	}
}

// A MeterState is the stored meter of one key of a Meter policy.
type MeterState struct {
	// Policy and Key identify the meter. Policy is "" if the policy no longer exists.
	Policy, Key string
	escrow.Meter
}

// Meters calls f for each meter of a policy without a pool, in the order of the snapshot, until f
// returns false.
func (v *View) Meters(f func(MeterState) bool) {
	names := v.policyNames()
	for k, x := range v.tokens.meters.Sorted() {
		if !f(MeterState{names[x.policy], k[4:], x.Meter}) {
			return
		}
	}
}

// forgetDebits discards all debited tokens. It injects the deliberate bug mutant.DebitForgotten
// into a machine that was just restored, for mutation tests.
func (e *tokenEngine) forgetDebits() {
	e.meters.EditAll(func(x *meter) { x.Served, x.Forgiven = x.Leased, 0 })
}
