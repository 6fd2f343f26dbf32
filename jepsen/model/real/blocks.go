package real

import (
	"cmp"
	"fmt"
	"strings"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/jepsen/model"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// Token blocks: edges that lease tokens of a budget, as credits are in leases, and debits that draw
// on the same budget at any time. With World.KeyChanges, an operator also changes the key. The account of
// the engine leases covers both kinds of admissions, and allows for the debit that crosses the budget.
var blockLeasing = engine{
	name: "blocks",
	kinds: []kind{
		{"return a token", "% returns 1"},
		{"lie about tokens", "the adversary answers % with lie #"},
		{"debit beside blocks", "debit by choice #"},
		changeKeyKind,
	},
	newState: func(s *state) engineState {
		return &blocks{leases: leases{plain: plain{s}, edges: make([]edge, s.w.Clients)}}
	},
	rules: blockRules,
}

const (
	debitBesideBlocks = lie + 1 + iota
	changeMeteredKey
)

type blocks struct {
	leases
	debt escrow.Credits // of the state machine's budget
}

func (r *blocks) policy(limit int, length clock.Millis) policy.Policy {
	p := window(limit, length)
	p.Overdraft = true
	return p
}

// changes: only the limit. With other windows, or made again, a budget starts over.
func (r *blocks) changes(c change) bool { return r.plain.changes(c) }

func (r *blocks) serialize(f *codec) {
	r.leases.serialize(f)
	num(f, &r.debt)
}

func (r *blocks) actions(dst []model.Action) []model.Action {
	dst = r.leases.actions(dst)
	if r.canFinishBatch() {
		for k := range r.w.Debits {
			dst = append(dst, choice{place: k}.of(debitBesideBlocks))
		}
	}
	return r.keyActions(dst, changeMeteredKey)
}

func (r *blocks) do(kind uint8, c choice) error {
	switch kind {
	case debitBesideBlocks:
		return r.debit(r.w.Debits[c.place])
	case changeMeteredKey:
		return r.change(r.keyOptions[c.place])
	}
	return r.leases.do(kind, c)
}

func (r *blocks) debit(tokens int) error {
	res, err := r.propose(fsm.NewDebit(policyName, budgetKey, int64(tokens)))
	if err == nil {
		err = res.Err
	}
	if err != nil {
		return fmt.Errorf("Debit: %w", err)
	}
	least, _ := r.allowance(r.state)
	switch d, blocked := res.Decisions[0], r.operator.asked.blocked; {
	case blocked != (d.Reason == strategy.ReasonBlocked), d.Reason == strategy.ReasonLimit && r.admitted < least:
		return fmt.Errorf("Blocks: a debit is decided %+v with %d of %d used, and the key is blocked: %t", d, r.admitted, least, blocked)
	case !d.Allowed:
		return nil
	}
	if r.w.Rule == ForgetDebt {
		r.debt = 0
	}
	r.recordRequest(r.state)
	r.overshoot = max(r.overshoot, escrow.Credits(tokens-1))
	r.admitted += escrow.Credits(tokens - 1) // admit counts the last token.
	return r.admit(r.state, r.window.Start)
}

// change makes a change of the key, and checks that no more tokens are given back than were used.
func (r *blocks) change(a keyAction) error {
	res, err := r.changeKey(a)
	switch err := cmp.Or(err, res.Err); {
	case err != nil:
		return fmt.Errorf("%s: %w", a.verb, err)
	case a.verb == topUp:
		r.toppedUp += a.amount
	case res.Adjusted != nil:
		r.forgivenAtLeast += res.Adjusted.Amount
		r.forgivenAtMost = r.forgivenAtLeast
	}
	if r.forgivenAtMost > r.admitted {
		return fmt.Errorf("Blocks: %d are forgiven, and %d were used", r.forgivenAtMost, r.admitted)
	}
	return nil
}

func (r *blocks) show(img *fsm.Image) {
	r.leases.show(img)
	img.Budgets[0].Debt = r.debt
}

func (r *blocks) take(img *fsm.Image) error {
	// A recall only withholds grants, so forgetting it omits no run that could exceed the budget. It would
	// multiply the states by four.
	b := &img.Budgets[0]
	r.debt, b.Recall = b.Debt, escrow.Recall{}
	for i := range b.Holders {
		b.Holders[i].Status = escrow.Responsive
	}
	return r.leases.take(img)
}

func (r *blocks) describe(b *strings.Builder) {
	r.leases.describe(b)
	if r.debt > 0 {
		fmt.Fprintf(b, " debt=%d", r.debt)
	}
}

// ForgetDebt forgets by how much a debit has crossed the budget, so that returned tokens are spent again
// instead of paying that debt.
const ForgetDebt Rule = "debt-forgotten"

func blockRules() []Refutation {
	return []Refutation{
		refuted("blocks", ForgetDebt, 8, "G1: 4 admitted", func(w *World) {
			w.Clients, w.Windows, w.Limit, w.Returns, w.Wants, w.Debits = 1, 0, 2, 1, []int{0, 1}, []int{2}
		}),
	}
}
