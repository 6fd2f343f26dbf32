package real

import (
	"errors"
	"fmt"
	"strings"

	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/jepsen/model"
)

// Stacking: the world of units with a second budget. A request takes a unit of that, or one of each.
var stacking = engine{
	name:     "stacks",
	kinds:    []kind{{"check the first", "check the first"}, {"check the second", "check the second"}, {"check both", "check both"}},
	newState: func(s *state) engineState { return &stacks{units: sharing.newState(s).(*units)} },
	rules:    stackingRules,
}

const (
	checkSecond = check + 1 + iota
	checkBoth
)

const secondKey = "second"

type stacks struct {
	*units
	second  ledger
	charged escrow.Credits // to it

	earlier ledger // second before the newest entry. No part of the state
}

func (r *stacks) begin() {
	r.units.begin()
	r.second = r.w.unopened()
}

func (r *stacks) serialize(f *codec) {
	r.units.serialize(f)
	r.second.serialize(f)
	num(f, &r.charged)
}

func (r *stacks) actions(dst []model.Action) []model.Action {
	dst = r.units.actions(dst)
	if r.canFinishBatch() {
		dst = append(dst, by(checkSecond, 0), by(checkBoth, 0))
	}
	return dst
}

func (r *stacks) do(kind uint8, ch choice) error {
	if kind != checkSecond && kind != checkBoth {
		return r.units.do(kind, ch)
	}
	part := fsm.Part{Policy: policyName, Key: secondKey, Cost: 1, Alternative: r.w.Rule == ChargeEach}
	cmd := &fsm.Charge{Parts: []fsm.Part{part}}
	ledgers := []*ledger{&r.second}
	if kind == checkBoth {
		part.Key = budgetKey
		cmd.Parts, ledgers = append(cmd.Parts, part), append(ledgers, &r.ledger)
	}
	before := [...]escrow.Credits{r.charged, r.outstanding()}
	res, err := r.propose(cmd)
	err = errors.Join(err, res.Err)
	if err != nil {
		return fmt.Errorf("Stack: %w", err)
	}
	after, allowed := [...]escrow.Credits{r.charged, r.outstanding()}, true
	for i, l := range ledgers {
		full := l.open && r.now < l.window.End && int(after[i]) >= r.state.policy.limit
		if !res.Decisions[i].Allowed && !full {
			return fmt.Errorf("Stack: part %d refuses with %d out", i, after[i])
		}
		allowed = allowed && res.Decisions[i].Allowed
	}
	if !allowed {
		if after != before {
			return fmt.Errorf("Stack: a denial is charged, %v out and %v before", after, before)
		}
		return nil
	}
	for _, l := range ledgers {
		l.recordRequest(r.state)
		err = errors.Join(err, l.admit(r.state, l.window.Start))
	}
	return err
}

func (r *stacks) applied(e *entry) error {
	return errors.Join(r.units.applied(e), r.second.progress(r.state, &r.earlier))
}

func (r *stacks) sweepable() bool {
	return r.units.sweepable() || r.second.open && r.now >= r.second.window.End
}

func (r *stacks) check() error { return errors.Join(r.units.check(), r.second.check(r.charged)) }

func (r *stacks) show(img *fsm.Image) {
	r.earlier = r.second
	b := *r.second.show(r.state, img)
	b.Key, b.Taken, b.Holders = secondKey, r.charged, nil
	r.units.show(img)
	img.Budgets = append(img.Budgets, b)
}

func (r *stacks) take(img *fsm.Image) error {
	r.second.take(&img.Budgets[1])
	r.charged = img.Budgets[1].Taken
	return r.units.take(img)
}

func (r *stacks) normalise() {
	r.units.normalise()
	r.second.normalise(r.state)
}

func (r *stacks) describe(b *strings.Builder) {
	r.units.describe(b)
	b.WriteString(" second:")
	r.second.describe(r.state, b)
}

// ChargeEach: a part that has enough is charged, whatever the others say.
const ChargeEach Rule = "stack-charges-each"

func stackingRules() []Refutation {
	return []Refutation{refuted("stacks", ChargeEach, 2, "Stack: a denial is charged", func(w *World) { w.Clients = 1 })}
}
