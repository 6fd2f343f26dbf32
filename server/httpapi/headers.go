package httpapi

import (
	"context"
	"time"

	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/edge/headers"
	"github.com/tkcoord/tkcoord/policy/strategy"
	"github.com/tkcoord/tkcoord/server/httpapi/jsonv1"
)

// setLimitHeaders adds the headers RateLimit* and Retry-After for a decision to the response of the operation that ctx
// belongs to. Proxies and the client packages pass them on to the end user, and need no rules of their own for them.
func (s *Server) setLimitHeaders(ctx context.Context, policy string, decision strategy.Decision) {
	fields, header := s.limitHeaders(policy, decision), responseHeaderIn(ctx)
	values := make([]string, len(fields)) // One allocation serves all headers.
	for i, f := range fields {
		values[i] = f.Value
		header[f.Name] = values[i : i+1 : i+1] // Set would change the customary capitalization.
	}
}

// limitHeaders returns the headers of setLimitHeaders.
func (s *Server) limitHeaders(policy string, decision strategy.Decision) []headers.Field {
	if decision.Reason.Undecided() {
		return nil
	}
	d := jsonv1.DecisionOf(decision, int64(s.cfg.Clock()))
	var resetAt time.Time
	if d.ResetAtMs != 0 {
		resetAt = time.UnixMilli(d.ResetAtMs)
	}
	isOverLimit := !d.Allowed && strategy.PropertiesOf(decision.Reason).LimitReached
	window := s.cfg.Backend.Catalog().TraitsOf(policy).DescribedWindowMs(isOverLimit, d.Fallback, d.Window)
	return headers.Draft.Of(edge.Decision{
		Allowed: d.Allowed, Unenforced: d.Unenforced, Limit: d.Limit, Remaining: d.Remaining, RemainingIsEstimate: d.RemainingIsEstimate,
		Window: duration(window), WindowName: d.Window, Fallback: d.Fallback,
		ResetAt: resetAt, ResetAfter: duration(d.ResetAfterMs), RetryAfter: duration(d.RetryAfterMs),
	}, policy)
}

// duration converts ms. It saturates at a hundred years, because a block may have no end.
func duration(ms int64) time.Duration {
	const longest = 100 * 365 * 24 * time.Hour
	return time.Duration(min(ms, longest.Milliseconds())) * time.Millisecond
}
