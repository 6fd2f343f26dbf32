package fsm

import (
	"errors"
	"fmt"
	"reflect"
	"strings"
	"testing"

	"pgregory.net/rapid"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/internal/testing/property"
	"github.com/tkcoord/tkcoord/policy"
)

const plannedWindows = "limit: 10, period: 1h, windows: {day: {limit: 15, period: 1d}}, " +
	"plans: {pro: {limit: 20, windows: {day: {limit: 50}}}}"

// tryChange applies changes under the policy p, which are written as in a transcript.
func (j keyJournal) tryChange(format string, args ...any) Result {
	line := "p: " + fmt.Sprintf(format, args...)
	return j.apply((&words{t: j.t, line: line, list: strings.Fields(line)}).keyCommand("set")).Results[0]
}

func (j keyJournal) change(format string, args ...any) *KeysChanged {
	j.t.Helper()
	res := j.tryChange(format, args...)
	if res.Err != nil {
		j.t.Fatalf("%s: %v", fmt.Sprintf(format, args...), res.Err)
	}
	return res.KeysChanged
}

func TestExceptionLiesOnTopOfPlan(t *testing.T) {
	j := newKeyJournal(t, plannedWindows)
	j.wait(oneHour) // A day begins.
	j.change("ann plan pro ; ann limit 25 expires %d ; bob plan pro expires %[1]d ; bob window day limit 100", j.now+oneHour)
	j.restart()
	j.expect("ann", "", 99, 25) // The day still has the limit of the plan.
	j.expect("bob", "", 99, 20)
	j.wait(oneHour)
	j.expect("ann", "", 99, 20)
	j.expect("bob", "", 99, 10) // The exception of the day outlasts the plan.
	j.change("ann window day limit 47 ; ann unlimited")
	j.expect("ann", "", 99, 2)
	j.change("ann window day")
	j.expect("ann", "", 99, 99)
}

// A change replaces exactly the parts of a record that it names. A plan is replaced together with
// its expiry, and so is an exception with all of its values.
func TestChangeReplacesOnlyItsParts(t *testing.T) {
	j := newKeyJournal(t, "limit: 100, period: month, billingPeriods: true, plans: {trial: {limit: 200}, pro: {limit: 300}}, "+
		"windows: {day: {limit: 50, period: 1d}, second: {strategy: gcra, limit: 5, period: 1s}}")
	type windows = []WindowException
	soon, later, unlimited := j.now+1000, j.now+9000, policy.Size{Unlimited: true}
	day := WindowException{"day", policy.Size{Limit: 60}, soon + 1}
	second := WindowException{"second", policy.Size{Limit: 6, Burst: 9}, soon + 2}
	before := KeyRecord{
		Plan: "trial", PlanExpiresAt: soon + 3, Size: policy.Size{Limit: 250}, ExpiresAt: soon + 4, Windows: windows{day, second},
		BlockedUntil: soon, BlockNote: "fraud", Note: "old", PeriodStart: soon - 1000, PeriodEnd: soon,
	}
	// These records have a new value for every part, and a change must ignore most of them.
	newSecond, briefSecond := WindowException{"second", policy.Size{Limit: 7}, 0}, WindowException{"second", policy.Size{Limit: 7}, later}
	permanent := KeyRecord{Plan: "pro", Size: unlimited, Windows: windows{newSecond}, BlockedUntil: Forever, Note: "new"}
	temporary := permanent
	temporary.PlanExpiresAt, temporary.ExpiresAt, temporary.Windows, temporary.BlockedUntil = later, later, windows{briefSecond}, later
	for _, tt := range []struct {
		name   string
		fields KeyFields
		record KeyRecord
		want   func(r *KeyRecord)
	}{
		{"paid plan after a trial", FieldPlan, permanent, func(r *KeyRecord) { r.Plan, r.PlanExpiresAt = "pro", 0 }},
		{"temporary plan", FieldPlan, temporary, func(r *KeyRecord) { r.Plan, r.PlanExpiresAt = "pro", later }},
		{"same plan without an expiry", FieldPlan, KeyRecord{Plan: "trial"}, func(r *KeyRecord) { r.PlanExpiresAt = 0 }},
		{"same plan with an earlier expiry", FieldPlan, KeyRecord{Plan: "trial", PlanExpiresAt: soon}, func(r *KeyRecord) {
			r.PlanExpiresAt = soon
		}},
		{"no plan", FieldPlan, KeyRecord{}, func(r *KeyRecord) { r.Plan, r.PlanExpiresAt = "", 0 }},
		{"no expiry of the plan", FieldPlanExpiry, permanent, func(r *KeyRecord) { r.PlanExpiresAt = 0 }},

		{"permanent exception", FieldLimit, permanent, func(r *KeyRecord) { r.Size, r.ExpiresAt = unlimited, 0 }},
		{"temporary exception", FieldLimit, temporary, func(r *KeyRecord) { r.Size, r.ExpiresAt = unlimited, later }},
		{"same exception without an expiry", FieldLimit, limitRecord(250), func(r *KeyRecord) { r.ExpiresAt = 0 }},
		{"no exception", FieldLimit, KeyRecord{}, func(r *KeyRecord) { r.Size, r.ExpiresAt = policy.Size{}, 0 }},

		{"permanent window", FieldWindows, permanent, func(r *KeyRecord) { r.Windows = windows{day, newSecond} }},
		{"temporary window", FieldWindows, temporary, func(r *KeyRecord) { r.Windows = windows{day, briefSecond} }},
		{"window without a size", FieldWindows, KeyRecord{Windows: windows{{Window: "day"}}}, func(r *KeyRecord) {
			r.Windows = windows{second}
		}},
		{"all windows", FieldWindows | FieldOtherWindows, permanent, func(r *KeyRecord) { r.Windows = windows{newSecond} }},
		{"no windows", FieldOtherWindows, permanent, func(r *KeyRecord) { r.Windows = nil }},

		{"longer block", FieldBlock, temporary, func(r *KeyRecord) { r.BlockedUntil = later }},
		{"longer block with a note", FieldBlock, KeyRecord{BlockedUntil: later, BlockNote: "spam"}, func(r *KeyRecord) {
			r.BlockedUntil, r.BlockNote = later, "spam"
		}},
		{"same block with a note", FieldBlock, KeyRecord{BlockedUntil: soon, BlockNote: "spam"}, func(r *KeyRecord) {
			r.BlockNote = "spam"
		}},
		{"shorter block", FieldBlock, KeyRecord{BlockedUntil: soon - 1, BlockNote: "spam"}, func(*KeyRecord) {}},
		{"unblock", FieldUnblock, temporary, func(r *KeyRecord) { r.BlockedUntil, r.BlockNote = 0, "" }},
		{"unblock and a shorter block", FieldUnblock | FieldBlock, KeyRecord{BlockedUntil: soon - 1}, func(r *KeyRecord) {
			r.BlockedUntil, r.BlockNote = soon-1, ""
		}},

		{"note", FieldNote, temporary, func(r *KeyRecord) { r.Note = "new" }},
		{"no note", FieldNote, KeyRecord{}, func(r *KeyRecord) { r.Note = "" }},
		{"period", FieldPeriod, KeyRecord{PeriodStart: soon, PeriodEnd: later}, func(r *KeyRecord) {
			r.PeriodStart, r.PeriodEnd = soon, later
		}},
		{"no period", FieldPeriod, KeyRecord{}, func(r *KeyRecord) { r.PeriodStart, r.PeriodEnd = 0, 0 }},

		{"unset", PlanAndExceptions, KeyRecord{}, func(r *KeyRecord) {
			*r = KeyRecord{BlockedUntil: soon, BlockNote: "fraud", Note: "old", PeriodStart: soon - 1000, PeriodEnd: soon}
		}},
		{"all fields", AllKeyFields, KeyRecord{}, func(r *KeyRecord) { *r = KeyRecord{BlockedUntil: soon, BlockNote: "fraud"} }},
	} {
		j.set(tt.name, before)
		j.run(&SetKeys{Policy: "p", Changes: []KeyChange{{Key: tt.name, Fields: tt.fields, Record: tt.record}}})
		want := before
		tt.want(&want)
		j.wantRecord(tt.name, want)
	}
}

// wantRecord checks the record of a key. It does not use KeyRecord.Equal, on which a change relies.
func (j keyJournal) wantRecord(key string, want KeyRecord) {
	j.t.Helper()
	if got := j.describe(key).Record; fmt.Sprintf("%#v", got) != fmt.Sprintf("%#v", want) {
		j.t.Errorf("key %q has the record\n%+v, want\n%+v", key, got, want)
	}
}

// ExpiresIn ends the exception that a change sets, or else the plan. Both ExpiresIn and BlockFor
// count from the event time, or else from now.
func TestDurationsOfAChange(t *testing.T) {
	j := newKeyJournal(t, plannedWindows)
	const duration = 5000
	size, own := policy.Size{Limit: 7}, j.now+60_000
	day := func(expiresAt clock.Millis) []WindowException { return []WindowException{{"day", size, expiresAt}} }
	for eventTime, end := range map[clock.Millis]clock.Millis{0: j.now + duration, j.now - 2000: j.now - 2000 + duration} {
		for name, tt := range map[string]struct{ record, want KeyRecord }{
			"plan":                 {KeyRecord{Plan: "pro"}, KeyRecord{Plan: "pro", PlanExpiresAt: end}},
			"plan and exception":   {KeyRecord{Plan: "pro", Size: size}, KeyRecord{Plan: "pro", Size: size, ExpiresAt: end}},
			"plan and window":      {KeyRecord{Plan: "pro", Windows: day(0)}, KeyRecord{Plan: "pro", Windows: day(end)}},
			"exception and window": {KeyRecord{Size: size, Windows: day(0)}, KeyRecord{Size: size, ExpiresAt: end, Windows: day(0)}},
			"plan and no window": {
				KeyRecord{Plan: "pro", Windows: []WindowException{{Window: "day"}}}, KeyRecord{Plan: "pro", PlanExpiresAt: end},
			},
			"plan with an expiry":      {KeyRecord{Plan: "pro", PlanExpiresAt: own}, KeyRecord{Plan: "pro", PlanExpiresAt: own}},
			"exception with an expiry": {KeyRecord{Size: size, ExpiresAt: own}, KeyRecord{Size: size, ExpiresAt: own}},
			"window with an expiry":    {KeyRecord{Windows: day(own)}, KeyRecord{Windows: day(own)}},
		} {
			key := fmt.Sprint(name, ", event time ", eventTime)
			j.run(&SetKeys{Policy: "p", Changes: []KeyChange{
				{Key: key, Fields: AllKeyFields, Record: tt.record, ExpiresIn: duration, BlockFor: duration + 1, EventTime: eventTime},
			}})
			tt.want.BlockedUntil = end + 1
			j.wantRecord(key, tt.want)
		}
	}
	j.run(&SetKeys{Policy: "p", Changes: []KeyChange{
		{Key: "longest", Fields: AllKeyFields, Record: KeyRecord{Plan: "pro"}, ExpiresIn: Forever, BlockFor: Forever},
	}})
	j.wantRecord("longest", KeyRecord{Plan: "pro", PlanExpiresAt: Forever, BlockedUntil: Forever})
}

func TestExpiryOfAPlanCanBeMoved(t *testing.T) {
	j := newKeyJournal(t, plannedWindows)
	j.change("ann plan pro")
	for _, end := range []clock.Millis{j.now + 2000, j.now + 3000, j.now + 1000} {
		j.change("ann expires %d", end)
		j.wantRecord("ann", KeyRecord{Plan: "pro", PlanExpiresAt: end})
	}
}

func TestOnlyIfUnlimitedKeepsOtherExceptions(t *testing.T) {
	j := newKeyJournal(t, plannedWindows)
	j.change("ann unlimited expires %d ; bob limit 25 expires %[1]d", j.now+1000)
	for _, key := range []string{"ann", "bob"} {
		j.run(&SetKeys{Policy: "p", Changes: []KeyChange{
			{Key: key, Fields: FieldPlan | FieldLimit, Record: KeyRecord{Plan: "pro"}, OnlyIfUnlimited: true},
		}})
	}
	j.wantRecord("ann", KeyRecord{Plan: "pro"})
	j.wantRecord("bob", KeyRecord{Plan: "pro", Size: policy.Size{Limit: 25}, ExpiresAt: j.now + 1000})
}

func TestExceptionOverridesOnlyItsValues(t *testing.T) {
	j := newKeyJournal(t, "strategy: gcra, limit: 1, period: 1s, plans: {pro: {limit: 10, burst: 30}}")
	j.change("ann plan pro limit 20 ; bob plan pro burst 40 ; cy burst 40")
	for _, want := range [][2]int{{30, 40}, {20, 10}} { // The first round gets the bursts, and the second the limits.
		j.expect("ann", "", 99, want[0])
		j.expect("bob", "", 99, want[1])
		j.expect("cy", "pro", 99, want[1])
		j.wait(1000)
	}
}

func TestRetryConsidersEachExpiry(t *testing.T) {
	j := newKeyJournal(t, plannedWindows)
	j.change("ann plan pro expires %d ; ann limit 1 expires %d", j.now+300, j.now+700)
	j.expect("ann", "", 9, 1)
	if d := j.decide("ann", ""); d.RetryAfter != 700 {
		t.Errorf("got %+v, want a retry when the exception ends", d)
	}
}

// A limit with an expiry needs no recall, because no lease under it lasts beyond that expiry.
func TestLeaseEndsWithTemporaryLimit(t *testing.T) {
	const maxTTL, plans = 4000, ", limit: 1000, period: 1m, plans: {pro: {limit: 2000}}"
	settings := DefaultSettings()
	settings.MaxLeaseTTL = maxTTL
	for kind, spec := range map[string]string{
		"gcra":      "strategy: gcra" + plans,
		"token":     "strategy: tokenBucket" + plans,
		"sliding":   "strategy: slidingWindow" + plans,
		"log":       "strategy: slidingWindowLog" + plans,
		"fixed":     "strategy: fixedWindow" + plans,
		"overdraft": "overdraft: true" + plans,
		"fair":      "fairShare: true, limit: 1000, period: 1m, plans: {pro: {weight: 2}}",
	} {
		t.Run(kind, func(t *testing.T) {
			j := keyJournal{newJournal(t, settings)}
			j.now = oneHour
			j.put(spec)
			j.run(ChangeRegion{Action: AddRegion, Name: "eu"})
			size := policy.Size{Limit: 3000}
			if kind == "fair" {
				size = policy.Size{Weight: 3000}
			}
			first, second := j.now+1000, j.now+3000
			tests := []struct {
				key    string
				record KeyRecord
				// ttls has the TTLs of the grant and of renewals 999 ms and 1000 ms later.
				ttls [3]clock.Millis
			}{
				{"plan", KeyRecord{Plan: "pro", PlanExpiresAt: first}, [3]clock.Millis{1000, 1, maxTTL}},
				{"exception", KeyRecord{Size: size, ExpiresAt: first}, [3]clock.Millis{1000, 1, maxTTL}},
				{"only the plan ends", KeyRecord{Plan: "pro", PlanExpiresAt: first, Size: size}, [3]clock.Millis{1000, 1, maxTTL}},
				{"plan first", KeyRecord{Plan: "pro", PlanExpiresAt: first, Size: size, ExpiresAt: second}, [3]clock.Millis{1000, 1, 2000}},
				{"plan last", KeyRecord{Plan: "pro", PlanExpiresAt: second, Size: size, ExpiresAt: first}, [3]clock.Millis{1000, 1, 2000}},
				{"late expiry", KeyRecord{Size: size, ExpiresAt: first + maxTTL - 1}, [3]clock.Millis{maxTTL, maxTTL, maxTTL - 1}},
				{"no expiry", KeyRecord{Plan: "pro", Size: size}, [3]clock.Millis{maxTTL, maxTTL, maxTTL}},
			}
			var requests []LeaseRequest
			for _, tt := range tests {
				j.set(tt.key, tt.record)
				requests = append(requests, LeaseRequest{Policy: "p", Key: tt.key, Window: j.now, Need: 10, Want: 10})
			}
			for round, now := range []clock.Millis{j.now, first - 1, first} {
				j.now = now
				seq := uint64(round + 1)
				region := Exchange{EdgeID: "eu", Incarnation: 1, Seq: seq, Leases: requests}
				for _, c := range []Command{
					&Exchange{EdgeID: "e", Incarnation: 1, Seq: seq, Leases: requests},
					&RegionExchange{Exchange: region, ClusterID: "eu", OwnGeneration: 1},
				} {
					for i, got := range j.run(c).Leases {
						if want := tests[i].ttls[round]; got.Granted != 10 || got.TTL != want {
							t.Errorf("%s: %T %d got %+v, want 10 credits for %d ms", tests[i].key, c, seq, got, want)
						}
					}
				}
			}
		})
	}
}

func TestOnlyUnblockLiftsBlock(t *testing.T) {
	j := newKeyJournal(t, "limit: 1, period: 1s, blockFor: 1h")
	j.set("blocked", KeyRecord{BlockedUntil: Forever, BlockNote: "fraud"})
	j.expect("penalized", "", 2, 1)
	for _, key := range []string{"blocked", "penalized"} {
		for _, c := range []KeyChange{
			{Fields: AllKeyFields}, {Fields: PlanAndExceptions}, {Fields: FieldBlock, BlockFor: 1, Record: KeyRecord{BlockNote: "brief"}},
			{Fields: AllKeyFields, Record: KeyRecord{BlockedUntil: j.now - 1, Note: "billing"}, AllowsEnded: true},
		} {
			c.Key = key
			j.run(&SetKeys{Policy: "p", Changes: []KeyChange{c}})
			j.wait(1000)
			j.expect(key, "", 1, 0)
		}
	}
	if r := j.describe("blocked").Record; r.BlockNote != "fraud" || r.Note != "billing" {
		t.Errorf("the record is %+v", r)
	}
	j.change("blocked unblock ; penalized unblock")
	j.expect("blocked", "", 1, 1)
	j.expect("penalized", "", 1, 1)
}

// Events lead to the same record in any order, with repeats, and across a snapshot.
func TestEventsCommute(t *testing.T) {
	j, round := newKeyJournal(t, plannedWindows), 0
	kinds := rapid.SampledFrom([]string{
		"plan pro", fmt.Sprint("plan pro expires ", j.now-1), "plan pro limit 7", "limit 3", "window day limit 4", "window day",
		"unset", "block", "unblock",
	})
	property.Check(t, func(rt *rapid.T) {
		round++
		events := rapid.SliceOfN(kinds, 1, 6).Draw(rt, "events")
		for i := range events {
			events[i] += fmt.Sprint(" event ", j.now-clock.Millis(100-i))
			j.change("ordered%d %s", round, events[i])
		}
		for i, event := range rapid.Permutation(append(events, events...)).Draw(rt, "arrivals") {
			j.change("shuffled%d %s", round, event)
			if i == 1 && round%10 == 0 {
				j.restart()
			}
		}
		got, want := j.describe(fmt.Sprint("shuffled", round)).Record, j.describe(fmt.Sprint("ordered", round)).Record
		if !got.Equal(want) {
			rt.Fatalf("got %+v, want %+v", got, want)
		}
	})
}

func TestRepeatedEventKeepsManualChange(t *testing.T) {
	j := newKeyJournal(t, plannedWindows)
	at := j.now - oneHour
	j.change("ann limit 1 event %d ; ann limit 2 event %[1]d", at) // Two events may have the same time.
	j.expect("ann", "", 9, 2)
	j.change("ann limit 5")
	j.restart()
	got := j.change("ann limit 2 plan pro event %d", at)
	if want := (&KeysChanged{1, []IgnoredChange{{Fields: FieldLimit, LatestEvent: at}}}); !reflect.DeepEqual(got, want) {
		t.Errorf("got %+v, want %+v", got, want)
	}
	j.expect("ann", "", 9, 3)
	j.change("ann limit 6 event %d", at+1) // The manual change has not stamped the time of the clock.
	j.expect("ann", "", 9, 1)
}

func TestEventsWithTheSameTimeApplyOnce(t *testing.T) {
	j := newKeyJournal(t, plannedWindows+", blockFor: 2h")
	at := j.now
	j.change("ann plan pro event %d ; ann unset event %[1]d ; ann unblock event %[1]d", at)
	j.restart()
	j.change("ann plan pro event %d", at)
	j.expect("ann", "", 99, 10)
	j.wait(oneHour)
	j.change("ann unblock event %d", at) // The policy has blocked the key since.
	j.run(&SetKeys{Policy: "p", Changes: []KeyChange{{Key: "ann", Fields: FieldBlock | FieldUnblock, EventTime: at}}})
	j.expect("ann", "", 99, 0)

	for limit := range 2 * maxSimultaneousEvents {
		j.change("bob limit %d event %d", 2*maxSimultaneousEvents-limit, at)
	}
	j.restart()
	j.expect("bob", "", 99, 1)
}

func TestOnlyUnblockSupersedesALateBlock(t *testing.T) {
	j := newKeyJournal(t, plannedWindows)
	for _, key := range []string{"ann", "bob", "cy"} {
		j.run(&SetKeys{Policy: "p", Changes: []KeyChange{{Key: key, Fields: FieldBlock, BlockFor: 1000, EventTime: j.now}}})
	}
	j.change("bob unblock event %d ; cy unblock", j.now-1)
	j.restart()
	j.change("ann block event %d ; bob block event %[1]d ; cy block event %[1]d", j.now-2)
	j.wait(1000)
	j.expect("ann", "", 1, 0)
	j.expect("bob", "", 1, 1)
	j.expect("cy", "", 1, 1)
}

func TestOlderEventKeepsANewerNote(t *testing.T) {
	j := newKeyJournal(t, plannedWindows)
	j.run(&SetKeys{Policy: "p", Changes: []KeyChange{{Key: "ann", Fields: FieldNote, Record: KeyRecord{Note: "new"}, EventTime: j.now}}})
	j.change("ann limit 5 expires %d event %d ; ann unset event %[1]d", j.now-1, j.now-2)
	if r := j.describe("ann").Record; r.Note != "new" {
		t.Errorf("the record is %+v", r)
	}
}

func TestAmbiguousExpiryIsRefused(t *testing.T) {
	j := newKeyJournal(t, plannedWindows)
	j.change("ann plan pro limit 25")
	if j.tryChange("ann expires %d", j.now+1).Err == nil {
		t.Error("an expiry that may be meant for the exception has ended the plan")
	}
}

func TestTombstoneOutlastsRecord(t *testing.T) {
	j := newKeyJournal(t, plannedWindows)
	at := j.now - EventRetention
	j.change("ann unset event %d ; bob unset event %[1]d", at)
	j.wait(EventRetention - 1)
	j.restart()
	j.change("ann plan pro event %d", at-1)
	if listed := queryKeys(t, j.m, "keys p all 9"); len(listed) > 0 || new(j.describe("ann")).IsKnown() {
		t.Errorf("a key is known; the list has %q", listed)
	}
	j.expect("ann", "", 99, 10)
	j.wait(EventRetention)
	for range 20 {
		j.wait(oneHour)
	}
	if n := j.m.keys.records.Len(); n != 0 {
		t.Errorf("%d tombstones are left", n)
	}
}

func TestBadChangeLeavesAllPoliciesAlone(t *testing.T) {
	j := newKeyJournal(t, plannedWindows)
	j.run(Policies{Put: policiesOfFile(t, "  q: {limit: 1, period: 1h}")})
	for change, want := range map[string]string{
		"under q plan pro": "has no plans", "under r block": "unknown policy", "under p@day limit 1": `"day" as the window`,
		"window week limit 1": "which has: day", "window day burst 1": `suits window "day"`,
		fmt.Sprint("block event ", j.now/1000):                 "not seconds",
		fmt.Sprint("block event ", j.now+maxEventLead+1):       "at most a day",
		fmt.Sprint("expires ", j.now+1):                        "a plan for the expiry",
		fmt.Sprint("expires ", j.now+1, " event ", j.now):      "must name it",
		fmt.Sprint("plan pro expires ", j.now):                 "later than now",
		fmt.Sprint("limit 1 expires 1700000000 event ", j.now): "milliseconds",
	} {
		if err := j.tryChange("ann block ; ann %s", change).Err; !strings.Contains(fmt.Sprint(err), want) || j.m.keys.records.Len() > 0 {
			t.Fatalf("%s: got %v and %d records, want %q", change, err, j.m.keys.records.Len(), want)
		}
	}
	note := strings.Repeat("x", MaxKeyNoteLen)
	large := &SetKeys{Policy: "p"}
	for range MaxKeyChanges {
		large.Changes = append(large.Changes, KeyChange{Fields: AllKeyFields, BlockFor: 1, Record: KeyRecord{Note: note, BlockNote: note}})
	}
	if large.Validate() == nil {
		t.Error("a command that exceeds a log entry is valid")
	}
}

func TestBoundCoversTombstonesOfAllPolicies(t *testing.T) {
	settings := DefaultSettings()
	settings.MaxStateBytes = 26 << 10 // One policy has room for about 45 tombstones.
	j, c := newJournal(t, settings, fixed("p", 1, 1000), fixed("q", 1, 1000)), new(SetKeys)
	for i := range 110 {
		name := []string{"p", "q"}[i%2]
		c.Changes = append(c.Changes, KeyChange{Policy: name, Key: fmt.Sprint(i), Fields: FieldPlan, EventTime: j.now + 1})
	}
	if err := j.apply(c).Results[0].Err; !errors.Is(err, ErrExhausted) || j.m.keys.records.Len() > 0 {
		t.Errorf("got %v and %d records", err, j.m.keys.records.Len())
	}
}

func TestLimitOfRecordAllocatesNothing(t *testing.T) {
	j := newKeyJournal(t, plannedWindows)
	j.change("ann plan pro limit 5 ; ann window day limit 7 expires %d", j.now+1)
	key, limits := []byte("ann"), j.m.lookUpPolicy([]byte("p")).limitsOf(j.m.lookUpPolicy)
	held := keyState{record: new(j.describe("ann").Record)}
	if n := testing.AllocsPerRun(10, func() {
		for _, p := range limits {
			j.m.keys.limitOf(p, key, policy.Requested{}, j.now+1)
			j.m.keys.guaranteesRoom(p, key, j.now+1)
			held.resolveLimit(p, key, policy.Requested{}, j.now+1)
		}
	}); n != 0 {
		t.Errorf("%v allocations", n)
	}
}
