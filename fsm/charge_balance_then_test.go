package fsm

import (
	"slices"
	"strings"
	"testing"

	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// allowance is the definition of the policy p in the tests of then.
const allowance = "limit: 100, period: month, then: credits"

// newThenJournal returns a journal with the policy p, a second allowance q, and the balances credits and other. The key k has bought
// the given number of credits.
func newThenJournal(t testing.TB, definition string, bought int64) changeJournal {
	j := newChangeJournal(t, perMonth)
	j.put("credits: {"+prepaid+"}", "other: {"+prepaid+"}", "q: {"+allowance+"}", "p: {"+definition+"}")
	j.now += oneHour
	if bought > 0 {
		j.must(&AdjustKey{Policy: "credits", Key: "k", Kind: TopUp, Amount: bought})
	}
	return j
}

// put applies policies, each of which is a line of a policy file.
func (j changeJournal) put(lines ...string) {
	j.t.Helper()
	j.must(Policies{Put: policiesOfFile(j.t, "  "+strings.Join(lines, "\n  "))})
}

func (j changeJournal) statusOf(name string) KeyStatus {
	j.t.Helper()
	s, err := j.m.Keys().Describe(name, "k", policy.Requested{}, j.now)
	if err != nil {
		j.t.Fatal(err)
	}
	return s
}

// wantSplit checks what the limit of p and the balance have paid for the key k, and what the balance has left.
func (j changeJournal) wantSplit(used, drawn, balance escrow.Credits) {
	j.t.Helper()
	s, credits := j.statusOf("p"), j.statusOf("credits")
	if left := credits.ToppedUp - credits.Used - credits.Reserved; s.Used != used || s.Drawn != drawn || left != balance {
		j.t.Errorf("%d used, %d drawn and a balance of %d; want %d, %d and %d", s.Used, s.Drawn, left, used, drawn, balance)
	}
}

// charge decides parts for the key k together, under the policy p unless they name another, and returns the decision for all.
func (j changeJournal) charge(parts ...Part) strategy.StackDecision {
	j.t.Helper()
	c := &Charge{Parts: slices.Clone(parts)}
	for i := range c.Parts {
		c.Parts[i].Key = "k"
		if c.Parts[i].Policy == "" {
			c.Parts[i].Policy = "p"
		}
	}
	return c.Join(j.must(c).Decisions)
}

func (j changeJournal) wantReason(want strategy.Reason, parts ...Part) strategy.Decision {
	j.t.Helper()
	d := j.charge(parts...).Decision()
	if d.Reason != want {
		j.t.Errorf("%+v: got %+v, want the reason %v", parts, d, want)
	}
	return d
}

func (j changeJournal) setLimit(size policy.Size) {
	j.t.Helper()
	j.must(&SetKeys{Policy: "p", Changes: []KeyChange{{Key: "k", Fields: FieldLimit, Record: KeyRecord{Size: size}}}})
}

func (j changeJournal) block(name string, r KeyRecord) {
	j.t.Helper()
	j.must(&SetKeys{Policy: name, Changes: []KeyChange{{Key: "k", Fields: FieldBlock, Record: r}}})
}

func (j changeJournal) recover() {
	j.t.Helper()
	j.now++
	j.must(Recover{Generation: j.m.NextGeneration(j.now), To: j.now})
	j.now++
}

func TestOnlyAUsedUpLimitDraws(t *testing.T) {
	const inShadow, withWindow = allowance + ", shadow: true", allowance + ", windows: {day: {limit: 120, period: day}}"
	blockIn := func(name string) func(changeJournal) {
		return func(j changeJournal) { j.block(name, KeyRecord{BlockedUntil: Forever}) }
	}
	holdBalance := func(j changeJournal) { j.recover(); j.must(Reopen{Policies: []string{"p"}}) }
	removeLimit := func(j changeJournal) { j.setLimit(policy.Size{Unlimited: true}) }
	for name, tt := range map[string]struct {
		definition string
		prepare    func(changeJournal)
		part       Part
		reason     strategy.Reason
	}{
		"a hold":                 {allowance, changeJournal.recover, Part{Cost: 130}, strategy.ReasonRecovering},
		"a hold of the balance":  {allowance, holdBalance, Part{Cost: 130}, strategy.ReasonRecovering},
		"a block":                {allowance, blockIn("p"), Part{Cost: 130}, strategy.ReasonBlocked},
		"a block of the balance": {allowance, blockIn("credits"), Part{Cost: 130}, strategy.ReasonInsufficientBalance},
		"a lower limit":          {allowance, nil, Part{Cost: 30, Limit: 20}, strategy.ReasonTooLarge},
		"a shadow policy":        {inShadow, nil, Part{Cost: 130}, strategy.ReasonTooLarge},
		"a shadow part":          {allowance, nil, Part{Cost: 130, Shadow: true}, strategy.ReasonTooLarge},
		"a further window":       {withWindow, nil, Part{Cost: 130}, strategy.ReasonTooLarge},
		"an unlimited key":       {allowance, removeLimit, Part{Cost: strategy.MaxCost}, strategy.ReasonNone},
		"incurred in a hold":     {allowance, changeJournal.recover, Part{Cost: 100, Incurred: true}, strategy.ReasonRecovering},
		"incurred in shadow":     {inShadow, nil, Part{Cost: 130, Incurred: true}, strategy.ReasonLimit},
		"incurred, lower limit":  {allowance, nil, Part{Cost: 100, Limit: 20, Incurred: true}, strategy.ReasonLimit},
	} {
		t.Run(name, func(t *testing.T) {
			j := newThenJournal(t, tt.definition, 500)
			if tt.prepare != nil {
				tt.prepare(j)
			}
			if d := j.wantReason(tt.reason, tt.part); d.FromBalance != 0 || j.statusOf("credits").Used != 0 {
				t.Errorf("the balance has paid: %+v", d)
			}
		})
	}
}

func TestLackOfRoomDoesNotDraw(t *testing.T) {
	j := newThenJournal(t, allowance+", maxKeys: 1", 0)
	j.must(NewCheck("p", 1, "first"))
	j.must(&AdjustKey{Policy: "credits", Key: "k", Kind: TopUp, Amount: 500})
	j.wantReason(strategy.ReasonNone, Part{Cost: 60}) // A key that has bought credits always has room for its allowance.
	j.wantSplit(60, 0, 500)
}

func TestExcessInShadowModeDoesNotDraw(t *testing.T) {
	j := newThenJournal(t, allowance+", shadow: true", 500)
	settleOne(j.journal, reserveOne(j.journal, "p", "k", 50), 130)
	j.wantSplit(130, 0, 500)
}

func TestDenialOfAnAllowanceAndItsBalance(t *testing.T) {
	j := newThenJournal(t, allowance, 50)
	d := j.wantReason(strategy.ReasonNone, Part{Cost: 120})
	untilReset := d.ResetAt - int64(j.now)
	for cost, retry := range map[int64]int64{31: untilReset, 130: untilReset, 131: 0} {
		want := map[bool]strategy.Reason{true: strategy.ReasonLimit, false: strategy.ReasonInsufficientBalance}[retry != 0]
		if d := j.wantReason(want, Part{Cost: cost}); d.RetryAfter != retry || d.Remaining != 30 || d.Limit != 100 {
			t.Errorf("a cost of %d: got %+v, want 30 left and a retry after %d ms", cost, d, retry)
		}
	}
	j.block("p", KeyRecord{BlockedUntil: j.now + 2000})
	if d := j.wantReason(strategy.ReasonBlocked, Part{Cost: 30}); d.RetryAfter != 2000 {
		t.Errorf("got %+v, want a retry when the key is unblocked", d)
	}
	j.now += 2000
	j.block("credits", KeyRecord{BlockedUntil: j.now + 5000})
	if d := j.wantReason(strategy.ReasonLimit, Part{Cost: 30}); d.RetryAfter != 5000 || d.Remaining != 0 {
		t.Errorf("got %+v, want a retry when the balance is unblocked", d)
	}
}

// No denial that a settlement can reverse may be cached, whichever policy has made the reservation.
func TestDenialWhileCreditsAreReserved(t *testing.T) {
	for _, holder := range []string{"p", "q", "credits"} {
		j := newThenJournal(t, allowance, 200)
		j.charge(Part{Cost: 100}, Part{Policy: "q", Cost: 100})
		r := reserveOne(j.journal, holder, "k", 200)
		for _, name := range []string{"p", "credits"} {
			j.wantReason(strategy.ReasonReserved, Part{Policy: name, Cost: 200})
			j.wantReason(strategy.ReasonInsufficientBalance, Part{Policy: name, Cost: 201})
		}
		if s := j.statusOf("credits"); s.Used != 0 || s.Reserved != 200 {
			t.Errorf("%s: the balance has %d used and %d reserved units", holder, s.Used, s.Reserved)
		}
		j.wantAdjusted(&AdjustKey{Policy: "credits", Key: "k", Kind: Refund, Amount: 5}, Adjusted{})
		settleOne(j.journal, r, 0)
		j.wantSplit(100, 0, 200)
	}
}

func TestStackThatAlsoNamesTheBalance(t *testing.T) {
	allowed, direct, incurred := Part{Cost: 130}, Part{Policy: "credits", Cost: 20}, Part{Cost: 130, Incurred: true}
	for _, parts := range [][]Part{{allowed, direct}, {direct, allowed}, {direct, incurred}} {
		j := newThenJournal(t, allowance, 50)
		if v := j.charge(parts...); v.Decision().FromBalance != 30 || v.Parts[0].Remaining+v.Parts[1].Remaining != 0 {
			t.Errorf("%+v: got %+v, want 30 from the balance, and nothing left", parts, v)
		}
		j.wantSplit(100, 30, 0)

		j = newThenJournal(t, allowance, 49)
		if d := j.charge(parts...).Decision(); d.Allowed {
			t.Errorf("%+v: got %+v with a balance of 49", parts, d)
		}
	}
}

// A balanceOfKey names the balance of one key.
type balanceOfKey struct{ policy, key string }

// Each request is admitted if its balances have exactly the credits that it needs, and is denied if any of them has one credit less.
func TestPartsOfARequestAddUpForEachBalance(t *testing.T) {
	part := func(name, key string, cost int64) Part { return Part{Policy: name, Key: key, Cost: cost} }
	incurred := func(name string, cost int64) Part { return Part{Policy: name, Key: "k", Cost: cost, Incurred: true} }
	crossing := func(name string, cost int64) Part { return Part{Policy: name, Key: "k", Cost: cost, Crossing: true} }
	type amounts = map[balanceOfKey]int64
	ofK, ofL, otherOfK := balanceOfKey{"credits", "k"}, balanceOfKey{"credits", "l"}, balanceOfKey{"other", "k"}
	draw := part("p", "k", 130)
	for name, tt := range map[string]struct {
		parts []Part
		needs amounts
		debt  escrow.Credits
	}{
		"two keys":                    {parts: []Part{draw, part("p", "l", 120)}, needs: amounts{ofK: 30, ofL: 20}},
		"two keys of two allowances":  {parts: []Part{draw, part("q", "l", 120)}, needs: amounts{ofK: 30, ofL: 20}},
		"the balance of another key":  {parts: []Part{draw, part("credits", "l", 20)}, needs: amounts{ofK: 30, ofL: 20}},
		"two balances":                {parts: []Part{draw, part("o", "k", 120)}, needs: amounts{ofK: 30, otherOfK: 20}},
		"another balance of the key":  {parts: []Part{draw, part("other", "k", 20)}, needs: amounts{ofK: 30, otherOfK: 20}},
		"three allowances":            {parts: []Part{draw, part("q", "k", 120), part("r", "k", 110)}, needs: amounts{ofK: 60}},
		"two draws and the balance":   {parts: []Part{draw, part("q", "k", 120), part("credits", "k", 10)}, needs: amounts{ofK: 60}},
		"an incurred draw":            {parts: []Part{draw, incurred("q", 120)}, needs: amounts{ofK: 50}},
		"an incurred cost in a limit": {parts: []Part{draw, incurred("p", 80)}, needs: amounts{ofK: 110}},
		"two costs of the balance":    {parts: []Part{draw, incurred("credits", 20), part("credits", "k", 10)}, needs: amounts{ofK: 60}},
		"a shadow part":               {[]Part{draw, {Policy: "credits", Key: "k", Cost: 20, Shadow: true}}, amounts{ofK: 30}, 0},
		"a crossing part":             {[]Part{draw, crossing("credits", 20)}, amounts{ofK: 31}, 19},
		"two crossing parts":          {[]Part{incurred("p", 105), crossing("p", 30), crossing("credits", 20)}, amounts{ofK: 6}, 49},
	} {
		t.Run(name, func(t *testing.T) {
			reversed := slices.Clone(tt.parts)
			slices.Reverse(reversed)
			for _, parts := range [][]Part{tt.parts, reversed} {
				// charge decides the request after each balance has got what it needs, except that short lacks one credit.
				charge := func(short balanceOfKey) (changeJournal, strategy.Decision) {
					j := newThenJournal(t, allowance, 0)
					j.put("r: {"+allowance+"}", "o: {limit: 100, period: month, then: other}")
					for b, n := range tt.needs {
						if b == short {
							n--
						}
						j.must(&AdjustKey{Policy: b.policy, Key: b.key, Kind: TopUp, Amount: n})
					}
					c := &Charge{Parts: parts}
					return j, c.Join(j.must(c).Decisions).Decision()
				}
				j, d := charge(balanceOfKey{})
				if !d.Allowed {
					t.Errorf("%+v: got %+v with enough credits", parts, d)
				}
				for b := range tt.needs {
					if left := j.m.fundsOf(j.m.lookUpPolicy([]byte(b.policy)), []byte(b.key), j.now).left; left != -tt.debt {
						t.Errorf("%+v: %v has %d credits left, want %d", parts, b, left, -tt.debt)
					}
					if _, d := charge(b); d.Allowed {
						t.Errorf("%+v: got %+v although %v lacks a credit", parts, d, b)
					}
				}
			}
		})
	}
}

// A part that the balance cannot cover leaves the credits to the next part, unless its cost was incurred.
func TestUncoveredPartTakesCreditsOnlyIfIncurred(t *testing.T) {
	for _, isIncurred := range []bool{false, true} {
		j := newThenJournal(t, allowance, 50)
		v := j.charge(Part{Cost: 151, Incurred: isIncurred}, Part{Policy: "q", Cost: 150})
		if v.Parts[0].Allowed || v.Parts[1].Allowed == isIncurred {
			t.Errorf("incurred: %v: got %+v", isIncurred, v.Parts)
		}
	}
}

func TestEachKeyIsToldWhatItsBalancePaid(t *testing.T) {
	j := newThenJournal(t, allowance, 50)
	j.must(&AdjustKey{Policy: "credits", Key: "l", Kind: TopUp, Amount: 70})
	d := j.must(&Charge{Parts: []Part{{Policy: "p", Key: "k", Cost: 130}, {Policy: "p", Key: "l", Cost: 110}}}).Decisions
	if d[0].FromBalance != 30 || d[0].Remaining != 20 || d[1].FromBalance != 10 || d[1].Remaining != 60 {
		t.Errorf("got %+v, want 30 and 10 from the balances, and 20 and 60 left", d)
	}
}

func TestQueuedRequestsDrawFirst(t *testing.T) {
	j := newThenJournal(t, allowance, 50)
	for _, queued := range []int64{60, 120} {
		for cost, want := range map[int64]bool{150 - queued: true, 151 - queued: false} {
			d, err := j.m.TestBehind(NewCheck("p", cost, "k"), []int64{queued}, j.now)
			if err != nil || d[0].Allowed != want {
				t.Errorf("a cost of %d behind %d: got %+v, %v; want allowed: %v", cost, queued, d, err, want)
			}
		}
	}
}

// A settlement can reverse a denial only if it frees enough credits for all parts of the request.
func TestReservedCreditsMustCoverAllParts(t *testing.T) {
	j := newThenJournal(t, allowance, 50)
	reserveOne(j.journal, "credits", "k", 20)
	j.wantReason(strategy.ReasonReserved, Part{Policy: "q", Cost: 130}, Part{Cost: 120})
	j.wantReason(strategy.ReasonInsufficientBalance, Part{Policy: "q", Cost: 130}, Part{Cost: 121})
}

func TestMergedPartsShareWhatTheBalancePaid(t *testing.T) {
	j := newThenJournal(t, allowance+", windows: {day: {limit: 150, period: day}}", 500)
	v := j.charge(Part{Cost: 70}, Part{Cost: 50}, Part{Cost: 20})
	if got := []int64{v.Parts[0].FromBalance, v.Parts[1].FromBalance, v.Parts[2].FromBalance}; !slices.Equal(got, []int64{0, 20, 20}) {
		t.Errorf("the balance has paid %v", got)
	}
	if d := j.wantReason(strategy.ReasonLimit, Part{Cost: 11}); d.Window != "day" {
		t.Errorf("got %+v, want a denial by the window, which has counted the whole cost", d)
	}
	j.wantAdjusted(refundOf("", 50, 0), Adjusted{Amount: 50, ToBalance: 40})
	j.wantReason(strategy.ReasonNone, Part{Cost: 60})
}

func TestCrossingCostBecomesADebt(t *testing.T) {
	j := newThenJournal(t, allowance+", overdraft: true", 50)
	j.charge(Part{Cost: 100}, Part{Policy: "q", Cost: 100})
	j.wantReason(strategy.ReasonNone, Part{Cost: 70}, Part{Policy: "q", Cost: 49})
	j.wantSplit(100, 70, -69)
	j.wantReason(strategy.ReasonLimit, Part{Cost: 1})
	j.pass(31 * dayMillis)
	j.wantLeft("k", 100)
}

func TestKeyWithoutABalanceLeavesNoRecord(t *testing.T) {
	j := newThenJournal(t, allowance, 0)
	j.charge(Part{Cost: 130, Incurred: true})
	j.wantSplit(130, 0, 0)
	j.pass(200 * dayMillis)
	if n := j.m.ledgers.budgets.Len(); n != 0 {
		t.Errorf("%d budgets are left", n)
	}
}

// The trial of a customer who has bought credits ends.
func TestEndOfALifetimeAllowanceTakesNoCredits(t *testing.T) {
	j := newThenJournal(t, prepaid+", then: credits, plans: {pro: {limit: 5}}", 500)
	j.setLimit(policy.Size{Limit: 1000})
	j.charge(Part{Cost: 900})
	j.setLimit(policy.Size{})
	j.wantSplit(900, 0, 500)
	j.wantLeft("k", 500)
	if d := j.wantReason(strategy.ReasonInsufficientBalance, Part{Cost: 1}); d.RetryAfter != 0 || d.ResetAt != 0 {
		t.Errorf("got %+v, want no times", d)
	}
}

func TestRepeatsKeepWhatTheBalancePaid(t *testing.T) {
	j := newThenJournal(t, allowance, 500)
	for range 2 {
		if d := j.must(&Idempotent{Key: IdempotencyKey{1}, Command: NewCheck("p", 130, "k")}).Decisions[0]; d.FromBalance != 30 {
			t.Errorf("got %+v, want 30 from the balance", d)
		}
		if a := j.must(&Idempotent{Key: IdempotencyKey{2}, Command: refundOf("r", 10, 0)}).Adjusted; a.ToBalance != 10 {
			t.Errorf("got %+v, want 10 to the balance", a)
		}
		j.pass(1)
	}
	j.wantSplit(100, 20, 480)
	j.pass(730 * dayMillis)
	j.wantAdjusted(refundOf("r", 10, 0), Adjusted{Amount: 10, ToBalance: 10, Repeated: true})
}

func TestCreditsReturnOnlyToTheCountThatPaid(t *testing.T) {
	for name, tt := range map[string]struct {
		change          func(changeJournal)
		credits, others escrow.Credits
	}{
		"then is removed": {func(j changeJournal) { j.change("limit: 100, period: month") }, 500, 40},
		"another balance": {func(j changeJournal) { j.change("limit: 100, period: month, then: other") }, 500, 40},
		"another balance has paid": {func(j changeJournal) {
			j.change("limit: 100, period: month, then: other")
			j.charge(Part{Cost: 5})
		}, 470, 40},
		"a recovery": {func(j changeJournal) { j.recover(); j.must(Reopen{Policies: []string{"p", "credits", "other"}}) }, 500, 40},
		"a new count": {func(j changeJournal) {
			j.put("p: {limit: 100, period: month}", "q: {"+perMonth+"}", "credits: {"+perMonth+"}")
			j.pass(1)
			j.put("credits: {" + prepaid + "}")
			j.must(&AdjustKey{Policy: "credits", Key: "k", Kind: TopUp, Amount: 70})
			j.charge(Part{Policy: "credits", Cost: 60})
		}, 10, 40},
		"refunded directly": {func(j changeJournal) { j.must(&AdjustKey{Policy: "credits", Key: "k", Kind: Refund, Amount: 30}) }, 500, 40},
	} {
		t.Run(name, func(t *testing.T) {
			j := newThenJournal(t, allowance, 500)
			j.must(&AdjustKey{Policy: "other", Key: "k", Kind: TopUp, Amount: 100})
			j.charge(Part{Cost: 130}, Part{Policy: "other", Cost: 60})
			j.pass(1)
			tt.change(j)
			j.must(refundOf("", 30, 0))
			credits, others := j.statusOf("credits").Remaining, j.statusOf("other").Remaining
			if credits != tt.credits || others != tt.others {
				t.Errorf("the balances have %d and %d, want %d and %d", credits, others, tt.credits, tt.others)
			}
		})
	}
}

// Nodes and edges drop their cached denials of the keys that an entry reports.
func TestChangeOfABalanceIsReportedForItsAllowances(t *testing.T) {
	j := newThenJournal(t, allowance, 500)
	j.charge(Part{Cost: 130})
	expired := reserveOne(j.journal, "p", "k", 10)
	j.pass(6000)
	for _, c := range []Command{
		&Settle{ID: expired.Reservation.ID, Costs: []int64{0}}, refundOf("", 5, 0),
		&AdjustKey{Policy: "credits", Key: "k", Kind: TopUp, Amount: 5}, &AdjustKey{Policy: "credits", Key: "k", Kind: Refund, Amount: 5},
	} {
		changed := j.apply(c).ChangedKeys
		for _, name := range []string{"p", "q", "credits"} {
			if !slices.Contains(changed, ChangedKey{name, "k"}) {
				t.Errorf("%+v has reported %v, without %s", c, changed, name)
			}
		}
	}
}

func TestPreviewCountsTheKeysThatLoseTheirBalance(t *testing.T) {
	j := newThenJournal(t, allowance, 500)
	j.charge(Part{Cost: 130})
	for definition, isDenied := range map[string]bool{"limit: 100, period: month": true, "limit: 50, period: month, then: credits": false} {
		if effects := j.preview(definition); isDenied != (len(effects) == 1 && effects[0].DeniedKeys == 1) {
			t.Errorf("%s: got %+v; want a denied key: %v", definition, effects, isDenied)
		}
	}
}

func TestRefusedUsesOfThen(t *testing.T) {
	put := func(line string) Command { return Policies{Put: policiesOfFile(t, "  "+line)} }
	rule := func(keys string) Command {
		return Policies{Put: parsePolicyFile(t, "version: 2\ndomains: {shop: {user: {policy: p"+keys+"}}}")}
	}
	for _, tt := range []struct {
		command Command
		want    string
	}{
		{put("r: {limit: 1, period: day, then: typo}"), `there would be no policy "typo"`},
		{put("r: {limit: 1, period: day, then: q}"), `"q" must have ` + "`limit: 0`"},
		{Policies{Delete: []string{"credits"}}, `there would be no policy "credits"`},
		{put("credits: {" + lifetime + "}"), "neither plans nor patterns"},
		{put("credits: {" + prepaid + ", windows: {day: {limit: 5, period: day}}}"), "no further windows"},
		{put("credits: {" + prepaid + ", shadow: true}"), "in shadow mode pays for nothing"},
		{rule(""), "postpaid: true"},
		{rule(", prepaid: true, quotaMode: true"), "no quotaMode"},
		{&Charge{Parts: []Part{{Policy: "p", Key: "k", Cost: 1, Alternative: true}}}, "any_of"},
	} {
		j := newThenJournal(t, allowance, 500)
		j.pass(1)
		if err := j.apply(tt.command).Results[0].Err; err == nil || !strings.Contains(err.Error(), tt.want) {
			t.Errorf("got %v, want an error with %q", err, tt.want)
		}
		j.wantLeft("k", 600)
	}
	newThenJournal(t, allowance, 0).must(Policies{Delete: []string{"p", "q", "credits"}})
}
