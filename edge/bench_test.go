package edge

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/internal/testing/testenv"
	"golang.org/x/time/rate"
)

// stocked returns a limiter of an edge without a cluster, whose keys hold more credits than a
// benchmark can spend. One iteration of each benchmark admits one unit.
func stocked(tb testing.TB, names []string) *Limiter {
	cfg := quietConfig()
	e := newEdge(cfg)
	l := e.Limiter("p")
	for _, n := range names {
		k, err := l.Key(n)
		if err != nil {
			tb.Fatal(err)
		}
		h := escrow.Holding{Window: escrow.Window{End: 1 << 40}, Allotment: escrow.Allotment{Granted: escrow.MaxCredits}}
		k.status.Store(&keyStatus{limit: escrow.MaxCredits})
		l.edge.setRefillMarks(k, 0, false)
		k.lease.Store(escrow.NewLease(h, never))
	}
	return l
}

// addresses returns n realistic keys.
func addresses(n int) []string {
	names := make([]string, n)
	for i := range names {
		names[i] = fmt.Sprintf("2001:db8:%x:%x::", i*7919&0xffff, i)
	}
	return names
}

func BenchmarkAllow(b *testing.B) {
	for _, n := range []int{1, 1024, 65_536} {
		b.Run(fmt.Sprint("keys=", n), func(b *testing.B) {
			names := addresses(n)
			l := stocked(b, names)
			b.ReportAllocs()
			i := 0
			for b.Loop() {
				if !l.Allow(context.Background(), names[i&(n-1)], 1) {
					b.Fatal("denied")
				}
				i++
			}
		})
	}
	b.Run("handle", func(b *testing.B) {
		k, err := stocked(b, addresses(1)).Key(addresses(1)[0])
		if err != nil {
			b.Fatal(err)
		}
		b.ReportAllocs()
		for b.Loop() {
			if !k.Allow(context.Background(), 1) {
				b.Fatal("denied")
			}
		}
	})
	b.Run("try", func(b *testing.B) {
		l := stocked(b, addresses(1))
		b.ReportAllocs()
		for b.Loop() {
			if ok, _ := l.TryAllow("2001:db8:0:0::", 1); !ok {
				b.Fatal("denied")
			}
		}
	})
	b.Run("check", func(b *testing.B) {
		l := stocked(b, addresses(1))
		b.ReportAllocs()
		for b.Loop() {
			if d, err := l.Check(b.Context(), "2001:db8:0:0::", 1); err != nil || !d.Allowed {
				b.Fatal(d, err)
			}
		}
	})
	b.Run("recorded", func(b *testing.B) {
		l := stocked(b, addresses(1))
		var sum atomic.Int64
		l.edge.onAdmit = func(_, _ string, n int64, _ escrow.Window, _ clock.Nanos) { sum.Add(n) }
		b.ReportAllocs()
		for b.Loop() {
			l.TryAllow("2001:db8:0:0::", 1)
		}
	})
	b.Run("x-time-rate", func(b *testing.B) {
		r := rate.NewLimiter(1e12, 1<<30)
		b.ReportAllocs()
		for b.Loop() {
			if !r.Allow() {
				b.Fatal("denied")
			}
		}
	})
	b.Run("x-time-rate-in-sync-map", func(b *testing.B) { // a limiter for each key, as it is usually done
		names := addresses(1024)
		var m sync.Map
		for _, n := range names {
			m.Store(n, rate.NewLimiter(1e12, 1<<30))
		}
		b.ReportAllocs()
		i := 0
		for b.Loop() {
			r, _ := m.Load(names[i&1023])
			if !r.(*rate.Limiter).Allow() {
				b.Fatal("denied")
			}
			i++
		}
	})
	b.Run("clock", func(b *testing.B) { // the part of the cost that is spent reading the clock
		now := DefaultConfig().Monotonic
		for b.Loop() {
			now()
		}
	})
}

// BenchmarkAllowParallel: all processors on one key, and each on keys of its own.
func BenchmarkAllowParallel(b *testing.B) {
	for _, n := range []int{1, 1024} {
		b.Run(fmt.Sprint("keys=", n), func(b *testing.B) {
			names := addresses(n)
			l := stocked(b, names)
			var turn atomic.Int64
			b.ReportAllocs()
			b.RunParallel(func(pb *testing.PB) {
				for i := int(turn.Add(97)); pb.Next(); i++ {
					l.Allow(context.Background(), names[i&(n-1)], 1)
				}
			})
		})
	}
	b.Run("x-time-rate", func(b *testing.B) {
		r := rate.NewLimiter(1e12, 1<<30)
		b.ReportAllocs()
		b.RunParallel(func(pb *testing.PB) {
			for pb.Next() {
				r.Allow()
			}
		})
	})
}

// BenchmarkAllowManyKeys runs eight goroutines on 65,536 keys in random order, and compares that
// with a map of as many x/time/rate limiters.
func BenchmarkAllowManyKeys(b *testing.B) {
	const keys, goroutines = 65_536, 8
	names := addresses(keys)
	l := stocked(b, names)
	var m sync.Map
	for _, n := range names {
		m.Store(n, rate.NewLimiter(1e12, 1<<30))
	}
	for _, way := range []struct {
		name  string
		allow func(key string) bool
	}{
		{"tkcoord", func(key string) bool { return l.Allow(context.Background(), key, 1) }},
		{"x-time-rate", func(key string) bool {
			r, _ := m.Load(key)
			return r.(*rate.Limiter).Allow()
		}},
	} {
		b.Run(way.name, func(b *testing.B) {
			b.ReportAllocs()
			var all sync.WaitGroup
			for g := range goroutines {
				all.Go(func() {
					for i, at := 0, uint32(g); i < b.N/goroutines; i++ {
						at = at*1664525 + 1013904223
						if !way.allow(names[at>>16]) {
							b.Error("denied")
							return
						}
					}
				})
			}
			all.Wait()
		})
	}
}

// BenchmarkTable compares the table with a sync.Map: one iteration is a lookup
// among 1024 keys.
func BenchmarkTable(b *testing.B) {
	names := addresses(1024)
	l := stocked(b, names)
	var m sync.Map
	for _, n := range names {
		k, _ := l.Key(n)
		m.Store(n, k)
	}
	b.Run("table", func(b *testing.B) {
		b.ReportAllocs()
		i := 0
		for b.Loop() {
			if l.keys.find(names[i&1023]) == nil {
				b.Fatal("lost")
			}
			i++
		}
	})
	b.Run("sync.Map", func(b *testing.B) {
		b.ReportAllocs()
		i := 0
		for b.Loop() {
			if _, ok := m.Load(names[i&1023]); !ok {
				b.Fatal("lost")
			}
			i++
		}
	})
}

// BenchmarkExchange builds one exchange for 4096 keys and applies its response in each iteration.
func BenchmarkExchange(b *testing.B) {
	cfg := quietConfig()
	e := newEdge(cfg)
	now := func() clock.Millis { return clock.Millis(time.Duration(e.now()).Milliseconds()) }
	l := e.Limiter("p")
	b.ReportAllocs()
	for b.Loop() {
		for _, n := range addresses(4096) {
			l.TryAllow(n, 1)
		}
		at := e.now()
		e.mu.Lock()
		batch := e.buildExchange(at)
		res := answerAll(batch, now())
		if err := e.applyResponse(batch, res, at, at); err != nil {
			b.Fatal(err)
		}
		e.mu.Unlock()
	}
}

// answerAll returns a response that grants every lease request in full.
func answerAll(b *exchangeBatch, now clock.Millis) *tkcoordv1.ExchangeResponse {
	res := &tkcoordv1.ExchangeResponse{ClusterId: "c", Incarnation: b.req.Incarnation, Session: 1, Seq: b.req.Seq, ClockMs: int64(now)}
	for _, a := range b.req.LeaseRequests {
		res.LeaseResponses = append(res.LeaseResponses, &tkcoordv1.LeaseResponse{
			WindowStartMs: 1, WindowEndMs: int64(now) + 10_000, Granted: a.Used + 1, TtlMs: 9999, Limit: 1 << 30, Available: 1 << 20,
		})
	}
	return res
}

func TestAllowDoesNotAllocate(t *testing.T) {
	l := stocked(t, []string{"k"})
	for verb, hit := range map[string]func() bool{
		"Allow": func() bool { return l.Allow(t.Context(), "k", 1) }, "TryAllow": func() bool { return testenv.Value(l.TryAllow("k", 1)) },
	} {
		if n := testing.AllocsPerRun(1000, func() { hit() }); n != 0 {
			t.Errorf("a hit of %s allocates %v times", verb, n)
		}
	}
	k, _ := l.Key("k")
	k.lowWater.Store(int64(escrow.MaxCredits))
	if n := testing.AllocsPerRun(1000, func() {
		l.TryAllow("k", 1) // This reaches the low-water mark and queues the key.
		k.state.Store(stateHeld)
		l.edge.queue.top.Store(nil)
	}); n != 0 {
		t.Errorf("a kick allocates %v times", n)
	}
}
