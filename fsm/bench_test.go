package fsm

import (
	"bytes"
	"fmt"
	"io"
	"runtime"
	"testing"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
)

const (
	benchPeriod = 1000
	benchRounds = 4
)

// benchMachine returns a machine with a policy that no benchmark exhausts.
func benchMachine(b testing.TB) *Machine {
	m := New()
	var first Batch
	first.Add(Bootstrap{ClusterID: "c", Settings: DefaultSettings()})
	p := fixed("requests-per-second", 1<<40, benchPeriod)
	first.Add(Policies{Put: append(Policies{}.Put, p)})
	if _, err := m.Apply(1, first.Finish(0, 1), false); err != nil {
		b.Fatal(err)
	}
	return m
}

// exchanges encodes exchanges of one edge, with n lease requests each. Every round requests each
// budget once, and raises every total by one. If there are fewer than n budgets, an exchange
// requests the same budget repeatedly, for more credits each time.
func exchanges(budgets, n, rounds int) [][]byte {
	var all [][]byte
	x := &Exchange{EdgeID: "edge-1", Incarnation: 1, Seq: 1, Leases: make([]LeaseRequest, n)}
	perRound := (n + budgets - 1) / budgets
	for round := range rounds {
		for at := 0; at < max(budgets, n); at += n {
			for i := range n {
				want := escrow.Credits(1 + round*perRound + i/budgets)
				x.Leases[i] = LeaseRequest{
					Policy: "requests-per-second", Key: fmt.Sprintf("tenant-%07d", (at+i)%budgets), Need: want, Want: want,
				}
			}
			all = append(all, Encode(x))
		}
	}
	return all
}

// fill returns a machine with the given number of live budgets, all in the window that contains
// stamp 0.
func fill(b testing.TB, budgets int) *Machine {
	m := benchMachine(b)
	for _, x := range exchanges(budgets, 1000, 1) {
		var batch Batch
		batch.AddEncoded(x)
		if _, err := m.Apply(m.Index()+1, batch.Finish(0, 1), false); err != nil {
			b.Fatal(err)
		}
	}
	return m
}

// In BenchmarkApplyExchange, one iteration decodes and applies an entry with one exchange and
// builds its results. Every lease request is granted, benchRounds times per window.
func BenchmarkApplyExchange(b *testing.B) {
	for _, requests := range []int{100, 1000} {
		for _, budgets := range []int{1, 1000, 1_000_000} {
			b.Run(fmt.Sprintf("asks=%d/budgets=%d", requests, budgets), func(b *testing.B) {
				m := fill(b, budgets)
				commands := exchanges(budgets, requests, benchRounds)
				runtime.GC()
				b.ReportAllocs()
				var batch Batch
				n, stamp := 0, clock.Millis(0)
				for b.Loop() {
					if n%len(commands) == 0 {
						stamp += benchPeriod
					}
					batch.Reset()
					batch.AddEncoded(commands[n%len(commands)])
					if _, err := m.Apply(m.Index()+1, batch.Finish(stamp, 1), true); err != nil {
						b.Fatal(err)
					}
					n++
				}
				b.ReportMetric(float64(n*requests)/b.Elapsed().Seconds(), "grants/s")
			})
		}
	}
}

// In BenchmarkHolders, one iteration applies an entry in which 100 edges each request one budget.
// There are always 100,000 edges, and the number of budgets determines the number of holders per
// budget.
func BenchmarkHolders(b *testing.B) {
	const edges = 100_000
	for _, holders := range []int{100, 100_000} {
		b.Run(fmt.Sprintf("holders=%d", holders), func(b *testing.B) {
			m := benchMachine(b)
			var entries [][]byte
			for want := range escrow.Credits(2) {
				for at := 0; at < edges; at += 100 {
					var batch Batch
					for i := range 100 {
						batch.Add(&Exchange{
							EdgeID: fmt.Sprintf("edge-%06d", at+i), Incarnation: 1, Seq: 1,
							Leases: []LeaseRequest{
								{
									Policy: "requests-per-second", Key: fmt.Sprint("tenant-", (at+i)%(edges/holders)),
									Need: 1 + want, Want: 1 + want,
								},
							},
						})
					}
					entries = append(entries, batch.Finish(0, 1))
				}
			}
			for _, e := range entries[:len(entries)/2] {
				if _, err := m.Apply(m.Index()+1, e, false); err != nil {
					b.Fatal(err)
				}
			}
			runtime.GC()
			b.ReportAllocs()
			n := 0
			for b.Loop() {
				if _, err := m.Apply(m.Index()+1, entries[n%len(entries)], true); err != nil {
					b.Fatal(err)
				}
				n++
			}
			b.ReportMetric(float64(n*100)/b.Elapsed().Seconds(), "grants/s")
		})
	}
}

// In BenchmarkFreeze, one iteration freezes and releases a view. The cost should not depend on the
// size of the state.
func BenchmarkFreeze(b *testing.B) {
	for _, budgets := range []int{1000, 1_000_000} {
		b.Run(fmt.Sprintf("budgets=%d", budgets), func(b *testing.B) {
			m := fill(b, budgets)
			b.ReportAllocs()
			for b.Loop() {
				m.Freeze().Release()
			}
		})
	}
}

// BenchmarkSnapshot: one iteration writes, digests, verifies or restores a machine with
// 100 000 budgets.
func BenchmarkSnapshot(b *testing.B) {
	const budgets = 100_000
	v := fill(b, budgets).Freeze()
	whole := bytesOf(b, v)
	run := func(name string, f func() error) {
		b.Run(name, func(b *testing.B) {
			b.SetBytes(int64(len(whole)))
			b.ReportAllocs()
			for b.Loop() {
				if err := f(); err != nil {
					b.Fatal(err)
				}
			}
			b.ReportMetric(float64(b.N)*budgets/b.Elapsed().Seconds(), "budgets/s")
		})
	}
	run("write", func() error { _, err := v.WriteTo(io.Discard); return err })
	run("digest", func() error { v.Digest(); return nil })
	run("verify", func() error { return Verify(bytes.NewReader(whole)) })
	run("restore", func() error { _, err := Restore(bytes.NewReader(whole)); return err })
}

// In BenchmarkThaw, one iteration applies an entry with 1000 lease requests over 100,000 budgets
// directly after a freeze, so that it must copy the pages that it writes to.
func BenchmarkThaw(b *testing.B) {
	m := fill(b, 100_000)
	commands := exchanges(100_000, 1000, 1)
	b.ReportAllocs()
	n := 0
	var batch Batch
	for b.Loop() {
		m.Freeze()
		batch.Reset()
		batch.AddEncoded(commands[n%len(commands)])
		if _, err := m.Apply(m.Index()+1, batch.Finish(0, 1), true); err != nil {
			b.Fatal(err)
		}
		n++
	}
}
