package cli

import (
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/internal/testing/fields"
)

func TestEdgeDecisionDropsNoField(t *testing.T) {
	const onlyInSDK = "the HTTP API has no such field"
	// A duration must change by a whole millisecond to show, so each starts where one more nanosecond changes its rounding.
	newDecision := func() *edge.Decision {
		return &edge.Decision{ResetAfter: time.Millisecond - 1, RetryAfter: time.Millisecond}
	}
	fields.CheckConversion(t, newDecision, func(d *edge.Decision) any { return edgeDecision(*d) }, map[string]string{
		"Held": onlyInSDK, "Window": onlyInSDK, "Source": onlyInSDK,
	})
}
