package check

import (
	"slices"
	"testing"
	"time"

	"pgregory.net/rapid"

	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/testing/property"
	"github.com/tkcoord/tkcoord/jepsen/history"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// firstDenied finds an excess exactly if some span has one.
func TestFirstDenied(t *testing.T) {
	const limit, period = 5, 20 // ms
	property.Check(t, func(t *rapid.T) {
		var list []placedAdmission
		earliest := int64(0)
		for range rapid.IntRange(1, 8).Draw(t, "admissions") {
			earliest += rapid.Int64Range(0, 12).Draw(t, "gap") * int64(ms)
			latest := earliest + rapid.Int64Range(0, 12).Draw(t, "uncertainty")*int64(ms)
			list = append(list, placedAdmission{earliest: earliest, latest: latest, units: rapid.Int64Range(1, 4).Draw(t, "units")})
		}
		overBucket, overLog := false, false
		for _, from := range list {
			for _, to := range list {
				span, units := (to.latest-from.earliest)/int64(ms), int64(0)
				for _, a := range list {
					if a.earliest >= from.earliest && a.latest <= to.latest {
						units += a.units
					}
				}
				overBucket = overBucket || units > 0 && units*period > limit*(period+span)
				overLog = overLog || span < period && units > limit
			}
		}
		for rate, want := range map[strategy.Params]bool{
			{Name: strategy.GCRA, Limit: limit, Period: period, Burst: limit}:                      overBucket,
			{Name: strategy.TokenBucket, Burst: limit, Limit: limit * 1000 / period, Period: 1000}: overBucket,
			{Name: strategy.SlidingWindowLog, Limit: limit, Period: period}:                        overLog,
			{Name: strategy.SlidingWindow, Limit: limit, Period: 2 * period, Buckets: 2}:           overLog,
		} {
			if got := firstDenied(rate, list) != nil; got != want {
				t.Errorf("%s is exceeded by %+v: %t, want %t", rate.Name, list, got, want)
			}
		}
	})
}

func TestPendingUnits(t *testing.T) {
	f, err := policy.Parse("test", []byte("version: 2\npolicies:\n  paced: { strategy: gcra, limit: 100, period: 1s }"))
	if err != nil {
		t.Fatal(err)
	}
	paced := history.Budget{Policy: "paced", Key: "a"}
	allowed, denied := strategy.Decision{Allowed: true}, strategy.Decision{Reason: strategy.ReasonLimit}
	shadowed := strategy.Decision{Allowed: true, Reason: strategy.ReasonLimit, Unenforced: true}
	undecided := strategy.Decision{Allowed: true, Reason: strategy.ReasonUnavailable, Unenforced: true}
	addStack := func(cost int64, d strategy.Decision, parts ...strategy.Decision) func(*play, escrow.Millis) {
		return func(p *play, _ escrow.Millis) {
			p.client("s", history.RolePublic).Stacks = []history.ShadowStack{
				{Policy: "paced", Key: "b", Cost: cost, Sent: p.at, Received: p.at + ms, Decision: d, Parts: parts},
			}
		}
	}
	// Each case begins when e2 holds the whole burst, in the term that began at start.
	for _, tt := range []struct {
		name string
		then func(p *play, start escrow.Millis)
		want []string
	}{
		{"spent, reported and refilled", func(p *play, start escrow.Millis) {
			p.admit("e2", paced, start, 100)
			p.exchange("e2", history.RoleEdge, leaseRequest(paced, start, 100, 0, 0, 0))
			p.pass(500 * time.Millisecond)
			p.call("strict", history.Check, "paced", 50, "a")
		}, nil},
		{"spent after it was reported and refilled", func(p *play, start escrow.Millis) {
			p.exchange("e2", history.RoleEdge, leaseRequest(paced, start, 100, 0, 0, 0))
			p.pass(500 * time.Millisecond)
			p.call("strict", history.Check, "paced", 50, "a")
			p.admit("e2", paced, start, 100)
		}, []string{"P8 central limiter"}},
		{"spent beyond the grant", func(p *play, start escrow.Millis) {
			p.admit("e2", paced, start, 60)
			p.pass(time.Second)
			p.admit("e2", paced, start, 60)
		}, []string{"I1 limit"}},
		{"spent after the expiry", func(p *play, start escrow.Millis) {
			p.pass(5001 * time.Millisecond)
			p.entry(fsm.Digest{})
			p.pass(time.Millisecond)
			p.admit("e2", paced, start, 1)
		}, []string{"I1 owner"}},
		{"reserved beside the lease", func(p *play, start escrow.Millis) {
			p.admit("e2", paced, start, 100)
			p.client("r", history.RolePublic).Reserved = []history.Reservation{
				{Policy: "paced", Key: "a", Estimate: 9, Cost: 5, Sent: p.at, Received: p.at + ms},
			}
		}, []string{"P8 central limiter"}},
		{"settled twice", func(p *play, _ escrow.Millis) {
			p.client("r", history.RolePublic).Reserved = []history.Reservation{{
				Policy: "paced", Key: "b", Estimate: 9, Cost: 5, Sent: p.at, Received: p.at + ms,
				Settlements: []history.Settlement{{Charged: 5}, {Charged: 5}},
			}}
		}, []string{"P9 reservations"}},
		{"settled again after the expiry", func(p *play, _ escrow.Millis) {
			p.client("r", history.RolePublic).Reserved = []history.Reservation{{
				Policy: "paced", Key: "b", Estimate: 9, Cost: 5, Sent: p.at, Received: p.at + ms,
				Settlements: []history.Settlement{{Late: true, Charged: 9}, {Late: true, Charged: 9}},
			}}
		}, []string{"P9 reservations"}},
		{"a stack that only shadow mode has allowed", addStack(5, shadowed, shadowed, allowed), nil},
		{"a stack beyond its enforced limit", addStack(101, shadowed, shadowed, allowed), []string{"P8 central limiter"}},
		{"a stack that its part in shadow mode has denied", addStack(5, denied, denied, allowed), []string{"P10 shadow mode"}},
		{"a stack that its enforced part has denied", addStack(5, shadowed, shadowed, denied), []string{"P10 shadow mode"}},
		{"a stack that is admitted without a leader", addStack(5, undecided), []string{"P10 shadow mode"}},
		{"spent after a recovery, which refills only when the lease has expired", func(p *play, start escrow.Millis) {
			p.recover(p.backup())
			p.meta.Need.InFlight = 0
			for i := range 60 {
				p.pass(100 * time.Millisecond)
				p.call("strict", history.Peek, "paced", 1, "a")
				p.call("strict", history.Check, "paced", 15, "a")
				if i == 40 {
					p.admit("e2", paced, start, 100)
				}
			}
		}, nil},
	} {
		t.Run(tt.name, func(t *testing.T) {
			p := newPlay(t)
			p.entry(fsm.Policies{Put: f.Policies})
			granted := p.exchange("e2", history.RoleEdge, leaseRequest(paced, 0, 0, 0, 100, 100)).Reply.Responses[0]
			if granted.Granted != 100 {
				t.Fatalf("the lease is %+v", granted)
			}
			tt.then(p, granted.Start)
			if names, text := failing(t, p.finish()); !slices.Equal(names, tt.want) {
				t.Errorf("the run fails %q, want %q:\n%s", names, tt.want, text)
			}
		})
	}
}
