package fsm

import (
	"slices"
	"testing"

	"pgregory.net/rapid"

	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/internal/testing/property"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

const tokenPolicies = `
  own:
    limit: 10
    period: 1h
    overdraft: true
    plans: {pro: {limit: 100}}
    patterns: {"trial:*": {limit: 2}}
  a: {limit: 10, period: 1h, overdraft: true, counter: b}
  b: {limit: 10, period: 1h, overdraft: true, counter: b}
  calls: {strategy: fixedWindow, limit: 2, period: 1h}
  few: {limit: 10, period: 1h, overdraft: true, maxKeys: 1}
  closed: {limit: 10, period: 1h, overdraft: true, maxKeys: 1, onMaxKeys: deny}`

func newTokenJournal(t *testing.T) *journal {
	j := newJournal(t, DefaultSettings(), policiesOfFile(t, tokenPolicies)...)
	j.now = 1000
	return j
}

// drainTokens debits single tokens until one is denied, and returns how many were allowed.
func (j *journal) drainTokens(policy, key string) (n int) {
	for n < 1000 && j.must(NewDebit(policy, key, 1)).Decisions[0].Allowed {
		n++
	}
	return n
}

func (j *journal) setSize(policy, key string, size policy.Size) Outcome {
	return j.apply(&SetKeys{Policy: policy, Changes: []KeyChange{{Key: key, Fields: FieldLimit, Record: KeyRecord{Size: size}}}})
}

func TestTokenBudgetOfOneKey(t *testing.T) {
	for _, name := range []string{"own", "a"} {
		j := newTokenJournal(t)
		raised := KeyRecord{Size: policy.Size{Limit: 15}}
		for i, step := range []struct {
			change Command
			want   int
		}{
			{Sweep{}, 10},
			{&SetKeys{Policy: name, Changes: []KeyChange{{Key: "k", Fields: FieldLimit, Record: raised}}}, 5},
			{&AdjustKey{Policy: name, Key: "k", Kind: TopUp, Amount: 3}, 3},
			{&AdjustKey{Policy: name, Key: "k", Kind: Refund, Amount: 4}, 4},
			{&AdjustKey{Policy: name, Key: "k", Kind: Refund, Amount: 1000}, 18},
			{&AdjustKey{Policy: name, Key: "k", Kind: Reset}, 18},
		} {
			j.must(step.change)
			j.reload()
			s, err := j.m.Keys().Describe(name, "k", policy.Requested{}, 0)
			got := j.drainTokens(name, "k")
			if got != step.want || err != nil || s.Remaining != escrow.Credits(got) || !s.Decision.Allowed {
				t.Errorf("%s, step %d: %d debits after %+v, %v; want %d", name, i, got, s, err, step.want)
			}
		}
		page, _, err := j.m.Freeze().ListKeys(KeyQuery{Policy: name, Selection: KeysNearestLimit, MaxKeys: 5})
		if err != nil || len(page) != 1 || page[0].Used != 18 || page[0].Limit != 15 {
			t.Errorf("%s lists %+v, %v", name, page, err)
		}
		j.now += 3_600_000
		if got := j.drainTokens(name, "k"); got != 15 {
			t.Errorf("%s: %d debits in the next window, want 15", name, got)
		}
		j.setSize(name, "k", policy.Size{Unlimited: true})
		for range 3 {
			if d := j.must(NewDebit(name, "k", strategy.MaxCost)).Decisions[0]; !d.Allowed {
				t.Errorf("%s denies an unlimited key: %+v", name, d)
			}
		}
	}
}

func TestTokenPlansAndPatterns(t *testing.T) {
	j := newTokenJournal(t)
	if got := j.drainTokens("own", "trial:ann"); got != 2 {
		t.Errorf("%d debits under the pattern, want 2", got)
	}
	pro := []Part{{Policy: "own", Key: "trial:ann", Cost: 8, Requested: policy.Requested{Plan: "pro"}}}
	for i, c := range []Command{&Charge{Parts: pro}, incurred(pro)} {
		if d := j.must(c).Decisions[0]; !d.Allowed || d.Limit != 100 || d.Remaining != int64(90-8*i) {
			t.Errorf("%T under the plan: %+v", c, d)
		}
	}
	debit := NewDebit("own", "trial:ann", 2)
	debit.Parts[0].Requested = pro[0].Requested
	if d := j.must(debit).Decisions[0]; d.Remaining != 80 {
		t.Errorf("a debit under the plan: %+v", d)
	}
	j.setSize("own", "k", policy.Size{Limit: 30})
	j.must(&AdjustKey{Policy: "own", Key: "k", Kind: TopUp, Amount: 5})
	lease := j.leaseFor("e", "own", 0, 0, 0, 50)
	if lease.Granted != 35 || lease.Limit != 30 {
		t.Errorf("the lease of a key with a record: %+v", lease)
	}
	if out := j.setSize("own", "k", policy.Size{Limit: 3}); len(out.Recalls) != 1 {
		t.Errorf("a lower limit recalls %+v", out.Recalls)
	}
}

// A reset under one policy of a pool recalls the leases of the others, so the key gets exactly its budget.
func TestTokenResetRecallsLeases(t *testing.T) {
	j := newTokenJournal(t)
	lease := j.leaseFor("e", "b", 0, 0, 0, 8)
	reset := &AdjustKey{Policy: "a", Key: "k", Kind: Reset}
	out := j.apply(reset)
	if out.Results[0].Wait == nil || len(out.Recalls) != 1 {
		t.Fatalf("the reset does not wait for a recall: %+v", out)
	}
	j.leaseFor("e", "b", lease.Window.Start, 5, 3, 0)
	out = j.apply(reset, reset)
	if first, second := out.Results[0].Adjusted, out.Results[1].Adjusted; first.Amount != 5 || second.Amount != 0 ||
		!slices.Contains(out.ChangedKeys, ChangedKey{"b", "k"}) {
		t.Errorf("the resets gave %+v and %+v, and changed %+v", first, second, out.ChangedKeys)
	}
	if got := j.drainTokens("b", "k"); got != 10 {
		t.Errorf("%d debits after the reset, want 10", got)
	}
}

// Whatever is leased when a key is adjusted, it gets its budget plus what the adjustments report, and no
// more is forgiven than was spent.
func TestTokenAdjustmentsCreateNothing(outer *testing.T) {
	property.Check(outer, func(t *rapid.T) {
		j := newTokenJournal(outer)
		name := rapid.SampledFrom([]string{"own", "a"}).Draw(t, "policy")
		var h escrow.Holding
		var debited, toppedUp, forgiven escrow.Credits
		exchange := func(want escrow.Credits) {
			resp := j.leaseFor("e", map[string]string{"own": "own", "a": "b"}[name], h.Window.Start, h.Used, h.Returned, want)
			h.Window, h.Granted = resp.Window, resp.Granted
		}
		amount := rapid.Int64Range(1, 6)
		for range 15 {
			switch kind := AdjustKind(rapid.IntRange(0, 5).Draw(t, "step")); kind {
			case TopUp:
				toppedUp += j.must(&AdjustKey{Policy: name, Key: "k", Kind: kind, Amount: amount.Draw(t, "amount")}).Adjusted.Amount
			case Reset:
				forgiven += j.must(&AdjustKey{Policy: name, Key: "k", Kind: kind, NoWait: true}).Adjusted.Amount
			case Refund:
				c := &AdjustKey{Policy: name, Key: "k", Kind: kind, Amount: amount.Draw(t, "amount"), NoWait: true}
				forgiven += j.must(c).Adjusted.Amount
			case 0:
				if j.must(NewDebit(name, "k", 1)).Decisions[0].Allowed {
					debited++
				}
			default:
				h.Used += escrow.Credits(rapid.Int64Range(0, int64(h.Unspent())).Draw(t, "used"))
				h.Returned += escrow.Credits(rapid.Int64Range(0, int64(h.Unspent())).Draw(t, "returned"))
				exchange(h.Granted + escrow.Credits(amount.Draw(t, "want")))
			}
			if forgiven > debited+h.Used {
				t.Fatalf("%d are forgiven of %d", forgiven, debited+h.Used)
			}
		}
		h.Returned += h.Unspent()
		exchange(0)
		if all := debited + h.Used + escrow.Credits(j.drainTokens(name, "k")); all != 10+toppedUp+forgiven {
			t.Fatalf("%d tokens with %d topped up and %d forgiven", all, toppedUp, forgiven)
		}
	})
}

func TestTokenBudgetInAStack(t *testing.T) {
	j := newTokenJournal(t)
	stack := func(user, name string, tokens int64) Result {
		return j.must(&Charge{Parts: []Part{{Policy: "calls", Key: user, Cost: 1}, {Policy: name, Key: "k", Cost: tokens}}})
	}
	remaining := func(name, key string) int64 {
		d, err := j.m.Peek(name, key, policy.Requested{}, 0)
		if err != nil || d.Allowed != (d.Remaining > 0) {
			t.Errorf("Peek(%s) = %+v, %v", name, d, err)
		}
		return d.Remaining
	}
	for i, step := range []struct {
		user                string
		tokens, calls, left int64
	}{
		{"ann", 3, 1, 7}, {"ann", 3, 0, 4},
		{"ann", 3, 0, 4}, // The calls deny.
		{"bob", 9, 1, 0}, // The part crosses the budget.
		{"bob", 1, 1, 0}, // The budget denies.
	} {
		stack(step.user, "own", step.tokens)
		if calls, left := remaining("calls", step.user), remaining("own", "k"); calls != step.calls || left != step.left {
			t.Errorf("step %d: %d calls and %d tokens are left, want %+v", i, calls, left, step)
		}
	}

	lease := j.leaseFor("e", "b", 0, 0, 0, 10)
	if res := stack("ann", "a", 1); res.Wait != nil || !res.Decisions[1].Allowed {
		t.Errorf("a stack that the calls deny anyway: %+v", res)
	}
	if res := stack("eve", "a", 1); res.Wait == nil || remaining("calls", "eve") != 2 || remaining("a", "k") != 10 {
		t.Errorf("a stack that needs leased tokens: %+v", res)
	}
	j.leaseFor("e", "b", lease.Window.Start, 3, 7, 0)
	if f, err := j.m.Forecast("a", "k", 3, policy.Requested{}, 0); err != nil || f.SpendableNow != 3 {
		t.Errorf("Forecast = %+v, %v, want 3 debits of 3 from 7 tokens", f, err)
	}
	if res := stack("eve", "a", 1); !res.Decisions[1].Allowed || res.Decisions[1].Remaining != 6 {
		t.Errorf("after the recall: %+v", res)
	}
	if res := j.must(NewCheck("own", 11, "other")); !res.Decisions[0].Allowed || remaining("own", "other") != 0 {
		t.Errorf("a check that crosses the limit alone: %+v", res)
	}
}

func TestTokenPartsThatOverflow(t *testing.T) {
	j := newTokenJournal(t)
	stack := func(name string) strategy.Decision {
		return j.must(&Charge{Parts: []Part{{Policy: name, Key: "k", Cost: 1}, {Policy: name, Key: "l", Cost: 6}}}).Decisions[1]
	}
	for i, allowed := range []bool{true, true, false} {
		if d := stack("few"); d.Allowed != allowed || !d.Overflow {
			t.Errorf("stack %d in the sketch: %+v", i, d)
		}
	}
	if d := stack("closed"); d.Reason != strategy.ReasonTooManyKeys || j.drainTokens("closed", "k") != 10 {
		t.Errorf("under onMaxKeys: deny: %+v", d)
	}
}
