package check

import (
	"bytes"
	"cmp"
	"fmt"
	"maps"
	"slices"

	"github.com/anishathalye/porcupine"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/jepsen/history"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// A strictOp is a check, a peek or an undo of one key. The instant at which it is decided is
// part of it: the strategies are functions of that.
type strictOp struct {
	budget history.Budget
	now    clock.Millis
	cost   int64 // The cost of an undo is negative.
	peek   bool
}

// A strictState is one key's. It is never changed, only replaced.
type strictState struct {
	strategy.State
	now clock.Millis // of the newest check
	// assumed is the usage that the key has after a recovery, and charged is true once State includes it.
	assumed strategy.Summary
	charged bool
}

// A strictKey is one key from one recovery to the next.
type strictKey struct {
	history.Budget
	life int
}

// first returns the state with which a key begins. After a recovery, a strategy without windows
// begins as if all of it were used when the leases of the lost cluster expire.
func (x *Case) first(k strictKey, s strategy.Strategy) (from strictState) {
	if k.life > 0 && refills(x.Replayed.Policies[k.Policy]) {
		from.assumed = strategy.Exhausted(s, int64(x.Replayed.Recoveries[k.life-1].refillsAt))
	}
	return from
}

// onHold reports whether a key was to give nothing out, since the cluster had been recovered.
func (x *Case) onHold(k strictKey, now clock.Millis) bool {
	if k.life == 0 {
		return false
	}
	r := &x.Replayed.Recoveries[k.life-1]
	return now < r.HoldUntil[k.Policy] || now < r.refillsAt && refills(x.Replayed.Policies[k.Policy])
}

// stepsWhileRefilling reports whether the clock stepped while the key still had the usage that a recovery
// assumes. The step then refills a key that has a record, but not one that has none.
func (x *Case) stepsWhileRefilling(k strictKey, first *strictState) bool {
	return k.life > 0 && slices.ContainsFunc(x.Replayed.Steps, func(s Step) bool {
		return s.Jump != 0 && x.Replayed.recoveriesBefore(s.Index) == k.life &&
			s.Now >= x.Replayed.Recoveries[k.life-1].refillsAt && int64(s.Now) < first.assumed.Expires()
	})
}

// strictModel is one key under a strategy, from a state on.
func strictModel(s strategy.Strategy, first strictState) porcupine.Model {
	return porcupine.Model{
		Init: func() any { return first },
		Step: func(state, in, out any) (bool, any) {
			from, op, d := state.(strictState), in.(strictOp), out.(strategy.Decision)
			d.ChargedAt = 0 // A strategy does not set it; replyMatches compares it with the log.
			at := int64(max(op.now, from.now))
			if !from.charged {
				from.State = from.assumed.State(s, at)
			}
			if d.Reason == strategy.ReasonRecovering && at < from.assumed.Expires() {
				d.Reason = strategy.ReasonLimit
			}
			if op.peek { // its instant may lie behind what the log knows
				return s.Peek(&from.State, at) == d, state
			}
			if op.now < from.now {
				return false, from
			}
			if op.cost < 0 {
				return undoInWindow(s, from, op)
			}
			next := strictState{from.Clone(), op.now, from.assumed, from.charged || d.Allowed}
			return s.Check(&next.State, int64(op.now), strategy.Cost(op.cost)) == d, next
		},
		Equal: func(a, b any) bool {
			f, g := a.(strictState), b.(strictState)
			return f.now == g.now && f.charged == g.charged && bytes.Equal(f.State.Append(nil), g.State.Append(nil))
		},
		DescribeOperation: func(in, out any) string {
			op := in.(strictOp)
			what := fmt.Sprintf("check %d", op.cost)
			if op.peek {
				what = "peek"
			}
			return fmt.Sprintf("%s at %d → %+v", what, op.now, out)
		},
		DescribeState: func(s any) string {
			from := s.(strictState)
			return fmt.Sprintf("%x", from.State.Append(nil))
		},
	}
}

// undoInWindow is the step of strictModel for an undo under a fixed window. It reports false if the window lacks the units.
func undoInWindow(s strategy.Strategy, from strictState, op strictOp) (bool, strictState) {
	d, next := s.Peek(&from.State, int64(op.now)), strictState{now: op.now, charged: true}
	used := d.Limit - d.Remaining + op.cost
	if used > 0 {
		s.Check(&next.State, int64(op.now), strategy.Cost(used))
	}
	return used >= 0, next
}

// strictKeys returns the operations that porcupine checks, by key: those of
// policies that only checks spend from. What became of calls with an unknown
// outcome is known from the log, as with exchanges.
func (x *Case) strictKeys() map[strictKey][]porcupine.Operation {
	if len(x.Replayed.Bridged)+len(x.Replayed.Missing) > 0 {
		return nil // the states after a gap are not known
	}
	shared := make(map[string]bool) // with others than checks, or with other keys
	for name, p := range x.Replayed.Policies {
		shared[name] = p.Kind == policy.FairShare || x.Replayed.oracle.changed[name] || x.Replayed.reserved[name]
	}
	for _, all := range x.Replayed.Effects {
		for _, e := range all {
			for i := range e.cmd.Leases {
				shared[e.cmd.Leases[i].Policy] = true
			}
		}
	}
	for _, e := range x.Replayed.Public {
		switch c := e.cmd.(type) {
		case *fsm.FleetLease:
			shared[c.Policy] = true
		case *fsm.Admit:
			shared[c.Policy] = true
		}
	}
	keys := make(map[strictKey][]porcupine.Operation)
	known := x.appliedBy()
	for _, o := range x.ops {
		if o.Kind != history.KindPublic || shared[o.Public.Policy] || x.local(o.Public.Policy) {
			continue
		}
		e := x.public.effectOf[o]
		switch {
		case o.Public.Method == history.Peek && o.Outcome == history.OK:
			k := strictKey{history.Budget{Policy: o.Public.Policy, Key: o.Public.Keys[0]}, x.Replayed.recoveriesBefore(o.PublicReply.Index)}
			if !x.onHold(k, o.PublicReply.Clock) {
				keys[k] = append(keys[k], porcupine.Operation{
					ClientId: len(keys[k]), Input: strictOp{k.Budget, o.PublicReply.Clock, 1, true}, Call: int64(o.At),
					Output: x.peekAtOwner(o), Return: int64(o.Ended),
				})
			}
		case e == nil || o.Public.Method != history.Check && o.Public.Method != history.CheckMany:
		default:
			for i, key := range o.Public.Keys {
				k := strictKey{history.Budget{Policy: o.Public.Policy, Key: key}, x.Replayed.recoveriesBefore(e.index)}
				if x.onHold(k, e.now) {
					continue
				}
				op := porcupine.Operation{
					ClientId: len(keys[k]),
					Input:    strictOp{k.Budget, e.now, o.Public.Amount, false},
					Call:     int64(o.At),
					Return:   int64(known(e.index)),
				}
				op.Output = e.result.Decisions[i]
				if o.Outcome == history.OK {
					op.Return = int64(o.Ended)
					if !e.isForwarded { // A region changes the retry time. P1 compares its response with the log.
						op.Output = o.PublicReply.Decisions[i]
					}
				}
				keys[k] = append(keys[k], op)
				if u := e.undo; u.units > 0 {
					keys[k] = append(keys[k], porcupine.Operation{
						ClientId: len(keys[k]), Input: strictOp{k.Budget, u.now, -int64(u.units), false}, Call: int64(o.At),
						Output: strategy.Decision{}, Return: int64(known(u.index)),
					})
				}
			}
		}
	}
	// The root's log lacks what homes have decided, and the hold of a recovered root waits for them.
	maps.DeleteFunc(keys, func(k strictKey, _ []porcupine.Operation) bool {
		p := x.Replayed.Policies[k.Policy]
		return x.Replayed.wasDelegated(k.Budget) || k.life > 0 && len(x.Regions) > 0 && p.Delegates()
	})
	return keys
}

// publicOrder checks that each call takes effect between its request and its response.
func publicOrder(x *Case, p *problems) {
	x.checkRealTimeOrder(p)
	keys := x.strictKeys()
	ops, largest := 0, 0
	for _, b := range slices.SortedFunc(maps.Keys(keys), func(a, b strictKey) int {
		return cmp.Or(cmp.Compare(a.Policy, b.Policy), cmp.Compare(a.Key, b.Key), cmp.Compare(a.life, b.life))
	}) {
		h := keys[b]
		ops += len(h)
		largest = max(largest, len(h))
		at := Problem{Budget: b.String(), At: timeOf(h)}
		of := x.Replayed.Policies[b.Policy]
		s, err := strategy.New(of.Params())
		switch {
		case err != nil:
			p.add(at, "policy %s: %v", b.Policy, err)
			continue
		case len(h) > linearOps:
			p.add(at, "%d operations on %s are too many to check, at most %d are", len(h), b, linearOps)
			continue
		}
		first := x.first(b, s)
		if x.stepsWhileRefilling(b, &first) {
			continue
		}
		switch porcupine.CheckOperationsTimeout(strictModel(s, first), h, linearTime) {
		case porcupine.Illegal:
			p.add(at, "the %d operations on %s have no order in which %s gives their answers", len(h), b, of.Strategy)
		case porcupine.Unknown:
			p.add(at, "no order of the %d operations on %s was found in %v, and none refuted", len(h), b, linearTime)
		}
	}
	p.noteEvidence(ops)
	p.stat("keys", "%d, the largest with %d operations", len(keys), largest)
	p.stat("operations", "%d, want %d", ops, x.Need.PublicLinear)
	if ops < x.Need.PublicLinear && len(x.Replayed.Bridged) == 0 {
		p.addShortfall("porcupine saw %d operations, want at least %d", ops, x.Need.PublicLinear)
	}
}

// checkRealTimeOrder checks that a call that was sent after another call or an exchange had
// completed comes later in the log. A peek may also be at the same index.
func (x *Case) checkRealTimeOrder(p *problems) {
	var sent []*history.Op // by the time of their call
	for _, o := range x.ops {
		if indexOf(o) > 0 {
			sent = append(sent, o)
		}
	}
	byEnd := slices.Clone(sent)
	slices.SortFunc(byEnd, func(a, b *history.Op) int { return cmp.Compare(a.Ended, b.Ended) })
	var newest *history.Op // with the highest index of those that ended before
	for _, o := range sent {
		for ; len(byEnd) > 0 && byEnd[0].Ended < o.At; byEnd = byEnd[1:] {
			if newest == nil || indexOf(byEnd[0]) > indexOf(newest) {
				newest = byEnd[0]
			}
		}
		if o.Kind != history.KindPublic || newest == nil || indexOf(o) > indexOf(newest) || reads(o) && indexOf(o) == indexOf(newest) {
			continue
		}
		p.add(place(o), "%s was sent %v after operation %d of %s had been answered at index %d, and was answered at index %d",
			describeCall(o.Public), o.At.Sub(newest.Ended), newest.Op, newest.Client, indexOf(newest), indexOf(o))
	}
}

// reads reports whether an operation changes nothing.
func reads(o *history.Op) bool {
	return o.Kind == history.KindPublic && o.Public.Method == history.Peek
}

func sortedKeys[V any](m map[string]V) []string { return slices.Sorted(maps.Keys(m)) }
