package fsm

import (
	"errors"
	"testing"

	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

const twoForEachKey = `concurrency: {limit: 2, perKey: true}, patterns: {"big:*": {limit: 4}}`

func TestPermitsFollowTheLimitOfTheirKey(t *testing.T) {
	j := newKeyJournal(t, twoForEachKey)
	acquire := func(id byte, key string, n int64, token uint64) *Permit {
		c := Acquire{Policy: "p", Key: key, Ticket: TicketID{id}, N: n, Token: token, TTL: MaxTicketTTL, Wait: true, Holder: "e"}
		return j.run(c).Permit
	}
	isDecided := func(id byte) bool {
		_, decided := j.m.TicketStatus(TicketID{id})
		return decided
	}
	if acquire(9, "big:co", 4, 0).Token == 0 {
		t.Error("the pattern's limit was not granted")
	}
	first := acquire(1, "ann", 2, 0)
	acquire(2, "ann", 1, 0)
	acquire(3, "ann", 1, 0)
	j.set("ann", limitRecord(3))
	if s := j.describe("ann"); !isDecided(2) || isDecided(3) || s.Limit != 3 || s.Used != 3 || s.Waiting != 1 || len(s.Holders) != 2 {
		t.Fatalf("after the raise: %+v", s)
	}
	view := j.m.Freeze()
	page, _, err := view.ListKeys(KeyQuery{Policy: "p", Selection: AllKeys, MaxKeys: 9})
	view.Release()
	if err != nil || len(page) != 2 || page[0].Used != 3 || page[1].Used != 4 {
		t.Errorf("the keys are listed as %+v, %v", page, err)
	}

	j.set("ann", limitRecord(1))
	j.run(ReleaseTicket{TicketID{2}})
	if acquire(1, "ann", 2, first.Token).Token != first.Token || isDecided(3) {
		t.Error("a lower limit must keep the permits that are held, and grant no more")
	}
	j.set("ann", KeyRecord{BlockedUntil: Forever})
	if !isDecided(3) || !acquire(3, "ann", 1, 0).Blocked || !acquire(4, "ann", 1, 0).Blocked || j.describe("ann").Waiting != 0 {
		t.Error("a block must deny the waiting ticket and a new one")
	}
	if acquire(1, "ann", 2, first.Token).Token != first.Token {
		t.Error("a block revoked permits")
	}
	if err := j.apply(&AdjustKey{Policy: "p", Key: "ann", Kind: Reset}).Results[0].Err; !errors.Is(err, ErrUnsupported) {
		t.Errorf("a reset: %v", err)
	}
}

func TestSlotsFollowTheLimitOfTheirKey(t *testing.T) {
	j := newKeyJournal(t, twoForEachKey)
	var last string
	expect := func(key string, want int, reason strategy.Reason) {
		t.Helper()
		for got := 0; ; got++ {
			a := j.run(&Admit{Policy: "p", Key: key}).Admission
			if !a.Allowed || got > want {
				if got != want || a.Reason != reason {
					t.Fatalf("%q got %d slots, want %d, and then %+v", key, got, want, a)
				}
				return
			}
			last = a.LeaseID
		}
	}
	expect("", 2, strategy.ReasonLimit)
	expect("big:co", 4, strategy.ReasonLimit)
	expect("ann", 2, strategy.ReasonLimit)
	j.restart()
	j.set("ann", limitRecord(3))
	expect("ann", 1, strategy.ReasonLimit)

	// Slots and permits share the key's limit.
	j.run(Acquire{Policy: "p", Key: "ann", Ticket: TicketID{1}, N: 1, TTL: MaxTicketTTL, Wait: true})
	j.run(&Release{LeaseID: last})
	if _, decided := j.m.TicketStatus(TicketID{1}); !decided {
		t.Error("the released slot did not go to the waiting ticket")
	}
	j.set("bob", KeyRecord{BlockedUntil: Forever})
	expect("bob", 0, strategy.ReasonBlocked)
	j.set("ann", KeyRecord{Size: policy.Size{Unlimited: true}})
	if !j.run(&Admit{Policy: "p", Key: "ann"}).Admission.Allowed {
		t.Error("an unlimited key got no slot")
	}
	j.wait(SlotTTL)
	expect("big:co", 4, strategy.ReasonLimit)
}
