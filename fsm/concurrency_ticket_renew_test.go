package fsm

import (
	"slices"
	"testing"
)

func TestRenewTicketsExtendsOnlyWaiters(t *testing.T) {
	const holder, expired, first, second, unknown = 1, 2, 3, 4, 5
	j := newJournal(t, DefaultSettings(), lockPolicy("p", 1, false))
	j.now = 1000
	j.acquire("p", holder, 3000)
	j.acquire("p", expired, 1000)
	j.acquire("p", first, 2000)
	j.acquire("p", second, 2000)
	j.now = 2000
	c := new(RenewTickets)
	for id := byte(holder); id <= unknown; id++ {
		c.Tickets = append(c.Tickets, TicketRenewal{TicketID{id}, 10_000})
	}
	if got, want := j.must(c).TicketsRenewed.IsWaiting, []bool{false, false, true, true, false}; !slices.Equal(got, want) {
		t.Errorf("got %v, want %v", got, want)
	}
	repeated := Acquire{Policy: "p", Ticket: TicketID{second}, N: 1, TTL: 2000}
	if p := j.m.DescribeWaiting(&repeated); p == nil || p.Ahead != 1 || p.Holder != "edge-1" {
		t.Errorf("the second waiter has %+v", p)
	}
	repeated.Policy = "other"
	if p := j.m.DescribeWaiting(&repeated); p != nil {
		t.Errorf("another request has %+v", p)
	}
	j.now = 4000
	if out := j.apply(); out.WakesAllTickets || !slices.Equal(out.ServedTickets, []TicketID{{first}}) {
		t.Errorf("at the holder's expiry: got %+v, want only the first waiter to be woken", out)
	}
}
