package fsm

import (
	"encoding/binary"
	"fmt"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/policy"
)

// A meter counts the tokens of one key of a Meter policy.
type meter struct {
	escrow.Meter
	policy uint32 // id of the policy's states
}

// meterEngine counts tokens that were spent already.
var meterEngine = statesOf(records[meter]{
	name: "meter", record: recordMeter, shards: budgetShards,
	table: func(s *state) **cow.Table[meter] { return &s.meters },
	append: func(b []byte, key string, x *meter) []byte {
		b = appendString(b, key)
		return appendMeter(b, &x.Meter)
	},
	read: func(l *loader, r *reader) ([]byte, *meter) {
		key, id := l.idKey(r)
		return key, &meter{r.meter(), id}
	},
	valid: func(_ *Machine, key string, x *meter) error {
		if x.Lent < 0 || x.Lent > x.Served {
			return fmt.Errorf("meter %q has served %d, of which %d are lent", key[4:], x.Served, x.Lent)
		}
		return nil
	},
	owner: func(x *meter) uint32 { return x.policy },
	step:  func(x *meter, before, now clock.Millis) { stretchLent(&x.Meter, before, now) },
	image: images[meter](func(img *Image) []MeterImage { return img.Meters }),
	hooks: hooks{commands: []command{debitCommand}, check: (*Machine).checkLent, prepare: func(p *policyState) error {
		switch {
		case p.Kind != policy.Meter:
			return nil
		case p.Strategy != "":
			return fmt.Errorf("a meter has no strategy, this one has %q", p.Strategy)
		}
		return p.checkWindows()
	}},
}, stateRule{
	has:  func(p *policy.Policy) bool { return p.Kind == policy.Meter && p.Pool == "" },
	same: func(before, after *policy.Policy) bool { return before.Cadence == after.Cadence },
}, func(x *meter) clock.Millis { return x.End })

func appendMeter(b []byte, x *escrow.Meter) []byte {
	b = binary.AppendVarint(b, int64(x.End))
	b = binary.AppendUvarint(b, uint64(x.Served))
	return binary.AppendUvarint(b, uint64(x.Lent))
}

func (r *reader) meter() escrow.Meter {
	most := 2 * uint64(escrow.MaxCredits)
	return escrow.Meter{End: clock.Millis(r.varint()), Served: escrow.Credits(r.count(most)), Lent: escrow.Credits(r.count(most))}
}

// meterOf returns the meter of a key in a pool, or in none if that is "", for writing, in the
// window that runs now.
func (m *Machine) meterOf(p *policyState, pool string, key []byte) (*escrow.Meter, error) {
	if pool != "" {
		return m.poolMeter(p, pool, key)
	}
	k := m.budgetKey(p.states, key)
	at := m.meters.Locate(k)
	x := m.meters.EditAt(at, k)
	switch {
	case x == nil:
		if err := m.roomForKey(p); err != nil {
			return nil, err
		}
		end := p.Cadence.At(m.now).End
		x = m.meters.PutAt(at, k, &meter{escrow.Meter{End: end}, p.states}, end)
		p.Counters.states++
	case m.now >= x.End:
		x.Meter = escrow.Meter{End: p.Cadence.At(m.now).End}
	}
	return &x.Meter, nil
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
	for k, x := range v.meters.Sorted() {
		if !f(MeterState{names[x.policy], k[4:], x.Meter}) {
			return
		}
	}
}

func (m *Machine) keepMeters(before *cow.Table[meter]) {
	for key, x := range before.Sorted() {
		p := m.owner(x.policy)
		if w, open := m.learning(p); open && x.End > m.now {
			x := *x
			x.End, x.Lent = w.End, 0 // it stays served: nobody can return it any more
			m.meters.Put([]byte(key), &x)
			m.policies.Edit([]byte(p.Name)).Counters.states++
		}
	}
}
