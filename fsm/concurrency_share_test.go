package fsm

import (
	"bytes"
	"fmt"
	"reflect"
	"testing"

	"pgregory.net/rapid"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/concurrency"
	"github.com/tkcoord/tkcoord/concurrency/share"
	"github.com/tkcoord/tkcoord/internal/testing/property"
	"github.com/tkcoord/tkcoord/policy"
)

// For any sequence of edge reports and policy changes, nothing is granted above the limit, a
// restored replica stays equal to the original, and no records remain after everything has expired.
func TestSharesBesideSlotsAndPermits(t *testing.T) {
	property.Check(t, func(t *rapid.T) {
		n := func(below int) int { return rapid.IntRange(0, below-1).Draw(t, "n") }
		draw := func() []policy.Policy {
			p := lockPolicy("p", 2+n(8), n(4) == 3)
			p.Concurrency.Heartbeat = []clock.Millis{1000, 200}[n(2)]
			if !p.Concurrency.PerKey && n(3) == 2 {
				p.Concurrency.MaxLimit, p.Concurrency.Aggregate = 12, []concurrency.Aggregate{"", concurrency.Median}[n(2)]
				if n(2) == 0 {
					p.Concurrency = p.Concurrency.WithProbing()
				}
			}
			return []policy.Policy{p}
		}
		m, replica, now := New(), New(), clock.Millis(5000)
		var lease string
		for i := range 50 {
			now += []clock.Millis{1, 1, 0, 300, 1100, 4000}[n(6)]
			key := []string{"", "", "", "k"}[n(4)]
			var c Command
			switch kind := n(16); {
			case i == 0:
				c = Bootstrap{ClusterID: "c", Settings: DefaultSettings(), Policies: draw()}
			case kind < 7:
				var samples concurrency.Samples
				samples.Add(float64(n(900)), 1, n(5) == 4)
				c = &Exchange{EdgeID: fmt.Sprint("e", n(3)), Incarnation: 1, Seq: uint64(i + n(3)),
					ConcurrencyReports: []ConcurrencyReport{{Policy: "p", Key: key, Samples: samples, Report: share.Report{
						Applied: share.Generation(n(2) << 62), InUse: int64(n(3)), Want: int64(n(12)), Estimate: int64(n(20)),
						Leave: n(9) == 8, UsesSlots: n(9) == 8,
					}}}}
			case kind < 8:
				c = &Admit{Policy: "p"}
			case kind < 9:
				terms := &ReservationTerms{TTL: 3000, PermitTTL: 3000}
				terms.Nonce[0] = byte(i)
				c = &Charge{Parts: []Part{{Policy: "p", Key: key, Cost: int64(1 + n(2))}}, Reservation: terms}
			case kind < 11:
				c = Acquire{Policy: "p", Key: key, Ticket: TicketID{byte(n(4))}, N: int64(1 + n(2)), TTL: 3000, Wait: n(2) == 0}
			default:
				c = []Command{
					&Release{LeaseID: lease}, ReleaseTicket{TicketID{byte(n(4))}}, Policies{Put: draw()}, Policies{Delete: []string{"p"}},
					Step{To: now + 9000},
				}[kind-11]
			}
			before, _ := totalInUse(m, key)
			res := applyOne(t, m, now, c)
			if other := applyOne(t, replica, now, c); !reflect.DeepEqual(res.Shares, other.Shares) {
				t.Fatalf("a replica responds %+v, and another one %+v", res.Shares, other.Shares)
			}
			now = m.now
			if res.Admission != nil {
				lease = res.Admission.LeaseID
			}
			_, changed := c.(Policies) // After a policy change, other keys may count against the limit.
			if after, limit := totalInUse(m, key); after > max(before, limit) && !changed {
				t.Fatalf("after %+v: %d are granted of %d", c, after, limit)
			}
			if i == 25 {
				var b bytes.Buffer
				_, _ = m.Freeze().WriteTo(&b)
				var err error
				replica, err = Restore(&b)
				if err != nil {
					t.Fatal(err)
				}
			}
		}
		if err := m.Check(); err != nil || m.Freeze().Digest() != replica.Freeze().Digest() {
			t.Fatalf("the replicas differ, or: %v", err)
		}
		one(t, m, now+concurrency.MaxShareTTL, Digest{})
		if e := m.concurrency; e.slots.Len()+e.tickets.Len()+e.sharedLimits.Len() > 0 {
			t.Fatal("a slot, a ticket or a share is left")
		}
		one(t, m, m.now+ReservationRetention, Digest{})
		if !m.Idle() {
			t.Fatal("something is left")
		}
	})
}

func applyOne(t *rapid.T, m *Machine, stamp clock.Millis, c Command) Result {
	var b Batch
	b.Add(c)
	out, err := m.Apply(m.index+1, b.Finish(stamp, 1), true)
	if err != nil {
		t.Fatal(err)
	}
	return out.Results[0]
}

// totalInUse returns the slots, permits and highest shares that count against the limit of a key of policy p.
func totalInUse(m *Machine, key string) (n, limit int64) {
	p := m.lookUpPolicy([]byte("p"))
	if p == nil || p.concurrency == nil {
		return 0, 0
	}
	for _, k := range []string{"", "k"} {
		if c := m.concurrency.findSharedLimit(p.concurrency, k); c != nil && (k == key || !p.Concurrency.PerKey) {
			for _, x := range c.Members() {
				n += x.High
			}
		}
	}
	return n + m.concurrency.heldPermits(p, key), int64(p.Concurrency.MaxLimit)
}

// A delayed report that arrives after the edge has left does not give the edge a share.
func TestLateReportAfterLeave(t *testing.T) {
	j := newJournal(t, DefaultSettings(), lockPolicy("p", 9, false))
	for _, seq := range []uint64{1, 3, 2} {
		j.apply(&Exchange{
			EdgeID: "e", Incarnation: 1, Seq: seq, ConcurrencyReports: []ConcurrencyReport{
				{Policy: "p", Report: share.Report{Want: 9, Leave: seq == 3}},
			},
		})
	}
	if !j.m.Idle() {
		t.Error("the edge has a share")
	}
}

// Each iteration applies one log entry with one report.
func BenchmarkApplyConcurrencyReport(b *testing.B) {
	for _, edges := range []int{64, 1000, 10_000} {
		b.Run(fmt.Sprint("edges=", edges), func(b *testing.B) {
			j := newJournal(b, DefaultSettings(), lockPolicy("p", 10*edges, false))
			j.now = oneHour // A pool takes the time 0 for "never".
			i := 0
			report := func() {
				i++
				j.apply(&Exchange{
					EdgeID: fmt.Sprint(i % edges), Incarnation: 1, Seq: uint64(i), ConcurrencyReports: []ConcurrencyReport{
						{Policy: "p", Report: share.Report{Applied: 1 << 62, Want: int64(i % 19)}},
					},
				})
			}
			for range edges {
				report()
			}
			for b.Loop() {
				report()
			}
		})
	}
}
