package check

import (
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/jepsen/history"
)

// A script builds the records of a black-box run of 20 s. The cluster clock shows scriptEpoch at the start.
type script struct {
	plan   Plan
	faults []Fault
	// clients has the clients of the root and of the region eu, which send the requests of a stream in turns.
	clients [2]history.Client
	// jumpAt is when the cluster clock steps forward by jump.
	jumpAt, jump time.Duration
}

const (
	scriptEpoch  = 1_800_000_000_000
	endOfDay     = scriptEpoch + 16*3_600_000
	scriptLength = 20 * time.Second
)

// scriptTime returns the time that is d after the start of the traffic.
func scriptTime(d time.Duration) history.Time { return history.Time(time.Minute + d) }

func newScript(policy string) *script {
	s := &script{plan: Plan{Policies: "policies:\n  credits: {limit: 0, period: never}\n  p: {" + policy + "}"}}
	s.clients[0].Client, s.clients[1].Client = "e1", "eu-e1"
	s.clients[0].Complete, s.clients[1].Complete = true, true
	return s
}

func (s *script) clock(at time.Duration) clock.Millis {
	if at >= s.jumpAt {
		at += s.jump
	}
	return scriptEpoch + toMillis(at)
}

// send adds a stream of requests that take 1 ms, with windows of a second. decide gets the number of each request, and changes its
// record, which is that of a denial.
func (s *script) send(stream Stream, decide func(k int, r *history.Request)) {
	stream.Policy, stream.Cost = "p", 1
	for k := range int(scriptLength / stream.Gap) {
		at := time.Duration(k) * stream.Gap
		r := history.Request{
			Stream: len(s.plan.Streams), Key: stream.Key, Sent: scriptTime(at), Received: scriptTime(at + time.Millisecond),
			Outcome: history.OK, ResetAt: s.clock(at)/1000*1000 + 1000,
		}
		decide(k, &r)
		if r.Allowed {
			r.ChargedAt, r.HeldFrom, r.HeldUntil = s.clock(at), r.Received, r.Received.Add(max(0, stream.Hold-time.Millisecond))
		}
		s.clients[k%2].Requests = append(s.clients[k%2].Requests, r)
	}
	s.plan.Streams = append(s.plan.Streams, stream)
}

// above is a stream of 100 requests a second, and below one of 20.
var (
	above = Stream{Key: "above", IsAbove: true, Gap: 10 * time.Millisecond}
	below = Stream{Key: "below", Gap: 50 * time.Millisecond}
)

// allowIf returns a function for script.send that admits the requests for which isAllowed is true.
func allowIf(isAllowed func(k int) bool) func(int, *history.Request) {
	return func(k int, r *history.Request) { r.Allowed = isAllowed(k) }
}

// firstOfEachSecond admits the first n requests of the stream above in each second.
func firstOfEachSecond(n int) func(int, *history.Request) {
	return allowIf(func(k int) bool { return k%100 < n })
}

// changeKey adds an acknowledged change of the key of the stream above.
func (s *script) changeKey(at time.Duration, policy string, action history.KeyAction, amount int64) {
	c := &s.clients[0]
	change := &history.KeyChange{Policy: policy, Key: above.Key, Action: action, Amount: amount}
	c.Ops = append(c.Ops, history.Op{
		Call:  history.Call{Op: int64(len(c.Ops) + 1), At: scriptTime(at), Kind: history.KindKey, Key: change},
		Ended: scriptTime(at), Outcome: history.OK, PausedUntil: s.clock(at) + clock.Millis(amount),
	})
}

func (s *script) addFault(nemesis string, from, to time.Duration) {
	s.faults = append(s.faults, Fault{Nemesis: nemesis, From: scriptTime(from), To: scriptTime(to)})
}

// finish adds the readings of the clock, and returns the run.
func (s *script) finish(t *testing.T) *Case {
	t.Helper()
	reader := &history.Client{Header: history.Header{Client: "final"}}
	for at := -10 * time.Millisecond; at < scriptLength+time.Second; at += 25 * time.Millisecond {
		call := history.Call{Op: int64(len(reader.Ops) + 1), At: scriptTime(at), Kind: history.KindExchange, Exchange: &history.Exchange{}}
		reply := &history.Reply{Clock: s.clock(at)}
		reader.Ops = append(reader.Ops, history.Op{Call: call, Ended: call.At, Outcome: history.OK, Reply: reply})
	}
	m := Meta{Plan: &s.plan, Regions: []Meta{{Name: "eu"}}, Need: Requirements{Served: 0.8}}
	start, end := scriptTime(0), scriptTime(scriptLength)
	m.Phases = Phases{Boot: start - 1, Warm: start, Faults: start, Healed: start, Quiet: end, End: end}
	for _, f := range s.faults {
		m.Phases.Healed = f.To
	}
	x, err := NewBlackBoxCase(m, history.History{&s.clients[0], &s.clients[1], reader}, s.faults, nil)
	if err != nil {
		t.Fatal(err)
	}
	return x
}

// sendTenants adds two tenants with the weights 3 and 1, who get so many units of each window.
func (s *script) sendTenants(heavy, light int) {
	for _, tenant := range []struct {
		key    string
		weight float64
		units  int
	}{{"heavy", 3, heavy}, {"light", 1, light}} {
		stream := above
		stream.Key, stream.Weight = tenant.key, tenant.weight
		s.send(stream, firstOfEachSecond(tenant.units))
	}
}

// sendWithBalance lets an allowance pay for the first requests, and a balance with a top-up of 200 for the next ones.
func (s *script) sendWithBalance(byAllowance, byBalance int) {
	stream := above
	stream.Balance, stream.TopUp = "credits", 200
	s.changeKey(0, "credits", history.TopUp, 200)
	s.send(stream, func(k int, r *history.Request) {
		r.Allowed, r.ResetAt = k < byAllowance+byBalance, endOfDay
		if r.Allowed && k >= byAllowance {
			r.FromBalance = 1
		}
	})
}

// sendWithPause admits 50 waiting requests a second, except for the requests from 500 up to end. The key is paused for 500 to 599.
func (s *script) sendWithPause(end int) {
	stream := above
	stream.Wait, stream.Pause = time.Millisecond, time.Second
	s.changeKey(5*time.Second, "p", history.Pause, 1000)
	s.send(stream, allowIf(func(k int) bool { return k%100 < 50 && (k < 500 || k >= end) }))
}

// sendInFlight admits every n-th request, each for 200 ms.
func (s *script) sendInFlight(n int) {
	stream := above
	stream.Hold = 200 * time.Millisecond
	s.send(stream, allowIf(func(k int) bool { return k%n == 0 }))
}

// sendDuringSiteLoss loses a site from 2 s to 12 s. The region eu gets no decisions from then until its request number end.
func (s *script) sendDuringSiteLoss(end int) {
	s.addFault(DestroySite, 2*time.Second, 12*time.Second)
	s.send(above, firstOfEachSecond(50))
	s.send(below, func(k int, r *history.Request) {
		r.Allowed = k%2 == 0 || k < 40 || k >= end
		if !r.Allowed {
			r.Outcome = history.Info
		}
	})
}

func TestBlackBoxVerdicts(t *testing.T) {
	const (
		window     = "limit: 50, period: 1s"
		rate       = "strategy: gcra, limit: 50, period: 1s, burst: 10"
		tenants    = "limit: 80, period: 1s, fairShare: true"
		prepaid    = "limit: 300, period: day, then: credits"
		inFlight   = "concurrency: {limit: 10}"
		slowRate   = "strategy: gcra, limit: 1, period: 1h, burst: 10"
		twoWindows = "limit: 9999, period: day, windows: {second: {" + window + "}}"
	)
	everySecond := allowIf(func(k int) bool { return k%2 == 0 })
	for _, tt := range []struct {
		name, policy string
		play         func(*script)
		// passed names a verdict that must have evidence. failed names the only verdict that fails, and text is a part of its problem.
		passed, failed, text string
	}{
		{name: "a full window", policy: window, play: func(s *script) { s.send(above, firstOfEachSecond(50)) }, passed: "no excess"},
		{name: "one unit too many in one window", policy: window, play: func(s *script) {
			s.send(above, allowIf(func(k int) bool { return k%100 < 50 || k == 777 }))
		}, failed: "no excess", text: "51 units were admitted"},
		{name: "a window that the policy does not have", policy: "limit: 50, period: 1m", play: func(s *script) {
			s.send(above, firstOfEachSecond(50))
		}, failed: "no excess", text: "does not have then"},
		{name: "a window that has not begun", policy: window, play: func(s *script) {
			s.send(above, func(k int, r *history.Request) { r.Allowed, r.ResetAt = true, scriptEpoch+1000*clock.Millis(k/50+1) })
		}, failed: "no excess", text: "does not have then"},
		{name: "a daily limit that denies too early", policy: "limit: 1000, period: day", play: func(s *script) {
			s.addFault("kill-all", 2*time.Second, 3*time.Second)
			s.send(above, func(k int, r *history.Request) { r.Allowed, r.ResetAt = k < 500, endOfDay })
		}, failed: "served", text: "500 of 1000"},
		{name: "one way of calling is always rejected", policy: window, play: func(s *script) {
			s.send(above, func(k int, r *history.Request) {
				r.Allowed = k%2 == 0
				if !r.Allowed && k < 1000 {
					r.Outcome, r.IsRejected = history.Fail, true
				}
			})
		}, failed: "served", text: "were rejected"},
		{name: "a fallback on top of the limit", policy: window, play: func(s *script) {
			s.send(above, func(k int, r *history.Request) { r.Allowed, r.Fallback = k%100 < 55, k%100 >= 50 && k%100 < 55 })
		}, passed: "no excess"},
		{name: "a further window is exceeded", policy: twoWindows, play: func(s *script) {
			s.send(above, firstOfEachSecond(51))
		}, failed: "no excess", text: "the limit is 50"},
		{name: "too few admissions", policy: window, play: func(s *script) { s.send(above, firstOfEachSecond(30)) },
			failed: "served", text: "above the limit"},
		{name: "too few admissions only during a fault", policy: window, play: func(s *script) {
			s.addFault("kill-all", 2*time.Second, 10*time.Second)
			s.send(above, allowIf(func(k int) bool { return k%100 < 50 && (k < 200 || k >= 1300) }))
		}, passed: "served"},
		{name: "denials below the limit", policy: window, play: func(s *script) {
			s.send(above, firstOfEachSecond(50))
			s.send(below, everySecond)
		}, failed: "served", text: "below the limit"},
		{name: "a client that never recovers", policy: "limit: 20, period: 1s", play: func(s *script) {
			s.addFault("kill-all", 2*time.Second, 3*time.Second)
			s.send(above, func(k int, r *history.Request) {
				r.Allowed = k%100 < 40 && k%2 == 0
				if k > 200 && k%2 == 1 {
					r.Outcome = history.Fail
				}
			})
		}, failed: "served", text: "eu-e1"},
		{name: "a limit that the traffic does not reach", policy: "limit: 500, period: 1s", play: func(s *script) {
			s.send(above, firstOfEachSecond(100))
		}, failed: "traffic", text: "judged nothing"},
		{name: "a full rate", policy: rate, play: func(s *script) { s.send(above, everySecond) }, passed: "no excess"},
		{name: "a rate that is 4 % too high", policy: rate, play: func(s *script) {
			s.send(above, allowIf(func(k int) bool { return k%2 == 0 || k%50 == 1 }))
		}, failed: "no excess", text: "central limiter"},
		{name: "a bucket that a step of the clock refills", policy: slowRate, play: func(s *script) {
			s.jumpAt, s.jump = 5*time.Second, 10*time.Hour
			s.send(above, allowIf(func(k int) bool { return k < 10 || k >= 510 && k < 520 }))
		}, passed: "no excess"},
		{name: "a bucket that is refilled without a step", policy: slowRate, play: func(s *script) {
			s.send(above, allowIf(func(k int) bool { return k < 10 || k == 510 }))
		}, failed: "no excess", text: "central limiter"},
		{name: "a leaky bucket that bunches", policy: "strategy: leakyBucket, limit: 50, period: 1s, maxDelay: 0s", play: func(s *script) {
			s.send(above, firstOfEachSecond(50))
		}, failed: "no excess", text: "leakyBucket"},
		{name: "shares by weight", policy: tenants, play: func(s *script) { s.sendTenants(60, 20) }, passed: "weights"},
		{name: "equal shares", policy: tenants, play: func(s *script) { s.sendTenants(40, 40) }, failed: "weights", text: "tenant light"},
		{name: "tenants exceed the budget together", policy: tenants, play: func(s *script) { s.sendTenants(60, 21) },
			failed: "no excess", text: "81 units"},
		{name: "a full concurrency limit", policy: inFlight, play: func(s *script) { s.sendInFlight(2) }, passed: "no excess"},
		{name: "too many in flight", policy: "concurrency: {limit: 9}", play: func(s *script) { s.sendInFlight(2) },
			failed: "no excess", text: "10 units were in flight"},
		{name: "too few in flight", policy: inFlight, play: func(s *script) { s.sendInFlight(10) },
			failed: "served", text: "above the limit"},
		{name: "allowance and balance", policy: prepaid, play: func(s *script) { s.sendWithBalance(300, 200) }, passed: "balances"},
		{name: "an overdrawn balance", policy: prepaid, play: func(s *script) { s.sendWithBalance(300, 201) },
			failed: "balances", text: "has paid 201"},
		{name: "a lost top-up", policy: prepaid, play: func(s *script) { s.sendWithBalance(300, 199) },
			failed: "balances", text: "only 199 were spent"},
		{name: "a balance that pays too early", policy: prepaid, play: func(s *script) { s.sendWithBalance(299, 200) },
			failed: "balances", text: "only 299 of"},
		{name: "a pause", policy: window, play: func(s *script) { s.sendWithPause(600) }, passed: "pauses"},
		{name: "a pause that ends early", policy: window, play: func(s *script) { s.sendWithPause(540) },
			failed: "pauses", text: "10 requests"},
		{name: "a region outlasts the loss of a site", policy: window, play: func(s *script) { s.sendDuringSiteLoss(100) },
			passed: "site loss"},
		{name: "a region waits for the lost site", policy: window, play: func(s *script) { s.sendDuringSiteLoss(240) },
			failed: "site loss", text: "eu, below"},
	} {
		t.Run(tt.name, func(t *testing.T) {
			s := newScript(tt.policy)
			tt.play(s)
			x := s.finish(t)
			if names, text := failing(t, x); strings.Join(names, ", ") != tt.failed || !strings.Contains(text, tt.text) {
				t.Errorf("the verdicts %q fail, want %q with %q:\n%s", names, tt.failed, tt.text, text)
			}
			hasPassed := func(v Verdict) bool { return v.Name == tt.passed && v.State() == Passed }
			if tt.passed != "" && !slices.ContainsFunc(Judge(x), hasPassed) {
				t.Errorf("the verdict %s has not passed", tt.passed)
			}
		})
	}
}

// The traffic exceeds the daily limit too, but the limit per second keeps it from ever being tested.
func TestLimitBehindAnotherIsNotExercised(t *testing.T) {
	s := newScript("limit: 1500, period: day, windows: {second: {limit: 50, period: 1s}}")
	s.send(above, func(k int, r *history.Request) {
		r.Allowed = k%100 < 50
		if !r.Allowed {
			r.Window = "second"
		}
	})
	x := s.finish(t)
	limits := x.Limits()
	if len(limits) != 2 || limits[0].State != NotExercised || limits[1].Name != "p@second" || limits[1].State != Passed {
		t.Errorf("got the limits %+v, want p not exercised and p@second passed", limits)
	}
	if names, text := failing(t, x); len(names) > 0 {
		t.Errorf("a user's run fails with %s", text)
	}
	x.Need.EveryLimit, x.Need.Exercised = true, []string{"weights"}
	if _, text := failing(t, x); !strings.Contains(text, "p was not exercised") || !strings.Contains(text, "too little for weights") {
		t.Errorf("a run that must exercise everything fails with %q", text)
	}
}

func TestUsageOfABlackBoxRun(t *testing.T) {
	s := newScript("limit: 50, period: 1s")
	s.send(above, firstOfEachSecond(50))
	s.send(below, allowIf(func(int) bool { return true }))
	usages := s.finish(t).Usages()
	if len(usages) != 1 || usages[0].Limit != 50 {
		t.Fatalf("got %d usages, want one with the limit 50", len(usages))
	}
	for at, want := range map[time.Duration][2]int64{3095 * time.Millisecond: {5, 5}, 3900 * time.Millisecond: {25, 25}} {
		var got [2]int64
		for _, span := range usages[0].Spans {
			if span.From <= scriptTime(at) && scriptTime(at) < span.To {
				got[span.Site] += span.Units
			}
		}
		if got != want {
			t.Errorf("at %v, the root and the region have %v in use, want %v", at, got, want)
		}
	}
}
