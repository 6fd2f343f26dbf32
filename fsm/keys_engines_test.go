package fsm

import (
	"cmp"
	"reflect"
	"testing"

	"pgregory.net/rapid"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/internal/testing/property"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// However keys and policies are changed between requests, a replica that restores a snapshot again and
// again gives the same results and has the same state as one that never does.
func TestSizedKeysSurviveSnapshots(t *testing.T) {
	const sizes = `, maxKeys: 2, plans: {a: {limit: 3}, b: {limit: 900000}, c: {unlimited: true}}, patterns: {"t*": {limit: 1}}`
	const weights = `, plans: {a: {weight: 0.5}, b: {weight: 30}, c: {}}, patterns: {t: {weight: 2}}`
	var kinds [][]policy.Policy
	for _, spec := range []string{
		"strategy: gcra, limit: 7, period: 100ms" + sizes, "strategy: gcra, limit: 20, period: 1s, burst: 2" + sizes,
		"strategy: tokenBucket, burst: 4.5, limit: 3, period: 1s" + sizes,
		"strategy: leakyBucket, limit: 2, period: 1s, maxDelay: 900ms" + sizes,
		"strategy: slidingWindow, limit: 6, period: 1s" + sizes, "strategy: slidingWindow, limit: 6, period: 700ms, buckets: 3" + sizes,
		"strategy: slidingWindowLog, limit: 6, period: 1s" + sizes, "concurrency: {limit: 2, perKey: true}" + sizes,
		"limit: 500, period: 1s, fairShare: true" + weights, "limit: 20, period: 1s, fairShare: true" + weights,
		"limit: 500, period: month, billingPeriods: true" + sizes, "limit: 20, period: month" + sizes,
	} {
		kinds = append(kinds, policiesOfFile(t, "  p: {"+spec+"}"))
	}
	property.Check(t, func(rt *rapid.T) {
		replicas := [2]keyJournal{{&journal{t: t, m: New()}}, {&journal{t: t, m: New()}}}
		now := clock.Millis(1_700_000_000_000)
		apply := func(c Command) Result {
			replicas[0].now, replicas[1].now = now, now
			want, got := replicas[0].apply(c).Results[0], replicas[1].apply(c).Results[0]
			if !reflect.DeepEqual(got, want) {
				rt.Fatalf("%+v: %+v after a snapshot, %+v without", c, got, want)
			}
			return want
		}
		kind := rapid.IntRange(0, len(kinds)-1).Draw(rt, "policy")
		apply(Bootstrap{ClusterID: "test", Settings: DefaultSettings(), Policies: kinds[kind]})
		var session escrow.HolderID
		for step := range 30 {
			now += rapid.SampledFrom([]clock.Millis{0, 0, 0, 1, 1, 90, 90, 600, 600, 20 * dayMillis}).Draw(rt, "later")
			key := rapid.SampledFrom([]string{"k", "l", "t"}).Draw(rt, "key")
			plan := rapid.SampledFrom([]string{"", "", "a", "b", "c"}).Draw(rt, "plan")
			n := rapid.SampledFrom([]int64{1, 1, 2, 5, 200, strategy.MaxCost}).Draw(rt, "amount")
			parts := []Part{{Policy: "p", Key: key, Cost: n, Requested: policy.Requested{Plan: plan}}}
			set := func(r KeyRecord) Command {
				return &SetKeys{Policy: "p", Changes: []KeyChange{{Key: key, Fields: AllKeyFields | FieldUnblock, Record: r}}}
			}
			event := &SetKeys{Changes: []KeyChange{{
				Policy: "p", Key: key, Fields: KeyFields(rapid.IntRange(1, int(knownKeyFields)).Draw(rt, "fields")),
				Record: KeyRecord{Plan: plan, Size: policy.Size{Limit: n}, Note: plan}, BlockFor: 700, ExpiresIn: 500,
				EventTime: now - rapid.SampledFrom([]clock.Millis{0, 90, 600}).Draw(rt, "age"),
			}}}
			exchange := &Exchange{EdgeID: "e", Incarnation: 1, Session: session, Seq: uint64(step + 1)}
			if kinds[kind][0].Concurrency.PerKey {
				exchange.ConcurrencyReports = []ConcurrencyReport{{Policy: "p", Key: key}}
			} else {
				exchange.Leases = []LeaseRequest{{Policy: "p", Key: key, Need: 1, Want: escrow.Credits(n)}}
			}
			commands := []Command{
				&Charge{Parts: parts}, &Charge{Parts: parts}, incurred(parts), exchange, &Admit{Policy: "p", Key: key},
				Acquire{Policy: "p", Key: key, Ticket: TicketID{byte(step)}, N: min(n, 2), TTL: MinTicketTTL, Wait: true},
				set(limitRecord(n)), set(KeyRecord{Plan: plan, PlanExpiresAt: now + 500}), set(KeyRecord{}),
				set(KeyRecord{BlockedUntil: now + 700}), event, event,
				set(KeyRecord{PeriodStart: now - clock.Millis(step%3)*dayMillis, PeriodEnd: now + 600}),
				&AdjustKey{Policy: "p", Key: key, Kind: TopUp, Amount: n, Reference: plan},
				&AdjustKey{Policy: "p", Key: key, Kind: Reset, NoWait: true}, &AdjustKey{Policy: "p", Key: key, Kind: Refund, Amount: n},
				&AdjustKey{Policy: "p", Key: key, Kind: RevokeTopUp, Reference: cmp.Or(plan, "a")}, Policies{Put: kinds[kind^(step&1)]},
			}
			if res := apply(commands[rapid.IntRange(0, len(commands)-1).Draw(rt, "command")]); res.Session != 0 {
				session = res.Session
			}
			if s := replicas[0].describe(key); s.Used < 0 || s.Remaining < 0 || s.Leased < 0 {
				rt.Fatalf("%+v", s)
			}
			if step%10 == 9 {
				replicas[1].restart()
			}
		}
		first, second := replicas[0].m.Freeze(), replicas[1].m.Freeze()
		defer first.Release()
		defer second.Release()
		if err := replicas[0].m.Check(); err != nil || first.Digest() != second.Digest() {
			rt.Fatalf("the replicas differ, or the state is not valid: %v", err)
		}
	})
}
