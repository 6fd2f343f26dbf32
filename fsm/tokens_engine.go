package fsm

import (
	"encoding/binary"
	"fmt"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/strategy"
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

// Debit counts tokens that were spent already. It is denied, and counts
// nothing, if the budget was used up before. It is for Meter policies.
type Debit struct {
	Policy, Key string
	Tokens      int64 // in [1, strategy.MaxCost]
}

func (*Debit) kind() Kind { return KindDebit }

// Validate reports the first field that is out of range.
func (c *Debit) Validate() error { return checkRequest(c.Policy, c.Key, "tokens", c.Tokens) }

func (c *Debit) append(b []byte) []byte { return appendAmount(b, c.Policy, c.Key, c.Tokens) }

var debitCommand = countable(command{
	kind: KindDebit,
	read: func(r *reader) Command {
		v := r.amountOf()
		return &Debit{Policy: string(v.policy), Key: string(v.key), Tokens: v.n}
	},
	skip: func(r *reader) { r.amountOf() },
	run: func(m *Machine, r *reader, res *Result) error {
		if c := r.amountOf(); r.err == nil {
			res.Err = m.debit(&c, res)
		}
		return r.err
	},
	expect: (*Machine).expectDebit,
})

func (m *Machine) expectDebit(r *reader) bool {
	c := r.amountOf()
	if p := m.policies.Edit(c.policy); p != nil && p.Pool == "" {
		m.meters.ExpectKey(m.budgetKey(p.states, c.key))
	}
	return true
}

// debit counts tokens of a key, and fills in res. It returns an error if it refuses the command.
func (m *Machine) debit(c *amountView, res *Result) error {
	p, err := m.anyOperand(c.policy, policy.Debit)
	if err != nil {
		return err
	}
	if p.inherited {
		*res = m.debitEscrow(p, *c)
		return res.Err
	}
	list := m.room(1)
	if p.sealed(nil, m.now) {
		p.Counters.refused++
		list[0] = strategy.Decision{Limit: int64(p.Limit), ResetAt: int64(p.since), RetryAfter: int64(p.since - m.now)}
	} else if err := m.count(p, c.key, escrow.Credits(c.n), &list[0]); err != nil {
		return err
	}
	res.Decisions = list
	return nil
}

// count counts tokens of a key, also in the pool that the policy had before. It fills in d, which is zero.
func (m *Machine) count(p *policyState, key []byte, tokens escrow.Credits, d *strategy.Decision) error {
	left := p.Limit
	past, moved := p.alsoIn(m.now)
	if moved {
		x, err := m.poolMeter(p, past, key)
		if err != nil {
			return err
		}
		left = p.Limit - x.Served
	}
	x, err := m.meterOf(p, p.Pool, key)
	if err != nil {
		return err
	}
	d.Limit, d.ResetAt = int64(p.Limit), int64(x.End)
	if d.Allowed = left > 0 && x.Debit(p.Limit, tokens); d.Allowed {
		left -= tokens
		p.Counters.spent(tokens, 0)
	} else {
		p.Counters.refused++
		d.RetryAfter = int64(x.End - m.now)
	}
	d.Remaining = max(0, int64(min(left, p.Limit-x.Served)))
	if d.Allowed && moved { // NB: last, x may be of the same page
		if x, err := m.poolMeter(p, past, key); err == nil { // it is there
			x.Debit(p.Limit, tokens)
		}
	}
	return nil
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

// A MeterImage is the meter of a Key under the policy whose meters have the id
// States.
type MeterImage struct {
	States uint32
	Key    string
	Exists bool
	escrow.Meter
}

func (img *MeterImage) key(m *Machine) []byte { return m.budgetKey(img.States, []byte(img.Key)) }
func (img *MeterImage) exists() bool          { return img.Exists }

func (img *MeterImage) load(m *Machine, x *meter) error {
	*x = meter{img.Meter, img.States}
	return nil
}

func (img *MeterImage) save(_ *Machine, x *meter) error {
	if img.Exists, img.Meter = x != nil, (escrow.Meter{}); x != nil {
		img.Meter = x.Meter
	}
	return nil
}
