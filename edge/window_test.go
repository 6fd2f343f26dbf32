package edge

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/policy"
)

// TestAllowKeepsGoing checks that a key in steady use never runs out of credits once it has learned
// its demand. Credits arrive before they are needed, also in a new window.
func TestAllowKeepsGoing(t *testing.T) {
	inBubble(t, func(t *testing.T, b *bubble) {
		l := b.edge().Limiter("p")
		denied := 0
		exchanges := 0
		for i := range 30_000 { // 1000 per second for 30 s
			if i == 5000 {
				denied, exchanges = 0, b.count("k")
			}
			if ok, _ := l.TryAllow("k", 1); !ok {
				denied++
			}
			time.Sleep(time.Millisecond)
		}
		// Each window ends with a gap without credits: the clock safety margin plus the one-way
		// delay to the cluster.
		if denied > 25*10 {
			t.Errorf("%d of 25000 requests denied, want no more than a few in each of 25 windows", denied)
		}
		if n := b.count("k") - exchanges; n > 25*10 {
			t.Errorf("%d exchanges in 25 s, want at most ten a second", n)
		}
	}, perWindow("p", 10_000, time.Second))
}

// TestRenewal checks that a lease in a long window is renewed while its key is in use. An idle key
// does not renew, and returns its credits once.
func TestRenewal(t *testing.T) {
	inBubble(t, func(t *testing.T, b *bubble) {
		l := b.batched(b.edge(func(c *Config) { c.IdleAfter = time.Hour }), Batch{Size: 200})
		b.prime(l, "k")
		for range 140 { // almost an hour: leases last three minutes
			time.Sleep(24 * time.Second)
			if d := b.check(l, "k", 1); d.Source != FromCredits {
				t.Fatalf("%+v at %v, with %d credits held", d, time.Now(), policyStats(l.edge, "p").Held)
			}
		}
		if n := b.count("k"); n < 30 || n > 45 {
			t.Errorf("%d exchanges in an hour, want about one each 90 s", n)
		}
	}, perWindow("p", 10_000, time.Hour))

	inBubble(t, func(t *testing.T, b *bubble) {
		l := b.edge().Limiter("p")
		b.earn(l, "k", 20)
		time.Sleep(20 * time.Second)
		synctest.Wait()
		before := b.count("k")
		time.Sleep(30 * time.Minute)
		synctest.Wait()
		if n := b.count("k") - before; n > 1 {
			t.Errorf("%d exchanges about an idle key in half an hour, want at most one", n)
		}
	}, perWindow("p", 10_000, time.Hour))
}

// TestDeadlines checks that a lease can be spent until just before its deadline, which is the send
// time plus the TTL minus the clock safety margin.
func TestDeadlines(t *testing.T) {
	inBubble(t, func(t *testing.T, b *bubble) {
		b.rtt = 40 * time.Millisecond
		e := b.edge(func(c *Config) { c.IdleAfter = time.Hour })
		l := e.Limiter("p")
		sent := e.now()
		l.TryAllow("k", 5)
		b.settle()
		at := clock.Nanos(b.rtt / 2) // when the cluster stamped it
		ttl := clock.Millis(1000) - clock.Millis(int64(sent+at)/clock.NanosPerMilli) - clock.Resolution
		k, _ := l.Key("k")
		if got, want := k.lease.Load().Deadline(), sent+e.cfg.Rates.Usable(ttl); got != want {
			t.Errorf("deadline is %d, want %d", got, want)
		}
	}, perWindow("p", 10_000, time.Second))
}

// TestMarginForWiderRates checks that the edge uses the wider of its own and the cluster's clock
// error bounds.
func TestMarginForWiderRates(t *testing.T) {
	for _, tt := range []struct{ own, want clock.Rates }{
		{clock.Rates{}, clock.DefaultRates()},
		{clock.Rates{Drift: 9000}, clock.Rates{Drift: 9000, Slew: 500}},
	} {
		inBubble(t, func(t *testing.T, b *bubble) {
			e := b.edge(func(c *Config) { c.Rates = tt.own })
			l := e.Limiter("p")
			start := e.now()
			l.TryAllow("k", 5)
			b.settle()
			k, _ := l.Key("k")
			if got, want := k.lease.Load().Deadline(), start+tt.want.Usable(180_000); got != want {
				t.Errorf("with rates %+v the deadline is %d, want %d", tt.own, got, want)
			}
		}, perWindow("p", 10_000, time.Hour))
	}
}

// TestWindowRolls checks that a new window has a new lease, whose totals start from zero.
func TestWindowRolls(t *testing.T) {
	inBubble(t, func(t *testing.T, b *bubble) {
		e := b.edge()
		l := e.Limiter("p")
		for range 5 {
			for range 10 {
				if d := b.check(l, "k", 1); !d.Allowed {
					t.Fatalf("%+v within the limit", d)
				}
			}
			if d := b.check(l, "k", 1); d.Allowed {
				t.Fatalf("%+v over the limit", d)
			}
			time.Sleep(time.Minute)
		}
		if s := policyStats(e, "p"); s.Spent != 50 {
			t.Errorf("%+v, want 50 spent", s)
		}
	}, perWindow("p", 10, time.Minute))
}

// TestStaleResponseIsIgnored checks that a response for an earlier window changes nothing.
func TestStaleResponseIsIgnored(t *testing.T) {
	inBubble(t, func(t *testing.T, b *bubble) {
		e := b.edge()
		l := e.Limiter("p")
		b.spendLeased(l, "k", 1)
		k, _ := l.Key("k")
		e.mu.Lock()
		defer e.mu.Unlock()
		old := escrow.LeaseResponse{Window: k.lease.Load().Window(), Granted: 10, TTL: 1000, Limit: 10}
		now := e.now()
		next := escrow.Window{Start: k.lease.Load().Window().End, End: k.lease.Load().Window().End + 60_000}
		k.state.Store(stateInFlight)
		e.applyLeaseResponse(k, &escrow.LeaseResponse{
			Window: next, Now: next.Start, Granted: 2, TTL: 1000, Limit: 10,
		}, &tkcoordv1.LeaseResponse{}, now, now)
		k.state.Store(stateInFlight)
		e.applyLeaseResponse(k, &old, &tkcoordv1.LeaseResponse{}, now, now)
		if lease := k.lease.Load(); lease.Window() != next || lease.Left() != 2 {
			t.Errorf("after old news the lease is for %v with %d left, want %v with 2", lease.Window(), lease.Left(), next)
		}
	}, perWindow("p", 10, time.Minute))
}

// TestShortWindows checks that no request fails when a window ends while a response is in transit.
func TestShortWindows(t *testing.T) {
	inBubble(t, func(t *testing.T, b *bubble) {
		b.rtt = 30 * time.Millisecond
		l := b.edge().Limiter("p")
		denied := 0
		for i := range 2000 {
			if d := b.check(l, "k", 1); !d.Allowed && i > 0 {
				denied++
			}
			time.Sleep(7 * time.Millisecond)
		}
		if denied > 0 {
			t.Errorf("%d of 2000 checks denied far below the limit", denied)
		}
	}, perWindow("p", 1000, 100*time.Millisecond))
}

// TestCalendarWindows checks that the edge works with windows of varying length.
func TestCalendarWindows(t *testing.T) {
	inBubble(t, func(t *testing.T, b *bubble) {
		l := b.edge().Limiter("p")
		if d := b.check(l, "k", 3); !d.Allowed || d.Window != 0 || d.ResetAfter != 24*time.Hour-b.rtt/2 && d.ResetAfter <= 0 {
			t.Errorf("%+v", d)
		}
		time.Sleep(23 * time.Hour)
		if d := b.check(l, "k", 8); d.Allowed {
			t.Errorf("%+v, 11 of 10 on one day", d)
		}
		time.Sleep(2 * time.Hour)
		if d := b.check(l, "k", 8); !d.Allowed {
			t.Errorf("%+v on the next day", d)
		}
	}, policy.Policy{Name: "p", Strategy: policy.FixedWindow, Limit: 10, MaxKeys: 10, Cadence: escrow.Cadence{Kind: escrow.CalendarDay}})
}

// TestEdgeTakesTheWiderRates checks that an edge that is configured with tighter clock bounds than
// its cluster uses the cluster's. Otherwise it would spend credits for too long.
func TestEdgeTakesTheWiderRates(t *testing.T) {
	for _, tc := range []struct {
		name       string
		own, other clock.Rates
		want       clock.Rates
	}{
		{"the cluster's are wider", clock.Rates{Drift: 0, Slew: 0}, clock.Rates{Drift: 700, Slew: 900}, clock.Rates{Drift: 700, Slew: 900}},
		{"its own are wider", clock.Rates{Drift: 2000, Slew: 500}, clock.Rates{Drift: 500, Slew: 600}, clock.Rates{Drift: 2000, Slew: 600}},
	} {
		t.Run(tc.name, func(t *testing.T) {
			cfg := DefaultConfig()
			cfg.Addresses, cfg.Rates = []string{"unused:1"}, tc.own
			e := newEdge(cfg)
			k := &Key{edge: e, limiter: &Limiter{edge: e, policy: "p"}, name: "k", coldState: &coldState{}}
			k.state.Store(stateInFlight)
			e.mu.Lock()
			defer e.mu.Unlock()
			res := &tkcoordv1.ExchangeResponse{
				ClusterId: "c", Incarnation: e.holder.Incarnation, Session: 1, ClockMs: 1000, DriftPpm: uint32(tc.other.Drift),
				SlewPpm:        uint32(tc.other.Slew),
				LeaseResponses: []*tkcoordv1.LeaseResponse{{WindowStartMs: 1, WindowEndMs: 60_001, Granted: 10, TtlMs: 30_000, Limit: 10}},
			}
			batch := &exchangeBatch{keys: []*Key{k}, req: &tkcoordv1.ExchangeRequest{LeaseRequests: []*tkcoordv1.LeaseRequest{{}}}}
			if err := e.applyResponse(batch, res, 5, 6); err != nil {
				t.Fatal(err)
			}
			if got, want := k.lease.Load().Deadline(), 5+tc.want.Usable(30_000); got != want {
				t.Fatalf("deadline %d, want %d by rates %+v", got, want, tc.want)
			}
		})
	}
}
