package check

import (
	"strings"
	"testing"

	"github.com/anishathalye/porcupine"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/jepsen/history"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// TestSlotOracle gives the slot oracle the results of a faulty state machine.
func TestSlotOracle(t *testing.T) {
	p := &policy.Policy{Name: "p", Kind: policy.Concurrency}
	p.Concurrency.MinLimit, p.Concurrency.MaxLimit = 1, 1
	given := func(now clock.Millis, fence uint64, id string) fsm.Admission {
		return fsm.Admission{
			Decision: strategy.Decision{Allowed: true, Limit: 1}, LeaseID: id + "-00", Fence: fence, ExpiresAt: now + fsm.SlotTTL,
		}
	}
	type line struct {
		now  clock.Millis
		a    fsm.Admission
		beat fsm.HeartbeatResult
		drop string
		at   history.Time
	}
	deny := fsm.Admission{Decision: strategy.Decision{Limit: 1}, Axis: fsm.AxisConcurrency}
	for _, tt := range []struct {
		name  string
		lines []line
		want  string
	}{
		{"given, kept, denied, ended, given", []line{
			{now: 0, a: given(0, 1, "1")}, {now: 1900, beat: fsm.HeartbeatResult{Live: []string{"1-00"}}}, {now: 3899, a: deny},
			{now: 3900, a: given(3900, 2, "2")},
		}, ""},
		{"given back", []line{{a: given(0, 1, "1")}, {drop: "1-00"}, {a: given(0, 2, "2")}}, ""},
		{"given above the limit", []line{{a: given(0, 1, "1")}, {now: 1, a: given(1, 2, "2")}}, "while 1 of 1 are held"},
		{"denied although one is free", []line{{a: deny}}, "while 0 of 1 are held"},
		{"not free in time", []line{{a: given(0, 1, "1")}, {now: 2000, a: deny}}, "is denied at 2000, while 0 of 1"},
		{"a fence that does not grow", []line{{a: given(0, 2, "2")}, {drop: "2-00"}, {a: given(0, 1, "1")}}, "after one with fence 2"},
		{"a fence that is another's", []line{{a: given(0, 2, "3")}}, "has fence 2"},
		{"revived", []line{
			{a: given(0, 1, "1")}, {now: 2000, beat: fsm.HeartbeatResult{Live: []string{"1-00"}}},
		}, "is told to live at 2000"},
		{"taken away", []line{
			{a: given(0, 1, "1")}, {now: 1999, beat: fsm.HeartbeatResult{Reclaimed: []string{"1-00"}}},
		}, "it ends at 2000"},
		{"a wrong end", []line{{now: 5, a: given(4, 1, "1")}}, "ends at 2004"},
		{"kept by a clock that stands", []line{{a: given(0, 1, "1")}, {at: 3001 * ms, now: 1999, a: deny}},
			"was kept 3.001s ago and is not free"},
		{"another concurrency limit", []line{{a: fsm.Admission{Decision: strategy.Decision{Limit: 1}, Axis: fsm.AxisRate}}}, ""},
	} {
		t.Run(tt.name, func(t *testing.T) {
			b := newSlotOracle()
			var bad problems
			for _, l := range tt.lines {
				b.expire(l.now)
				b.drop(l.drop)
				b.heartbeat(&l.beat, l.now, Problem{}, &bad)
				if l.a.Allowed || l.a.Axis != "" {
					b.admit(p, &l.a, l.now, Problem{At: l.at}, &bad)
				}
			}
			text := ""
			for _, p := range bad.list {
				text += p.Text + "\n"
			}
			if tt.want == "" && text != "" || !strings.Contains(text, tt.want) {
				t.Errorf("want %q, got %q", tt.want, text)
			}
		})
	}
}

// TestStrictCheckOracle enters checks and reservations beside leases.
func TestStrictCheckOracle(t *testing.T) {
	p := limitPolicy("p", 10, 1000)
	lease := entered{now: 1100, holder: 1, need: 6, want: 6, start: 1000, end: 2000, granted: 6, left: 4, limit: 10, ttl: 899}
	type line struct {
		lease *entered
		cost  escrow.Credits
		d     strategy.Decision
		wants int64
		r     fsm.FleetGrant
	}
	check := func(cost escrow.Credits, allowed bool, remaining, end int64) line {
		d := strategy.Decision{Allowed: allowed, Limit: 10, Remaining: remaining, ResetAt: end}
		if !allowed {
			d.RetryAfter = end - 1100
		}
		return line{cost: cost, d: d}
	}
	reserve := func(wants int64, granted, left escrow.Credits) line {
		return line{wants: wants, r: fsm.FleetGrant{Granted: granted, Left: left, Limit: 10, Window: escrow.Window{Start: 1000, End: 2000}}}
	}
	after := lease // a lease, when 3 were taken
	after.granted, after.left, after.need = 6, 1, 6
	for _, tt := range []struct {
		name  string
		lines []line
		want  string
	}{
		{"beside a lease", []line{{lease: &lease}, check(4, true, 6, 2000), check(1, false, 6, 2000)}, ""},
		{"before a lease", []line{check(3, true, 7, 2000), {lease: &after}, reserve(5, 1, 0)}, ""},
		{"denied for its size", []line{check(11, false, 10, 2000)}, ""},
		{"apart from leases", []line{{lease: &lease}, check(5, true, 5, 2000)}, "while 4 of 10 are left"},
		{"denied although there are enough", []line{check(10, false, 10, 2000)}, "while 10 of 10 are left"},
		{"says that more remain", []line{check(4, true, 7, 2000)}, "6 of 10 are not known to be used"},
		{"a lease that does not see checks", []line{check(5, true, 5, 2000), {lease: &lease}}, "was given 6 more while 5 of 10 were free"},
		{"reserved too much", []line{{lease: &lease}, reserve(5, 5, 0)}, "while 4 of 10 are left"},
		{"a window of its own", []line{{lease: &lease}, check(1, true, 3, 1999)}, "before the one of [1000, 2000) has ended"},
		{"a window beyond the policy's", []line{check(1, true, 9, 2001)}, "by the policy it ends at 2000"},
	} {
		t.Run(tt.name, func(t *testing.T) {
			b := newOracle()
			b.maxLeaseTTL = 5000
			b.applyPolicyChange(&fsm.Policies{Put: []policy.Policy{p}}, 0)
			for i, l := range tt.lines {
				e := &publicEffect{index: uint64(i + 1), now: 1100}
				switch {
				case l.lease != nil:
					l.lease.settle(b, e.index)
				case l.wants > 0:
					e.cmd, e.result = &fsm.FleetLease{Policy: "p", Key: "a", Wants: l.wants},
						fsm.Result{ResultDetails: fsm.ResultDetails{FleetGrant: &l.r}}
					b.applyPublic(e, Problem{})
				default:
					if l.cost > 10 {
						l.d.MarkTooLarge()
					}
					e.cmd, e.result = publicCommandOf(fsm.NewCheck("p", int64(l.cost), "a")),
						fsm.Result{Decisions: []strategy.Decision{l.d}}
					b.applyPublic(e, Problem{})
				}
			}
			text := ""
			for _, p := range append(b.conserve.list, b.clock.list...) {
				text += p.Text + "\n"
			}
			if tt.want == "" && text != "" || !strings.Contains(text, tt.want) {
				t.Errorf("want %q, got %q", tt.want, text)
			}
		})
	}
}

// TestLeasedTokensOracle: what edges lease of a token budget is gone for debits, and for other edges.
func TestLeasedTokensOracle(t *testing.T) {
	for _, tt := range []struct {
		name          string
		granted, left escrow.Credits // to the second edge, after 4 leased and 3 debited of 10
		remaining     int64          // of a debit of 1 after that
		want          string
	}{
		{"good", 3, 0, 0, ""},
		{"leased twice", 4, 0, 0, "given 4 more while 3 of 10 were free"},
		{"debits do not count", 3, 3, 0, "says that 3 are left"},
		{"leased tokens count as used", 3, 0, 2, "a debit of 1"},
	} {
		b := newOracle()
		b.maxLeaseTTL = 1000
		p := policy.Policy{
			Name: "p", Strategy: policy.FixedWindow, Overdraft: true, Limit: 10, Cadence: escrow.Cadence{Kind: escrow.Fixed, Period: 1000},
		}
		b.applyPolicyChange(&fsm.Policies{Put: []policy.Policy{p}}, 0)
		addLeased := func(holder escrow.HolderID, granted, left escrow.Credits) {
			e := &effect{now: 100, cmd: &fsm.Exchange{EdgeID: "e"}, result: fsm.Result{Session: holder}}
			a := fsm.LeaseResponse{Window: escrow.Window{End: 1000}, Granted: granted, TTL: 899, Limit: 10, Left: left}
			b.applyExchange(e, &fsm.LeaseRequest{Policy: "p", Key: "a", Need: 1, Want: 4}, &a, false)
		}
		debit := func(tokens, remaining int64) {
			d := strategy.Decision{Allowed: true, Limit: 10, Remaining: remaining, ResetAt: 1000}
			b.applyPublic(&publicEffect{
				now: 100, cmd: publicCommandOf(fsm.NewDebit("p", "a", tokens)), result: fsm.Result{Decisions: []strategy.Decision{d}},
			}, Problem{})
		}
		addLeased(1, 4, 6)
		debit(3, 7) // Leased tokens that may be unspent still remain.
		if tt.remaining > 0 {
			debit(1, tt.remaining)
		} else {
			addLeased(2, tt.granted, tt.left)
		}
		text := ""
		for _, p := range append(b.conserve.list, b.debited.list...) {
			text += p.Text + "\n"
		}
		if tt.want == "" && text != "" || !strings.Contains(text, tt.want) {
			t.Errorf("%s: want %q, got %q", tt.name, tt.want, text)
		}
	}
}

// TestDebitOracle checks that the oracle lets exactly one debit cross a token budget in each window.
func TestDebitOracle(t *testing.T) {
	p := &policy.Policy{
		Name: "p", Strategy: policy.FixedWindow, Overdraft: true, Limit: 10, Cadence: escrow.Cadence{Kind: escrow.Fixed, Period: 1000},
	}
	type line struct {
		now       clock.Millis
		tokens    int64
		allowed   bool
		remaining int64
	}
	for _, tt := range []struct {
		name  string
		lines []line
		bad   bool
	}{
		{"good", []line{{100, 9, true, 1}, {200, 9, true, 0}, {300, 1, false, 0}, {1000, 1, true, 9}}, false},
		{"forgets", []line{{100, 9, true, 1}, {200, 9, true, 1}}, true},
		{"denies too early", []line{{100, 9, true, 1}, {200, 2, false, 1}}, true},
		{"allows when empty", []line{{100, 10, true, 0}, {200, 1, true, 0}}, true},
		{"carries over", []line{{100, 9, true, 1}, {1000, 1, true, 0}}, true},
	} {
		b := newOracle()
		b.applyPolicyChange(&fsm.Policies{Put: []policy.Policy{*p}}, 0)
		for _, l := range tt.lines {
			b.expireWindows(l.now, 0, 0)
			end := l.now/1000*1000 + 1000
			d := strategy.Decision{Allowed: l.allowed, Limit: 10, Remaining: l.remaining, ResetAt: int64(end)}
			if !l.allowed {
				d.Reason, d.RetryAfter = strategy.ReasonLimit, int64(end-l.now)
			}
			e := &publicEffect{now: l.now, result: fsm.Result{Decisions: []strategy.Decision{d}}}
			b.applyDebit(p, &loggedDebit{Policy: "p", Key: "a", Tokens: l.tokens}, e, Problem{})
		}
		if bad := b.debited; (bad.found > 0) != tt.bad {
			t.Errorf("%s: problems %+v", tt.name, bad.list)
		}
	}
}

// TestStrictModel gives porcupine small histories of a key with gcra: 3 at once, 1
// in each 100 ms.
func TestStrictModel(t *testing.T) {
	s, err := strategy.New(strategy.Params{Name: strategy.GCRA, Limit: 10, Period: 1000, Burst: 3})
	if err != nil {
		t.Fatal(err)
	}
	responses := func(costs ...int64) (all []strategy.Decision) { // at 1000, 1001, ...; 0 peeks
		var state strategy.State
		for i, c := range costs {
			if c == 0 {
				all = append(all, s.Peek(&state, int64(1000+i)))
			} else {
				all = append(all, s.Check(&state, int64(1000+i), strategy.Cost(c)))
			}
		}
		return all
	}
	op := func(call, ret int64, now clock.Millis, cost int64, d strategy.Decision) porcupine.Operation {
		return porcupine.Operation{
			ClientId: int(call), Call: call, Return: ret, Input: strictOp{now: now, cost: max(1, cost), peek: cost == 0}, Output: d,
		}
	}
	d := responses(2, 1, 0, 1)
	for _, tt := range []struct {
		name string
		h    []porcupine.Operation
		want porcupine.CheckResult
	}{
		{"one after the other", []porcupine.Operation{
			op(0, 9, 1000, 2, d[0]), op(10, 19, 1001, 1, d[1]), op(20, 29, 1002, 0, d[2]), op(30, 39, 1003, 1, d[3]),
		}, porcupine.Ok},
		{"at once, and the stamps tell the order", []porcupine.Operation{op(0, 50, 1001, 1, d[1]), op(1, 50, 1000, 2, d[0])}, porcupine.Ok},
		{"the times forbid the order of the stamps", []porcupine.Operation{op(0, 9, 1001, 1, d[1]), op(10, 19, 1000, 2, d[0])},
			porcupine.Illegal},
		{"an allowance that was not there", []porcupine.Operation{
			op(0, 9, 1000, 2, d[0]), op(10, 19, 1001, 1, d[1]), op(20, 29, 1003, 1, d[1]),
		}, porcupine.Illegal},
		{"a stale peek", []porcupine.Operation{op(0, 9, 1000, 2, d[0]), op(10, 19, 1002, 0, responses(0)[0])}, porcupine.Illegal},
		{"a peek by a clock that lags", []porcupine.Operation{
			op(0, 9, 1000, 2, d[0]), op(10, 19, 1001, 1, d[1]), op(20, 29, 990, 0, s.Peek(stateAfter(s), 1001)),
		}, porcupine.Ok},
	} {
		if got := porcupine.CheckOperationsTimeout(strictModel(s, strictState{}), tt.h, linearTime); got != tt.want {
			t.Errorf("%s: porcupine says %v, want %v", tt.name, got, tt.want)
		}
	}
}

// stateAfter is that after checks of 2 at 1000 and of 1 at 1001.
func stateAfter(s strategy.Strategy) *strategy.State {
	var state strategy.State
	s.Check(&state, 1000, 2)
	s.Check(&state, 1001, 1)
	return &state
}

func TestSpans(t *testing.T) {
	for _, tt := range []struct {
		name string
		list []allowedCheck
		over float64
	}{
		{"a burst and the rate", []allowedCheck{{0, 1, 3}, {100, 2, 1}, {300, 3, 2}}, 0},
		{"a long rest saves no more than the burst", []allowedCheck{{0, 1, 1}, {9000, 2, 4}}, 1},
		{"a burst twice", []allowedCheck{{0, 1, 3}, {100, 2, 3}}, 2},
		{"a drizzle above the rate", []allowedCheck{{0, 1, 1}, {50, 2, 1}, {100, 3, 1}, {150, 4, 1}, {200, 5, 1}, {250, 6, 1}}, 0.5},
	} {
		if over, _ := overBucket(tt.list, 3, 0.01); over != tt.over {
			t.Errorf("%s: %g over, want %g", tt.name, over, tt.over)
		}
	}
	if over, _ := overLog([]allowedCheck{{0, 1, 2}, {99, 2, 1}, {100, 3, 2}}, 3, 100); over != 0 {
		t.Errorf("a log that forgets in time is %g over", over)
	}
	if over, at := overLog([]allowedCheck{{0, 1, 2}, {99, 2, 2}}, 3, 100); over != 1 || at.index != 2 {
		t.Errorf("a log that forgets early is %g over at %d, want 1 at 2", over, at.index)
	}
}
