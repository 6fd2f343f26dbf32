package fsm

import (
	"testing"

	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// A key with a record is denied for its own usage. A key that overflows is denied for the number of keys,
// and a cost above the limit is too large for both.
func TestReasonsAtMaxKeys(t *testing.T) {
	forEachFlooded(t, 1, func(t *testing.T, p policy.Policy) {
		for _, p.OnMaxKeys = range []policy.Overflow{policy.Sketch, policy.Deny} {
			j := newJournal(t, DefaultSettings(), p)
			for _, c := range []struct {
				key  string
				want strategy.Reason
			}{{"first", strategy.ReasonLimit}, {"second", strategy.ReasonTooManyKeys}} {
				j.spend(&p, c.key, floodedLimit)
				if d := j.spend(&p, c.key, 1); d.Allowed || d.Reason != c.want || d.RetryAfter <= 0 {
					t.Errorf("%v: the %s key got %+v, want %v", p.OnMaxKeys, c.key, d, c.want)
				}
				d := j.spend(&p, c.key, floodedLimit+1)
				if !p.Overdraft && (d.Reason != strategy.ReasonTooLarge || d.RetryAfter != 0) {
					t.Errorf("%v: a cost above the limit got %+v for the %s key", p.OnMaxKeys, d, c.key)
				}
			}
		}
	})
}

// The contract's GCRA can deny the whole burst to an unused key, because of a rounding error. Such
// a key has no record, and was once told that its policy has too many keys.
func TestReasonForAnUnusedKey(t *testing.T) {
	p := rated("p", strategy.Params{Name: strategy.GCRA, Limit: 1.15625, Period: 1000, Burst: 2})
	j := newJournal(t, DefaultSettings(), p)
	j.now = 333
	if d := j.spend(&p, "k", 2); d.Allowed || d.Reason != strategy.ReasonLimit || d.RetryAfter != 1 {
		t.Errorf("Check = %+v, want a denial with the reason LIMIT for 1 ms", d)
	}
}

// After a recovery, a key that has never been used is not told that it has used up its limit.
func TestReasonAfterRecovery(t *testing.T) {
	forEachFlooded(t, 100, func(t *testing.T, p policy.Policy) {
		j := newJournal(t, DefaultSettings(), p)
		j.now = 1_700_000_000_500
		j.apply(Recover{Generation: j.m.NextGeneration(j.now), To: j.now})
		if d := j.spend(&p, "new", 1); d.Allowed || d.Reason != strategy.ReasonRecovering || d.RetryAfter <= 0 {
			t.Errorf("Check = %+v", d)
		}
		if d, err := j.m.Peek("p", "new", policy.Requested{}, 0); err == nil && d.Reason != strategy.ReasonRecovering {
			t.Errorf("Peek = %+v", d)
		}
		if p.Rate.Name != strategy.GCRA {
			return
		}
		from := j.m.lookUpPolicy([]byte("p")).exhaustedAt
		if from <= j.now+escrow.MaxPendingLease {
			t.Errorf("keys refill from %d, before the lost cluster's leases have expired", from)
		}
		j.now = from + floodedPeriod/floodedLimit // The key regains one unit, and gets a record.
		if first, second := j.spend(&p, "new", 1), j.spend(&p, "new", 1); !first.Allowed || second.Reason != strategy.ReasonRecovering {
			t.Errorf("the next checks got %+v and %+v", first, second)
		}
	})
}

// A stored reply keeps every field of a decision that a response can have.
func TestReplyKeepsDecision(t *testing.T) {
	for reason := range strategy.Reason(strategy.NumReasons) {
		want := strategy.Decision{
			Reason: reason, Overflow: true, Delay: 1, Limit: 2, Remaining: 3, ResetAt: 4, RetryAfter: 50,
			Contract: strategy.Deviation{Remaining: -1, RetryAfter: -int64(reason)},
		}
		r := reader{buf: appendDecision(nil, &want)}
		if got := r.decision(); got != want || r.err != nil || len(r.buf) > 0 {
			t.Errorf("%+v was read as %+v, %v", want, got, r.err)
		}
	}
}

// A penalty is state of its key. A rule that blocks all keys of some kind is not, so it must not make a misspelled key look known.
func TestReasonWithoutStateLeavesKeyUnknown(t *testing.T) {
	byRule, byPenalty := KeyStatus{BlockedUntil: Forever}, KeyStatus{BlockedUntil: 1000}
	if byRule.IsKnown() || !byPenalty.IsKnown() {
		t.Errorf("IsKnown = %t under a rule and %t under a penalty", byRule.IsKnown(), byPenalty.IsKnown())
	}
}
