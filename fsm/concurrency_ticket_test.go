package fsm

import (
	"errors"
	"fmt"
	"slices"
	"testing"

	"pgregory.net/rapid"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/concurrency"
	"github.com/tkcoord/tkcoord/internal/testing/property"
	"github.com/tkcoord/tkcoord/policy"
)

// lockPolicy returns a policy with a fixed number of permits, which applies to each key if perKey
// is true.
func lockPolicy(name string, permits int, perKey bool) policy.Policy {
	c := concurrency.DefaultConfig()
	c.MinLimit, c.InitialLimit, c.MaxLimit, c.PerKey = permits, permits, permits, perKey
	return policy.Policy{Name: name, Kind: policy.Concurrency, MaxKeys: 9, Concurrency: c}
}

// A modelQueue is the reference model for the tickets of one policy: a single list of all tickets,
// in the order of their arrival.
type modelQueue struct {
	limit int64
	all   []*modelTicket
}

type modelTicket struct {
	id   TicketID
	key  string
	n    int64
	end  clock.Millis
	held bool
}

func (q *modelQueue) find(id TicketID) *modelTicket {
	for _, t := range q.all {
		if t.id == id {
			return t
		}
	}
	return nil
}

func (q *modelQueue) drop(gone func(*modelTicket) bool) { q.all = slices.DeleteFunc(q.all, gone) }

// serve grants permits to the waiting tickets of each key in order, until a ticket does not fit.
func (q *modelQueue) serve() {
	taken, blocked := map[string]int64{}, map[string]bool{}
	for _, t := range q.all {
		if t.held {
			taken[t.key] += t.n
		}
	}
	for _, t := range q.all {
		if t.held || blocked[t.key] {
			continue
		}
		if taken[t.key]+t.n > q.limit {
			blocked[t.key] = true
			continue
		}
		t.held = true
		taken[t.key] += t.n
	}
}

// ahead returns how many tickets for the same key wait in front of t.
func (q *modelQueue) ahead(t *modelTicket) (n int64) {
	for _, other := range q.all {
		if other == t {
			break
		}
		if !other.held && other.key == t.key {
			n++
		}
	}
	return n
}

// For any sequence of client commands, permits are granted first come, first served, never exceed
// the limit, and have increasing fencing tokens.
func TestPermitsAreServedInOrder(t *testing.T) {
	property.Check(t, func(t *rapid.T) {
		perKey := rapid.Bool().Draw(t, "perKey")
		keys := []string{""}
		if perKey {
			keys = []string{"a", "b"}
		}
		want := &modelQueue{limit: rapid.Int64Range(1, 3).Draw(t, "limit")}
		m, now := New(), clock.Millis(5000)
		one(t, m, now, Bootstrap{ClusterID: "c", Settings: DefaultSettings()})
		one(t, m, now, Policies{Put: []policy.Policy{lockPolicy("p", int(want.limit), perKey)}})
		tokens := map[TicketID]uint64{}
		newest := uint64(0)
		var released [9]byte // how many tickets each caller has released; it uses a new id after each
		for range rapid.IntRange(1, 60).Draw(t, "entries") {
			now += rapid.SampledFrom([]clock.Millis{0, 0, 1, 300, 999, 1000, 2500}).Draw(t, "pause")
			caller := rapid.IntRange(1, 8).Draw(t, "caller")
			id := TicketID{byte(caller), released[caller]}
			want.drop(func(x *modelTicket) bool { return x.end <= now })
			want.serve()
			have := want.find(id)
			if rapid.IntRange(0, 3).Draw(t, "giveUp") == 0 {
				one(t, m, now, ReleaseTicket{id})
				released[caller]++
				want.drop(func(x *modelTicket) bool { return x == have })
				want.serve()
				delete(tokens, id)
				continue
			}
			c := Acquire{
				Policy: "p", Ticket: id, TTL: rapid.SampledFrom([]clock.Millis{1000, 3000}).Draw(t, "ttl"),
				Wait: rapid.IntRange(0, 3).Draw(t, "wait") > 0,
			}
			c.Key, c.N = rapid.SampledFrom(keys).Draw(t, "key"), rapid.Int64Range(1, want.limit).Draw(t, "n")
			renews := tokens[id] != 0 && rapid.Bool().Draw(t, "renew")
			switch {
			case renews:
				c.Token = tokens[id]
			case have != nil:
				c.Key, c.N = have.key, have.n
			default:
				have = &modelTicket{id: id, key: c.Key, n: c.N}
				want.all = append(want.all, have)
			}
			if renews && have == nil {
				if got := *one(t, m, now, c).Permit; got != (Permit{}) {
					t.Fatalf("permits that have ended were renewed: %+v", got)
				}
				delete(tokens, id)
				continue
			}
			have.end = max(have.end, now+c.TTL)
			want.serve()
			got := one(t, m, now, c).Permit
			if !have.held && !c.Wait && got.TTL == 0 {
				// A caller that does not wait leaves no ticket behind.
				want.drop(func(x *modelTicket) bool { return x == have })
				continue
			}
			if (got.Token != 0) != have.held || got.TTL != have.end-now-1 || !have.held && got.Ahead != want.ahead(have) {
				t.Fatalf("%+v at %d got %+v; held should be %v, until %d, behind %d",
					c, now, got, have.held, have.end, want.ahead(have))
			}
			if tokens[id] != 0 && got.Token != tokens[id] && have.held && renews {
				t.Fatalf("the token changed from %d to %d", tokens[id], got.Token)
			}
			tokens[id] = got.Token
			if got.Token != 0 {
				newest = max(newest, got.Token)
			}
			if err := m.CheckConsistency(); err != nil {
				t.Fatal(err)
			}
		}
		if m.token < newest {
			t.Fatalf("token %d was granted after %d", newest, m.token)
		}
	})
}

// acquire requests one permit for the ticket with the given id, and returns the result.
func (j *journal) acquire(name string, id byte, ttl clock.Millis) *Permit {
	j.t.Helper()
	r := j.apply(Acquire{Policy: name, Ticket: TicketID{id}, N: 1, TTL: ttl, Wait: true, Holder: fmt.Sprint("edge-", id)}).Results[0]
	if r.Err != nil {
		j.t.Fatal(r.Err)
	}
	return r.Permit
}

// Slots and permits count against one limit, and a new slot does not overtake waiting tickets.
func TestSlotsAndPermitsShareTheLimit(t *testing.T) {
	j := newJournal(t, DefaultSettings(), lockPolicy("p", 2, false))
	j.now = 1000
	admit := func() *Admission { return j.apply(&Admit{Policy: "p"}).Results[0].Admission }
	slot := admit()
	if p := j.acquire("p", 1, 5000); !slot.Allowed || p.Token == 0 {
		t.Fatalf("a slot and a permit of 2: %+v, %+v", slot, p)
	}
	if a := admit(); a.Allowed {
		t.Error("a slot was granted beyond the limit")
	}
	if p := j.acquire("p", 2, 5000); p.Token != 0 || p.Holder != "edge-1" {
		t.Errorf("a permit was granted beyond the limit, or its holder is not named: %+v", p)
	}
	out := j.apply(&Release{LeaseID: slot.LeaseID})
	if p := j.acquire("p", 2, 5000); p.Token == 0 || len(out.ServedTickets) != 1 || out.WakesAllTickets {
		t.Errorf("after the slot was released, the waiting ticket has %+v, served: %v", p, out.ServedTickets)
	}
	j.apply(ReleaseTicket{TicketID{1}})
	j.acquire("p", 3, 5000)
	if p := j.acquire("p", 4, 5000); p.Token != 0 {
		t.Error("there were 3 of 2")
	}
	j.apply(ReleaseTicket{TicketID{3}})
	if a := admit(); a.Allowed {
		t.Error("a slot overtook a waiting ticket")
	}
}

// A recovered cluster grants no permit while permits of the lost cluster may still be held, and its
// fencing tokens are larger than those of the lost cluster.
func TestRecoveryKeepsPermitsApart(t *testing.T) {
	j := newJournal(t, DefaultSettings(), lockPolicy("p", 1, false))
	j.now = 1_800_000_000_000
	before := j.acquire("p", 1, MaxTicketTTL).Token
	if min := uint64(j.now) * 1000; before < min || before > min+1000 {
		t.Errorf("the token is %d at %d", before, j.now)
	}
	c := Recover{Generation: j.m.NextGeneration(j.now), To: j.now - 100}
	index, entry := j.m.RecoveryEntry(c)
	if _, err := j.m.Apply(index, entry, true); err != nil {
		t.Fatal(err)
	}
	j.index = index
	if p := j.apply(Acquire{Policy: "p", Ticket: TicketID{1}, N: 1, TTL: 1000, Token: before}).Results[0].Permit; *p != (Permit{}) {
		t.Errorf("permits of the lost cluster were renewed: %+v", p)
	}
	for end := c.To + MaxTicketTTL; j.now < end; j.now += 500 {
		if p := j.acquire("p", 2, 1000); p.Token != 0 {
			t.Fatalf("a permit was granted at %d, before %d", j.now, end)
		}
	}
	j.now += 2
	if p := j.acquire("p", 2, 1000); p.Token <= before+1<<39 {
		t.Errorf("afterwards there is %+v; the token before was %d", p, before)
	}
}

// Raising a limit serves waiting tickets. Deleting the policy ends their wait, and the renewal of
// held permits.
func TestTicketsFollowTheirPolicy(t *testing.T) {
	j := newJournal(t, DefaultSettings(), lockPolicy("p", 1, false))
	j.now = 1000
	held := j.acquire("p", 1, 5000)
	j.acquire("p", 2, 5000)
	j.acquire("p", 3, 5000)
	if out := j.apply(Policies{Put: []policy.Policy{lockPolicy("p", 2, false)}}); !out.WakesAllTickets {
		t.Error("there is a permit more, and nobody was served")
	}
	if a, b := j.acquire("p", 2, 5000), j.acquire("p", 3, 5000); a.Token == 0 || b.Token != 0 {
		t.Errorf("with 2 permits the second has %+v and the third %+v", a, b)
	}
	j.apply(Policies{Delete: []string{"p"}})
	renewed := func() *Permit {
		return j.apply(Acquire{Policy: "p", Ticket: TicketID{1}, N: 1, TTL: 1000, Token: held.Token}).Results[0].Permit
	}
	if p := renewed(); *p != (Permit{}) {
		t.Errorf("permits of a deleted policy were renewed: %+v", p)
	}
	if _, isDecided := j.m.TicketStatus(TicketID{3}); !isDecided {
		t.Error("a ticket still waits for a deleted policy")
	}
	waiting := Acquire{Policy: "p", Ticket: TicketID{3}, N: 1, TTL: 1000, Wait: true}
	if err := j.apply(waiting).Results[0].Err; !errors.Is(err, ErrUnknownPolicy) {
		t.Errorf("the waiting ticket of a deleted policy gets the error %v", err)
	}
	// The recreated policy counts the permits that are still held.
	j.apply(Policies{Put: []policy.Policy{lockPolicy("p", 2, false)}})
	if p := j.acquire("p", 4, 5000); p.Token != 0 {
		t.Error("a third permit of 2 was granted")
	}
	for _, c := range []struct {
		cmd  Acquire
		want string
	}{
		{Acquire{Policy: "p", Key: "k", N: 1, TTL: 1000}, "key"},
		{Acquire{Policy: "p", N: 3, TTL: 1000}, "n"},
	} {
		if field, ok := errors.AsType[*FieldError](j.apply(c.cmd).Results[0].Err); !ok || field.Field != c.want {
			t.Errorf("%+v: %v, want an error about %s", c.cmd, field, c.want)
		}
	}
}

// A ticket that expired can be created again by a late Acquire, and then has a new token. Its caller
// must learn that the permits under the old token are lost: another holder came in between.
func TestRenewalNeedsTheCurrentToken(t *testing.T) {
	j := newJournal(t, DefaultSettings(), lockPolicy("p", 1, false))
	j.now = 1000
	old := j.acquire("p", 1, 1000).Token
	renewOld := func(state string) {
		t.Helper()
		renewal := Acquire{Policy: "p", Ticket: TicketID{1}, N: 1, TTL: MaxTicketTTL, Token: old}
		if p := j.apply(renewal).Results[0].Permit; *p != (Permit{}) {
			t.Errorf("a ticket that %s was renewed with its former token: %+v", state, p)
		}
	}
	j.now += 1000
	j.acquire("p", 2, 1000)
	j.acquire("p", 1, 1000)
	renewOld("waits")
	j.apply(ReleaseTicket{TicketID{2}})
	renewOld("holds the lock again")
	j.now += 1000
	if p := j.acquire("p", 3, 1000); p.Token == 0 {
		t.Errorf("the refused renewals extended the ticket: %+v", p)
	}
}

func TestAcquireAfterReleaseGetsNothing(t *testing.T) {
	j := newJournal(t, DefaultSettings(), lockPolicy("p", 1, false))
	j.now = 1000
	j.acquire("p", 1, 5000)
	j.acquire("p", 2, 5000)
	j.apply(ReleaseTicket{TicketID{3}}, ReleaseTicket{TicketID{2}}, ReleaseTicket{TicketID{1}}) // unknown, waiting, holding
	j.now += tombstoneTTL - 1
	for id := byte(1); id <= 3; id++ {
		if p := j.acquire("p", id, 5000); *p != (Permit{}) {
			t.Errorf("ticket %d was released, and a late Acquire got %+v", id, p)
		}
	}
	if p := j.acquire("p", 4, 5000); p.Token == 0 {
		t.Errorf("the lock is not free: %+v", p)
	}
	j.now++
	j.apply()
	if j.m.concurrency.tombstones.Len() != 0 {
		t.Errorf("%d tombstones have not expired", j.m.concurrency.tombstones.Len())
	}
}
