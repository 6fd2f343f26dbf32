package admission

import (
	"container/heap"
	"time"
)

// A lane admits the calls of one priority while their weight in progress is below a limit, and
// queues the others. Callers take turns by start-time fair queueing (Goyal, Vin and Cheng, 1996):
// each flow has a tag that grows by the weight of each call that it was served, and the flow with
// the lowest tag goes next. A flow that was idle starts from the tag that was served last.
//
// Invariant: if any call is waiting, then inProgress >= limit or the call waits for a pulse (see
// pace.go). The gate's mutex guards a lane.
type lane struct {
	// flows has an entry for each caller that has calls in the lane, or whose past still matters.
	flows map[string]*flow
	// regular and excess hold the flows that have waiting calls. excess has those that are being shed.
	regular, excess flowHeap
	// tag is the tag that was served last, which the paper calls virtual time.
	tag int64

	// limit, inProgress and waiting are weights. control.go adapts limit.
	limit, inProgress, waiting int
	// beyondLimit is the weight of the calls in progress that were admitted although the lane was full.
	beyondLimit int
	// heldUntil is the earliest time at which limit may grow again.
	heldUntil time.Time
	// paced is true while the lane has a shed caller and the pacer is active. The calls of shed
	// callers are then admitted only in pulses.
	paced bool
	pacer *pacer
	// flood is the largest flow.offered among the callers that were being shed at the last tick, or 0.
	flood float64
	// shed counts the calls that were shed.
	shed int64
}

// smallWeight is the weight in progress up to which a caller may exceed the limit; see admitsAtOnce.
const smallWeight = 16 * CallWeight

// occupancy returns the weight with which a call counts against the limit. The caller's tag grows by the full weight
// nevertheless.
//
// A large renewal must not close its lane. A large call of normal priority closes its lane until the limit has grown, which
// takes two ticks. The limit does not grow while ticks are late, so a node that is short of processor time runs one such
// call at a time, and Raft's goroutines need not wait for a second one.
func (r *Request) occupancy() int {
	if r.Priority == High {
		return min(r.Weight, minLimit/2)
	}
	return min(r.Weight, 2*minLimit)
}

func (l *lane) flowOf(caller string) *flow {
	f := l.flows[caller]
	if f == nil {
		f = &flow{caller: caller, lastWeight: CallWeight}
		l.flows[caller] = f
	}
	return f
}

// room returns the weight that the lane can admit for a shed caller before any call has to end.
func (l *lane) room() int {
	room := max(0, l.limit-l.inProgress)
	if l.paced {
		return min(room, int((1-maxReadFraction)*l.pacer.budget))
	}
	return room
}

// measureFlood updates l.flood.
func (l *lane) measureFlood() {
	l.flood = 0
	for _, f := range l.flows {
		if f.isShed() {
			l.flood = max(l.flood, f.offered)
		}
	}
}

// isBystander reports whether f has few calls in the lane, and sends far less than a caller that is being shed. The lengths of
// the queues do not show that, because the calls of a shed caller are refused on arrival. When a stall has let a bystander's
// calls pile up, its queue is often the longest.
func (l *lane) isBystander(f *flow) bool {
	isLight := f.inProgress+f.waiting <= minLimit && f.offered < l.flood/4
	return isLight && !f.isShed()
}

// admitsAtOnce reports whether a new call of f need not wait. A caller with only a few small calls may
// exceed the limit, so that it does not depend on how long the calls of other callers take.
func (l *lane) admitsAtOnce(f *flow, req *Request) bool {
	switch {
	case l.paced && f.isShed():
		// A relayed call has already waited for a pulse of the node that received it.
		// It may borrow from the next pulse, up to one budget.
		hasRoom := l.pacer.admitCredit > -l.pacer.budget && l.inProgress < l.limit
		return req.Relayed && hasRoom
	case f.waiting > 0:
		return false
	case f.inProgress+req.Weight <= smallWeight && !f.isShed():
		return l.inProgress < l.limit || l.beyondLimit < l.limit
	}
	return l.inProgress < l.limit
}

// admit counts a call as in progress.
func (l *lane) admit(t *Ticket) {
	f, weight := t.flow, t.req.Weight
	t.state = admitted
	if t.req.Priority == High {
		t.admittedAt = time.Now()
	}
	t.isBeyondLimit = l.inProgress >= l.limit
	if t.isBeyondLimit {
		l.beyondLimit += weight
	}
	l.inProgress += t.req.occupancy()
	f.inProgress += weight
	f.served += float64(weight)
	l.pacer.chargeAdmission(float64(weight), l.paced && f.isShed())
	if l.waiting > 0 { // Work that nobody else was waiting for is not held against the caller.
		f.tag = max(f.tag, l.tag) + int64(weight)
	}
}

// release stops counting a call as in progress.
func (l *lane) release(t *Ticket) {
	if t.req.Priority == High {
		l.pacer.slowestRenewal = max(l.pacer.slowestRenewal, time.Since(t.admittedAt))
	}
	if t.isBeyondLimit {
		l.beyondLimit -= t.req.Weight
	}
	l.inProgress -= t.req.occupancy()
	t.flow.inProgress -= t.req.Weight
	l.dispatch()
	l.forgetIfIdle(t.flow)
}

func (l *lane) enqueue(t *Ticket) {
	f := t.flow
	if f.waiting == 0 {
		f.tag, f.waitingSince, f.drained = max(f.tag, l.tag), t.since, 0
	}
	t.place = f.queueOf(t).PushBack(t)
	f.waiting += t.req.Weight
	f.patience = t.patience
	l.waiting += t.req.Weight
	l.reposition(f)
}

func (l *lane) dequeue(t *Ticket) {
	f := t.flow
	f.queueOf(t).Remove(t.place)
	f.waiting -= t.req.Weight
	l.waiting -= t.req.Weight
	l.reposition(f)
}

// reposition updates the heaps after the tag, the queue or the shedding state of f has changed.
func (l *lane) reposition(f *flow) {
	if f.heap != nil {
		heap.Remove(f.heap, f.index)
	}
	switch {
	case f.waiting == 0:
		f.heap = nil
		return
	case f.isShed():
		f.heap = &l.excess
	default:
		f.heap = &l.regular
	}
	heap.Push(f.heap, f)
}

// dispatch admits waiting calls while there is room, except those that must wait for a pulse.
func (l *lane) dispatch() {
	for l.admitNext(!l.paced) {
	}
}

// admitNext admits the waiting call whose turn it is, and reports whether there was one and it had
// room. It passes over shed callers unless withExcess is true.
func (l *lane) admitNext(withExcess bool) bool {
	var f *flow
	if len(l.regular) > 0 {
		f = l.regular[0]
	}
	if withExcess && len(l.excess) > 0 {
		if first := l.excess[0]; f == nil || first.tag < f.tag {
			f = first
		}
	}
	if f == nil || l.inProgress >= l.limit {
		return false
	}
	t := f.next()
	l.tag = max(l.tag, f.tag)
	f.drained += t.req.Weight
	l.admit(t)
	l.dequeue(t)
	close(t.decided)
	return true
}

// shedOverdue sheds the calls of f that have waited too long, unless f is a bystander. now is the queue clock.
func (l *lane) shedOverdue(f *flow, now, maxDelay time.Duration) {
	defer l.reposition(f)
	if l.isBystander(f) {
		return
	}
	if f.isSwamped(now, maxDelay) {
		f.shedFor = shedMemory
	}
	for t := f.overdue(now, maxDelay); t != nil; t = f.overdue(now, maxDelay) {
		// A caller with less than half the average backlog suffers from the overload, and does not cause it.
		if f.waiting*(len(l.regular)+len(l.excess)) >= l.waiting/2 {
			f.shedFor = shedMemory
		}
		l.countShed(f)
		l.dequeue(t)
		t.state = shed
		close(t.decided)
	}
}

// abandon removes a waiting call whose caller has left. now is the queue clock. The calls of a
// caller with short timeouts leave the queue before they are overdue, so a call that is abandoned
// in a long queue also starts shedding.
func (l *lane) abandon(t *Ticket, now time.Duration) {
	if f := t.flow; now-t.since >= max(t.patience/2, tickInterval) && f.waiting > minLimit {
		f.shedFor = shedMemory
	}
	l.dequeue(t)
}

// refuse counts a call of f that is shed on arrival.
func (l *lane) refuse(f *flow) {
	f.shedFor = shedMemory
	l.countShed(f)
}

func (l *lane) countShed(f *flow) {
	l.shed++
	f.unreported = true
}

// forgetIfIdle deletes a flow if a new flow would be treated the same.
func (l *lane) forgetIfIdle(f *flow) {
	hasCalls := f.inProgress != 0 || f.waiting != 0
	// While others wait, a caller that has had more than its turn must not lose its tag by pausing.
	isAhead := f.tag > l.tag && l.waiting != 0
	hasHistory := f.isShed() || isAhead
	if !hasCalls && !hasHistory {
		delete(l.flows, f.caller)
	}
}

// A flowHeap implements heap.Interface, with the lowest tag first.
type flowHeap []*flow

func (h *flowHeap) Len() int           { return len(*h) }
func (h *flowHeap) Less(i, j int) bool { return (*h)[i].tag < (*h)[j].tag }

func (h *flowHeap) Swap(i, j int) {
	all := *h
	all[i], all[j] = all[j], all[i]
	all[i].index, all[j].index = i, j
}

func (h *flowHeap) Push(x any) {
	f := x.(*flow)
	f.index = len(*h)
	*h = append(*h, f)
}

func (h *flowHeap) Pop() any {
	all, last := *h, len(*h)-1
	f := all[last]
	all[last], *h = nil, all[:last]
	return f
}
