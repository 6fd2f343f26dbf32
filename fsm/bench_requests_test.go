package fsm

import (
	"encoding/binary"
	"fmt"
	"runtime"
	"testing"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/concurrency"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// requestMachine returns a machine with one policy of each kind, named after its kind. No benchmark
// exhausts them.
func requestMachine(b testing.TB) *Machine {
	m := New()
	meter, slots := fixed("meter", escrow.MaxCredits, 3_600_000),
		policy.Policy{Name: "concurrency", Kind: policy.Concurrency, MaxKeys: 10, Concurrency: concurrency.DefaultConfig()}
	meter.Overdraft = true
	slots.Concurrency.MinLimit, slots.Concurrency.InitialLimit = 512, 512
	both := rated("both", strategy.Params{Name: strategy.GCRA, Limit: 1e9, Period: 1000, Burst: 1e9})
	both.Kind, both.Concurrency = policy.Concurrency, slots.Concurrency
	// rate states expire late
	gcra := rated("gcra", strategy.Params{Name: strategy.GCRA, Limit: 1, Period: 1e4, Burst: 3e7})
	shares := fixed("shares", escrow.MaxCredits, 3_600_000)
	shares.Kind = policy.FairShare
	refuseNone(b, apply(b, m, 0, Bootstrap{ClusterID: "c", Settings: DefaultSettings()},
		Policies{Put: []policy.Policy{gcra, fixed("window", escrow.MaxCredits, 3_600_000), meter, slots, both, shares}}))
	return m
}

// apply applies an entry of commands.
func apply(t interface{ Fatal(...any) }, m *Machine, stamp clock.Millis, commands ...Command) Outcome {
	var batch Batch
	for _, c := range commands {
		batch.Add(c)
	}
	out, err := m.Apply(m.Index()+1, batch.Finish(stamp, 1), true)
	if err != nil {
		t.Fatal(err)
	}
	return out
}

func refuseNone(t testing.TB, out Outcome) Outcome {
	for _, r := range out.Results {
		if r.Err != nil {
			t.Fatal(r.Err)
		}
	}
	return out
}

// checks returns commands that together check the given number of keys once each, with n keys
// per command.
func checks(name string, keys, n int) []*Charge {
	var all []*Charge
	for at := 0; at < max(keys, n); at += n {
		var some []string
		for i := range n {
			some = append(some, fmt.Sprintf("tenant-%07d", (at+i)%keys))
		}
		all = append(all, NewCheck(name, 1, some...))
	}
	return all
}

// warm checks the given number of keys once each, so that they have records.
func warm(b testing.TB, m *Machine, name string, keys int) {
	for _, c := range checks(name, keys, min(keys, 1000)) {
		refuseNone(b, apply(b, m, 0, c))
	}
}

// BenchmarkApplyCheck: one iteration decodes and applies an entry that checks 100
// keys, in commands of one key each or in one command, and builds its results. A
// millisecond passes from one entry to the next.
func BenchmarkApplyCheck(b *testing.B) {
	for _, name := range []string{"gcra", "window", "shares"} {
		for _, keys := range []int{1, 10_000, 1_000_000} {
			for _, each := range []int{1, 100} {
				b.Run(fmt.Sprintf("%s/keys=%d/each=%d", name, keys, each), func(b *testing.B) {
					m := requestMachine(b)
					warm(b, m, name, keys)
					var entries [][]byte
					list := checks(name, keys, each)
					for len(list)*each < 100 {
						list = append(list, list[0])
					}
					for len(list) > 0 {
						var batch Batch
						for _, c := range list[:100/each] {
							batch.Add(c)
						}
						entries = append(entries, batch.buf)
						list = list[100/each:]
					}
					benchEntries(b, m, entries, 100/each, 100)
				})
			}
		}
	}
}

// benchEntries applies entries of n commands each. things is the number of operations per command.
func benchEntries(b *testing.B, m *Machine, entries [][]byte, n, things int) {
	runtime.GC()
	b.ReportAllocs()
	var batch Batch
	i := 0
	for b.Loop() {
		batch.buf, batch.count = entries[i%len(entries)], n
		out, err := m.Apply(m.Index()+1, batch.Finish(clock.Millis(i), 1), true)
		if err != nil || out.Results[0].Err != nil {
			b.Fatal(err, out.Results[0].Err)
		}
		i++
	}
	b.ReportMetric(b.Elapsed().Seconds()*1e9/float64(i*things), "ns/each")
}

// BenchmarkApplyDebit: one iteration is an entry of 100 debits of as many keys.
func BenchmarkApplyDebit(b *testing.B) {
	for _, keys := range []int{100, 1_000_000} {
		b.Run(fmt.Sprintf("keys=%d", keys), func(b *testing.B) {
			m := requestMachine(b)
			var entries [][]byte
			for at := 0; at < keys; at += 100 {
				var batch Batch
				for i := range 100 {
					batch.Add(NewDebit("meter", fmt.Sprintf("tenant-%07d", at+i), 3))
				}
				entries = append(entries, batch.buf)
				if _, err := m.Apply(m.Index()+1, batch.Finish(0, 1), false); err != nil {
					b.Fatal(err)
				}
			}
			benchEntries(b, m, entries, 100, 100)
		})
	}
}

// In BenchmarkApplyAdmit, one iteration applies an entry with 100 Admit commands and an entry that
// releases their slots. Each entry advances the clock by a millisecond.
func BenchmarkApplyAdmit(b *testing.B) {
	for _, name := range []string{"concurrency", "both"} {
		b.Run(name, func(b *testing.B) {
			m := requestMachine(b)
			runtime.GC()
			b.ReportAllocs()
			var batch Batch
			n := 0
			for b.Loop() {
				batch.Reset()
				for i := range 100 {
					batch.Add(&Admit{Policy: name, Key: "k", Nonce: [16]byte{byte(i)}})
				}
				out, err := m.Apply(m.Index()+1, batch.Finish(clock.Millis(n), 1), true)
				if err != nil {
					b.Fatal(err)
				}
				batch.Reset()
				for i := range out.Results {
					batch.Add(&Release{LeaseID: out.Results[i].Admission.LeaseID})
				}
				if _, err := m.Apply(m.Index()+1, batch.Finish(clock.Millis(n+1), 1), true); err != nil {
					b.Fatal(err)
				}
				n += 2
			}
			b.ReportMetric(b.Elapsed().Seconds()*1e9/float64(n*50), "ns/pair")
		})
	}
}

// In BenchmarkHeartbeat, one iteration applies an entry that renews 100 of 512 slots.
func BenchmarkHeartbeat(b *testing.B) {
	m := requestMachine(b)
	var ids []string
	for range 512 {
		ids = append(ids, refuseNone(b, apply(b, m, 0, &Admit{Policy: "concurrency"})).Results[0].Admission.LeaseID)
	}
	var entries [][]byte
	for at := 0; at+100 <= len(ids); at += 100 {
		entries = append(entries, Encode(&Heartbeat{LeaseIDs: ids[at : at+100]}))
	}
	benchEntries(b, m, entries, 1, 100)
}

// In BenchmarkIdempotent, one iteration applies an entry with 100 checks or debits over 10,000 keys. The
// commands are plain, idempotent, or idempotent and already executed. Each entry advances the clock
// by 10 ms, so that 600,000 responses are stored.
func BenchmarkIdempotent(b *testing.B) {
	for name, command := range map[string]func(key string) Command{
		"check": func(key string) Command { return NewCheck("gcra", 1, key) },
		"debit": func(key string) Command { return NewDebit("meter", key, 3) },
	} {
		for _, how := range []string{"plain", "once", "again"} {
			b.Run(name+"/"+how, func(b *testing.B) {
				m := requestMachine(b)
				var entries [][]byte
				for e := range 100 {
					var batch Batch
					for i := range 100 {
						c := command(fmt.Sprintf("tenant-%07d", 100*e+i))
						if how != "plain" {
							c = &Idempotent{Key: IdempotencyKey{byte(e), byte(i)}, Command: c}
						}
						batch.Add(c)
					}
					entries = append(entries, batch.buf)
				}
				n := 0
				entry := func() {
					buf, stamp := entries[n%len(entries)], clock.Millis(10*n)
					switch size := len(buf) / 100; how {
					case "once":
						for i := 0; i < len(buf); i += size {
							// overwrites part of the idempotency key
							binary.LittleEndian.PutUint64(buf[i+3:], uint64(n))
						}
					case "again":
						stamp = 0
					}
					batch := Batch{buf: buf, count: 100}
					if out, err := m.Apply(m.Index()+1, batch.Finish(stamp, 1), true); err != nil || out.Results[0].Err != nil {
						b.Fatal(err, out.Results[0].Err)
					}
					n++
				}
				for range 7000 { // until responses expire as fast as they are stored
					entry()
				}
				runtime.GC()
				b.ReportAllocs()
				begin := n
				for b.Loop() {
					entry()
				}
				b.ReportMetric(b.Elapsed().Seconds()*1e9/float64(100*(n-begin)), "ns/each")
			})
		}
	}
}
