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
	"github.com/tkcoord/tkcoord/strategy"
)

// Token blocks: edges that lease tokens of a budget, as credits are in leases, and debits that draw
// on the same budget at any time. With World.KeyChanges, an operator also changes the key.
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
	exists bool // the meter
	meter  escrow.Meter

	// The world's own account of the window until end.
	used, largest int // by edges and debits, and by one debit
	most          int // highest allowance under which something was asked for
	end           clock.Millis
	// adjusted has the operator's top-ups, and what the responses to resets and refunds have promised.
	adjusted escrow.Adjustments

	before clock.Millis // the end of the meter's window before the newest entry. No part of the state
}

func (r *blocks) policy(limit int, length clock.Millis) policy.Policy {
	p := window(limit, length)
	p.Kind, p.Meter = policy.Meter, policy.TokenBudget
	return p
}

// changes: only the limit. With other windows, or made again, a budget starts over.
func (r *blocks) changes(c change) bool { return r.plain.changes(c) }

func (r *blocks) serialize(f *codec) {
	r.leases.serialize(f)
	f.bits(&r.exists)
	f.instant(&r.meter.End)
	nums(f, &r.meter.Served, &r.meter.Leased)
	nums(f, &r.used, &r.largest, &r.most)
	f.instant(&r.end)
	if f.w.KeyChanges > 0 {
		nums(f, &r.meter.ToppedUp, &r.meter.Forgiven, &r.adjusted.ToppedUp, &r.adjusted.Forgiven)
	}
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
	case spend:
		if err := r.leases.do(kind, c); err != nil {
			return err
		}
		return r.account(1)
	}
	return r.leases.do(kind, c)
}

func (r *blocks) debit(tokens int) error {
	res, err := r.propose(&fsm.Debit{Policy: policyName, Key: budgetKey, Tokens: int64(tokens)})
	if err == nil {
		err = res.Err
	}
	if err != nil {
		return fmt.Errorf("Debit: %w", err)
	}
	switch d, blocked := res.Decisions[0], r.operator.asked.blocked; {
	case blocked != (d.Reason == strategy.ReasonBlocked),
		d.Reason == strategy.ReasonLimit && r.w.KeyChanges > 0 && r.used < r.adjustedBudget():
		return fmt.Errorf("Blocks: a debit is decided %+v with %d of %d used, and the key is blocked: %t",
			d, r.used, r.adjustedBudget(), blocked)
	case !d.Allowed:
		return nil
	}
	r.largest = max(r.largest, tokens)
	return r.account(tokens)
}

// change makes a change of the key, and checks that no more tokens are given back than were used.
func (r *blocks) change(a keyAction) error {
	res, err := r.changeKey(a)
	switch err := cmp.Or(err, res.Err); {
	case err != nil:
		return fmt.Errorf("%s: %w", a.verb, err)
	case a.verb == topUp:
		r.adjusted.ToppedUp += a.amount
	case res.Adjusted != nil:
		r.adjusted.Forgiven += res.Adjusted.Amount
	}
	if int(r.adjusted.Forgiven) > r.used {
		return fmt.Errorf("Blocks: %d are forgiven, and %d were used", r.adjusted.Forgiven, r.used)
	}
	r.shareAdjustments()
	return nil
}

// adjustedBudget returns the key's budget plus its adjustments, by the world's account.
func (r *blocks) adjustedBudget() int {
	return int(r.keyLimit() + r.adjusted.ToppedUp + r.adjusted.Forgiven)
}

// shareAdjustments copies the adjustments to the account of the ledger, which may open later than
// the meter.
func (r *blocks) shareAdjustments() {
	r.toppedUp, r.forgivenAtMost = r.adjusted.ToppedUp, r.adjusted.Forgiven
}

// begun opens the account of a new window if the previous one has ended, and records the allowance
// in force.
func (r *blocks) begun() {
	if r.now >= r.end {
		r.used, r.largest, r.most, r.end, r.adjusted = 0, 1, 0, r.meter.End, escrow.Adjustments{}
	}
	r.most = max(r.most, r.adjustedBudget())
}

// account counts tokens that were used. It reports if the window is overshot by as much as its largest
// debit, or has ended.
func (r *blocks) account(tokens int) error {
	if r.now >= r.end {
		return fmt.Errorf("Blocks: used at %d, when their window had ended", r.rel(r.now))
	}
	r.used += tokens
	if r.used > r.most+r.largest-1 {
		return fmt.Errorf("Blocks: %d used before %d with budget %d and debits of up to %d", r.used, r.rel(r.end), r.most, r.largest)
	}
	return nil
}

// applied keeps the account. It follows a window that a step has stretched, since tokens of it were leased.
func (r *blocks) applied(e *entry) error {
	switch {
	case r.w.Rule == BlockUncounted:
		r.meter.Served, r.meter.Leased = r.meter.Served-r.meter.Leased, 0
	case r.w.Rule == BlockNoStretch && e.what == aStep && r.exists:
		r.meter.End = r.before
	}
	if r.end != 0 && r.end == r.before && r.exists && e.what == aStep {
		r.end = r.meter.End
	}
	if r.exists && r.now < r.meter.End {
		r.begun()
	}
	defer r.shareAdjustments()
	return r.leases.applied(e)
}

// check: what edges leased is counted for as long as they may use it.
func (r *blocks) check() error {
	if r.w.Rule == Intact && r.open && !r.called && r.now < r.window.End && r.outstanding() > 0 &&
		(!r.exists || r.meter.End < r.window.End || r.meter.Leased < r.outstanding() || r.meter.Served < r.meter.Leased) {
		return fmt.Errorf("Blocks: %d are leased in %s, the meter has %d of %d before %d",
			r.outstanding(), r.span(r.window), r.meter.Leased, r.meter.Served, r.rel(r.meter.End))
	}
	return r.leases.check()
}

func (r *blocks) sweepable() bool { return r.exists && r.now >= r.meter.End || r.leases.sweepable() }

func (r *blocks) counts() counts {
	n := r.leases.counts()
	n.admitted, n.out = r.used, int(r.meter.Served)
	return n
}

func (r *blocks) show(img *fsm.Image) {
	r.leases.show(img)
	r.before = r.meter.End
	img.Policies[0].StatesID = partID
	img.Meters = sized(img.Meters, 1)
	img.Meters[0] = fsm.MeterImage{StatesID: partID, Key: budgetKey, Exists: r.exists, Meter: r.meter}
}

func (r *blocks) take(img *fsm.Image) error {
	r.exists, r.meter = img.Meters[0].Exists, img.Meters[0].Meter
	// A recall only withholds grants, so forgetting it omits no run that could exceed the budget. It would
	// multiply the states by four.
	b := &img.Budgets[0]
	b.Recall = escrow.Recall{}
	for i := range b.Holders {
		b.Holders[i].Status = escrow.Responsive
	}
	return r.leases.take(img)
}

// normalise: the account of a window that is over cannot be added to.
func (r *blocks) normalise() {
	r.leases.normalise()
	if r.now >= r.end {
		r.used, r.largest, r.most, r.end, r.adjusted = 0, 0, 0, 0, escrow.Adjustments{}
	}
}

func (r *blocks) describe(b *strings.Builder) {
	r.leases.describe(b)
	if r.exists {
		fmt.Fprintf(b, " served %d, leased %d, before %d", r.meter.Served, r.meter.Leased, r.rel(r.meter.End))
	}
	if r.used > 0 {
		fmt.Fprintf(b, " used=%d", r.used)
	}
}

const (
	// BlockUncounted: what edges lease is not counted before they report it as used.
	BlockUncounted Rule = "block-uncounted"
	// BlockNoStretch: a step of the clock ends the window of a budget although edges may still use tokens.
	BlockNoStretch Rule = "block-no-stretch"
)

func blockRules() []Refutation {
	return []Refutation{
		refuted("blocks", BlockUncounted, 5, "Blocks: 2 used", func(w *World) { w.Clients = 1 }),
		refuted("blocks", BlockNoStretch, 5, "Blocks: used at 3000, when their window had ended", func(w *World) {
			w.Clients, w.Steps, w.Jumps = 1, 1, []int{3000}
		}),
	}
}
