package edge

import (
	"testing"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/internal/testing/fields"
)

func TestKeyStatusDropsNoField(t *testing.T) {
	fields.CheckConversion(t, func() *tkcoordv1.KeyStatus { return new(tkcoordv1.KeyStatus) }, keyStatusFromProto, map[string]string{
		"Window": "the names of windows are the keys of Windows",
		"NowMs":  "the caller has a clock of its own",
	})
}

func TestDecisionDropsNoField(t *testing.T) {
	decode := func(d *throttlekitv1.Decision) Decision {
		return new(Limiter).decodeDecision(&tkcoordv1.ChargeResponse{ClockMs: 1}, 0, d)
	}
	fields.CheckConversion(t, func() *throttlekitv1.Decision { return new(throttlekitv1.Decision) }, decode, map[string]string{
		"DelayMs": "the SDK waits for the delay before it returns the decision",
	})
}
