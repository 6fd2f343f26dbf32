package check

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/jepsen/history"
)

// G1 for adjusted limits is checked as a chain. The oracle derives the capacity of each window from
// the commands in the log, and never reads it from the state machine. I1 and P2 compare the
// clients' admissions with that capacity, and I2 and G8 compare every response with it. This file
// checks that the commands in the log are those that the operator sent, each at most once.

// A keyRecord is the oracle's record of one key. No workload uses plans or expiries.
type keyRecord struct {
	// limit is 0 if the key has the limit of its policy.
	limit        escrow.Credits
	blockedUntil clock.Millis
}

// A keyEffect is a change of a key that the log carried out.
type keyEffect struct {
	history.KeyChange
	index uint64
	at    history.Time
	// adjusted is the number of units that the oracle has added or given back.
	adjusted escrow.Credits
}

// A keyOracle is the part of the oracle that follows the changes of keys.
type keyOracle struct {
	records map[history.Budget]keyRecord
	effects []*keyEffect
	// lowered lists the windows of which the current entry has left more credits outstanding than their
	// capacity, by a block or a lower limit.
	lowered []*Window
	wrong   problems
}

// keyRecordsOf returns the records in a state that was not replayed.
func keyRecordsOf(m *fsm.Machine) map[history.Budget]keyRecord {
	all, v := make(map[history.Budget]keyRecord), m.Freeze()
	_, policies := m.Policies()
	for i := range policies {
		// A policy for which ListKeys fails has no records, and no workload has more than one page of them.
		page, _, _ := v.ListKeys(fsm.KeyQuery{Policy: policies[i].Name, MaxKeys: fsm.MaxListedKeys})
		for _, s := range page {
			r := keyRecord{escrow.Credits(s.Record.Size.Limit), s.Record.BlockedUntil}
			all[history.Budget{Policy: policies[i].Name, Key: s.Key}] = r
		}
	}
	return all
}

// recover takes over the records of a recovered state, and checks that it has those of the older state. A
// block with an end is not compared, because the recovery may have moved the clock across that end.
func (k *keyOracle) recover(older map[history.Budget]keyRecord, m *fsm.Machine, at Problem) {
	k.records = keyRecordsOf(m)
	for budget, was := range older {
		if is := k.records[budget]; is.limit != was.limit || (is.blockedUntil == fsm.Forever) != (was.blockedUntil == fsm.Forever) {
			at.Budget = budget.String()
			k.wrong.add(at, "the key has the record %+v after a recovery, and had %+v before", is, was)
		}
	}
}

// limitOf returns the limit of a key, without its adjustments.
func (b *oracle) limitOf(budget history.Budget) escrow.Credits {
	return cmp.Or(b.keys.records[budget].limit, b.limits[budget.Policy])
}

func (b *oracle) isBlocked(budget history.Budget, now clock.Millis) bool {
	return now < b.keys.records[budget].blockedUntil
}

// adjustedLimitOf returns the limit of a key plus the adjustments of its open window.
func (b *oracle) adjustedLimitOf(budget history.Budget) escrow.Credits {
	if w := b.open[budget]; w != nil {
		return b.limitOf(budget) + w.adjustments()
	}
	return b.limitOf(budget)
}

// capacityOf returns how many credits of a key may be outstanding after a grant at now.
func (b *oracle) capacityOf(budget history.Budget, now clock.Millis) escrow.Credits {
	if b.isBlocked(budget, now) {
		return 0
	}
	return b.adjustedLimitOf(budget)
}

// applySetKeys enters a SetKeys that took effect.
func (b *oracle) applySetKeys(c *fsm.SetKeys, now clock.Millis, at Problem) {
	for i := range c.Changes {
		change, budget := &c.Changes[i], history.Budget{Policy: c.PolicyOf(i), Key: c.Changes[i].Key}
		e := &keyEffect{KeyChange: history.KeyChange{Policy: budget.Policy, Key: change.Key}, index: at.Index, at: at.At}
		r, before := b.keys.records[budget], b.capacityOf(budget, now)
		switch {
		case change.IsUnset():
			e.Action, r.limit = history.Unset, 0
		case change.Fields == fsm.FieldLimit:
			e.Action, e.Amount, r.limit = history.SetLimit, change.Record.Size.Limit, escrow.Credits(change.Record.Size.Limit)
		case change.BlockFor > 0:
			e.Action, e.Amount, r.blockedUntil = history.Block, int64(change.BlockFor), max(r.blockedUntil, now+change.BlockFor)
		case change.Record.BlockedUntil > 0:
			e.Action, r.blockedUntil = history.Block, max(r.blockedUntil, change.Record.BlockedUntil)
		default:
			e.Action, r.blockedUntil = history.Unblock, 0
		}
		b.keys.records[budget], b.keys.effects = r, append(b.keys.effects, e)
		if w, after := b.open[budget], b.capacityOf(budget, now); w != nil {
			w.Peak = max(w.Peak, b.adjustedLimitOf(budget))
			if after < before && w.Outstanding() > after {
				b.keys.lowered = append(b.keys.lowered, w)
			}
		}
	}
}

// applyPause enters a pause that the state machine has not refused. No workload has unlimited keys, so it is an ordinary block.
func (b *oracle) applyPause(c *fsm.PauseKey, now clock.Millis) {
	budget := history.Budget{Policy: c.Policy, Key: c.Key}
	r := b.keys.records[budget]
	r.blockedUntil = max(r.blockedUntil, now+c.Duration)
	b.keys.records[budget] = r
}

// applyAdjustKey enters a top-up, a reset or a refund that the state machine has not refused.
func (b *oracle) applyAdjustKey(c *fsm.AdjustKey, res *fsm.Result, now clock.Millis, at Problem) {
	budget := history.Budget{Policy: c.Policy, Key: c.Key}
	at.Budget = budget.String()
	w := b.open[budget]
	if res.Wait != nil {
		if w != nil {
			b.recalls.waiting = append(b.recalls.waiting, w)
		}
		return
	}
	e := &keyEffect{KeyChange: history.KeyChange{Policy: c.Policy, Key: c.Key, Amount: c.Amount}, index: at.Index, at: at.At}
	e.Action = map[fsm.AdjustKind]history.KeyAction{fsm.TopUp: history.TopUp, fsm.Reset: history.Reset, fsm.Refund: history.Refund}[c.Kind]
	b.keys.effects = append(b.keys.effects, e)
	switch {
	case c.Kind == fsm.TopUp:
		if w == nil {
			p := b.policy[c.Policy]
			w = b.windowTo(budget, &p, p.Cadence.At(now).End, &publicEffect{index: at.Index, at: at.At, now: now}, at)
		}
		e.adjusted = escrow.Credits(c.Amount)
		w.ToppedUp += e.adjusted
	case w == nil:
		return
	default:
		e.adjusted = w.spent() - w.Forgiven
		if c.Kind == fsm.Refund {
			e.adjusted = min(e.adjusted, escrow.Credits(c.Amount))
		}
		if all, stuck := b.unspent(w, now); all > stuck && !c.NoWait && (c.Kind == fsm.Reset || e.adjusted < escrow.Credits(c.Amount)) {
			b.keys.wrong.add(at, "a %s gives back %d units without recalling %d credits that may be spent", e.Action, e.adjusted, all-stuck)
		}
		w.Forgiven += e.adjusted
	}
	w.Peak = max(w.Peak, b.adjustedLimitOf(budget))
}

// checkRecalls checks that the holders of the windows whose capacity the current entry has lowered were
// asked to return their credits. The notices of the entry must have been recorded.
func (b *oracle) checkRecalls(now clock.Millis, at Problem) {
	for _, w := range b.keys.lowered {
		if w.Loaded || b.open[w.Budget] != w || w.Outstanding() <= b.capacityOf(w.Budget, now) {
			continue
		}
		at.Budget = w.Budget.String()
		for h, a := range w.Holders {
			if a.Unspent() > 0 && w.owed[h] == nil && b.recalls.hasSession(h, now) {
				b.keys.wrong.add(at, "holder %d has %d credits beyond the key's new limit, and was not sent a notice", h, a.Unspent())
			}
		}
	}
	b.keys.lowered = b.keys.lowered[:0]
}

// keyChanges checks that the log has each acknowledged change of a key exactly once, between its call and
// its return, and each change with an unknown outcome at most once, after its call.
func keyChanges(x *Case, p *problems) {
	p.take(x.Replayed.oracle.keys.wrong)
	left, skew := slices.Clone(x.Replayed.oracle.keys.effects), placeWithin+x.Wall.MaxSkew()
	claim := func(o *history.Op) *keyEffect {
		i := slices.IndexFunc(left, func(e *keyEffect) bool {
			return e.KeyChange == *o.Key && o.At <= e.at.Add(skew) && (o.Outcome != history.OK || e.at <= o.Ended.Add(skew))
		})
		if i < 0 {
			return nil
		}
		e := left[i]
		left = slices.Delete(left, i, i+1)
		return e
	}
	acknowledged, unknown := x.keyOps(history.OK), x.keyOps(history.Info)
	// A recovered cluster has forgotten the idempotency keys, so a retry may take effect again.
	recovered := x.recoveries() > 0 || len(x.Replayed.Recoveries) > 0
	for _, o := range acknowledged {
		isUnique := !recovered && !slices.ContainsFunc(unknown, func(u *history.Op) bool { return *u.Key == *o.Key })
		switch e := claim(o); {
		case x.Replayed.hasGapIn(o.At.Add(-skew), o.Ended.Add(skew)):
		case e == nil:
			p.add(place(o), "%s was acknowledged, and the log does not have it at that time", describeKeyChange(o.Key))
		case isUnique && e.adjusted != o.Adjusted:
			p.add(place(o), "%s was answered with %d units, and entry %d gives %d",
				describeKeyChange(o.Key), o.Adjusted, e.index, e.adjusted)
		}
	}
	effective := 0
	for _, o := range unknown {
		if claim(o) != nil {
			effective++
		}
	}
	for _, e := range left {
		if !recovered {
			p.add(Problem{At: e.at, Index: e.index}, "entry %d holds %s, which was not sent, or has taken effect before",
				e.index, describeKeyChange(&e.KeyChange))
		}
	}
	p.noteEvidence(len(acknowledged) + effective)
	p.stat("acknowledged", "%d", len(acknowledged))
	p.stat("unknown outcomes", "%d, of which %d took effect", len(unknown), effective)
}

// keyOps returns the changes of keys that have the given outcome, by the time of their call.
func (x *Case) keyOps(outcome history.Outcome) (all []*history.Op) {
	for _, o := range x.ops {
		if o.Kind == history.KindKey && o.Outcome == outcome {
			all = append(all, o)
		}
	}
	return all
}

// peakIsKnown reports whether w.Peak is the highest capacity of its window. It need not be if the replay
// lost sight of w in a gap of the log, and an operator changes limits.
func (x *Case) peakIsKnown(w *Window) bool {
	return !w.Partial && x.Replayed.Windows[w.WindowID] == w || !slices.ContainsFunc(x.ops, func(o *history.Op) bool {
		return o.Kind == history.KindKey && o.Key.Policy == w.Policy || o.Kind == history.KindPolicies && o.Policies.Limits[w.Policy] > 0
	})
}

func describeKeyChange(c *history.KeyChange) string {
	return fmt.Sprintf("the change %q (%d) of %s/%s", c.Action, c.Amount, c.Policy, c.Key)
}
