package fsm

import (
	"fmt"
	"strconv"
	"testing"

	"pgregory.net/rapid"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/internal/testing/property"
	"github.com/tkcoord/tkcoord/policy"
)

// slowSettings returns s with the least work per entry, so that a few due records are a backlog.
func slowSettings(s Settings) Settings {
	s.WorkPerEntry = 1
	return s
}

// drawSettings returns tightSettings with one of several maximum state sizes, in half of the cases with the least work per entry.
func drawSettings(t *rapid.T) Settings {
	s := tightSettings()
	s.MaxStateBytes = rapid.SampledFrom([]int{s.MaxStateBytes, 6 << 10, 256 << 10}).Draw(t, "stateBytes")
	if rapid.Bool().Draw(t, "slow") {
		return slowSettings(s)
	}
	return s
}

// finishBacklog applies empty entries at j.now for as long as the leader would propose them.
func (j *journal) finishBacklog() {
	j.t.Helper()
	for n := 0; j.m.HasBacklog(); n++ {
		if n > 1_000_000 {
			j.t.Fatalf("a backlog remains after %d entries", n)
		}
		j.apply()
	}
}

// finishedCopy returns a journal with a copy of the machine that has done all work that is due at j.now, in one entry.
func (j *journal) finishedCopy() *journal {
	j.t.Helper()
	other := *j
	other.reload()
	other.m.sweepsOnDemand = j.m.sweepsOnDemand
	other.m.settings.WorkPerEntry = maxWorkPerEntry
	other.apply()
	return &other
}

// unitsAdmitted returns how much the result of a command lets its caller do.
func unitsAdmitted(res Result) (n int64) {
	for _, d := range res.Decisions {
		if d.Allowed {
			n++
		}
	}
	if res.Permit != nil && res.Permit.Token != 0 {
		n++
	}
	if res.Admission != nil && res.Admission.LeaseID != "" {
		n++
	}
	for _, l := range res.Leases {
		n += int64(l.Granted)
	}
	return n
}

// TestBacklogAdmitsNothingMore compares a machine that has a backlog with a copy that has finished that work.
func TestBacklogAdmitsNothingMore(t *testing.T) {
	all := policiesOfFile(t, `
  window: {limit: 40, period: 2s}
  gcra: {strategy: gcra, limit: 40, period: 2s}
  bucket: {strategy: tokenBucket, limit: 40, period: 5s}
  sliding: {strategy: slidingWindow, limit: 40, period: 2s}
  log: {strategy: slidingWindowLog, limit: 40, period: 2s}
  fair: {limit: 40, period: 2s, fairShare: true}
  blocking: {limit: 40, period: 1h, blockFor: 1s}
  lock: {concurrency: {limit: 4, perKey: true}}
`)
	property.Check(t, func(rt *rapid.T) {
		j := newJournal(t, slowSettings(DefaultSettings()), all...)
		j.m.sweepsOnDemand = true
		name := rapid.SampledFrom(all).Draw(rt, "policy").Name
		var serial byte
		request := rapid.Custom(func(rt *rapid.T) Command {
			serial++
			key, cost := rapid.SampledFrom([]string{"a", "b", "c"}).Draw(rt, "key"), rapid.Int64Range(1, 25).Draw(rt, "cost")
			ttl := rapid.SampledFrom([]clock.Millis{1000, 1500, 3000}).Draw(rt, "ttl")
			switch kind := rapid.IntRange(0, 2).Draw(rt, "kind"); {
			case name == "lock" && kind == 0:
				return &Admit{Policy: name, Key: key}
			case name == "lock":
				return Acquire{Policy: name, Key: key, Ticket: TicketID{serial}, N: 1 + cost%3, TTL: ttl, Wait: kind == 1}
			case kind == 0:
				return NewCheck(name, cost, key)
			case kind == 1:
				return estimated(ttl, Part{Policy: name, Key: key, Cost: 1 + cost/3})
			}
			ask := LeaseRequest{Policy: name, Key: key, Need: escrow.Credits(1 + cost/3), Want: escrow.Credits(1 + cost/3)}
			return &Exchange{EdgeID: fmt.Sprint(serial), Incarnation: 1, Seq: 1, Leases: []LeaseRequest{ask}}
		})
		for range rapid.IntRange(1, 4).Draw(rt, "rounds") {
			j.apply(rapid.SliceOfN(request, 8, 30).Draw(rt, "requests")...)
			j.now += clock.Millis(rapid.IntRange(900, 5000).Draw(rt, "pause"))
			for range 2 {
				finished := j.finishedCopy()
				c := request.Draw(rt, "request")
				got, want := j.apply(c).Results[0], finished.apply(c).Results[0]
				if unitsAdmitted(got) > unitsAdmitted(want) {
					rt.Fatalf("%+v gets %+v during the backlog, and %+v after it", c, got, want)
				}
			}
		}
	})
}

// In each of the following tests, the last of ten records is still there when a command uses it after its expiry.

func TestOverdueSlotIsNotRenewed(t *testing.T) {
	j := newJournal(t, slowSettings(DefaultSettings()), lockPolicy("p", 10, false))
	var last string
	for range 10 {
		last = j.must(&Admit{Policy: "p"}).Admission.LeaseID
	}
	j.now += SlotTTL
	if res := j.must(&Heartbeat{LeaseIDs: []string{last}}); len(res.Beat.Live) != 0 || !j.m.HasBacklog() {
		t.Errorf("the heartbeat has the result %+v, and the backlog is %v", res.Beat, j.m.HasBacklog())
	}
}

func TestOverdueTicketIsNeitherRenewedNorServed(t *testing.T) {
	j := newJournal(t, slowSettings(DefaultSettings()), lockPolicy("p", 20, false), lockPolicy("lock", 1, false))
	var token uint64
	for id := range byte(20) {
		token = j.acquire("p", id, 1000).Token
	}
	j.acquire("lock", 100, 5000)
	j.acquire("lock", 101, 1000)
	j.acquire("lock", 102, 5000)
	j.now += 1000
	if p := j.must(Acquire{Policy: "p", Ticket: TicketID{19}, N: 1, TTL: 1000, Token: token}).Permit; p.Token != 0 {
		t.Errorf("an overdue permit was renewed: %+v", p)
	}
	j.must(ReleaseTicket{TicketID{100}})
	if _, isDecided := j.m.TicketStatus(TicketID{102}); !isDecided || !j.m.HasBacklog() {
		t.Error("the lock did not pass over the overdue ticket, or there is no backlog")
	}
}

func TestOverdueReservationIsSettledLate(t *testing.T) {
	j := newJournal(t, slowSettings(DefaultSettings()), fixed("p", 10, oneHour))
	var last string
	for i := range 10 {
		last = j.must(estimated(1000, Part{Policy: "p", Key: strconv.Itoa(i), Cost: 10})).Reservation.ID
	}
	j.now += 1000
	finished := j.finishedCopy()
	settle := &Settle{ID: last, Costs: []int64{0}}
	got, want := j.apply(settle).Results[0], finished.apply(settle).Results[0]
	if fmt.Sprint(got.Err, got.Settlement) != fmt.Sprint(want.Err, want.Settlement) || !j.m.HasBacklog() {
		t.Errorf("the settlement has the result %+v during the backlog, and %+v after it", got, want)
	}
}

// A waiter that an entry had no time for must learn that its next Acquire succeeds.
func TestEveryWaiterIsServedAfterALimitGrows(t *testing.T) {
	for _, perKey := range []bool{false, true} {
		j := newJournal(t, slowSettings(DefaultSettings()), lockPolicy("p", 1, perKey))
		acquire := func(id byte) *Permit {
			c := Acquire{Policy: "p", Ticket: TicketID{id}, N: 1, TTL: 5000, Wait: true}
			if perKey {
				c.Key = strconv.Itoa(int(id % 3))
			}
			return j.must(c).Permit
		}
		for id := range byte(30) {
			acquire(id)
		}
		if out := j.apply(Policies{Put: []policy.Policy{lockPolicy("p", 30, perKey)}}); !out.WakesAllTickets {
			t.Errorf("perKey %v: the change does not wake the waiters", perKey)
		}
		for id := range byte(30) {
			if _, isDecided := j.m.TicketStatus(TicketID{id}); !isDecided || acquire(id).Token == 0 {
				t.Fatalf("perKey %v: ticket %d does not get its permit", perKey, id)
			}
		}
	}
}

// While a Reopen is in progress, each key is either still on hold or has exactly its recovered usage.
func TestReopenInSeveralEntries(t *testing.T) {
	const keys = 200
	for _, name := range []string{"gcra", "bucket", "sliding", "log"} {
		t.Run(name, func(t *testing.T) {
			j := newHoldJournalWith(t, slowPolicies[name], slowSettings(DefaultSettings()))
			for i := range keys {
				j.spend(&j.p, strconv.Itoa(i), 5)
			}
			j.recoverAt(j.now+1000, false)
			j.now += oneHour
			j.must(Reopen{Policies: []string{"p"}})
			outcomes := map[bool]int{}
			admitted := make([]int, keys)
			for i := range keys {
				key := strconv.Itoa(i)
				if i == keys/4 {
					j.reload()
				}
				if j.spend(&j.p, key, 16).Allowed {
					t.Fatalf("key %s has lost its recovered usage", key)
				}
				isAllowed := j.spend(&j.p, key, 3).Allowed
				outcomes[isAllowed]++
				if isAllowed {
					admitted[i] = 3
				}
			}
			if outcomes[true] == 0 || outcomes[false] == 0 {
				t.Fatalf("the requests did not overlap the work: %v", outcomes)
			}
			j.finishBacklog()
			for i := range keys {
				key := strconv.Itoa(i)
				if !j.spend(&j.p, key, int64(15-admitted[i])).Allowed || j.spend(&j.p, key, 1).Allowed {
					t.Fatalf("key %s does not have exactly %d units left", key, 15-admitted[i])
				}
			}
		})
	}
}
