package fsm

import (
	"bytes"
	"errors"
	"testing"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// A keyJournal works on the keys of one policy, which is named p.
type keyJournal struct{ *journal }

func newKeyJournal(t *testing.T, spec string) keyJournal {
	t.Helper()
	j := keyJournal{newJournal(t, DefaultSettings())}
	j.now = 1_700_002_800_000 // a full hour
	j.put(spec)
	return j
}

// put applies the policy whose keys and values are in spec.
func (j keyJournal) put(spec string) {
	j.run(Policies{Put: policiesOfFile(j.t, "  p: {"+spec+"}")})
}

func (j keyJournal) run(c Command) Result {
	j.t.Helper()
	res := j.apply(c).Results[0]
	if res.Err != nil {
		j.t.Fatalf("%+v: %v", c, res.Err)
	}
	return res
}

func (j keyJournal) set(key string, r KeyRecord) {
	j.t.Helper()
	j.run(&SetKeys{Policy: "p", Changes: []KeyChange{{Key: key, Fields: AllKeyFields | FieldUnblock, Record: r, AllowsEnded: true}}})
}

func (j keyJournal) adjust(key string, kind AdjustKind, amount int64) escrow.Credits {
	j.t.Helper()
	return j.run(&AdjustKey{Policy: "p", Key: key, Kind: kind, Amount: amount}).Adjusted.Amount
}

func (j keyJournal) describe(key string) KeyStatus {
	j.t.Helper()
	s, err := j.m.Keys().Describe("p", key, policy.Requested{}, j.now)
	if err != nil {
		j.t.Fatal(err)
	}
	return s
}

func (j keyJournal) decide(key, plan string) strategy.Decision {
	j.t.Helper()
	return j.run(&Charge{Parts: []Part{{Policy: "p", Key: key, Cost: 1, Requested: policy.Requested{Plan: plan}}}}).Decisions[0]
}

// expect makes up to tries requests of cost 1, and checks how many are admitted before the first
// denial.
func (j keyJournal) expect(key, plan string, tries, want int) {
	j.t.Helper()
	got := 0
	for got < tries && j.decide(key, plan).Allowed {
		got++
	}
	if got != want {
		j.t.Fatalf("%d requests of %q with the plan %q were admitted, want %d: %+v", got, key, plan, want, j.describe(key))
	}
}

// wait advances the clock, and lets the sweep remove what has expired.
func (j keyJournal) wait(ms clock.Millis) {
	j.now += ms
	for range 300 {
		j.apply()
	}
}

func limitRecord(limit int64) KeyRecord { return KeyRecord{Size: policy.Size{Limit: limit}} }

// forEachRate runs test for each strategy without fixed windows, under a limit of 10 an hour.
func forEachRate(t *testing.T, more string, test func(t *testing.T, j keyJournal)) {
	for name, spec := range map[string]string{
		"gcra":    "strategy: gcra, limit: 10, period: 1h",
		"token":   "strategy: tokenBucket, limit: 10, period: 1h",
		"leaky":   "strategy: leakyBucket, limit: 10, period: 1h, maxDelay: 3590s",
		"sliding": "strategy: slidingWindow, limit: 10, period: 1h",
		"log":     "strategy: slidingWindowLog, limit: 10, period: 1h",
	} {
		t.Run(name, func(t *testing.T) {
			test(t, newKeyJournal(t, spec+`, plans: {pro: {limit: 15}, vip: {unlimited: true}}, patterns: {"trial:*": {limit: 2}}`+more))
		})
	}
}

func TestRatesKeepOneCount(t *testing.T) {
	forEachRate(t, "", func(t *testing.T, j keyJournal) {
		j.expect("raised", "", 99, 10)
		j.set("raised", limitRecord(15))
		if s := j.describe("raised"); s.Limit != 15 || s.Used != 10 || s.Remaining != 5 || s.Decision.Limit != 15 {
			t.Errorf("after the raise: %+v", s)
		}
		j.expect("raised", "", 99, 5)

		j.expect("cut", "", 8, 8)
		j.set("cut", limitRecord(5))
		j.expect("cut", "pro", 99, 0)
		j.restart()
		j.set("cut", KeyRecord{})
		j.expect("cut", "", 99, 2)

		j.expect("trial:ann", "", 99, 2)
		j.expect("trial:ann", "pro", 99, 13)
		j.expect("trial:ann", "vip", 5, 5)
		j.expect("trial:ann", "", 99, 0)
		j.set("trial:ann", limitRecord(22))
		j.expect("trial:ann", "", 99, 2)

		j.set("brief", KeyRecord{Plan: "pro", PlanExpiresAt: j.now + 1000})
		j.expect("brief", "", 7, 7)
		j.wait(1000)
		j.expect("brief", "", 99, 3)
	})
}

func TestRatesKeepOneCountWhenThePolicyChanges(t *testing.T) {
	for _, more := range []string{"", ", maxKeys: 1"} { // The second key is counted in the sketch.
		for _, specs := range [][3]string{
			{"gcra, period: 1h, limit: 10", "gcra, period: 1h, limit: 15", "gcra, period: 1h, limit: 5"},
			{
				"tokenBucket, limit: 1, period: 1s, burst: 10", "tokenBucket, limit: 1, period: 1s, burst: 15",
				"tokenBucket, limit: 1, period: 1s, burst: 5",
			},
		} {
			j := newKeyJournal(t, "strategy: "+specs[0]+more)
			j.expect("ann", "", 99, 10)
			j.expect("bob", "", 8, 8)
			j.put("strategy: " + specs[2] + more)
			j.expect("bob", "", 99, 0)
			j.put("strategy: " + specs[1] + more)
			j.expect("ann", "", 99, 5)
			j.expect("bob", "", 99, 7)
		}
	}
}

// The state of a key with a high limit expires soon, unless a lower limit converts it.
func TestLowerLimitSlowsTheRateAtOnce(t *testing.T) {
	j := newKeyJournal(t, "strategy: gcra, limit: 1000, period: 10s")
	j.expect("ann", "", 5, 5)
	j.set("ann", limitRecord(5))
	j.wait(4000)
	j.expect("ann", "", 99, 2)
}

func TestAdjustmentsOfRates(t *testing.T) {
	forEachRate(t, "", func(t *testing.T, j keyJournal) {
		j.expect("ann", "", 99, 10)
		if err := j.apply(&AdjustKey{Policy: "p", Key: "ann", Kind: TopUp, Amount: 3}).Results[0].Err; !errors.Is(err, ErrUnsupported) {
			t.Errorf("a top-up: %v", err)
		}
		refunded := j.adjust("ann", Refund, 3)
		j.expect("ann", "", 99, 3)
		reset, again := j.adjust("ann", Reset, 0), j.adjust("ann", Refund, 5)
		j.restart()
		j.expect("ann", "", 4, 4)
		excess := j.adjust("ann", Refund, 1000)
		j.expect("ann", "", 99, 10)
		if refunded != 3 || reset != 10 || again != 0 || excess != 4 {
			t.Errorf("given back: %d, %d, %d and %d, want 3, 10, 0 and 4", refunded, reset, again, excess)
		}
	})
}

// A lease under a rate is renewed unless its key is blocked or in debt, or its policy grants no
// leases. The cluster ends the holder's term 1 ms after the full TTL of the latest renewal.
func TestRenewalOfALeaseUnderARate(t *testing.T) {
	const spec, ttl = "strategy: gcra, limit: 1000, period: 1m", escrow.MaxPendingLease
	for _, tt := range []struct {
		name   string
		change func(j keyJournal)
		// used is how many of its 600 credits the holder has reported before the change. A holder
		// that has used all of them gets no recall, which would by itself prevent a renewal.
		used    escrow.Credits
		wantTTL clock.Millis
	}{
		{"unspent credits", func(keyJournal) {}, 0, ttl},
		{"no unspent credits", func(keyJournal) {}, 600, ttl},
		{"temporary limit", func(j keyJournal) { j.change("k limit 2000 expires %d", j.now+1100) }, 600, 100},
		{"recall", func(j keyJournal) { j.change("k limit 2000") }, 0, 0},
		{"block", func(j keyJournal) { j.change("k block") }, 600, 0},
		{"lower limit of the policy", func(j keyJournal) { j.put("strategy: gcra, limit: 599, period: 1m") }, 0, 0},
		{"no more leasing", func(j keyJournal) { j.put(spec + ", leasing: never") }, 0, 0},
	} {
		t.Run(tt.name, func(t *testing.T) {
			j := newKeyJournal(t, spec)
			start := j.leaseFor("e", "p", 0, 0, 0, 600).Window.Start
			j.leaseFor("e", "p", start, tt.used, 0, 600)
			tt.change(j)
			j.now += 1000
			if got := j.leaseFor("e", "p", start, tt.used, 0, 600); got.Granted != 600 || got.TTL != tt.wantTTL {
				t.Errorf("the renewal got %+v, want 600 credits for %d ms", got, tt.wantTTL)
			}
			renewedAt := start
			if tt.wantTTL > 0 {
				renewedAt = j.now
			}
			for late, want := range []int{1, 0} {
				j.now = renewedAt + ttl + clock.Millis(late)
				j.apply()
				if got := j.describe("k").Holders; len(got) != want {
					t.Errorf("%d ms after the grant, the holders are %+v, want %d", j.now-start, got, want)
				}
			}
		})
	}
}

// The totals of a term cannot exceed escrow.MaxCredits. A term that reaches that bound must end, or
// the holders of an unlimited key would never get credits again.
func TestLeaseWithLargestTotalsIsNotRenewed(t *testing.T) {
	const most = escrow.MaxCredits - 10
	for name, leaseTheRest := range map[string]func(j keyJournal) LeaseResponse{
		"total of the key":    func(j keyJournal) LeaseResponse { return j.leaseFor("other", "p", 0, 0, 0, 10) },
		"total of the holder": func(j keyJournal) LeaseResponse { return j.leaseFor("e", "p", j.now, 0, 100, escrow.MaxCredits) },
	} {
		j := newKeyJournal(t, "strategy: gcra, limit: 1000, period: 1s")
		j.change("k unlimited")
		if got := j.leaseFor("e", "p", 0, 0, 0, most); got.Granted != most || got.TTL == 0 {
			t.Fatalf("below the bound: got %+v, want %d credits with a TTL", got, most)
		}
		if got := leaseTheRest(j); got.TTL != 0 {
			t.Errorf("%s: got %+v, want no TTL", name, got)
		}
	}
}

func TestSizesOfKeysInTheSketch(t *testing.T) {
	forEachRate(t, ", maxKeys: 1", func(t *testing.T, j keyJournal) {
		j.expect("first", "", 1, 1)
		j.expect("ann", "", 99, 10)
		j.expect("ann", "pro", 99, 5)
		j.expect("trial:bob", "", 99, 2)
		j.expect("trial:cy", "", 99, 2)
		j.set("trial:cy", limitRecord(5))
		j.expect("trial:cy", "", 99, 3)
		j.adjust("trial:cy", Reset, 0)
		j.wait(1000)
		j.expect("trial:cy", "", 99, 5)

		j.now += 3_500_000 / 4 // The policy's own rate has given back two units, and the pattern's none.
		j.expect("first", "pro", 1, 1)
		if j.m.lookUpPolicy([]byte("p")).Strategy == policy.LeakyBucket { // The wait for the next turn is below maxDelay again.
			j.expect("trial:bob", "", 1, 1)
		}
		j.expect("trial:bob", "", 99, 0)
	})
	forEachRate(t, ", maxKeys: 1, onMaxKeys: deny", func(_ *testing.T, j keyJournal) {
		j.expect("first", "", 1, 1)
		j.expect("ann", "", 99, 0)
		j.expect("ann", "vip", 20, 20)
	})
}

func TestSizesAfterRecovery(t *testing.T) {
	forEachRate(t, "", func(t *testing.T, j keyJournal) {
		j.set("large", limitRecord(100))
		j.apply(Recover{Generation: 1 << 40, To: j.now})
		j.expect("large", "", 999, 0)
		j.expect("ann", "pro", 99, 0)
		j.adjust("large", Reset, 0)
		j.expect("large", "", 1, 1)
		j.wait(120_000) // Under a rate, that one unit has been given back.
		j.adjust("large", Reset, 0)
		j.wait(120_000)
		j.expect("large", "", 999, 100)
		if d := j.decide("large", ""); d.Reason != strategy.ReasonLimit {
			t.Errorf("after the reset: %+v", d)
		}
		// The lost cluster may have admitted 15 under the plan, of which a sixth has been given
		// back.
		j.wait(360_000)
		j.expect("ann", "", 99, 0)
	})
}

func TestSizedChecksDoNotAllocate(t *testing.T) {
	allocations := func(key string) float64 {
		j := newKeyJournal(t, `strategy: gcra, limit: 1000, period: 1h, patterns: {"big:*": {limit: 2000}}`)
		var b Batch
		b.Add(NewCheck("p", 1, key))
		entry := b.Finish(j.now, 1)
		return testing.AllocsPerRun(100, func() {
			j.index++
			if _, err := j.m.Apply(j.index, entry, false); err != nil {
				t.Fatal(err)
			}
		})
	}
	if own, sized := allocations("ann"), allocations("big:ann"); sized > own {
		t.Errorf("%v allocations with a pattern, %v without", sized, own)
	}
}

// restart replaces the machine with one that is restored from its snapshot.
func (j keyJournal) restart() {
	j.t.Helper()
	view := j.m.Freeze()
	defer view.Release()
	var snapshot bytes.Buffer
	if _, err := view.WriteTo(&snapshot); err != nil {
		j.t.Fatal(err)
	}
	m, err := Restore(&snapshot)
	if err != nil {
		j.t.Fatal(err)
	}
	j.m = m
}
