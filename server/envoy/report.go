package envoy

import (
	"context"
	"crypto/rand"
	"slices"
	"time"

	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/policy/strategy"
	"github.com/tkcoord/tkcoord/server/decide"
	"github.com/tkcoord/tkcoord/server/envoy/descriptor"
)

// With apply_on_stream_done, Envoy reports the cost of a request after the response, in a second
// call whose result it ignores. Unless that call returns a reservation, nothing distinguishes it from
// one that requests a cost in advance. This file handles the calls that may be of either kind: it
// always charges their costs, and responds with whether the costs were within the limits.
// docs/decisions/interfaces.md gives the reasons.

const (
	// reportTimeout is how long a node tries to commit a reported cost to the Raft log. It is
	// longer than an election, and far shorter than the lifetime of an idempotency key, so that
	// retries are charged only once.
	reportTimeout = 10 * time.Second
	// maxPendingReports bounds how many reported costs may still be pending after their calls have
	// ended. At the bound, a new reported cost is abandoned when its call ends.
	maxPendingReports = 1 << 14
)

// chargeReported charges the reported costs of a call that cannot be decided, so that a descriptor
// whose policy is missing does not keep the others from being charged. It charges nothing if there
// are more than fsm.MaxParts such costs.
func (s *Server) chargeReported(ctx context.Context, matches []*descriptor.Match) {
	reported := slices.DeleteFunc(matches, func(m *descriptor.Match) bool { return !m.IsReported || m.Rule.Counter == nil })
	if len(reported) <= fsm.MaxParts {
		charge, _ := descriptor.ChargeOf(reported)
		_, _ = s.submit(ctx, charge) // The call fails anyway, and submit counts lost costs.
	}
}

// submit has the node decide a charge, which may have no parts, and waits for the decisions until
// ctx ends. If the charge has a reported cost, the node keeps trying in the background after that,
// because Envoy's timeout (20 ms by default) is shorter than an election, and Envoy never repeats a
// reported cost.
func (s *Server) submit(ctx context.Context, charge fsm.Charge) ([]strategy.Decision, error) {
	if len(charge.Parts) == 0 {
		return nil, nil
	}
	r := newRequest(charge)
	if slices.ContainsFunc(charge.Parts, isReportedCost) {
		r.Once, r.Outlast = decide.Once{Key: rand.Text(), IsOptional: true}, s.sendReport
	}
	res, err := s.cfg.Decide(ctx, r)
	return res.Decisions, err
}

// sendReport implements decide.Request.Outlast, and counts the reported costs that are lost.
func (s *Server) sendReport(ctx context.Context, c *fsm.Charge, send func(context.Context) (decide.Result, error)) (decide.Result, error) {
	return outlastCall(ctx, s, reportTimeout, func(ctx context.Context) (decide.Result, error) {
		res, err := send(ctx)
		for i, p := range c.Parts {
			isUndecided := len(res.Decisions) == 0 || res.Decisions[i].Reason.Undecided()
			isDropped := len(res.Balances) > 0 && res.Balances[i].IsDropped
			if (isUndecided || isDropped) && isReportedCost(p) {
				s.counts.lostReports.Add(1)
				s.lostReportLog.Do(func() {
					s.cfg.Log.Warn("a cost that Envoy has reported may not be counted",
						"policy", p.Policy, "cost", p.Cost, "beyond_max_keys", isDropped, "err", err)
				})
			}
		}
		return res, err
	})
}

func isReportedCost(p fsm.Part) bool { return p.Incurred && p.Cost > 0 }

// outlastCall runs send for up to timeout, but waits for its result only until ctx ends. If
// maxPendingReports functions are running, send ends with ctx.
func outlastCall[R any](ctx context.Context, s *Server, timeout time.Duration, send func(context.Context) (R, error)) (none R, _ error) {
	var result R
	done := make(chan error, 1)
	started := s.goInBackground(timeout, func(detached context.Context) {
		var err error
		result, err = send(detached)
		done <- err
	})
	if !started {
		return send(ctx)
	}
	select {
	case err := <-done:
		return result, err
	case <-ctx.Done():
		return none, ctx.Err()
	}
}

// goInBackground starts run with a context that lasts for timeout. It reports false, and does nothing, if maxPendingReports
// functions are running, or after finishReports.
func (s *Server) goInBackground(timeout time.Duration, run func(context.Context)) bool {
	s.reportsMu.RLock()
	defer s.reportsMu.RUnlock()
	return !s.reportsClosed && s.reports.TryGo(func() error {
		ctx, cancel := context.WithTimeout(s.reporting, timeout)
		defer cancel()
		run(ctx)
		return nil
	})
}

// finishReports waits for at most drainTime for the reported costs that are still pending after
// their calls.
func (s *Server) finishReports() {
	s.reportsMu.Lock()
	s.reportsClosed = true
	s.reportsMu.Unlock()
	defer s.stopReporting()
	defer time.AfterFunc(drainTime, s.stopReporting).Stop()
	_ = s.reports.Wait() // The goroutines return no errors.
}
