//go:build unix

package fsm

import (
	"bytes"
	"encoding/binary"
	"flag"
	"fmt"
	"runtime"
	"runtime/debug"
	"syscall"
	"testing"
	"time"
)

// timed enables the verdicts that depend on the speed of the machine. Only .ci/nightly sets it.
var timed = flag.Bool("timed", false, "also compare processor times; needs an idle machine")

// No operation on tickets costs more when they wait in one long queue than when they wait in many short
// ones. With a queue that shifted its elements, one entry that expired 100,000 tickets took 7.6 s.
// TestWaitListWritesFewElements guards against such a queue without measuring time.
func TestTicketCostIsIndependentOfQueueLength(t *testing.T) {
	if !*timed {
		t.Skip("only with -timed: other processes disturb its measurements")
	}
	defer debug.SetGCPercent(debug.SetGCPercent(-1)) // a collection would be charged to whichever operation it interrupts
	short, long := ticketCosts(t, 1000), ticketCosts(t, 1)
	for name, cost := range long {
		t.Logf("%s: %v in one queue, %v in 1000 queues", name, cost, short[name])
		if cost > 6*short[name] {
			t.Errorf("%s costs %.0f times as much in one queue as in 1000 queues", name, float64(cost)/float64(short[name]))
		}
	}
}

// manyTickets is the most tickets that one caller can have with the default settings.
const manyTickets = 100_000

// ticketCosts returns the CPU time of several operations on manyTickets tickets that are spread over
// the given number of keys.
func ticketCosts(t *testing.T, keys int) map[string]time.Duration {
	j := newJournal(t, DefaultSettings(), lockPolicy("p", 1, true))
	costs := map[string]time.Duration{}
	measure := func(name string, operation func()) {
		runtime.GC()
		before := processorTime(t)
		operation()
		costs[name] = processorTime(t) - before
	}
	forTickets := func(from, to, stride int, command func(id TicketID, key string) Command) {
		var cmds []Command
		for i := from; i < to; i += stride {
			var id TicketID
			binary.LittleEndian.PutUint64(id[:], uint64(i+1))
			cmds = append(cmds, command(id, fmt.Sprint(i%keys)))
			if len(cmds) == 1000 || i+stride >= to {
				j.apply(cmds...)
				cmds = nil
			}
		}
	}
	acquire := func(id TicketID, key string) Command {
		return Acquire{Policy: "p", Key: key, Ticket: id, N: 1, TTL: MaxTicketTTL, Wait: true}
	}
	release := func(id TicketID, _ string) Command { return ReleaseTicket{id} }
	var snapshot bytes.Buffer
	restore := func() {
		m, err := Restore(bytes.NewReader(snapshot.Bytes()))
		if err != nil || m.concurrency.tickets.Len() != manyTickets {
			t.Fatalf("the tickets were not restored: %v", err)
		}
		j.m = m
	}

	measure("joining the queue", func() { forTickets(0, manyTickets, 1, acquire) })
	if _, err := j.m.Freeze().WriteTo(&snapshot); err != nil {
		t.Fatal(err)
	}
	measure("restoring", restore)
	measure("releasing and granting", func() { forTickets(0, manyTickets/5, 1, release) })
	measure("leaving the queue", func() { forTickets(manyTickets/4, manyTickets*3/4, 3, release) })
	measure("finding positions", func() { forTickets(manyTickets*3/4, manyTickets, 1, acquire) })
	measure("deleting the policy", func() { j.apply(Policies{Delete: []string{"p"}}) })
	restore()
	j.now += MaxTicketTTL
	measure("expiring", func() {
		j.apply()
		j.finishBacklog()
	})
	if j.m.concurrency.tickets.Len() != 0 {
		t.Fatalf("%d tickets have not expired", j.m.concurrency.tickets.Len())
	}
	return costs
}

func processorTime(t *testing.T) time.Duration {
	var usage syscall.Rusage
	if err := syscall.Getrusage(syscall.RUSAGE_SELF, &usage); err != nil {
		t.Fatal(err)
	}
	return time.Duration(usage.Utime.Nano() + usage.Stime.Nano())
}
