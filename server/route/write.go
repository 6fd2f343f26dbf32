package route

import (
	"context"
	"slices"
	"time"

	"github.com/tkcoord/tkcoord/server/admission"
	"github.com/tkcoord/tkcoord/server/catalog"
	"github.com/tkcoord/tkcoord/transport"
)

// This file has the leader's path from every write to the log. On the way, wait.go diverts the charges that must wait for their
// turns, and flood.go holds those that are likely to be denied.

// executeWrites executes calls that need a log entry, unless they belong to a flood and can be denied without one. It stores the
// result in each call, and reuses the slice.
func (r *Router) executeWrites(ctx context.Context, linger time.Duration, policies *catalog.Snapshot, writes []*Call) {
	arrivedAt := r.node.ClusterTime()
	writes, waiting := r.divertWaiting(writes)
	defer r.recordOutcomes(waiting)
	for delays, now := 0, arrivedAt; ; delays, now = delays+1, r.node.ClusterTime() {
		s := r.screen(writes, policies, now, delays)
		var barrier chan error
		if len(s.held) > 0 && delays == 0 {
			barrier = make(chan error, 1)
			go func() { barrier <- r.awaitReadBarrier(ctx) }() // The goroutine ends with ctx, and its result is awaited below.
		}
		r.propose(ctx, linger, s.proposed)
		s.finish()
		for _, c := range s.proposed {
			if c.err == nil {
				r.floods.noteDenials(c, policies)
			}
		}
		if barrier != nil {
			if err := <-barrier; err != nil {
				for _, c := range s.held {
					c.err = err
				}
				return
			}
		}
		for _, applied := range s.awaited {
			select {
			case <-applied:
			case <-ctx.Done():
			}
		}
		// NB: The test is for the time of the arrival. By the present time, a fast limit has always refilled some more.
		writes = slices.DeleteFunc(s.held, func(call *Call) bool {
			c := call.Request.(*ChargeCall) // Only charges are held.
			res, isDenied := r.testForDenial(c.charge, arrivedAt)
			if isDenied {
				c.err = nil
				c.SetResult(res)
				r.floods.noteDenials(call, policies)
			}
			return isDenied
		})
		if len(writes) == 0 {
			return
		}
	}
}

// propose proposes the commands of the calls together, and stores the result in each call.
func (r *Router) propose(ctx context.Context, linger time.Duration, calls []*Call) {
	// callOf[i] is the call of requests[i].
	requests, callOf := make([]transport.Request, 0, len(calls)), make([]*Call, 0, len(calls))
	for _, c := range calls {
		cmd, err := c.Request.buildCommand(r)
		c.err = err
		if cmd != nil {
			requests = append(requests, transport.Request{
				Command: cmd, Keys: c.Request.countKeys(), HighPriority: c.priority == admission.High, Single: c.Request.isSingle(),
			})
			callOf = append(callOf, c)
		}
	}
	if !slices.ContainsFunc(requests, func(q transport.Request) bool { return q.HighPriority }) {
		linger = max(linger, r.gate.Linger())
	}
	begun := time.Now()
	for i, reply := range r.node.ProposeAll(ctx, requests, linger) {
		c, a := callOf[i], &reply.Applied
		r.traces.RecordProposal(r.TraceContext(ctx, c), begun, a, reply.Err)
		if a.Reached != nil {
			r.node.Bounds().ReportFor(c.owner, a.Reached)
		}
		c.err = reply.Err
		if c.err == nil {
			c.err = r.toContractError(c, r.errorOf(a))
		}
		if c.err != nil {
			continue
		}
		c.index, c.clock, c.wait = a.Index, a.Now, a.Wait
		// A repeated call with an idempotency key reports the entry that first decided it.
		if a.First != nil {
			c.index, c.clock = a.First.Index, a.First.Now
		}
		c.err = c.Request.storeApplied(r, a)
		if len(c.freedKeys) > 0 {
			r.queues.WakeKeys(c.freedKeys)
		}
	}
}
