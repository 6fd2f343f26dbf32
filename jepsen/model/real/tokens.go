package real

import (
	"errors"
	"fmt"
	"strings"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/jepsen/model"
	"github.com/tkcoord/tkcoord/policy"
)

// Metering: debits of one token budget, of which one has an idempotency key. Nobody holds
// anything, so the clients do not matter: anything may be debited at any time.
var metering = engine{
	name:     "tokens",
	kinds:    []kind{{"debit", "debit by choice #"}, {"debit under a key", "debit under a key"}},
	newState: func(s *state) engineState { return &tokens{plain: plain{s}} },
	rules:    meteringRules,
}

const (
	debit = firstOwn + iota
	retryDebit
)

// A debitCount is the state machine's budget of the one key, under a token budget that nobody leases. It is
// zero if the key has no budget.
type debitCount struct {
	exists                      bool
	window                      escrow.Window
	maxLeaseTTL                 clock.Millis // 0 if the window is revoked
	capacity, peak, taken, debt escrow.Credits
}

// newDebitCount returns the count in the image of a budget.
func newDebitCount(b *fsm.BudgetImage) debitCount {
	return debitCount{b.Exists, b.Window, b.MaxLeaseTTL, b.Capacity, b.Peak, b.Taken, b.Debt}
}

// image returns the count as a budget of the policy with the given ID.
func (c *debitCount) image(id uint32) fsm.BudgetImage {
	return fsm.BudgetImage{Exists: c.exists, PolicyID: id, BudgetState: fsm.BudgetState{
		Key: budgetKey, Window: c.window, MaxLeaseTTL: c.maxLeaseTTL, Capacity: c.capacity, Peak: c.peak, Taken: c.taken, Debt: c.debt,
	}}
}

func (c *debitCount) serialize(f *codec) {
	f.bits(&c.exists)
	f.instant(&c.window.Start)
	f.instant(&c.window.End)
	num(f, &c.maxLeaseTTL)
	nums(f, &c.capacity, &c.peak, &c.taken, &c.debt)
}

// served returns the number of tokens that the state machine counts.
func (c *debitCount) served() int { return int(c.taken + c.debt) }

// hasEnded reports whether there is a budget whose window has ended at now.
func (c *debitCount) hasEnded(now clock.Millis) bool { return c.exists && now >= c.window.End }

func (c *debitCount) describe(s *state, b *strings.Builder) {
	if c.exists {
		fmt.Fprintf(b, " served %d in %s", c.served(), s.span(c.window))
	}
}

type tokens struct {
	plain
	count debitCount

	// What became of the one debit that has a key. Somebody sends it again whenever it
	// pleases them. No run is as long as the response is remembered.
	remembered bool // by the state machine
	counted    bool // by the account

	// The world's own account of the window until end.
	served, largest int // in all, and by one debit
	most            int // highest limit under which something was asked for
	end             clock.Millis

	responseMessage fsm.ReplyImage // what is remembered, once it is. No part of the state
}

var debitID = fsm.IdempotencyKey{1}

func (r *tokens) begin() {}

func (r *tokens) policy(limit int, length clock.Millis) policy.Policy {
	p := window(limit, length)
	p.Overdraft = true
	return p
}

func (r *tokens) serialize(f *codec) {
	f.bits(&r.remembered, &r.counted)
	r.count.serialize(f)
	nums(f, &r.served, &r.largest, &r.most)
	f.instant(&r.end)
}

func (r *tokens) serializeStored(*codec, int)          {}
func (r *tokens) serializeClient(*codec, int)          {}
func (r *tokens) describeClient(*strings.Builder, int) {}

func (r *tokens) actions(dst []model.Action) []model.Action {
	if !r.canFinishBatch() {
		return dst
	}
	for k := range r.w.Debits {
		dst = append(dst, choice{place: k}.of(debit))
	}
	return append(dst, by(retryDebit, 0))
}

func (r *tokens) do(kind uint8, c choice) error {
	tokens := r.w.Debits[c.place]
	cmd := fsm.NewDebit(policyName, budgetKey, int64(tokens))
	if kind == retryDebit {
		return r.retryDebit(&fsm.Idempotent{Key: debitID, Command: cmd}, tokens)
	}
	res, err := r.debit(cmd)
	if err == nil && res.Decisions[0].Allowed {
		err = r.account(tokens)
	}
	return err
}

func (r *tokens) debit(cmd fsm.Command) (fsm.Result, error) {
	res, err := r.propose(cmd)
	if err == nil {
		err = res.Err
	}
	if err != nil {
		return res, fmt.Errorf("Debit: %w", err)
	}
	if r.w.Rule == CutDebit {
		r.count.debt = 0
	}
	return res, nil
}

var errForgotten = errors.New("Once: an answer is forgotten before its time")

// retryDebit has somebody send the debit that has a key, for the first time or again.
func (r *tokens) retryDebit(cmd fsm.Command, tokens int) error {
	before := r.count
	res, err := r.debit(cmd)
	switch {
	case err != nil:
		return err
	case res.First == nil && r.counted:
		return fmt.Errorf("Once: the same debit is counted again, %d served", r.count.served())
	case res.First != nil && r.count != before:
		return fmt.Errorf("Once: a repeat changed the count from %+v to %+v", before, r.count)
	case res.First == nil && !res.Decisions[0].Allowed && r.remembered:
		return errors.New("Once: a denial is remembered")
	case res.First == nil && !res.Decisions[0].Allowed:
		return nil
	case !r.remembered:
		return errForgotten
	case res.First != nil:
		return nil
	}
	r.counted = true
	return r.account(tokens)
}

// account counts a debit that was allowed, and reports if the window is overshot by
// as much as its largest debit.
func (r *tokens) account(tokens int) error {
	if r.now >= r.end {
		r.end = r.now - r.now%r.w.Length + r.w.Length
		r.served, r.most, r.largest = 0, 0, 0
	}
	r.most = max(r.most, r.state.policy.limit)
	r.served += tokens
	r.largest = max(r.largest, tokens)
	if r.served > r.most+r.largest-1 {
		return fmt.Errorf("Debits: %d served before %d with budget %d and debits of up to %d", r.served, r.rel(r.end), r.most, r.largest)
	}
	return r.check()
}

func (r *tokens) applied(e *entry) error {
	if e.what == aChange && r.w.Rule == RestartDebits {
		r.count = debitCount{}
	}
	return r.check()
}

// check reports debits that were acknowledged and are forgotten.
func (r *tokens) check() error {
	if r.w.Rule != Intact || r.now >= r.end {
		return nil
	}
	if r.count.window.End != r.end || r.count.served() < r.served {
		return fmt.Errorf("Debits: %d were acknowledged before %d, the budget has %d before %d",
			r.served, r.rel(r.end), r.count.served(), r.rel(r.count.window.End))
	}
	return nil
}

func (r *tokens) restored() {
	switch r.w.Rule {
	case ForgetDebits:
		r.count = debitCount{}
	case ForgetReplies:
		r.remembered = false
	}
}

func (r *tokens) sweepable() bool { return r.count.hasEnded(r.now) }

func (r *tokens) counts() counts { return counts{admitted: r.served, out: r.count.served()} }

func (r *tokens) show(img *fsm.Image) {
	img.Budgets = append(img.Budgets[:0], r.count.image(policyID))
	img.Replies = sized(img.Replies, 1)
	img.Replies[0] = fsm.ReplyImage{ID: debitID}
	if r.remembered {
		if !r.responseMessage.Exists {
			r.responseMessage = r.w.firstReply()
		}
		img.Replies[0] = r.responseMessage
		img.Replies[0].End = r.now + fsm.IdempotencyTTL
		img.Index = 1
	}
}

// firstReply returns the reply that the state machine stores for the debit with an idempotency key,
// if that is the first debit. The content of the reply does not affect later states, so all states
// use this one.
func (w *World) firstReply() fsm.ReplyImage {
	s := w.begin("tokens", func(int) bool { return false })
	if err := s.room.do(retryDebit, choice{}); err != nil {
		panic(err) // NB: no world can do without
	}
	return s.driver().img.Replies[0]
}

func (r *tokens) take(img *fsm.Image) error {
	r.count = newDebitCount(&img.Budgets[0])
	r.remembered = img.Replies[0].Exists
	return nil
}

// normalise: the account of a window that is over cannot be added to.
func (r *tokens) normalise() {
	if r.now >= r.end {
		r.served, r.most, r.largest, r.end = 0, 0, 0, 0
	}
}

func (r *tokens) describe(b *strings.Builder) {
	r.count.describe(r.state, b)
	if r.served > 0 {
		fmt.Fprintf(b, " acknowledged=%d", r.served)
	}
}

// Rules of debits.
const (
	// ForgetDebits omits the counts of token budgets from snapshots.
	ForgetDebits Rule = "debit-forgotten"
	// ForgetReplies omits the stored replies of calls with an idempotency key from snapshots.
	ForgetReplies Rule = "idempotency-forgotten"
	// CutDebit counts a debit that exceeds the budget only up to the budget.
	CutDebit Rule = "debit-cut"
	// RestartDebits makes a change of the budget begin a new window.
	RestartDebits Rule = "debit-change-restarts"
)

func meteringRules() []Refutation {
	return []Refutation{
		refuted("tokens", ForgetDebits, 3, "Debits: 2 served", func(w *World) { w.Restores = 1 }),
		refuted("tokens", ForgetReplies, 3, "Once: the same debit", func(w *World) { w.Restores = 1 }),
		refuted("tokens", CutDebit, 3, "Debits: 4 served", func(w *World) { w.Changes, w.Limits, w.Debits = 1, []int{2}, []int{2} }),
		refuted("tokens", RestartDebits, 4, "Debits: 3 served", func(w *World) { w.Changes, w.Limits = 1, []int{2} }),
	}
}
