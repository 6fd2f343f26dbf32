package fsm

import (
	"encoding/binary"
	"fmt"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/policy"
)

// tokenEngine keeps token budgets, which count tokens after they were spent. A key has a meter of
// its own policy, or one that all policies of a pool share (tokens_pool.go). Tokens are also leased
// to edges through ledgers (tokens_lending.go).
type tokenEngine struct {
	m *Machine // nil in a View

	meters     *cow.Table[meter]     // by the id of the policy's states and key
	poolMeters *cow.Table[poolMeter] // by poolID and key

	pools map[string]*pool // derived from poolMeters, by poolID

	key []byte // scratch memory for a key of poolMeters
}

func newTokenEngine(m *Machine) tokenEngine { return tokenEngine{m: m, pools: make(map[string]*pool)} }

// A meter counts the tokens of one key of a Meter policy.
type meter struct {
	escrow.Meter
	policy uint32 // id of the policy's states
}

// meterTable counts tokens that were spent already.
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
			return fmt.Errorf("meter %q has served %d, of which %d are lent", key[4:], x.Served, x.Leased)
		}
		return nil
	},
	owner:       func(x *meter) uint32 { return x.policy },
	onClockStep: func(x *meter, before, now clock.Millis) { extendLeasedWindow(&x.Meter, before, now) },
	image:       images[meter](func(img *Image) []MeterImage { return img.Meters }),
	hooks:       hooks{check: func(m *Machine) error { return m.tokens.checkLeased() }},
}, stateRule{
	has:        func(p *policy.Policy) bool { return p.Kind == policy.Meter && p.Pool == "" },
	compatible: func(before, after *policy.Policy) bool { return before.Cadence == after.Cadence },
}, func(x *meter) clock.Millis { return x.End })

// preparePolicy returns an error if a token budget has a strategy, or has no valid windows.
func (*tokenEngine) preparePolicy(p *policyState) error {
	switch {
	case p.Kind != policy.Meter:
		return nil
	case p.Strategy != "":
		return fmt.Errorf("a meter has no strategy, this one has %q", p.Strategy)
	}
	return p.checkWindows()
}

func appendMeter(b []byte, x *escrow.Meter) []byte {
	b = binary.AppendVarint(b, int64(x.End))
	b = binary.AppendUvarint(b, uint64(x.Served))
	return binary.AppendUvarint(b, uint64(x.Leased))
}

func (r *reader) meter() escrow.Meter {
	limit := 2 * uint64(escrow.MaxCredits)
	return escrow.Meter{End: clock.Millis(r.varint()), Served: escrow.Credits(r.count(limit)), Leased: escrow.Credits(r.count(limit))}
}

// editMeter returns the meter of a key in a pool, or in none if that is "", for writing, in the
// window that runs now.
func (e *tokenEngine) editMeter(p *policyState, pool string, key []byte) (*escrow.Meter, error) {
	if pool != "" {
		return e.editPoolMeter(p, pool, key)
	}
	k := e.m.tableKey(p.statesID, key)
	at := e.meters.Locate(k)
	x := e.meters.EditAt(at, k)
	switch {
	case x == nil:
		if err := e.m.checkKeyCapacity(p); err != nil {
			return nil, err
		}
		end := p.Cadence.At(e.m.now).End
		x = e.meters.PutAt(at, k, &meter{escrow.Meter{End: end}, p.statesID}, end)
		p.Counters.states++
	case e.m.now >= x.End:
		x.Meter = escrow.Meter{End: p.Cadence.At(e.m.now).End}
	}
	return &x.Meter, nil
}

// recoverFrom keeps what meters had counted before a recovery, in windows that have not ended. old
// is the engine as it was before the recovery.
func (e *tokenEngine) recoverFrom(old *tokenEngine) {
	for key, x := range old.meters.Sorted() {
		p := e.m.owner(x.policy)
		if w, open := e.m.learningWindow(p); open && x.End > e.m.now {
			x := *x
			x.End, x.Leased = w.End, 0 // it stays served: nobody can return it any more
			e.meters.Put([]byte(key), &x)
			e.m.policies.Edit([]byte(p.Name)).Counters.states++
		}
	}
}

// A MeterState is one key of a Meter policy.
type MeterState struct {
	Policy, Key string // Policy is "" if it is gone
	escrow.Meter
}

// Meters calls f for each meter, in the order of the snapshot, until f returns
// false.
func (v *View) Meters(f func(MeterState) bool) {
	names := v.policyNames()
	for k, x := range v.tokens.meters.Sorted() {
		if !f(MeterState{names[x.policy], k[4:], x.Meter}) {
			return
		}
	}
}

// forgetDebits plants mutant.DebitForgotten in a machine that was just restored.
func (e *tokenEngine) forgetDebits() { e.meters.EditAll(func(x *meter) { x.Served = x.Leased }) }
