package fsm

import (
	"testing"

	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// A block that ends before its window is not repeated while the key stays exhausted. However the key gets more room, its next
// excess blocks it again.
func TestKeyWithMoreRoomIsBlockedAgain(t *testing.T) {
	raise := KeyChange{Key: "k", Fields: FieldLimit, Record: KeyRecord{Size: policy.Size{Limit: 1050}}}
	for name, giveRoom := range map[string]func(changeJournal){
		"top-up":         func(j changeJournal) { j.must(paymentOf("", 50)) },
		"refund":         func(j changeJournal) { j.must(refundOf("", 50, 0)) },
		"key's limit":    func(j changeJournal) { j.must(&SetKeys{Policy: "p", Changes: []KeyChange{raise}}) },
		"policy's limit": func(j changeJournal) { j.change("limit: 1050, period: month, blockFor: 1h") },
	} {
		t.Run(name, func(t *testing.T) {
			j := newChangeJournal(t, perMonth+", blockFor: 1h")
			j.wantLeft("k", 1000)
			giveRoom(j)
			j.wantLeft("k", 0)
			j.pass(oneHour)
			j.wantLeft("k", 50)
			for _, want := range []strategy.Reason{strategy.ReasonBlocked, strategy.ReasonLimit} {
				if d := j.must(NewCheck("p", 1, "k")).Decisions[0]; d.Reason != want {
					t.Errorf("got %+v, want the reason %v", d, want)
				}
				j.pass(oneHour)
			}
		})
	}
}

// Only a request that is denied because of what its key has used begins a block.
func TestWhichDenialsBeginABlock(t *testing.T) {
	const (
		window  = "limit: 10, period: 1d"
		rate    = "strategy: gcra, limit: 10, period: 1h"
		further = "limit: 100, period: 1d, windows: {minute: {strategy: gcra, limit: 10, period: 1m}}"
		limit   = strategy.ReasonLimit
		blocked = strategy.ReasonBlocked
	)
	use := func(n int) func(keyJournal) { return func(j keyJournal) { j.expect("k", "", n, n) } }
	reserve := func(j keyJournal) { j.run(estimated(60_000, Part{Policy: "p", Key: "k", Cost: 10})) }
	useSketch := func(j keyJournal) {
		j.expect("first", "", 1, 1)
		j.expect("k", "", 10, 10)
	}
	for _, tt := range []struct {
		name, spec string
		prepare    func(keyJournal)
		part       Part
		maxDelay   int64
		want       strategy.Reason
	}{
		{"more than is left of a window", window, use(8), Part{Cost: 3}, 0, blocked},
		{"more than is left of a rate", rate, use(8), Part{Cost: 3}, 0, blocked},
		{"more than is left of a further window", further, use(8), Part{Cost: 3}, 0, blocked},

		{"own limit", window, use(1), Part{Cost: 1, Limit: 1}, 0, limit},
		{"own limit beside a further window", further, use(5), Part{Cost: 1, Limit: 5}, 0, limit},
		{"further window beside an own limit", further, use(10), Part{Cost: 1, Limit: 50}, 0, blocked},
		{"limit that replaces the policy's", window, use(5), Part{Cost: 1, Requested: policy.Requested{Limit: 5}}, 0, blocked},

		{"own delay without a queue", rate, use(8), Part{Cost: 3}, 1000, blocked},

		{"no cost under a window", window, use(10), Part{}, 0, limit},
		{"no cost under a rate", rate, use(10), Part{}, 0, limit},
		{"no cost under a further window", further, use(10), Part{}, 0, limit},

		{"too large for a rate", rate, use(10), Part{Cost: 11}, 0, strategy.ReasonTooLarge},
		{
			"incurred, too large for a window and more than is left of another", window + ", windows: {minute: {limit: 12, period: 1m}}",
			use(5), Part{Cost: 11, Incurred: true}, 0, limit,
		},
		{"reserved in a window", window, reserve, Part{Cost: 1}, 0, strategy.ReasonReserved},
		{"reserved under a rate", rate, reserve, Part{Cost: 1}, 0, strategy.ReasonReserved},
		{"reserved in a further window beside an own limit", further, func(j keyJournal) {
			j.expect("k", "", 1, 1)
			j.run(estimated(60_000, Part{Policy: "p", Key: "k", Cost: 9}))
		}, Part{Cost: 1, Limit: 1}, 0, limit},

		{"sketch of a rate", rate + ", maxKeys: 1", useSketch, Part{Cost: 1}, 0, strategy.ReasonTooManyKeys},
		{"sketch of a window that has room again", window + ", maxKeys: 1", func(j keyJournal) {
			useSketch(j)
			j.put(window + ", maxKeys: 2, blockFor: 1h")
		}, Part{Cost: 1}, 0, strategy.ReasonTooManyKeys},
	} {
		t.Run(tt.name, func(t *testing.T) {
			j := newKeyJournal(t, tt.spec+", blockFor: 1h")
			tt.prepare(j)
			tt.part.Policy, tt.part.Key = "p", "k"
			d := j.run(&Charge{Parts: []Part{tt.part}, MaxDelay: tt.maxDelay}).Decisions[0]
			if until := j.describe("k").BlockedUntil; d.Reason != tt.want || (until != 0) != (tt.want == blocked) {
				t.Errorf("got %+v and a block until %d, want the reason %v", d, until, tt.want)
			}
		})
	}
}

// A policy in shadow mode blocks keys as it would if it were enforced. A part or a further window
// in shadow mode begins no block under a policy that is enforced.
func TestBlocksInShadowMode(t *testing.T) {
	const further = "limit: 100, period: 1d, windows: {minute: {limit: 1, period: 1m"
	for _, tt := range []struct {
		spec                    string
		isShadowPart, wantBlock bool
	}{
		{"limit: 1, period: 1d, shadow: true", false, true},
		{"strategy: gcra, limit: 1, period: 1h, shadow: true", true, true},
		{further + "}}, shadow: true", false, true},
		{"strategy: gcra, limit: 1, period: 1h", true, false},
		{further + "}}", true, false},
		{further + ", shadow: true}}", false, false},
	} {
		j := newKeyJournal(t, tt.spec+", blockFor: 1h")
		j.expect("k", "", 1, 1)
		d := j.run(&Charge{Parts: []Part{{Policy: "p", Key: "k", Cost: 1, Shadow: tt.isShadowPart}}}).Decisions[0]
		if until := j.describe("k").BlockedUntil; !d.Allowed || (until != 0) != tt.wantBlock {
			t.Errorf("%+v: got %+v and a block until %d", tt, d, until)
		}
	}
}

// The home of a delegated key has no budget for the key, and blocks it nevertheless.
func TestHomeBeginsABlock(t *testing.T) {
	root, home := newJournal(t, DefaultSettings()), newJournal(t, DefaultSettings())
	delegate(root, home, Policies{Put: policiesOfFile(t, "  p: {limit: 100, period: 1d, blockFor: 1h}")}, 1)
	const key = "user-0000000000"
	home.must(NewCheck("p", 2, key))
	if d := home.must(NewCheck("p", 99, key)).Decisions[0]; d.Reason != strategy.ReasonBlocked {
		t.Errorf("got %+v, want a block", d)
	}
}
