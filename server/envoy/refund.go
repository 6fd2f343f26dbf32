package envoy

import (
	"context"
	"sync"
	"time"

	"github.com/tkcoord/tkcoord/strategy"
)

// A descriptor with is_negative_hits gives units back to its key, if its rule has Refunds. As in
// envoyproxy/ratelimit, such a descriptor is never over its limit, and is refunded whatever the other
// descriptors of its request get.

// applyRefunds refunds the items with negative hits, and sets their decisions. It moves the rule of
// each such item to item.refunded, so that the item takes no part in the decision on the request.
// It leaves at least half of the time until the deadline of ctx for that decision.
func (s *Server) applyRefunds(ctx context.Context, items []item) {
	var refunds []*item
	for i := range items {
		if it := &items[i]; it.isRefund && it.rule != nil {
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
			if s.refund(ctx, it) {
				s.preview(ctx, it)
				it.Allowed, it.Reason, it.RetryAfter = true, strategy.ReasonNone, 0
			}
			it.refunded, it.rule = it.rule, nil
		})
	}
	all.Wait()
}

// refund gives the item's units back, and reports whether that has succeeded before ctx ended. Like
// a reported cost, a refund is retried in the background after that, because Envoy never repeats
// it.
func (s *Server) refund(ctx context.Context, it *item) bool {
	if it.refund == 0 {
		return true
	}
	part := it.part(it.refund)
	refunded, err := outlastCall(ctx, s, func(ctx context.Context) bool {
		err := s.cfg.Refund(ctx, part)
		if err != nil {
			s.counts.lostReports.Add(1)
		}
		return err == nil
	})
	return refunded && err == nil
}
