package fsm

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"

	"pgregory.net/rapid"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/internal/testing/property"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

const (
	sourceLine    = "p: {limit: 10, period: month, billingPeriods: true, plans: {pro: {limit: 100}}}"
	dependentLine = "q: {limit: 1, period: month, billingPeriods: true, plansFrom: p, plans: {pro: {limit: 500}}}"
)

// newSharingJournal returns a journal at noon on January 10 that has the given policies, each of which is a line of a policy file.
func newSharingJournal(t *testing.T, lines ...string) changeJournal {
	j := changeJournal{newJournal(t, DefaultSettings())}
	j.now = in2027(1, 10, 12)
	j.put(lines...)
	return j
}

// putting returns the command that applies lines of a policy file. It parses them one by one, so that only the machine compares them.
func (j changeJournal) putting(lines ...string) (c Policies) {
	j.t.Helper()
	for _, line := range lines {
		c.Put = append(c.Put, policiesOfFile(j.t, "  "+line)...)
	}
	return c
}

func (j changeJournal) wantRefused(c Command, want string) {
	j.t.Helper()
	if err := j.apply(c).Results[0].Err; err == nil || !strings.Contains(err.Error(), want) {
		j.t.Errorf("got %v, want an error with %q", err, want)
	}
}

func (j changeJournal) wantLimit(name string, want int64) {
	j.t.Helper()
	if s := j.statusOf(name); int64(s.Limit) != want {
		j.t.Errorf("the limit under %s is %d, want %d", name, s.Limit, want)
	}
}

func changeOfKey(name string, fields KeyFields, r KeyRecord) *SetKeys {
	return &SetKeys{Policy: name, Changes: []KeyChange{{Key: "k", Fields: fields, Record: r}}}
}

func TestNewDependentPolicyHasThePlansAtOnce(t *testing.T) {
	j := newSharingJournal(t, sourceLine)
	trialEnd := j.now + 7*dayMillis
	trial := KeyRecord{Plan: "pro", PlanExpiresAt: trialEnd, PeriodStart: j.now, PeriodEnd: trialEnd}
	j.must(changeOfKey("p", FieldPlan|FieldPeriod, trial))
	j.must(changeOfKey("p", FieldLimit|FieldNote, KeyRecord{Size: policy.Size{Limit: 77}, Note: "a ticket"}))
	j.put(dependentLine)
	j.reload()
	s := j.statusOf("q")
	if s.Limit != 500 || s.Plan != "pro" || s.PlansFrom != "p" || !s.SharedRecord.Equal(trial) || !s.Record.IsZero() || !s.IsKnown() {
		t.Errorf("got %+v, want the plan and the period of the source, and neither its exception nor its note", s)
	}
	if d := j.wantReason(strategy.ReasonNone, Part{Policy: "q", Cost: 500}); d.ResetAt != int64(trialEnd) {
		t.Errorf("the window ends at %d, want the end of the period, %d", d.ResetAt, trialEnd)
	}
	j.now = trialEnd
	j.wantLimit("q", 1)
}

func TestBlocksOfSourceAndDependentAddUp(t *testing.T) {
	j := newSharingJournal(t, sourceLine, "q: {strategy: gcra, limit: 9, period: 1s, plansFrom: p}")
	j.block("q", KeyRecord{BlockedUntil: j.now + 2000})
	j.wantReason(strategy.ReasonNone, Part{Cost: 1})
	changed := j.apply(changeOfKey("p", FieldBlock, KeyRecord{BlockedUntil: j.now + 1000})).ChangedKeys
	if want := []ChangedKey{{"p", "k"}, {"q", "k"}}; !slices.Equal(changed, want) {
		t.Errorf("the changed keys are %v, want %v", changed, want)
	}
	if until := j.statusOf("q").BlockedUntil; until != j.now+2000 {
		t.Errorf("the key is blocked for %d ms, want the longer block", until-j.now)
	}
	j.must(changeOfKey("q", FieldUnblock, KeyRecord{}))
	j.wantReason(strategy.ReasonBlocked, Part{Policy: "q", Cost: 1})
	j.must(changeOfKey("p", FieldUnblock, KeyRecord{}))
	j.must(&PauseKey{Policy: "p", Key: "k", Duration: 1000})
	j.wantReason(strategy.ReasonNone, Part{Policy: "q", Cost: 1})
}

func TestRenewalUnderTheSourceDrawsNoCredits(t *testing.T) {
	drawing := strings.Replace(dependentLine, "plansFrom", "then: credits, plansFrom", 1)
	j := newSharingJournal(t, sourceLine, "credits: {"+prepaid+"}", drawing)
	j.must(&AdjustKey{Policy: "credits", Key: "k", Kind: TopUp, Amount: 300, Reference: "payment"})
	j.must(subscription(j.now, j.now+30*dayMillis, 0, "p"))
	j.wantReason(strategy.ReasonNone, Part{Policy: "q", Cost: 500})
	j.now += 10 * dayMillis
	j.must(subscription(j.now, j.now+30*dayMillis, 0, "p"))
	j.wantReason(strategy.ReasonNone, Part{Policy: "q", Cost: 300})
	if s := j.statusOf("q"); s.Used != 300 || s.Balance != 300 || s.Previous.Used != 500 {
		t.Errorf("the key has used %d after %d, and has a balance of %d", s.Used, s.Previous.Used, s.Balance)
	}
}

func TestDependentPolicyStoresNoPlan(t *testing.T) {
	j := newSharingJournal(t, sourceLine, dependentLine)
	for _, c := range []*SetKeys{
		changeOfKey("q", FieldPlan, KeyRecord{Plan: "pro"}), changeOfKey("q", AllKeyFields, KeyRecord{Plan: "pro"}),
		changeOfKey("q", FieldPeriod, KeyRecord{PeriodStart: j.now, PeriodEnd: j.now + dayMillis}),
		changeOfKey("q", FieldPlanExpiry, KeyRecord{PlanExpiresAt: j.now + dayMillis}),
		changeOfKey("q", FieldPlan, KeyRecord{}), changeOfKey("q", FieldPeriod, KeyRecord{}),
	} {
		j.wantRefused(c, `the policy "p", which stores the plans`)
	}
	j.must(planOf("p", "k", 0))
	j.must(changeOfKey("q", AllKeyFields, KeyRecord{Size: policy.Size{Limit: 7}})) // An import replaces whole records.
	j.wantLimit("q", 7)
	j.must(changeOfKey("q", PlanAndExceptions, KeyRecord{}))
	j.wantLimit("q", 500)
}

func TestRefusedDependencies(t *testing.T) {
	j := newSharingJournal(t, sourceLine, dependentLine, "db: {concurrency: {limit: 4}}", "rate: {limit: 1, period: 1s}")
	for line, want := range map[string]string{
		"r: {limit: 1, period: 1s, plansFrom: q}":                                          "write `plansFrom: p`",
		"r: {limit: 1, period: 1s, plansFrom: typo}":                                       `there would be no policy "typo"`,
		"r: {limit: 1, period: 1s, plansFrom: db}":                                         "does not count each key separately",
		"r: {limit: 1, period: month, plansFrom: p}":                                       "add `billingPeriods: true`",
		"r: {limit: 1, period: month, billingPeriods: true, plansFrom: rate}":              "stores no billing periods",
		"r: {limit: 1, period: 1s, plansFrom: p, plans: {team: {}}}":                       "write `pro: {}`",
		"r: {limit: 1, period: 1s, plansFrom: p, plans: {pro: {}, team: {}}}":              "add `team: {}` there",
		"r: {limit: 1, period: 1s, plansFrom: p, windows: {m: {limit: 1, period: month}}}": "add `billingPeriods: true`",
		"p: {limit: 10, period: month, billingPeriods: true, plans: {pro: {}, team: {}}}":  `which "q" lacks`,
		"p: {limit: 10, period: month, plans: {pro: {}}}":                                  "stores no billing periods",
		"p: {limit: 10, period: 1s, plansFrom: rate}":                                      "write `plansFrom: rate`",
	} {
		j.wantRefused(j.putting(line), want)
	}
	j.wantRefused(Policies{Delete: []string{"p"}}, `there would be no policy "p"`)

	dependent := func(i int) string { return fmt.Sprintf("d%d: {limit: 1, period: 1s, plansFrom: p}", i) }
	for i := 1; i < policy.MaxDependents; i++ {
		j.put(dependent(i))
	}
	j.put(sourceLine, dependent(1))
	j.wantRefused(j.putting(dependent(0)), "at most 100 policies")
	j.must(Policies{Put: j.putting(dependent(0)).Put, Delete: []string{"q"}})
}

func TestReusedPlanNameNeedsPlansFrom(t *testing.T) {
	const forgetful, ofOthers = "r: {limit: 1, period: 1s, plans: {pro: {}}}", "r: {limit: 1, period: 1s, plans: {pro: {}}, plansFrom: r}"
	const remedies = "write `plansFrom: p` in \"r\" if both policies have the same customers, or `plansFrom: r` if it has other customers"
	j := newSharingJournal(t, sourceLine, dependentLine)
	j.wantRefused(j.putting(forgetful), remedies)
	j.wantRefused(Policies{Put: j.putting(forgetful).Put, IsConfined: true}, "another policy has the plan")
	j.put("r: {limit: 1, period: 1s}")
	j.wantRefused(j.putting(forgetful), remedies)
	j.wantRefused(j.putting(strings.Replace(sourceLine, "plans:", "plansFrom: p, plans:", 1), forgetful), remedies)
	j.put(ofOthers)
	j.put(strings.Replace(sourceLine, "limit: 10", "limit: 11", 1))
	j.wantRefused(j.putting(forgetful), remedies)

	// A new cluster accepts what this one has reached, and still notices the mistake.
	fresh := changeJournal{newJournal(t, DefaultSettings())}
	fresh.wantRefused(fresh.putting(sourceLine, forgetful), remedies)
	fresh.must(fresh.putting(sourceLine, dependentLine, ofOthers))
}

func TestAnotherSourceNeedsConsentIfAPlanChanges(t *testing.T) {
	ownPlans := strings.Replace(dependentLine, "plansFrom: p", "plansFrom: q", 1)
	j := newSharingJournal(t, sourceLine, ownPlans)
	wantMoved := func(want int, lines ...string) {
		t.Helper()
		v := j.m.Freeze()
		defer v.Release()
		_, effects := v.PreviewConsent(j.putting(lines...))
		got := 0
		for _, e := range effects {
			if e.NeedsConsent {
				got += e.PlanRecords
			}
		}
		if got != want {
			t.Errorf("%q: %d keys need consent, want %d", lines, got, want)
		}
	}
	j.must(subscription(j.now, j.now+dayMillis, 0, "p", "q"))
	wantMoved(0, dependentLine)
	j.must(subscription(j.now, j.now+2*dayMillis, 0, "p"))
	j.must(planOf("p", "only-in-p", 0))
	j.must(planOf("q", "only-in-q", 0))
	wantMoved(3, dependentLine)
	j.put(dependentLine)
	j.must(changeOfKey("p", FieldPlan, KeyRecord{}))
	j.wantLimit("q", 1)
	if s := j.statusOf("q"); !s.Record.IsZero() {
		t.Errorf("the status shows the earlier record %+v", s.Record)
	}
	wantMoved(3, ownPlans) // The cancelled customer would get the plan again.
	wantMoved(1, "q: {limit: 1, period: month, billingPeriods: true, plansFrom: p}")
	j.put(ownPlans)
	j.wantLimit("q", 500)
}

func TestListsFollowTheSource(t *testing.T) {
	j := newSharingJournal(t, sourceLine, dependentLine)
	for _, key := range []string{"a", "k"} {
		j.must(planOf("p", key, 0))
	}
	j.must(&SetKeys{Changes: []KeyChange{
		{Policy: "p", Key: "exception", Fields: FieldLimit, Record: KeyRecord{Size: policy.Size{Limit: 5}}},
		{Policy: "q", Key: "own", Fields: FieldNote, Record: KeyRecord{Note: "a ticket"}},
		{Policy: "q", Key: "k", Fields: FieldNote, Record: KeyRecord{Note: "a ticket"}},
	}})
	j.charge(Part{Policy: "q", Cost: 1})
	v := j.m.Freeze()
	defer v.Release()
	for want, q := range map[string]KeyQuery{
		"a k own": {Selection: AllKeys}, "a k": {Plan: new("pro")}, "own": {Plan: new("")},
		"k": {Selection: KeysNearestLimit, Plan: new("pro")},
	} {
		q.Policy, q.MaxKeys = "q", 10
		page, _, err := v.ListKeys(q)
		var keys []string
		for i := range page {
			keys = append(keys, page[i].Key)
		}
		if got := strings.Join(keys, " "); got != want || err != nil {
			t.Errorf("%+v: got %q and %v, want %q", q, got, err, want)
		}
	}
}

// A flood of free keys neither denies a paying key nor lends it their usage. But what the sketch has counted of that key still counts.
func TestPayingKeyHasRoomUnderADependentPolicy(t *testing.T) {
	const crowded = "q: {limit: 5, period: 1d, maxKeys: 1, plans: {pro: {limit: 8}}, plansFrom: "
	flood := func(j changeJournal) {
		for i := range 20_000 {
			j.must(checkOf("q", floodKey(i, 8), i))
		}
	}
	wantAdmitted := func(j changeJournal, want int64) {
		t.Helper()
		j.reload()
		if d := j.wantReason(strategy.ReasonNone, Part{Policy: "q", Cost: want}); d.Remaining != 0 {
			t.Errorf("%d units remain after %d", d.Remaining, want)
		}
	}
	for _, onMaxKeys := range []string{"deny", "sketch"} {
		j := newSharingJournal(t, sourceLine, crowded+"p, onMaxKeys: "+onMaxKeys+"}")
		j.must(planOf("p", "k", 0))
		flood(j)
		wantAdmitted(j, 8)
	}
	j := newSharingJournal(t, sourceLine, crowded+"q}")
	j.must(changeOfKey("q", FieldLimit, KeyRecord{Size: policy.Size{Limit: 7}}))
	flood(j)
	j.put(crowded + "p}")
	wantAdmitted(j, 7)
	for _, firstSource := range []string{"p", "q"} {
		j := newSharingJournal(t, sourceLine, crowded+firstSource+"}")
		j.must(checkOf("q", "first", 0))
		j.charge(Part{Policy: "q", Cost: 5})
		j.must(planOf("p", "k", 0))
		j.put(crowded + "p}")
		wantAdmitted(j, 3)
	}
}

func TestChangeOfPoliciesMustHaveRoomForTheCountsOfCustomers(t *testing.T) {
	const customers = 2000
	j := changeJournal{(&flood{policy: monthlyPlans}).start(t, 4<<20, "p")}
	forEach := func(name string, command func(who, key string, i int) Command) {
		for i := range customers {
			j.must(command(name, floodKey(i, 12), i))
		}
	}
	forEach("p", planOf)
	dependent := func(i int) string { return fmt.Sprintf("q%d: {limit: 1, period: month, plansFrom: p}", i) }
	accepted := 0
	for ; accepted < 20; accepted++ {
		if err := j.apply(j.putting(dependent(accepted))).Results[0].Err; errors.Is(err, ErrExhausted) {
			break
		}
	}
	if accepted == 0 || accepted == 20 {
		t.Fatalf("%d dependent policies were accepted", accepted)
	}
	j.wantRefused(j.putting("p: {limit: 3, period: month, plans: {pro: {}}, windows: {d: {limit: 1, period: day}}}"), "no room")
	before := j.m.StateBytes()
	forEach("q0", checkOf)
	if after := j.m.StateBytes(); after != before {
		t.Errorf("the counts of the customers have raised the state from %d to %d bytes", before, after)
	}
	if plans := givePlans(j.journal, "p"); plans < 100 {
		t.Errorf("only %d further customers get a plan", plans)
	}
	j.must(Policies{Put: j.putting(dependent(accepted)).Put, Delete: []string{"q0"}})
}

func TestDeletedPolicyHasRoomToReturn(t *testing.T) {
	j := changeJournal{(&flood{policy: monthlyPlans}).start(t, 4<<20, "p")}
	definition := j.m.lookUpPolicy([]byte("p")).Policy
	givePlans(j.journal, "p")
	j.must(Policies{Delete: []string{"p"}})
	j.must(Policies{Put: []policy.Policy{definition}})
}

// Under any changes of sources and records, a key has the plan and the blocks of its present source, and the sums of the state agree with
// its records.
func TestSharedRecordsAgreeWithTheirModel(t *testing.T) {
	names, keys := []string{"a", "b", "c"}, []string{"k0", "k1", "k2"}
	shapes := []string{
		"period: day", "period: day, maxKeys: 1", "period: 1m, strategy: gcra, maxKeys: 1", "period: month, billingPeriods: true",
		"period: 1m, windows: {w: {limit: 50, period: day}}", "period: day, counter: pool",
	}
	type record struct{ hasPlan, isBlocked bool }
	property.Check(t, func(rt *rapid.T) {
		j := changeJournal{newJournal(t, DefaultSettings())}
		j.now = in2027(1, 10, 12)
		sources, records := map[string]string{}, map[ChangedKey]record{}
		draw := func(from []string) string { return rapid.SampledFrom(from).Draw(rt, "choice") }
		isAccepted := func(c Command) bool { return j.apply(c).Results[0].Err == nil }
		change := func(c KeyChange, update func(*record)) {
			c.Policy, c.Key = draw(names), draw(keys)
			if r := records[ChangedKey{c.Policy, c.Key}]; isAccepted(&SetKeys{Changes: []KeyChange{c}}) {
				update(&r)
				records[ChangedKey{c.Policy, c.Key}] = r
			}
		}
		rt.Repeat(map[string]func(*rapid.T){
			"put": func(*rapid.T) {
				name, source := draw(names), draw(names)
				line := fmt.Sprintf("%s: {limit: 2, %s, plansFrom: %s, plans: {pro: {limit: 9}}}", name, draw(shapes), source)
				if isAccepted(j.putting(line)) {
					sources[name] = source
				}
			},
			"delete": func(*rapid.T) {
				if name := draw(names); isAccepted(Policies{Delete: []string{name}}) {
					delete(sources, name) // Its records stay for longer than the test.
				}
			},
			"plan": func(*rapid.T) {
				change(KeyChange{Fields: FieldPlan, Record: KeyRecord{Plan: "pro"}}, func(r *record) { r.hasPlan = true })
			},
			"unset": func(*rapid.T) { change(KeyChange{Fields: PlanAndExceptions}, func(r *record) { r.hasPlan = false }) },
			"block": func(*rapid.T) {
				change(KeyChange{Fields: FieldBlock, BlockFor: 9 * dayMillis}, func(r *record) { r.isBlocked = true })
			},
			"unblock": func(*rapid.T) { change(KeyChange{Fields: FieldUnblock}, func(r *record) { r.isBlocked = false }) },
			"period": func(*rapid.T) {
				period := KeyRecord{PeriodStart: j.now, PeriodEnd: j.now + dayMillis}
				change(KeyChange{Fields: FieldPeriod, Record: period}, func(*record) {})
			},
			"check": func(*rapid.T) { j.apply(checkOf(draw(names), draw(keys), 0)) },
			"wait": func(*rapid.T) {
				j.now += clock.Millis(rapid.IntRange(1, 120_000).Draw(rt, "ms"))
				j.sweepAll()
				j.reload()
			},
			"": func(*rapid.T) {
				if err := j.m.Check(); err != nil {
					rt.Fatal(err)
				}
				for name, source := range sources {
					for _, key := range keys {
						own, shared := records[ChangedKey{name, key}], records[ChangedKey{source, key}]
						s, err := j.m.Keys().Describe(name, key, policy.Requested{}, j.now)
						got, want := record{s.Limit == 9, s.BlockedUntil != 0}, record{shared.hasPlan, own.isBlocked || shared.isBlocked}
						if err != nil || got != want {
							rt.Fatalf("%s under %s: got %+v and %v with the records %+v and %+v", key, name, got, err, own, shared)
						}
					}
				}
			},
		})
	})
}
