package rpc

import (
	"context"
	"slices"
	"time"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/escrow/region"
	"github.com/tkcoord/tkcoord/fsm"
)

// transitTime returns a low estimate of the time that a call and its reply spend between this node and
// the parent. It takes the shorter of two measurements, so that one slow measurement has no effect.
func (d *dispatcher) transitTime(parent *region.ParentState) time.Duration {
	return max(0, min(d.parent.PingTime(), time.Duration(parent.RoundTrip())*time.Millisecond))
}

// shortenRetryTimes makes the retry times in the parent's reply to c true at this node. They count from
// the decision, but the reply and the retry together spend the time transit on the link. A retry time
// stays positive, because 0 means that waiting does not help.
func (c *call) shortenRetryTimes(transit time.Duration) {
	shorten := func(ms int64) int64 { return max(ms-transit.Milliseconds(), min(ms, 1)) }
	for i := range c.charged.Decisions {
		d := &c.charged.Decisions[i]
		exact, contract := shorten(d.RetryAfter), shorten(d.ContractRetryAfter())
		d.RetryAfter, d.Contract.RetryAfter = exact, contract-exact
	}
	c.charged.Transit = transit
	if res, ok := c.res.(*throttlekitv1.ReserveResponse); ok && res.Lease != nil {
		res.Lease.RetryAfterMs = shorten(res.Lease.RetryAfterMs)
	}
}

// isUselessAfterDeadline reports whether c is useless unless its caller gets the response. A call that reports
// a cost, or that gives something back, is not.
func (c *call) isUselessAfterDeadline() bool {
	switch c.req.(type) {
	case *throttlekitv1.AdmitRequest, *throttlekitv1.ReserveRequest:
		return true
	}
	return c.charge != nil && !slices.ContainsFunc(c.charge.Parts, func(p fsm.Part) bool { return p.Incurred && p.Cost > 0 })
}

// cannotWait reports whether c is useless if it takes the given time, because its caller will have left.
func (c *call) cannotWait(ctx context.Context, duration time.Duration) bool {
	isTooSoon := func(deadline time.Time) bool { return !deadline.IsZero() && time.Until(deadline) < duration }
	end, _ := ctx.Deadline()
	return (isTooSoon(end) || isTooSoon(c.deadline)) && c.isUselessAfterDeadline()
}

// deadlineAfter converts a field time_left_ms that has arrived at begin. It returns the zero time for 0.
func deadlineAfter(begin time.Time, ms uint32) time.Time {
	if ms == 0 {
		return time.Time{}
	}
	return begin.Add(time.Duration(ms) * time.Millisecond)
}
