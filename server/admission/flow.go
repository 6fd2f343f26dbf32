package admission

import (
	"container/list"
	"math"
	"time"
)

// A flow is the state of one caller in one lane. The gate's mutex guards it.
//
// As in CoDel (Nichols and Jacobson, 2012), a queue that drains is tolerated, and a standing queue
// is not. Shedding begins when the flow's queue has not been empty for as long as a call may wait
// and its oldest call is overdue, or earlier if the queue is far too long. From then on the flow
// may queue only as much as it is served within a short target delay, and further calls are refused
// on arrival, which is the cheapest moment.
type flow struct {
	caller string
	// tag, heap and index belong to the lane's fair queueing.
	tag   int64
	heap  *flowHeap
	index int

	// relayed and direct are the queues of the waiting tickets; see Request.Relayed.
	relayed, direct list.List
	// waiting is the weight of both queues, which has been above 0 since waitingSince on the queue clock.
	waiting      int
	waitingSince time.Duration
	// drained is the weight that was admitted from the queues since waitingSince.
	drained int
	// inProgress is the weight of the admitted calls.
	inProgress int

	// patience is that of the latest call that had to wait, and lastWeight is that of the latest call.
	patience   time.Duration
	lastWeight int
	// arriving estimates the number of calls that have passed Gate.screen and have not reached Enqueue.
	arriving int
	// served is the weight that was admitted within about the last target delay.
	served float64
	// offered is the weight that has arrived within about the last second, including the calls that were refused.
	offered float64

	// shedFor is how much longer the flow stays in the shedding state if no further call is shed.
	shedFor time.Duration
	// unreported is true if a call was shed since the last tick.
	unreported bool
}

const (
	// targetDivisor is the ratio of a call's patience to the target delay of a flow that is being shed.
	targetDivisor = 8
	// shedMemory is how long a flow stays in the shedding state after its last shed call. It is much
	// longer than RetryDelay, so that a caller does not get a new allowance for a burst by backing off.
	shedMemory = 2 * time.Second
)

func (f *flow) isShed() bool { return f.shedFor > 0 }

// isFull reports whether the flow must not queue another call. room is the weight that would not
// have to wait.
func (f *flow) isFull(room int) bool { return f.isShed() && float64(f.waiting-room) > f.served }

// arrive records a call that has reached Enqueue.
func (f *flow) arrive(weight int) {
	f.arriving, f.lastWeight = max(0, f.arriving-1), weight
	f.offered += float64(weight)
}

func (f *flow) queueOf(t *Ticket) *list.List {
	if t.req.Relayed {
		return &f.relayed
	}
	return &f.direct
}

// next returns the ticket to admit next. The flow must have a waiting ticket.
func (f *flow) next() *Ticket {
	if first := f.relayed.Front(); first != nil {
		return first.Value.(*Ticket)
	}
	return f.direct.Front().Value.(*Ticket)
}

// isSwamped reports whether the queue would take more than maxDelay to drain, at the pace at
// which it has been served. This notices a flood long before its first call is overdue.
func (f *flow) isSwamped(now, maxDelay time.Duration) bool {
	standing := now - f.waitingSince
	return standing >= maxDelay/4 && float64(f.waiting)*standing.Seconds() > float64(f.drained+4*minLimit)*maxDelay.Seconds()
}

// overdue returns a ticket that must be shed at the time now on the queue clock, or nil.
func (f *flow) overdue(now, maxDelay time.Duration) *Ticket {
	if !f.isShed() && now-f.waitingSince < max(f.patience, maxDelay/4) {
		return nil
	}
	for _, first := range []*list.Element{f.direct.Front(), f.relayed.Front()} {
		if first == nil {
			continue
		}
		if t := first.Value.(*Ticket); now-t.since >= t.patience {
			return t
		}
	}
	return nil
}

// age lets time pass.
func (f *flow) age(elapsed time.Duration) {
	target := max(f.patience/targetDivisor, tickInterval)
	f.served *= math.Exp(-float64(elapsed) / float64(target))
	f.offered *= math.Exp(-elapsed.Seconds())
	// A call that fails between screen and Enqueue never arrives, so the estimate must decay.
	f.arriving = f.arriving * 7 / 8
	f.shedFor = max(0, f.shedFor-elapsed)
}
