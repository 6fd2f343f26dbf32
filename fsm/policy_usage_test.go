package fsm

import (
	"bytes"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/policy"
)

// Definitions of the policy "p", each with a limit of 1000.
const (
	perMonth    = "limit: 1000, period: month"
	perWeek     = "limit: 1000, period: week"
	perDay      = "strategy: fixedWindow, limit: 1000, period: 1d"
	perSecond   = "strategy: fixedWindow, limit: 1000, period: 1s"
	gcraPerDay  = "strategy: gcra, limit: 1000, period: 1d"
	logPerDay   = "strategy: slidingWindowLog, limit: 1000, period: 1d"
	meterPerDay = "limit: 1000, period: 1d, overdraft: true"
	poolPerDay  = "limit: 1000, period: 1d, overdraft: true"
	fairPerDay  = "limit: 1000, period: 1d, fairShare: true"
	deletion    = ""

	oneHour = clock.Millis(3_600_000)
)

// A changeJournal changes the policy "p", and counts what its keys are admitted.
type changeJournal struct{ *journal }

// newChangeJournal starts at the beginning of a Tuesday that is the first day of a month.
func newChangeJournal(t testing.TB, definition string) changeJournal {
	j := changeJournal{newJournal(t, DefaultSettings())}
	j.now = clock.Millis(time.Date(2026, 9, 1, 0, 0, 0, 0, time.UTC).UnixMilli())
	j.change(definition)
	return j
}

func (j changeJournal) command(definition string) Policies {
	j.t.Helper()
	if definition == deletion {
		return Policies{Delete: []string{"p"}}
	}
	f, err := policy.Parse("test", fmt.Appendf(nil, "version: 2\npolicies:\n  p: {%s}\n", definition))
	if err != nil {
		j.t.Fatal(err)
	}
	return Policies{Put: f.Policies}
}

func (j changeJournal) must(c Command) Result {
	j.t.Helper()
	res := j.apply(c).Results[0]
	if res.Err != nil {
		j.t.Fatalf("%+v: %v", c, res.Err)
	}
	return res
}

func (j changeJournal) change(definition string) { j.t.Helper(); j.must(j.command(definition)) }

func (j changeJournal) preview(definition string) []UsageEffect {
	v := j.m.Freeze()
	defer v.Release()
	v.AdvanceClock(j.now)
	_, effects := v.PreviewPolicies(j.command(definition))
	return effects
}

// pass lets time pass, sweeps the whole state, and replaces the machine with its restored snapshot.
func (j changeJournal) pass(d clock.Millis) {
	j.t.Helper()
	j.now += d
	j.apply(Sweep{})
	j.apply(Sweep{})
	if err := j.m.Check(); err != nil {
		j.t.Fatal(err)
	}
	var snapshot bytes.Buffer
	v := j.m.Freeze()
	_, err := v.WriteTo(&snapshot)
	v.Release()
	if err == nil {
		j.m, err = Restore(&snapshot)
	}
	if err != nil {
		j.t.Fatal(err)
	}
}

// spend makes requests of 10 units for a key until n units are admitted or one request is denied, and returns the
// admitted units.
func (j changeJournal) spend(key string, n int64) (admitted int64) {
	j.t.Helper()
	var c Command = NewCheck("p", 10, key)
	if j.m.lookUpPolicy([]byte("p")).Overdraft {
		c = NewDebit("p", key, 10)
	}
	for admitted < n && j.must(c).Decisions[0].Allowed {
		admitted += 10
	}
	return admitted
}

func (j changeJournal) wantLeft(key string, want int64) {
	j.t.Helper()
	if got := j.spend(key, 5000); got != want {
		j.t.Errorf("key %q was admitted %d more units, want %d", key, got, want)
	}
}

// newJournalWithRecords returns a journal in which "big" has a higher limit, "bad" is blocked by its record,
// and "greedy" is blocked for exceeding its limit.
func newJournalWithRecords(t *testing.T, definition string) changeJournal {
	j := newChangeJournal(t, definition)
	j.must(&SetKeys{Policy: "p", Changes: []KeyChange{
		{Key: "big", Fields: FieldLimit, Record: KeyRecord{Size: policy.Size{Limit: 2000}}},
		{Key: "bad", Fields: FieldBlock, Record: KeyRecord{BlockedUntil: Forever}},
	}})
	j.spend("greedy", 5000)
	return j
}

// wantRecords checks whether the records and the penalty of newJournalWithRecords apply. The keys must have
// no usage.
func (j changeJournal) wantRecords(records, penalty bool) {
	j.t.Helper()
	for key, applies := range map[string]bool{"big": records, "bad": records, "greedy": penalty} {
		s, err := j.m.Keys().Describe("p", key, policy.Requested{}, j.now)
		if got := s.Limit != 1000 || s.BlockedUntil != 0; err != nil || got != applies {
			j.t.Errorf("key %q is %+v, %v; want a record or a block: %v", key, s, err, applies)
		}
	}
	if err := j.m.Check(); err != nil {
		j.t.Fatal(err)
	}
}

func TestDeletedPolicyKeepsKeyRecordsForADay(t *testing.T) {
	const definition = perMonth + ", blockFor: 100h"
	for _, sweeps := range []bool{true, false} {
		for _, age := range []clock.Millis{24*oneHour - 1, 24 * oneHour} {
			j, isKept := newJournalWithRecords(t, definition), age < 24*oneHour
			want := []UsageEffect{
				{Policy: "p", Keys: 1, Units: 1000, KeyRecords: 3, NeedsConsent: true, RecordsKeptUntil: j.now + 24*oneHour},
			}
			if got := j.preview(deletion); !slices.Equal(got, want) {
				t.Errorf("the deletion has the effects %+v, want %+v", got, want)
			}
			j.change(deletion)
			j.now += age
			if sweeps {
				j.pass(0)
				if left := j.m.policies.Len() + j.m.keys.records.Len() + j.m.penalties.table.Len(); (left > 0) != isKept {
					t.Errorf("after %d ms, %d records are left", age, left)
				}
			}
			want = nil
			if isKept {
				want = []UsageEffect{{Policy: "p", RestoredKeyRecords: 3}}
			}
			if got := j.preview(definition); !slices.Equal(got, want) {
				t.Errorf("after %d ms, adding the policy has the effects %+v, want %+v", age, got, want)
			}
			j.change(definition)
			j.wantRecords(isKept, isKept)
			j.pass(48 * oneHour)
			j.wantRecords(isKept, isKept)
		}
	}
}

// Records that a change has dropped must not apply again, although the sweep has not removed them yet.
func TestDroppedRecordsStayDropped(t *testing.T) {
	const definition = perSecond + ", blockFor: 100h"
	for between, keepsRecords := range map[string]bool{perSecond: true, "concurrency: {limit: 5, adaptive: {min: 4}}": false} {
		j := newJournalWithRecords(t, definition)
		j.now += 1000
		j.m.sweepsOnDemand = true
		j.change(between)
		j.change(definition)
		j.wantRecords(keepsRecords, false)
		j.reload()
		j.wantRecords(keepsRecords, false)
		j.pass(0)
		if n := j.m.penalties.table.Len(); n > 0 || (j.m.keys.records.Len() > 0) != keepsRecords {
			t.Errorf("%s: the sweep has left %d penalties and %d key records", between, n, j.m.keys.records.Len())
		}
	}
}

func TestReservationsAndTopUpsCountAsUsage(t *testing.T) {
	for _, definition := range []string{perMonth, meterPerDay, poolPerDay, fairPerDay, gcraPerDay, logPerDay} {
		j := newChangeJournal(t, definition)
		j.must(estimated(oneHour, Part{Policy: "p", Key: "ann", Cost: 70}))
		want := UsageEffect{Policy: "p", Keys: 1, Units: 70, NeedsConsent: true}
		if j.apply(&AdjustKey{Policy: "p", Key: "bob", Kind: TopUp, Amount: 500}).Results[0].Err == nil {
			want.Keys, want.Units = 2, 570
		}
		for _, after := range []string{deletion, perWeek} {
			if got := j.preview(after); !slices.Equal(got, []UsageEffect{want}) {
				t.Errorf("from %q to %q: got %+v, want %+v", definition, after, got, want)
			}
		}
	}
}

// Returning to an earlier definition is a change like any other: it needs consent, and restores no count.
func TestReturningToADefinitionForgetsUsage(t *testing.T) {
	j := newChangeJournal(t, perMonth)
	j.spend("ann", 600)
	j.now++
	j.change(perWeek)
	j.spend("ann", 100)
	j.now++
	want := []UsageEffect{{Policy: "p", Keys: 1, Units: 100, NeedsConsent: true}}
	if got := j.preview(perMonth); !slices.Equal(got, want) {
		t.Errorf("got %+v, want %+v", got, want)
	}
	j.change(perMonth)
	j.wantLeft("ann", 1000)
}

func TestPreviewPolicies(t *testing.T) {
	tests := []struct {
		name, before, after, window string
		forgets, needsConsent       bool
	}{
		{"higher limit", perMonth, "limit: 2000, period: month", "", false, false},
		{"time zone", perMonth, perMonth + ", timezone: Asia/Tokyo", "", false, false},
		{"fewer keys", perMonth, perMonth + ", maxKeys: 1", "", false, false},
		{"longer period of a rate", gcraPerDay, "strategy: gcra, limit: 1000, period: 2d", "", false, false},
		{"other pool", poolPerDay, "limit: 1000, period: 1d, overdraft: true, counter: other", "", true, true},
		{"short window", perSecond, perMonth, "", true, false},
		{"calendar", perMonth, perWeek, "", true, true},
		{"period", perDay, perSecond, "", true, true},
		{"shorter period of a rate", gcraPerDay, "strategy: gcra, limit: 1000, period: 60ms", "", true, true},
		{"strategy", gcraPerDay, logPerDay, "", true, true},
		{"token budget", perDay, meterPerDay, "", false, false},
		{"kind", perDay, fairPerDay, "", true, true},
		{"into a pool", meterPerDay, poolPerDay, "", false, false},
		{"last policy of a pool", poolPerDay, deletion, "", true, true},
		{"fair share", fairPerDay, deletion, "", true, true},
		{"window", perSecond + ", windows: {long: {" + perMonth + "}}", perSecond, "long", true, true},
	}
	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			j := newChangeJournal(t, tt.before)
			if got := j.preview(tt.after); got != nil {
				t.Errorf("without usage, the effects are %+v", got)
			}
			j.spend("ann", 30)
			j.spend("bob", 20)
			var want []UsageEffect
			if tt.forgets {
				want = []UsageEffect{{Policy: "p", Window: tt.window, Keys: 2, Units: 50, NeedsConsent: tt.needsConsent}}
			}
			if got := j.preview(tt.after); !slices.Equal(got, want) {
				t.Errorf("got %+v, want %+v", got, want)
			}
		})
	}
}

func TestPreviewCountsARepeatedNameOnce(t *testing.T) {
	j := newChangeJournal(t, perMonth)
	j.spend("ann", 10)
	v := j.m.Freeze()
	defer v.Release()
	if _, got := v.PreviewPolicies(Policies{Delete: []string{"p", "p"}}); len(got) != 1 {
		t.Errorf("got %+v, want one effect", got)
	}
}

// A change leaves the records of keys to later requests and to the sweep, so that its time does not depend on
// their number.
func TestPolicyChangeLeavesKeysAlone(t *testing.T) {
	const keys = 100
	for _, definition := range []string{perMonth + ", blockFor: 1h", gcraPerDay + ", blockFor: 1h", meterPerDay, fairPerDay} {
		for _, after := range []string{perWeek, "concurrency: {limit: 5, adaptive: {min: 4}}", deletion} {
			j := newChangeJournal(t, definition)
			j.m.sweepsOnDemand = true
			for i := range keys {
				key := strconv.Itoa(i)
				j.must(&SetKeys{Policy: "p", Changes: []KeyChange{{Key: key, Fields: FieldNote, Record: KeyRecord{Note: "note"}}}})
				j.must(estimated(oneHour, Part{Policy: "p", Key: key, Cost: 1}))
				j.must(incurred([]Part{{Policy: "p", Key: key, Cost: 2000}}))
			}
			encodeKeys := func() string {
				var text strings.Builder
				w := &recordWriter{w: &text}
				for _, table := range tables {
					if table.tableHooks().expiresWithPolicy {
						table.writeAll(&j.m.state, w)
					}
				}
				_ = w.flush() // Writing to a strings.Builder cannot fail.
				return text.String()
			}
			before := encodeKeys()
			j.change(after)
			if len(before) < keys || encodeKeys() != before {
				t.Errorf("from %q to %q: the change has modified the records of keys", definition, after)
			}
			if err := j.m.CheckConsistency(); err != nil {
				t.Errorf("from %q to %q: %v", definition, after, err)
			}
		}
	}
}

// The plan's figure must equal the number of keys that are admitted before the change and denied after it.
func TestPreviewCountsDeniedKeys(t *testing.T) {
	for _, strategy := range []string{"fixedWindow", "slidingWindow", "slidingWindowLog", "gcra", "tokenBucket"} {
		for _, tt := range []struct {
			before, after string
			want          int
		}{
			{"limit: 100", "limit: 50", 2},
			{"limit: 100", "limit: 200", 0},
			{"limit: 100", "limit: 100, windows: {w: {limit: 0, period: 1h}}", 4},
			{"limit: 100", "limit: 100, windows: {w: {limit: 0, period: 1h, shadow: true}}", 0},
			{"limit: 100", "limit: 100, windows: {w: {limit: 1, period: 1h}}", 0},
			{"limit: 100, windows: {w: {limit: 100, period: 2d}}", "limit: 50, windows: {w: {limit: 40, period: 2d}}", 3},
			{"limit: 200, windows: {w: {limit: 100, period: 2d}}", "limit: 50, windows: {w: {limit: 100, period: 2d}}", 2},
			{"limit: 100", "limit: 50, shadow: true", 0},
			{"limit: 100, shadow: true", "limit: 100", 1},
			{"limit: 100", `limit: 100, patterns: {"1*": {limit: 0}, "9*": {limit: 90}}`, 2},
			{`limit: 20, patterns: {"*": {limit: 100}}`, "limit: 20", 3},
		} {
			common := "strategy: " + strategy + ", period: 1d, "
			j, keys := newChangeJournal(t, common+tt.before), []int64{10, 40, 50, 90, 100}
			countAdmitted := func() (n int) {
				for _, key := range keys {
					if d, _ := j.m.Peek("p", fmt.Sprint(key), policy.Requested{}, j.now); d.Allowed {
						n++
					}
				}
				return n
			}
			for _, used := range keys {
				j.spend(fmt.Sprint(used), used)
			}
			previewed, admitted := 0, countAdmitted()
			for _, e := range j.preview(common + tt.after) {
				previewed += e.DeniedKeys
			}
			j.change(common + tt.after)
			if denied := max(0, admitted-countAdmitted()); previewed != tt.want || denied != tt.want {
				t.Errorf("%s, %+v: the preview announced %d denied keys, and %d were denied", strategy, tt, previewed, denied)
			}
		}
	}
}

// The figure also covers the denials that do not follow from comparing a key's present usage with its new limit.
func TestPreviewCountsKeysThatAreDeniedForOtherReasons(t *testing.T) {
	for _, tt := range []struct {
		before, after string
		want          int
	}{
		{"strategy: gcra, limit: 30, period: 10s", "strategy: gcra, limit: 15, period: 1h", 1},
		{"strategy: gcra, limit: 30, period: 1h", "strategy: gcra, limit: 15, period: 2s", 0},
		{"limit: 100, period: 1d, fairShare: true", "limit: 30, period: 1d, fairShare: true", 1},
		{"limit: 15, period: 1d, blockFor: 1h, shadow: true", "limit: 15, period: 1d, blockFor: 1h", 1},
	} {
		j := newChangeJournal(t, tt.before)
		j.must(NewCheck("p", 1, "ann"))
		j.spend("bob", 20)
		j.now += 4000
		previewed := 0
		for _, e := range j.preview(tt.after) {
			previewed += e.DeniedKeys
		}
		j.change(tt.after)
		if d, _ := j.m.Peek("p", "bob", policy.Requested{}, j.now); previewed != tt.want || d.Allowed != (tt.want == 0) {
			t.Errorf("%+v: the preview announced %d denied keys, and the decision is %+v", tt, previewed, d)
		}
	}
}

func TestPreviewCountsKeysThatAJoinedCounterDenies(t *testing.T) {
	j := newChangeJournal(t, "limit: 10, period: 1d")
	other := policiesOfFile(t, "  other: {limit: 100, period: 1d}")
	j.must(Policies{Put: other})
	j.journal.spend(&other[0], "ann", 50)
	j.journal.spend(&other[0], "bob", 9)
	want := []UsageEffect{{Policy: "p", DeniedKeys: 1}}
	if got := j.preview("limit: 10, period: 1d, counter: other"); !slices.Equal(got, want) {
		t.Errorf("got %+v, want %+v", got, want)
	}
}

func TestRemovingAPlanNeedsConsent(t *testing.T) {
	j := newChangeJournal(t, "limit: 10, period: 1d, plans: {pro: {limit: 1000}, team: {limit: 100}, unused: {}}")
	for key, r := range map[string]KeyRecord{
		"ann": {Plan: "pro"}, "bob": {Plan: "pro"}, "cy": {Plan: "team"}, "expired": {Plan: "pro", PlanExpiresAt: j.now + 1},
	} {
		j.must(&SetKeys{Policy: "p", Changes: []KeyChange{{Key: key, Fields: FieldLimit | FieldPlan, Record: r}}})
	}
	j.spend("ann", 50)
	j.now++
	want := []UsageEffect{{Policy: "p", PlanRecords: 2, DeniedKeys: 1, NeedsConsent: true}}
	if got := j.preview("limit: 10, period: 1d, plans: {premium: {limit: 1000}, team: {limit: 100}}"); !slices.Equal(got, want) {
		t.Errorf("renaming a plan: got %+v, want %+v", got, want)
	}
	if got := j.preview("limit: 10, period: 1d, plans: {pro: {limit: 1000}, team: {limit: 100}}"); got != nil {
		t.Errorf("removing a plan that no record names: %+v", got)
	}
	v := j.m.Freeze()
	defer v.Release()
	want = []UsageEffect{{Policy: "p", PlanRecords: 1, NeedsConsent: true}}
	if _, got := v.PreviewConsent(j.command("limit: 10, period: 1d, plans: {pro: {limit: 1000}}")); !slices.Equal(got, want) {
		t.Errorf("applying the removal of a plan: got %+v, want %+v", got, want)
	}
}
