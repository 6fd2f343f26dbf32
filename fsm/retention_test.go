package fsm

import (
	"bytes"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/internal/testenv/property"
	"github.com/tkcoord/tkcoord/policy"
	"pgregory.net/rapid"
)

// Definitions of the policy "p", each with a limit of 1000.
const (
	perMonth    = "strategy: quota, limit: 1000, resetCadence: calendar-month"
	perWeek     = "strategy: quota, limit: 1000, resetCadence: calendar-week"
	perDay      = "strategy: fixedWindow, limit: 1000, period: 1d"
	perSecond   = "strategy: fixedWindow, limit: 1000, period: 1s"
	gcraPerDay  = "strategy: gcra, limit: 1000, period: 1d"
	logPerDay   = "strategy: slidingWindowLog, limit: 1000, period: 1d"
	meterPerDay = "tokenBudget: {budget: 1000, windowMs: 86400000}"
	poolPerDay  = "fleetBudget: {budget: 1000, windowMs: 86400000}"
	fairPerDay  = "fairEscrow: {limit: 1000, windowMs: 86400000}"
	deletion    = ""

	oneHour = clock.Millis(3_600_000)
)

// An undoJournal changes the policy "p", and counts what its keys are admitted.
type undoJournal struct{ *journal }

// newUndoJournal starts at the beginning of a Tuesday that is the first day of a month.
func newUndoJournal(t testing.TB, definition string) undoJournal {
	j := undoJournal{newJournal(t, DefaultSettings())}
	j.now = clock.Millis(time.Date(2026, 9, 1, 0, 0, 0, 0, time.UTC).UnixMilli())
	j.change(definition)
	return j
}

func (j undoJournal) command(definition string) Policies {
	j.t.Helper()
	if definition == deletion {
		return Policies{Delete: []string{"p"}}
	}
	f, err := policy.Parse("test", fmt.Appendf(nil, "version: 2\nlimiters:\n  p: {%s}\n", definition))
	if err != nil {
		j.t.Fatal(err)
	}
	return Policies{Put: f.Policies}
}

func (j undoJournal) must(c Command) Result {
	j.t.Helper()
	res := j.apply(c).Results[0]
	if res.Err != nil {
		j.t.Fatalf("%+v: %v", c, res.Err)
	}
	return res
}

func (j undoJournal) change(definition string) { j.t.Helper(); j.must(j.command(definition)) }

func (j undoJournal) plan(definition string) []UsageEffect {
	v := j.m.Freeze()
	defer v.Release()
	v.AdvanceClock(j.now)
	_, effects := v.PlanPolicies(j.command(definition))
	return effects
}

// pass lets time pass, sweeps the whole state, and replaces the machine with its restored snapshot.
func (j undoJournal) pass(d clock.Millis) {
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
func (j undoJournal) spend(key string, n int64) (admitted int64) {
	j.t.Helper()
	var c Command = &Check{Policy: "p", Keys: []string{key}, Cost: 10}
	if j.m.policies.Get([]byte("p")).Kind == policy.Meter {
		c = &Debit{Policy: "p", Key: key, Tokens: 10}
	}
	for admitted < n && j.must(c).Decisions[0].Allowed {
		admitted += 10
	}
	return admitted
}

func (j undoJournal) wantLeft(key string, want int64) {
	j.t.Helper()
	if got := j.spend(key, 5000); got != want {
		j.t.Errorf("key %q was admitted %d more units, want %d", key, got, want)
	}
}

// Each case spends 600 units, then 100 under each of the other definitions, and returns to the first one.
func TestUndoKeepsCounts(t *testing.T) {
	tests := []struct {
		name  string
		steps []string
		left  int64
	}{
		{"week", []string{perMonth, perWeek}, 300},
		{"offset", []string{perMonth, perMonth + ", offsetMinutes: 60"}, 300},
		{"ended windows", []string{perMonth, perSecond, perWeek, perSecond}, 100},
		{"other engines", []string{perMonth, gcraPerDay, meterPerDay, fairPerDay}, 100},
		{"twice", []string{perMonth, perWeek, perMonth, perWeek}, 100},
		{"deleted quota", []string{perMonth, deletion}, 400},
		{"deleted and added wrongly", []string{perDay, deletion, perWeek}, 300},
		{"gcra as quota", []string{gcraPerDay, perMonth}, 300},
		{"gcra with a short period", []string{gcraPerDay, "strategy: gcra, limit: 1000, period: 60ms"}, 400},
		{"gcra with a long period", []string{gcraPerDay, "strategy: gcra, limit: 1000, period: 2d"}, 300},
		{"deleted gcra", []string{gcraPerDay, deletion}, 400},
		{"deleted bucket", []string{"strategy: tokenBucket, capacity: 1000, refillPerSec: 0.01", deletion}, 400},
		{"sliding window", []string{"strategy: slidingWindow, limit: 1000, period: 1d", logPerDay}, 300},
		{"log with a short period", []string{logPerDay, "strategy: slidingWindowLog, limit: 1000, period: 60ms"}, 400},
		{"token budget", []string{meterPerDay, "tokenBudget: {budget: 1000, windowMs: 3600000}"}, 300},
		{"token budget twice", []string{meterPerDay, perWeek, meterPerDay, perWeek}, 100},
		{"deleted token budget", []string{meterPerDay, deletion}, 400},
		{"pool", []string{poolPerDay, "fleetBudget: {budget: 1000, windowMs: 3600000}"}, 400},
		{"deleted pool", []string{poolPerDay, deletion}, 400},
		{"fair share", []string{fairPerDay, "fairEscrow: {limit: 1000, windowMs: 3600000}"}, 300},
		{"deleted fair share", []string{fairPerDay, deletion}, 400},
		{"removed window", []string{perSecond + ", windows: {long: {" + perMonth + "}}", perSecond}, 400},
		{"deleted windows", []string{perSecond + ", windows: {long: {" + gcraPerDay + "}}", deletion}, 400},
	}
	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			j := newUndoJournal(t, tt.steps[0])
			j.spend("ann", 600)
			for _, definition := range tt.steps[1:] {
				j.change(definition)
				j.now++
				if definition != deletion && j.spend("ann", 100) != 100 {
					t.Fatalf("under %q, the key was denied", definition)
				}
				j.pass(2000)
			}
			// Nothing is added to a pool, so that undo forgets the usage in between.
			effects := j.plan(tt.steps[0])
			if slices.ContainsFunc(effects, func(e UsageEffect) bool { return e.NeedsConsent }) != (tt.name == "pool") {
				t.Errorf("the undo has the effects %+v", effects)
			}
			j.change(tt.steps[0])
			j.pass(1000)
			j.wantLeft("ann", tt.left)
			j.pass(32 * 24 * oneHour)
			if n := j.m.retention.keys.Len() + j.m.retention.policies.Len(); n > 0 {
				t.Errorf("%d records are still retained after all windows have ended", n)
			}
			j.wantLeft("ann", 1000)
		})
	}
}

// An edge has leased 300 credits. It spends 100 of them, and returns the rest before or after the undo, or never.
func TestUndoWithLeasedCredits(t *testing.T) {
	for _, definition := range []string{perMonth, meterPerDay, fairPerDay} {
		for _, returns := range []string{"before", "after", "never"} {
			t.Run(definition+"/"+returns, func(t *testing.T) {
				j := newUndoJournal(t, definition)
				j.spend("ann", 200)
				x := &Exchange{EdgeID: "e", Incarnation: 1, Seq: 1, Leases: []LeaseRequest{{Policy: "p", Key: "ann", Need: 300, Want: 300}}}
				res := j.must(x)
				giveBack := func(when string) {
					j.now++
					if when == returns {
						x.Session, x.Seq = res.Session, 2
						x.Leases = []LeaseRequest{{Policy: "p", Key: "ann", Window: res.Leases[0].Window.Start, Used: 100, Returned: 200}}
						j.must(x)
					}
				}
				j.change("strategy: fixedWindow, limit: 1000, period: 1h")
				giveBack("before")
				j.change(definition)
				giveBack("after")
				early := j.spend("ann", 100)
				j.pass(oneHour)
				if returns == "never" {
					j.wantLeft("ann", 500-early)
				} else {
					j.wantLeft("ann", 700-early)
				}
			})
		}
	}
}

// The window of the mistaken period stays open while an edge holds its credits, and must not admit the month again.
func TestUndoLimitsTheRevokedWindow(t *testing.T) {
	j := newUndoJournal(t, perMonth)
	j.spend("ann", 800)
	j.change(perWeek)
	j.now++
	j.must(&Exchange{EdgeID: "e", Incarnation: 1, Seq: 1, Leases: []LeaseRequest{{Policy: "p", Key: "ann", Need: 50, Want: 50}}})
	j.change(perMonth)
	j.wantLeft("ann", 150)
	j.pass(oneHour)
	j.wantLeft("ann", 0)
}

func TestUndoKeepsKeyRecords(t *testing.T) {
	j := newUndoJournal(t, perMonth+", blockFor: 2h")
	j.must(&SetKeys{Policy: "p", Changes: []KeyChange{
		{Key: "big", Fields: FieldLimit, Record: KeyRecord{Size: policy.Size{Limit: 2000}}},
		{Key: "bad", Fields: FieldBlock, Record: KeyRecord{BlockedUntil: Forever}},
	}})
	j.must(&AdjustKey{Policy: "p", Key: "ann", Kind: TopUp, Amount: 500})
	j.spend("ann", 100)
	j.spend("greedy", 5000)
	end := j.now + 30*24*oneHour
	want := UsageEffect{Policy: "p", Keys: 2, Units: 1100, KeyRecords: 3, NeedsConsent: true, UsageKeptUntil: end, RecordsKeptUntil: end}
	if got := j.plan(deletion); !slices.Equal(got, []UsageEffect{want}) {
		t.Errorf("the deletion has the effects %+v, want %+v", got, want)
	}
	j.change(deletion)
	j.pass(oneHour)
	want = UsageEffect{Policy: "p", RestoresUsage: true, RestoredKeyRecords: 3}
	if got := j.plan(perMonth + ", blockFor: 2h"); !slices.Equal(got, []UsageEffect{want}) {
		t.Errorf("the undo has the effects %+v, want %+v", got, want)
	}
	j.change(perMonth + ", blockFor: 2h")
	if s, err := j.m.Keys().Describe("p", "greedy", policy.Requested{}, j.now); err != nil || s.BlockedUntil != j.now+oneHour {
		t.Errorf("the key that exceeded its limit is %+v, %v, want it blocked for another hour", s, err)
	}
	j.wantLeft("ann", 1400)
	j.wantLeft("big", 2000)
	j.wantLeft("bad", 0)

	for _, sweeps := range []bool{true, false} {
		j.must(&SetKeys{Policy: "p", Changes: []KeyChange{{Key: "bad", Fields: FieldBlock, Record: KeyRecord{BlockedUntil: Forever}}}})
		j.change(deletion)
		j.now += 32 * 24 * oneHour
		if sweeps {
			j.pass(0)
			if n := j.m.policies.Len(); n != 0 {
				t.Errorf("%d policies are left after the time for an undo", n)
			}
		}
		j.change(perMonth)
		j.wantLeft("bad", 1000)
	}
}

func TestUndoFollowsBillingDays(t *testing.T) {
	const billed = perMonth + ", billingDays: true"
	j := newUndoJournal(t, billed)
	j.must(&SetKeys{Policy: "p", Changes: []KeyChange{{Key: "ann", Fields: AllKeyFields, Record: KeyRecord{BillingDay: 3}}}})
	j.spend("ann", 600)
	j.change(perWeek)
	j.pass(oneHour)
	j.change(billed)
	j.wantLeft("ann", 400)
	j.pass(48 * oneHour)
	j.wantLeft("ann", 1000)
}

func TestPlanPolicies(t *testing.T) {
	tests := []struct {
		name, before, after, window string
		forgets, needsConsent       bool
	}{
		{"higher limit", perMonth, "strategy: quota, limit: 2000, resetCadence: calendar-month", "", false, false},
		{"time zone", perMonth, perMonth + ", timezone: Asia/Tokyo", "", false, false},
		{"fewer keys", perMonth, perMonth + ", maxKeys: 1", "", false, false},
		{"longer period of a rate", gcraPerDay, "strategy: gcra, limit: 1000, period: 2d", "", false, false},
		{"other pool", poolPerDay, "fleetBudget: {budget: 1000, windowMs: 86400000, prefix: other}", "", false, false},
		{"short window", perSecond, perMonth, "", true, false},
		{"calendar", perMonth, perWeek, "", true, true},
		{"period", perDay, perSecond, "", true, true},
		{"shorter period of a rate", gcraPerDay, "strategy: gcra, limit: 1000, period: 60ms", "", true, true},
		{"strategy", gcraPerDay, logPerDay, "", true, true},
		{"kind", perDay, meterPerDay, "", true, true},
		{"into a pool", meterPerDay, poolPerDay, "", true, true},
		{"last policy of a pool", poolPerDay, deletion, "", true, true},
		{"fair share", fairPerDay, deletion, "", true, true},
		{"window", perSecond + ", windows: {long: {" + perMonth + "}}", perSecond, "long", true, true},
	}
	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			j := newUndoJournal(t, tt.before)
			if got := j.plan(tt.after); got != nil {
				t.Errorf("without usage, the effects are %+v", got)
			}
			j.spend("ann", 30)
			j.spend("bob", 20)
			var want []UsageEffect
			if tt.forgets {
				want = []UsageEffect{{Policy: "p", Window: tt.window, Keys: 2, Units: 50, NeedsConsent: tt.needsConsent}}
			}
			got := j.plan(tt.after)
			if len(got) == 1 && tt.needsConsent && got[0].UsageKeptUntil >= j.now+24*oneHour {
				want[0].UsageKeptUntil = got[0].UsageKeptUntil
			} else if tt.needsConsent {
				t.Errorf("the usage is not kept for the whole window: %+v", got)
			}
			if !slices.Equal(got, want) {
				t.Errorf("got %+v, want %+v", got, want)
			}
		})
	}
}

// Repeating a change that was undone forgets the restored usage again.
func TestPlanOfRepeatedChange(t *testing.T) {
	j := newUndoJournal(t, perMonth)
	j.spend("ann", 600)
	j.change(perWeek)
	j.change(perMonth)
	j.now++
	if got := j.plan(perWeek); len(got) != 1 || !got[0].NeedsConsent || got[0].Units != 600 {
		t.Errorf("got %+v, want 600 units that need consent", got)
	}
}

// Whatever definitions come in between, the month admits exactly its limit minus all earlier admissions.
func TestUndoAgreesWithOneCounter(t *testing.T) {
	definitions := []string{perMonth, perWeek, perDay, perSecond, deletion}
	property.Check(t, func(rt *rapid.T) {
		j := undoJournal{&journal{t: t, m: New(), now: 1}}
		j.apply(Bootstrap{ClusterID: "test", Settings: DefaultSettings()})
		j.change(perMonth)
		current, admitted := perMonth, j.spend("ann", 10)
		for range 12 {
			if next := rapid.SampledFrom(definitions).Draw(rt, "definition"); next != current {
				j.change(next)
				current = next
			}
			j.now += rapid.SampledFrom([]clock.Millis{0, 1, 1500, 26 * oneHour}).Draw(rt, "pause")
			if current != deletion {
				admitted += j.spend("ann", 10*rapid.Int64Range(0, 5).Draw(rt, "requests"))
			}
		}
		j.change(perMonth)
		j.now += 2
		s, err := j.m.Keys().Describe("p", "ann", policy.Requested{}, j.now)
		if err != nil || s.Remaining != escrow.Credits(1000-admitted) {
			rt.Fatalf("after %d admitted units, %d remain, %v", admitted, s.Remaining, err)
		}
	})
}

func TestRetainedKeysAreBounded(t *testing.T) {
	j := undoJournal{&journal{t: t, m: New(), now: 1}}
	settings := DefaultSettings()
	settings.MaxBudgets = 40
	j.apply(Bootstrap{ClusterID: "test", Settings: settings})
	for round, definition := range []string{perMonth, perWeek, perDay, gcraPerDay, logPerDay, meterPerDay} {
		j.change(definition)
		j.pass(1)
		for i := range 15 {
			j.spend(fmt.Sprint(round, "-", i), 10)
		}
	}
	if n := j.m.retention.keys.Len(); n != settings.MaxBudgets {
		t.Errorf("%d keys are retained, want %d", n, settings.MaxBudgets)
	}
	if got := j.plan(deletion); len(got) != 1 || got[0].Keys != 15 || got[0].UsageKeptUntil != 0 {
		t.Errorf("got %+v, want 15 keys that cannot be restored", got)
	}
	if got := j.plan(perMonth); len(got) != 1 || got[0].Keys != 15 || !got[0].RestoresUsage || !got[0].NeedsConsent {
		t.Errorf("got %+v, want an undo that forgets the usage of 15 keys", got)
	}
}

func TestPlanCountsARepeatedNameOnce(t *testing.T) {
	j := newUndoJournal(t, perMonth)
	j.spend("ann", 10)
	v := j.m.Freeze()
	defer v.Release()
	if _, got := v.PlanPolicies(Policies{Delete: []string{"p", "p"}}); len(got) != 1 {
		t.Errorf("got %+v, want one effect", got)
	}
}

// The first of the policies to expire takes along the key records of the others, except those that are still retained.
func TestRecordsOfDeletedPoliciesGoInOnePass(t *testing.T) {
	j := newUndoJournal(t, perMonth)
	for _, name := range []string{"a", "b", "later"} {
		j.must(Policies{Put: policiesOfFile(t, "  "+name+": {"+perSecond+"}")})
		j.must(&SetKeys{Policy: name, Changes: []KeyChange{{Key: "k", Fields: FieldNote, Record: KeyRecord{Note: "note"}}}})
	}
	j.must(Policies{Delete: []string{"a", "b"}})
	j.now += oneHour
	j.must(Policies{Delete: []string{"later"}})
	j.m.now = j.now + minRecordRetention - 1
	j.m.retention.dropRecords(j.m.policies.Get([]byte("a")).id)
	if n := j.m.keys.records.Len(); n != 1 || j.m.policies.Get([]byte("later")).keyRecords != 1 {
		t.Errorf("%d key records are left, want that of the policy that was deleted later", n)
	}
}

// The key's revoked window outlasts the undo, so no ledger has its count when the cluster is recovered.
func TestRecoveryKeepsUndoneCounts(t *testing.T) {
	for _, swept := range []bool{true, false} {
		j := newUndoJournal(t, perMonth)
		j.spend("ann", 800)
		j.must(&Exchange{EdgeID: "e", Incarnation: 1, Seq: 1, Leases: []LeaseRequest{{Policy: "p", Key: "ann", Need: 100, Want: 100}}})
		j.change(perWeek)
		j.change(perMonth)
		if swept {
			j.pass(oneHour)
		}
		j.must(Recover{Generation: 2, To: j.now, Reopen: true})
		j.pass(oneHour)
		j.wantLeft("ann", 100)
	}
}
