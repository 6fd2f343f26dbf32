package fsm

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"pgregory.net/rapid"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/concurrency"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/internal/testing/property"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// rated returns a policy with a rate strategy.
func rated(name string, rate strategy.Params) policy.Policy {
	return policy.Policy{Name: name, Strategy: rate.Name, Rate: rate, MaxKeys: policy.MaxMaxKeys}
}

// drawRated generates a policy with any strategy, with or without windows.
func drawRated(t *rapid.T, name string) policy.Policy {
	limit := escrow.Credits(rapid.Int64Range(1, 12).Draw(t, "limit"))
	p := fixed(name, limit, clock.Millis(rapid.SampledFrom([]int64{1, 10, 100, 700, 1000}).Draw(t, "period")))
	switch rapid.IntRange(0, 8).Draw(t, "strategy") {
	case 0:
		p.Strategy, p.Cadence = policy.FixedWindow, escrow.Cadence{Kind: escrow.CalendarMonth, OffsetMinutes: 60}
	case 1:
		p.Strategy, p.Cadence = policy.FixedWindow, escrow.Cadence{Kind: escrow.CalendarWeek, WeekStart: 1}
	case 2:
		p.Strategy, p.Cadence.Period, p.Cadence.Anchor = policy.FixedWindow, 700, 33
	case 3:
		return rated(name, strategy.Params{Name: strategy.GCRA, Limit: float64(limit) + 0.5, Period: 1000, Burst: float64(limit)})
	case 4:
		return rated(name, strategy.Params{Name: strategy.TokenBucket, Burst: float64(limit), Limit: 3.7, Period: 1000})
	case 5:
		return rated(name, strategy.Params{Name: strategy.SlidingWindow, Limit: float64(limit), Period: 1000, Buckets: 7})
	case 6:
		return rated(name, strategy.Params{Name: strategy.SlidingWindowLog, Limit: float64(limit), Period: 500})
	case 7:
		return rated(name, strategy.Params{Name: strategy.SlidingWindow, Limit: float64(limit), Period: 300, Buckets: 10})
	}
	return p
}

// TestChecksAreTheStrategy checks that, without leases and clock steps, Check, Peek and Forecast
// give exactly the results of the strategy alone, across sweeps, restores and limit changes.
func TestChecksAreTheStrategy(outer *testing.T) {
	property.Check(outer, func(t *rapid.T) {
		m := New()
		p := drawRated(t, "p")
		now := clock.Millis(rapid.SampledFrom([]int64{0, 1_700_000_000_000}).Draw(t, "start"))
		one(t, m, now, Bootstrap{ClusterID: "c", Settings: DefaultSettings()})
		one(t, m, now, Policies{Put: []policy.Policy{p}})
		reference, err := strategy.New(p.Params())
		if err != nil {
			t.Fatal(err)
		}
		states := map[string]*strategy.State{"": {}, "a": {}, "b": {}}
		draw := rapid.SampledFrom([]string{"", "a", "b"})
		t.Repeat(map[string]func(*rapid.T){
			"check": func(t *rapid.T) {
				c := NewCheck("p", rapid.Int64Range(1, 5).Draw(t, "cost"), rapid.SliceOfN(draw, 0, 3).Draw(t, "keys")...)
				// more keys than one prefetch batch
				c.Parts = slices.Repeat(c.Parts, rapid.SampledFrom([]int{1, 1, 1, 25}).Draw(t, "times"))
				now += clock.Millis(rapid.SampledFrom([]int64{0, 0, 1, 30, 100, 333, 2000, 40 * 86_400_000}).Draw(t, "pause"))
				r := one(t, m, now, c)
				for i, part := range c.Parts {
					k := part.Key
					want := reference.Check(states[k], int64(now), float64(part.Cost))
					if want.Allowed {
						want.ChargedAt = int64(now)
					}
					if r.Decisions[i] != want {
						t.Fatalf("%+v at %d: %q got %+v, want %+v", c, now, k, r.Decisions[i], want)
					}
				}
			},
			"almost": func(t *rapid.T) { // at the state's expiry, or shortly before it
				end := states[draw.Draw(t, "key")].Expires() - rapid.Int64Range(0, 3).Draw(t, "before")
				now = max(now, clock.Millis(end))
				one(t, m, now, nil)
			},
			"limit": func(t *rapid.T) {
				if p.Limit > 0 {
					p.Limit = escrow.Credits(rapid.Int64Range(1, 12).Draw(t, "limit"))
				} else if p.Rate.Limit > 0 {
					p.Rate.Limit = rapid.Float64Range(1, 12).Draw(t, "limit")
				}
				one(t, m, now, Policies{Put: []policy.Policy{p}})
				reference, err = strategy.New(p.Params())
				if err != nil {
					t.Fatal(err)
				}
			},
			"sweep": func(*rapid.T) {
				for range 64 {
					one(t, m, now, nil)
				}
			},
			"restore": func(t *rapid.T) { m = thaw(outer, m.Freeze()) },
			"": func(t *rapid.T) {
				k, cost := draw.Draw(t, "key"), rapid.Int64Range(1, 5).Draw(t, "cost")
				at := now + clock.Millis(rapid.SampledFrom([]int64{-5, 0, 7, 1500}).Draw(t, "later"))
				seen := int64(max(now, at))
				if got, err := m.Peek("p", k, policy.Requested{}, at); err != nil || got != reference.Peek(states[k], seen) {
					t.Fatalf("Peek of %q at %d: %+v, %v; want %+v", k, at, got, err, reference.Peek(states[k], seen))
				}
				want := reference.Forecast(states[k], seen, float64(cost))
				if got, err := m.Forecast("p", k, cost, policy.Requested{}, at); err != nil || got != want {
					t.Fatalf("Forecast of %q for %d at %d: %+v, %v; want %+v", k, cost, at, got, err, want)
				}
				if err := m.CheckConsistency(); err != nil {
					t.Fatal(err)
				}
			},
		})
	})
}

// TestLimitHoldsForAll checks that, in each window, the outstanding credits of edges, strict checks
// and Fleet leases together do not exceed the window's largest limit. It judges by the responses
// alone.
func TestLimitHoldsForAll(t *testing.T) {
	property.Check(t, func(t *rapid.T) {
		m := New()
		p := fixed("p", 20, 100)
		p.Leasing.ByNodes, p.FleetLeases = true, true
		now := clock.Millis(0)
		one(t, m, now, Bootstrap{ClusterID: "c", Settings: tightSettings()})
		one(t, m, now, Policies{Put: []policy.Policy{p}})
		type lease struct{ granted, returned escrow.Credits }
		var w escrow.Window // the latest window seen
		var taken, largest escrow.Credits
		leases := map[int]*lease{}
		total := func() escrow.Credits {
			sum := taken
			for _, l := range leases {
				sum += l.granted - l.returned
			}
			return sum
		}
		// in switches to a window if it is a new one. Exchanges and Fleet leases reveal a window's
		// start, and checks reveal its end.
		in := func(end clock.Millis) {
			if end > w.End && now >= w.End {
				w, taken, largest = escrow.Window{End: end}, 0, p.Limit
				clear(leases)
			}
			w.End = max(w.End, end)
			largest = max(largest, p.Limit)
		}
		t.Repeat(map[string]func(*rapid.T){
			"edge": func(t *rapid.T) {
				i := rapid.IntRange(0, 2).Draw(t, "edge")
				want := escrow.Credits(rapid.Int64Range(0, 30).Draw(t, "want"))
				a := LeaseRequest{Policy: "p", Key: "k", Need: want / 2, Want: want}
				if l := leases[i]; l != nil && now < w.End {
					a.Window = w.Start
					a.Returned = l.returned + escrow.Credits(rapid.Int64Range(0, int64(l.granted-l.returned)).Draw(t, "returned"))
				}
				r := one(t, m, now, &Exchange{EdgeID: fmt.Sprint("e", i), Incarnation: 1, Seq: m.index, Leases: []LeaseRequest{a}})
				if r.Err != nil || r.Leases[0].Err != nil {
					return
				}
				resp := r.Leases[0]
				in(resp.Window.End)
				w.Start = resp.Window.Start
				if leases[i] == nil {
					leases[i] = &lease{}
				}
				leases[i].granted = max(leases[i].granted, resp.Granted)
				if a.Window == resp.Window.Start {
					leases[i].returned = max(leases[i].returned, a.Returned)
				}
			},
			"check": func(t *rapid.T) {
				cost := rapid.Int64Range(1, 12).Draw(t, "cost")
				d := one(t, m, now, NewCheck("p", cost, "k")).Decisions[0]
				in(clock.Millis(d.ResetAt))
				if d.Allowed {
					taken += escrow.Credits(cost)
				}
			},
			"reserve": func(t *rapid.T) {
				r := one(t, m, now, &FleetLease{Policy: "p", Key: "k", Wants: rapid.Int64Range(1, 12).Draw(t, "wants")}).FleetGrant
				in(r.Window.End)
				taken += r.Granted
			},
			"limit": func(t *rapid.T) {
				p.Limit = escrow.Credits(rapid.Int64Range(1, 40).Draw(t, "limit"))
				one(t, m, now, Policies{Put: []policy.Policy{p}})
			},
			"pass": func(t *rapid.T) { now += clock.Millis(rapid.Int64Range(0, 60).Draw(t, "ms")) },
			"step": func(t *rapid.T) {
				to := now + clock.Millis(rapid.Int64Range(1, 500).Draw(t, "ms"))
				one(t, m, now, Step{To: to})
				if w.End > now && total() > 0 {
					// The step may extend the window, and its outstanding credits then still count
					// in it.
					for b := range m.Freeze().Budgets {
						w.End = max(w.End, b.Window.End)
					}
				}
				now = to
			},
			"": func(t *rapid.T) {
				if sum := total(); sum > largest {
					t.Fatalf("%d of %d are out in the window to %d: %d taken, leases %v", sum, largest, w.End, taken, leases)
				}
				if err := m.CheckConsistency(); err != nil {
					t.Fatal(err)
				}
			},
		})
	})
}

// TestMeters checks that token budgets behave as the ThrottleKit contract specifies, and that a
// window's overshoot is less than its largest debit.
func TestMeters(outer *testing.T) {
	property.Check(outer, func(t *rapid.T) {
		m := New()
		p := policy.Policy{
			Name: "p", Strategy: policy.FixedWindow, Overdraft: true, Limit: 10, MaxKeys: 100,
			Cadence: escrow.Cadence{Kind: escrow.Fixed, Period: 100},
		}
		p.Limit = escrow.Credits(rapid.Int64Range(1, 20).Draw(t, "budget"))
		one(t, m, 0, Bootstrap{ClusterID: "c", Settings: DefaultSettings()})
		one(t, m, 0, Policies{Put: []policy.Policy{p}})
		type dumb struct{ start, served, largest int64 }
		meters := map[string]*dumb{"a": {start: -100}, "b": {start: -100}}
		now := int64(0)
		for range rapid.IntRange(1, 60).Draw(t, "debits") {
			now += rapid.SampledFrom([]int64{0, 0, 1, 30, 99, 500}).Draw(t, "pause")
			if rapid.IntRange(0, 9).Draw(t, "restore") == 9 {
				m = thaw(outer, m.Freeze())
			}
			k, n := rapid.SampledFrom([]string{"a", "b"}).Draw(t, "key"), rapid.Int64Range(1, 15).Draw(t, "tokens")
			got := one(t, m, clock.Millis(now), NewDebit("p", k, n)).Decisions[0]
			d := meters[k]
			if now >= d.start+100 {
				*d = dumb{start: now / 100 * 100}
			}
			want := strategy.Decision{Limit: int64(p.Limit), ResetAt: d.start + 100}
			if d.served < int64(p.Limit) {
				d.served += n
				d.largest = max(d.largest, n)
				want.Allowed, want.Remaining, want.ChargedAt = true, max(0, int64(p.Limit)-d.served), now
			} else {
				want.Reason, want.RetryAfter = strategy.ReasonLimit, want.ResetAt-now
			}
			if got != want {
				t.Fatalf("debit of %d from %s at %d: %+v, want %+v", n, k, now, got, want)
			}
			if d.served-int64(p.Limit) > d.largest-1 {
				t.Fatalf("%d of %d were served with debits of at most %d", d.served, p.Limit, d.largest)
			}
			if err := m.CheckConsistency(); err != nil {
				t.Fatal(err)
			}
		}
	})
}

// A referenceLimit is a simple, slow implementation of a concurrency limit.
type referenceLimit struct {
	limiter concurrency.Limiter
	slots   []referenceSlot // ordered by fencing token
}

type referenceSlot struct {
	id         string
	fence      uint64
	at         int64
	start, end clock.Millis
}

func (l *referenceLimit) free(i int, now clock.Millis, dropped bool) {
	l.limiter.Observe(now, now-l.slots[i].start, l.slots[i].at, dropped)
	l.slots = slices.Delete(l.slots, i, i+1)
}

// reclaim removes the expired slots, in order of expiry.
func (l *referenceLimit) reclaim(now clock.Millis) {
	for {
		first := -1
		for i, s := range l.slots {
			if s.end <= now && (first < 0 || s.end < l.slots[first].end) {
				first = i
			}
		}
		if first < 0 {
			return
		}
		l.free(first, now, true)
	}
}

// TestSlots checks that slots are granted, renewed, released and reclaimed as in referenceLimit,
// that fencing tokens increase, and that a slot keeps its remaining lifetime in a clock step.
func TestSlots(outer *testing.T) {
	property.Check(outer, func(t *rapid.T) {
		m := New()
		p := policy.Policy{Name: "p", Kind: policy.Concurrency, MaxKeys: 10, Concurrency: concurrency.DefaultConfig()}
		p.Concurrency.MinLimit, p.Concurrency.InitialLimit, p.Concurrency.MaxLimit = 1, 3, 8
		p.Concurrency.RTTWindow = rapid.SampledFrom([]int{2, 100}).Draw(t, "rttWindow")
		p.Concurrency.Algorithm = rapid.SampledFrom([]concurrency.Algorithm{concurrency.Gradient2, concurrency.AIMD}).Draw(t, "algorithm")
		now := clock.Millis(5)
		one(t, m, now, Bootstrap{ClusterID: "c", Settings: DefaultSettings()})
		one(t, m, now, Policies{Put: []policy.Policy{p}})
		l := &referenceLimit{limiter: concurrency.New(p.Concurrency)}
		var ids []string // all lease IDs that were granted
		var last uint64
		apply := func(c Command) Result {
			l.reclaim(now)
			return one(t, m, now, c)
		}
		draw := func(t *rapid.T) string {
			if n := len(ids); n > 0 {
				return ids[n-1-rapid.IntRange(0, min(n, 12)-1).Draw(t, "lease")]
			}
			return "1-00000000000000000000000000000000"
		}
		t.Repeat(map[string]func(*rapid.T){
			"admit": func(t *rapid.T) {
				a := apply(&Admit{Policy: "p", Key: "ignored", Nonce: [16]byte{rapid.Byte().Draw(t, "nonce")}}).Admission
				limit, held := l.limiter.Limit(now), int64(len(l.slots))
				if held >= limit {
					want := strategy.Decision{Limit: limit, ResetAt: int64(now), RetryAfter: max(1, int64(l.limiter.LastRTT()))}
					want.Reason = strategy.ReasonLimit
					if *a != (Admission{Decision: want, Axis: AxisConcurrency}) {
						t.Fatalf("at %d: %+v with %d of %d slots held, want %+v", now, a, held, limit, want)
					}
					return
				}
				want := strategy.Decision{Allowed: true, Limit: limit, Remaining: limit - held - 1, ResetAt: int64(now)}
				if *a != (Admission{want, a.LeaseID, a.Fence, now + SlotTTL, ""}) || a.Fence <= last || a.LeaseID == "" {
					t.Fatalf("at %d: %+v with %d of %d slots held, want %+v; the fence before was %d", now, a, held, limit, want, last)
				}
				last = a.Fence
				ids = append(ids, a.LeaseID)
				l.slots = append(l.slots, referenceSlot{a.LeaseID, a.Fence, held + 1, now, now + SlotTTL})
			},
			"release": func(t *rapid.T) {
				c := &Release{LeaseID: draw(t), Dropped: rapid.Bool().Draw(t, "dropped")}
				if r := apply(c); r.Err != nil {
					t.Fatal(r.Err)
				}
				if i := slices.IndexFunc(l.slots, func(s referenceSlot) bool { return s.id == c.LeaseID }); i >= 0 {
					l.free(i, now, c.Dropped)
				}
			},
			"heartbeat": func(t *rapid.T) {
				c := &Heartbeat{}
				for range rapid.IntRange(0, 4).Draw(t, "leases") {
					c.LeaseIDs = append(c.LeaseIDs, draw(t))
				}
				beat := apply(c).Beat
				var live, gone []string
				for _, id := range c.LeaseIDs {
					if i := slices.IndexFunc(l.slots, func(s referenceSlot) bool { return s.id == id }); i >= 0 {
						l.slots[i].end = now + SlotTTL
						live = append(live, id)
					} else {
						gone = append(gone, id)
					}
				}
				if !slices.Equal(beat.Live, live) || !slices.Equal(beat.Reclaimed, gone) || beat.NextDeadline != now+SlotTTL {
					t.Fatalf("%+v at %d: %+v, want %v live, %v reclaimed", c, now, beat, live, gone)
				}
			},
			"pass": func(t *rapid.T) {
				now += clock.Millis(rapid.SampledFrom([]int64{1, 10, 300, 999, 1000, 2000}).Draw(t, "ms"))
			},
			"nothing": func(*rapid.T) { apply(nil) },
			"step": func(t *rapid.T) {
				d := clock.Millis(rapid.Int64Range(1, 10_000).Draw(t, "ms"))
				apply(Step{To: now + d})
				now += d
				for i := range l.slots {
					l.slots[i].start += d
					l.slots[i].end += d
				}
			},
			"parameters": func(t *rapid.T) {
				p.Concurrency.MaxLimit = rapid.IntRange(3, 8).Draw(t, "max")
				p.Concurrency.MinLimit = rapid.IntRange(1, 3).Draw(t, "min")
				r := apply(Policies{Put: []policy.Policy{p}})
				if r.Err != nil {
					t.Fatal(r.Err)
				}
				l.limiter.Reconfigure(p.Concurrency)
			},
			"restore": func(t *rapid.T) { m = thaw(outer, m.Freeze()) },
			"": func(t *rapid.T) {
				if err := m.CheckConsistency(); err != nil {
					t.Fatal(err)
				}
				_, all := m.Policies()
				s := all[0].Concurrency
				if m.now == now && (s.Limit != l.limiter.Limit(now) || s.InFlight != int64(len(l.slots)) ||
					s.LastRTT != l.limiter.LastRTT()) {
					t.Fatalf("at %d: %+v, want %d of %d slots held", now, s, len(l.slots), l.limiter.Limit(now))
				}
			},
		})
	})
}

// TestLeaseIDs: a slot has one lease id.
func TestLeaseIDs(t *testing.T) {
	p := policy.Policy{Name: "p", Kind: policy.Concurrency, MaxKeys: 10, Concurrency: concurrency.DefaultConfig()}
	j := newJournal(t, DefaultSettings(), p)
	a := j.apply(Digest{}, &Admit{Policy: "p", Nonce: [16]byte{0xab, 15: 0xcd}}).Results[1].Admission
	const id = "3001-ab0000000000000000000000000000cd"
	if a.LeaseID != id || a.Fence != 0x3001 {
		t.Fatalf("%+v, want lease %s", a, id)
	}
	bad := []string{
		"", "-", "3001", "3001-", id[1:], id + "0", id[:len(id)-1], "0" + id, "3002" + id[4:], "3001_" + id[5:],
		strings.ToUpper(id), "+3001" + id[4:], "1000000000003001" + id[4:], "10000000000003001" + id[4:],
		"3001-ab0000000000000000000000000000ce", "3001-bb0000000000000000000000000000cd", "3001-ab000000000000000000000000000gcd",
	}
	if beat := j.apply(&Heartbeat{LeaseIDs: bad}).Results[0].Beat; len(beat.Live) > 0 || !slices.Equal(beat.Reclaimed, bad) {
		t.Errorf("%q are live, %q are not", beat.Live, beat.Reclaimed)
	}
	if beat := j.apply(&Heartbeat{LeaseIDs: []string{id}}).Results[0].Beat; len(beat.Live) != 1 {
		t.Errorf("%+v, want it live", beat)
	}
}

// TestSlotExpiryQueueStaysShort checks that heartbeats do not make the slots' expiry queue grow.
func TestSlotExpiryQueueStaysShort(t *testing.T) {
	p := policy.Policy{Name: "p", Kind: policy.Concurrency, MaxKeys: 10, Concurrency: concurrency.DefaultConfig()}
	p.Concurrency.MinLimit, p.Concurrency.InitialLimit = 20, 20
	j := newJournal(t, DefaultSettings(), p)
	var ids []string
	for range 20 {
		ids = append(ids, j.apply(&Admit{Policy: "p"}).Results[0].Admission.LeaseID)
	}
	for range 5000 {
		j.now++
		if live := j.apply(&Heartbeat{LeaseIDs: ids}).Results[0].Beat.Live; len(live) != 20 {
			t.Fatalf("at %d only %d slots live", j.now, len(live))
		}
	}
	if n := j.m.concurrency.slotExpiries.heap.Len(); n != 20 {
		t.Errorf("the queue of 20 slots has %d entries", n)
	}
	j.now += SlotTTL
	j.apply()
	if j.m.concurrency.slots.Len() != 0 {
		t.Errorf("%d slots are left", j.m.concurrency.slots.Len())
	}
}

// TestRequestBounds checks that a new key is refused at each size limit, and that existing
// ones keep working.
func TestRequestBounds(t *testing.T) {
	gcra := rated("gcra", strategy.Params{Name: strategy.GCRA, Limit: 1, Period: 1000, Burst: 9})
	gcra.MaxKeys, gcra.OnMaxKeys = 2, policy.Deny
	both := gcra
	both.Name, both.Kind, both.Concurrency = "both", policy.Concurrency, concurrency.DefaultConfig()
	j := newJournal(t, DefaultSettings(), gcra, both, fixed("window", 9, 1000))
	check := func(name string, keys ...string) Result {
		t.Helper()
		return j.apply(NewCheck(name, 1, keys...)).Results[0]
	}
	r := check("gcra", "a", "b", "c", "a")
	if !r.Decisions[0].Allowed || !r.Decisions[1].Allowed || !r.Decisions[3].Allowed {
		t.Errorf("two keys of two are %+v", r)
	}
	if d := r.Decisions[2]; d.Allowed || !d.Overflow || r.Decisions[3].Overflow {
		t.Errorf("a third key: %+v, want a denial for it alone", r.Decisions)
	}
	check("window", "a")
	j.apply(SetBounds{1})
	if r := check("window", "a", "b"); r.Decisions[0].Overflow || !r.Decisions[1].Overflow {
		t.Errorf("at the maximum state size: %+v, want only the new key to overflow", r)
	}
	// No slot is taken if the rate cannot be charged.
	j.apply(SetBounds{1 << 20}, &Admit{Policy: "both", Key: "a"}, &Admit{Policy: "both", Key: "b"})
	r = j.apply(&Admit{Policy: "both", Key: "k"}).Results[0]
	if r.Admission.Allowed || !r.Admission.Overflow || j.m.concurrency.slots.Len() != 2 {
		t.Errorf("admitted without a record: %+v, %d slots", r, j.m.concurrency.slots.Len())
	}
}

// TestKeyStatesAreRemovedWithTheirPolicy checks that the rate states and meters of a deleted or
// incompatibly changed policy are no longer used or counted, and that the sweep removes them.
func TestKeyStatesAreRemovedWithTheirPolicy(t *testing.T) {
	gcra := strategy.Params{Name: strategy.GCRA, Limit: 1, Period: 1e9, Burst: 3}
	slower := gcra
	slower.Limit, slower.Burst = 0.5, 2
	bucket := strategy.Params{Name: strategy.TokenBucket, Burst: 1, Limit: 1, Period: 1000}
	cells, window, meter := rated("p", gcra), fixed("p", 3, 1e9), fixed("p", 3, 1e9)
	meter.Overdraft = true
	less, longer := meter, meter
	less.Limit, longer.Cadence.Period = 2, 2e9
	put := func(p policy.Policy) Policies { return Policies{Put: []policy.Policy{p}} }
	gone := Policies{Delete: []string{"p"}}
	for _, tc := range []struct {
		name    string
		first   policy.Policy
		changes []Policies
		kept    bool
	}{
		{"other parameters", cells, []Policies{put(rated("p", slower))}, true},
		{"deleted and made with windows", cells, []Policies{gone, put(window)}, false},
		{"deleted and made again", cells, []Policies{gone, put(rated("p", slower))}, false},
		{"another strategy and back", cells, []Policies{put(rated("p", bucket)), put(rated("p", slower))}, false},
		{"a meter and then windows", cells, []Policies{put(meter), put(window)}, false},
		{"a meter with another budget", meter, []Policies{put(less)}, true},
		{"a meter deleted and made again", meter, []Policies{gone, put(less)}, false},
		{"a strategy and another meter", meter, []Policies{put(cells), put(longer)}, false},
	} {
		t.Run(tc.name, func(t *testing.T) {
			j := newJournal(t, DefaultSettings(), tc.first)
			j.now = 1
			// use charges a key and returns what it has left then.
			use := func(key string) int64 {
				if tc.first.Overdraft {
					return j.apply(NewDebit("p", key, 1)).Results[0].Decisions[0].Remaining
				}
				return j.apply(NewCheck("p", 1, key)).Results[0].Decisions[0].Remaining
			}
			sweep := func() {
				for range 70 {
					j.apply()
				}
			}
			for i := range 500 {
				use(fmt.Sprint(i))
			}
			sweep() // the sweep has now visited every shard
			for _, c := range tc.changes {
				if r := j.apply(c).Results[0]; r.Err != nil {
					t.Fatal(r.Err)
				}
			}
			if err := j.m.CheckConsistency(); err != nil {
				t.Fatal(err)
			}
			if left := use("7"); (left == 0) != tc.kept {
				t.Errorf("%d are left; want the state kept: %v", left, tc.kept)
			}
			for _, m := range []*Machine{thaw(t, j.m.Freeze()), j.m} {
				// the restored machine must recount the orphans
				j.m, j.index = m, m.Index()
				sweep()
				if n, _ := j.m.Sizes(); n != map[bool]int{false: 1, true: 500}[tc.kept] || len(j.m.orphans) > 0 {
					t.Errorf("%d records are left, orphans %v", n, j.m.orphans)
				}
			}
		})
	}
}

// TestSweepsAgree checks that all replicas remove a record at the same entry when a policy change
// has made it expire earlier. That includes a replica that was restored after the change, and so
// has no cached expiry times.
func TestSweepsAgree(t *testing.T) {
	bucket := strategy.Params{Name: strategy.TokenBucket, Burst: 10, Limit: 0.01, Period: 1000}
	j := newJournal(t, DefaultSettings(), rated("p", bucket))
	j.now = 1
	c := NewCheck("p", 1, "a", "b", "c")
	sweep := func() {
		for range 70 {
			j.apply()
		}
	}
	j.apply(c)
	sweep()
	bucket.Limit = 1
	j.apply(Policies{Put: []policy.Policy{rated("p", bucket)}})
	j.apply(c)
	other := thaw(t, j.m.Freeze())
	j.now = 100_000 // after the new expiry, and before the original one
	sweep()
	if n, _ := j.m.Sizes(); n != 0 {
		t.Errorf("%d states that have ended are left", n)
	}
	want := j.m.Freeze().Digest()
	j.m, j.index = other, other.Index()
	sweep()
	if got := j.m.Freeze().Digest(); got != want {
		t.Errorf("the restored replica has digest %s, the other %s", got, want)
	}
}
