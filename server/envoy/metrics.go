package envoy

import (
	"context"
	"errors"
	"sync/atomic"

	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/metric"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/tkcoord/tkcoord/api/envoyv1"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// These are the reasons why a descriptor is allowed without enforcing a limit. They index
// counts.passed. inShadow means that the descriptor exceeded a limit that is in shadow mode.
const (
	unknownDomain = iota
	noRule
	negativeHits
	inShadow
	numPassReasons
)

// counts holds the RLS counters since the server started.
type counts struct {
	// ok, over, unavailable and invalid count calls by their result.
	ok, over, unavailable, invalid atomic.Int64
	// passed counts the descriptors that were allowed without enforcing a limit, by reason.
	passed [numPassReasons]atomic.Int64
	// lostReports counts the reported costs, refunds and settlements that could not be confirmed.
	lostReports atomic.Int64
	// refused counts the RLS calls whose caller lacks a role or a permission.
	refused atomic.Int64
}

// recordRefusal counts err if it refuses the caller, and returns err.
func (c *counts) recordRefusal(err error) error {
	if code := status.Code(err); code == codes.PermissionDenied || code == codes.Unauthenticated {
		c.refused.Add(1)
	}
	return err
}

func (c *counts) recordCall(res *envoyv1.RateLimitResponse, err error) {
	switch {
	case res.GetOverallCode() == envoyv1.Code_CODE_OK:
		c.ok.Add(1)
	case res.GetDynamicMetadata().GetFields()[reasonKey].GetStringValue() == strategy.ReasonUnavailable.String():
		c.unavailable.Add(1) // The policy has failOpen: false, so the response has the code OVER_LIMIT.
	case err == nil:
		c.over.Add(1)
	case status.Code(err) == codes.Unavailable:
		c.unavailable.Add(1)
	default:
		c.invalid.Add(1)
	}
}

// instrument registers the server's metrics, which docs/reference/metrics.md lists.
func (s *Server) instrument(m metric.Meter) (err error) {
	type series map[string]*atomic.Int64 // series maps label values to counters.
	observe := func(label string, all series) metric.Int64ObservableOption {
		return metric.WithInt64Callback(func(_ context.Context, o metric.Int64Observer) error {
			for value, n := range all {
				if label == "" {
					o.Observe(n.Load())
				} else {
					o.Observe(n.Load(), metric.WithAttributes(attribute.String(label, value)))
				}
			}
			return nil
		})
	}
	counter := func(name, about, label string, all series) {
		_, failed := m.Int64ObservableCounter("tkcoord.envoy."+name, metric.WithDescription(about), observe(label, all))
		err = errors.Join(err, failed)
	}
	c := &s.counts
	counter("rls", "RLS calls, by response code.", "code", series{
		"ok":          &c.ok,
		"over_limit":  &c.over,
		"unavailable": &c.unavailable,
		"invalid":     &c.invalid,
	})
	counter("rls_passed", "Descriptors that were allowed because no limit applied, or despite exceeding a limit in shadow mode.",
		"reason", series{
			"unknown_domain": &c.passed[unknownDomain], "no_rule": &c.passed[noRule], "negative_hits": &c.passed[negativeHits],
			"shadow": &c.passed[inShadow],
		})
	counter("rls_lost_reports", "Reported costs, refunds and settlements of reservations that may not have been counted.",
		"", series{"": &c.lostReports})
	counter("refused", "RLS calls that were refused because the Envoy lacks a role or a permission.",
		"", series{"": &c.refused})
	return err
}
