package envoy

import (
	"cmp"
	"context"
	"slices"
	"time"

	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/strategy"
)

// With apply_on_stream_done, Envoy reports the cost of a request after the response, in a second
// call whose result it ignores. Nothing distinguishes that call from one that requests a cost in
// advance. This file handles the calls that may be of either kind: it always charges their costs,
// and responds with whether the costs were within the limits. docs/decisions/envoy.md gives the
// reasons.

const (
	// reportTimeout is how long a node tries to commit a reported cost to the Raft log. It is
	// longer than an election, and far shorter than the lifetime of an idempotency key, so that
	// retries are charged only once.
	reportTimeout = 10 * time.Second
	// maxPendingReports bounds how many reported costs may still be pending after their calls have
	// ended. At the bound, a new reported cost is abandoned when its call ends.
	maxPendingReports = 1 << 14
)

// markReported computes the final value of item.reported, which match has set for each item whose
// descriptor has a positive hits_addend, or that takes a hits_addend above 1 from the request. One
// such item means that the whole call may be reporting costs, so the call's other costs may also
// have been spent already. A shadow item does not affect how other items are charged, and the cost
// of a prepaid rule never counts as reported.
func markReported(items []item) {
	isReport := false
	for i := range items {
		it := &items[i]
		isReport = isReport || it.reported && it.isEnforced() && !it.rule.Prepaid
	}
	for i := range items {
		it := &items[i]
		it.reported = it.rule != nil && !it.rule.Prepaid && it.hits > 0 && (it.reported || isReport)
	}
}

// fullCost returns the cost of the item.
func (it *item) fullCost() int64 { return it.hits }

// reportedCost returns the cost of the item if it is reported, and otherwise 0.
func (it *item) reportedCost() int64 {
	if it.reported {
		return it.hits
	}
	return 0
}

// chargeReported charges the reported costs of a call that cannot be decided, so that a descriptor
// whose policy is missing does not keep the others from being charged. It charges nothing if there
// are more than edge.MaxParts such costs.
func (s *Server) chargeReported(ctx context.Context, items []item) {
	var reported []*item
	for i := range items {
		if it := &items[i]; it.reported && it.rule != nil && it.rule.policy != nil {
			reported = append(reported, it)
		}
	}
	if len(reported) <= edge.MaxParts {
		// The error is ignored, because the call fails anyway and Server.report counts lost costs.
		_ = s.consume(ctx, reported, (*item).fullCost)
	}
}

// consume charges each item's cost through the Raft log, even beyond the item's limit, and stores
// the decisions in the items. A cost of 0 only checks that the budget is not exhausted. consume
// returns an error if any item has no decision; the other items are still charged and decided.
func (s *Server) consume(ctx context.Context, items []*item, cost func(*item) int64) error {
	if len(items) == 0 {
		return nil
	}
	parts := make([]policy.Part, len(items))
	for i, it := range items {
		parts[i] = it.part(cost(it))
	}
	begin := time.Now()
	results, err := s.submit(ctx, parts)
	if err != nil {
		return err
	}
	s.awaitRecall(ctx, parts, results)
	for i, r := range results {
		it := items[i]
		it.Decision, it.decided = it.applyShadow(r.Decision), r.Err == nil
		err = cmp.Or(err, r.Err)
		if r.Err == nil && (parts[i].Cost > 0 || r.WouldDeny()) {
			s.cfg.Record(ctx, parts[i:i+1], strategy.StackDecision{Parts: []strategy.Decision{it.Decision}}, time.Since(begin))
		}
	}
	return err
}

// submit sends parts to the Raft log and waits for their results until ctx ends. If any part has a
// cost, the node keeps trying in the background after that, because Envoy's timeout (20 ms by
// default) is shorter than an election, and Envoy never repeats a reported cost.
func (s *Server) submit(ctx context.Context, parts []policy.Part) ([]strategy.Consumption, error) {
	if !slices.ContainsFunc(parts, hasCost) {
		return s.cfg.Consume(ctx, parts), nil
	}
	return outlastCall(ctx, s, func(ctx context.Context) []strategy.Consumption { return s.report(ctx, parts) })
}

// outlastCall runs send for up to reportTimeout, but waits for its result only until ctx ends. If
// maxPendingReports functions are running, send ends with ctx.
func outlastCall[R any](ctx context.Context, s *Server, send func(context.Context) R) (none R, _ error) {
	done := make(chan R, 1)
	started := s.reports.TryGo(func() error {
		detached, cancel := context.WithTimeout(s.reporting, reportTimeout)
		defer cancel()
		done <- send(detached)
		return nil
	})
	if !started {
		return send(ctx), nil
	}
	select {
	case results := <-done:
		return results, nil
	case <-ctx.Done():
		return none, ctx.Err()
	}
}

// report charges parts, and adds the number of costs that failed to counts.lostReports.
func (s *Server) report(ctx context.Context, parts []policy.Part) []strategy.Consumption {
	results := s.cfg.Consume(ctx, parts)
	for i, r := range results {
		if r.Err != nil && parts[i].Cost > 0 {
			s.counts.lostReports.Add(1)
		}
	}
	return results
}

// finishReports waits for at most drainTime for the reported costs that are still pending after
// their calls. It must be called after the last call has ended.
func (s *Server) finishReports() {
	defer s.stopReporting()
	defer time.AfterFunc(drainTime, s.stopReporting).Stop()
	_ = s.reports.Wait() // The goroutines return no errors.
}

// awaitRecall updates the results of the parts that were denied while credits of their keys were leased.
// Such a denial recalls the credits, and the part is allowed if the returned credits cover its cost. A
// Consume that has charged a cost cannot wait for the recall, so awaitRecall sends one without costs. The
// part stays denied if a holder does not respond in time, because that holder may have spent the credits.
func (s *Server) awaitRecall(ctx context.Context, parts []policy.Part, results []strategy.Consumption) {
	if !slices.ContainsFunc(parts, hasCost) {
		return // The first Consume has already waited.
	}
	var waiting []int
	var checks []policy.Part
	for i, p := range parts {
		// A key that was exhausted before this cost stays denied, whatever the holders return.
		if r := &results[i]; r.WouldDeny() && r.Leased > 0 && r.Balance+r.Leased+p.Cost > 0 {
			p.Cost = 0
			waiting, checks = append(waiting, i), append(checks, p)
		}
	}
	if len(waiting) == 0 {
		return
	}
	for n, r := range s.cfg.Consume(ctx, checks) {
		i := waiting[n]
		if r.Err != nil || parts[i].Cost > 0 && r.ResetAt != results[i].ResetAt {
			continue // There is no new result for the window that was charged.
		}
		// The cost may have taken exactly the last credit. A token budget allows the cost that crosses it.
		if cost := parts[i].Cost; cost > 0 && (r.Balance == 0 || parts[i].Policy.Kind == policy.Meter && r.Balance+cost > 0) {
			r.Allowed, r.Reason, r.RetryAfter = true, strategy.ReasonNone, 0
		}
		results[i] = r
	}
}

func hasCost(p policy.Part) bool { return p.Cost > 0 }
