package envoy

import (
	"context"
	"sync"
	"time"

	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/security/access"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// A descriptor with is_negative_hits gives units back to its key, if its rule has Refunds. As in
// envoyproxy/ratelimit, such a descriptor is never over its limit, and is refunded whatever the other
// descriptors of its request get.

// applyRefunds refunds the items with negative hits, and sets their decisions. It removes the rule
// from the Match of each such item, so that the item takes no part in the decision on the request.
// It leaves at least half of the time until the deadline of ctx for that decision.
func (s *Server) applyRefunds(ctx context.Context, items []item, caller *access.Identity) {
	var refunds []*item
	for i := range items {
		if it := &items[i]; it.IsRefund && it.rule != nil {
			refunds = append(refunds, it)
		}
	}
	if len(refunds) == 0 {
		return
	}
	end, _ := ctx.Deadline()
	ctx, cancel := context.WithTimeout(ctx, time.Until(end)/2)
	defer cancel()
	var all sync.WaitGroup
	for _, it := range refunds {
		all.Go(func() {
			if s.refund(ctx, it, caller) {
				s.preview(ctx, it)
			}
			it.Rule = nil
		})
	}
	all.Wait()
}

// refund gives the item's units back, and reports whether that has succeeded before ctx ended. Like
// a reported cost, a refund is retried in the background after that, because Envoy never repeats
// it.
func (s *Server) refund(ctx context.Context, it *item, caller *access.Identity) bool {
	if it.refund == 0 {
		return true
	}
	part := it.ToPart(it.refund)
	_, err := outlastCall(ctx, s, reportTimeout, func(ctx context.Context) (struct{}, error) {
		err := s.cfg.Refund(ctx, part, caller.Policies)
		if err != nil {
			s.counts.lostReports.Add(1)
		}
		return struct{}{}, err
	})
	return err == nil
}

// preview gives a refunded item the numbers of its key, as an admission.
func (s *Server) preview(ctx context.Context, it *item) {
	res, err := s.cfg.Decide(ctx, newRequest(fsm.Charge{Parts: []fsm.Part{it.ToPart(1)}, Mode: fsm.ModeTest}))
	if err == nil {
		it.Decision, it.decided = res.Decisions[0], true
		it.Allowed, it.Reason, it.RetryAfter, it.Delay = true, strategy.ReasonNone, 0, 0
	}
}
