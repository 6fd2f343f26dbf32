package headers

import (
	"slices"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/edge"
)

func TestEstimateIsMarked(t *testing.T) {
	for _, style := range []Style{Draft, Structured, Legacy} {
		for _, isEstimate := range []bool{false, true} {
			fields := style.Of(edge.Decision{Allowed: true, Limit: 100, Remaining: 42, RemainingIsEstimate: isEstimate}, "p")
			if got := slices.Contains(fields, Field{"RateLimit-Remaining-Is-Estimate", "true"}); got != (isEstimate && style == Draft) {
				t.Errorf("style %d, estimate %v: got %v", style, isEstimate, fields)
			}
		}
	}
}

func TestFields(t *testing.T) {
	reset := time.UnixMilli(1_700_000_040_001)
	allowed := edge.Decision{
		Allowed: true, Limit: 100, Remaining: 42, ResetAt: reset, ResetAfter: 12_345 * time.Millisecond, Window: time.Minute,
	}
	denied := allowed
	denied.Allowed, denied.Remaining, denied.RetryAfter = false, 0, 1500*time.Millisecond
	soon := denied
	soon.RetryAfter = time.Millisecond
	calendar := allowed
	calendar.Window = 0
	half := allowed
	half.Window = 1500 * time.Millisecond
	over := allowed
	over.ResetAfter = 0
	tooLarge := allowed
	tooLarge.Allowed, tooLarge.Reason = false, edge.ReasonTooLarge
	balance := edge.Decision{Allowed: true, Limit: 100, Remaining: 42}
	extreme := allowed
	extreme.Limit, extreme.Window = edge.Unlimited-1, 100*time.Millisecond
	for _, tt := range []struct {
		name   string
		style  Style
		d      edge.Decision
		policy string
		want   []Field
	}{
		{"draft", Draft, allowed, "api", []Field{
			{"RateLimit", `"api";a=42;w=13;r=42;t=13`}, {"RateLimit-Policy", `"api";q=100;w=60`},
			{"RateLimit-Limit", "100"}, {"RateLimit-Remaining", "42"}, {"RateLimit-Reset", "13"},
		}},
		{"draft, denied", Draft, denied, "api", []Field{
			{"RateLimit", `"api";a=0;w=2;r=0;t=2`}, {"RateLimit-Policy", `"api";q=100;w=60`},
			{"RateLimit-Limit", "100"}, {"RateLimit-Remaining", "0"}, {"RateLimit-Reset", "2"}, {"Retry-After", "2"},
		}},
		{"a retry is at least a second away", Structured, soon, "api", []Field{
			{"RateLimit", `"api";a=0;w=1;r=0;t=1`}, {"RateLimit-Policy", `"api";q=100;w=60`}, {"Retry-After", "1"},
		}},
		{"waiting does not help", Structured, tooLarge, "api", []Field{
			{"RateLimit", `"api";a=42;w=13;r=42;t=13`}, {"RateLimit-Policy", `"api";q=100;w=60`},
		}},
		{"a prepaid balance", Draft, balance, "api", []Field{
			{"RateLimit", `"api";a=42;r=42`}, {"RateLimit-Policy", `"api";q=100`},
			{"RateLimit-Limit", "100"}, {"RateLimit-Remaining", "42"},
		}},
		{"a prepaid balance, legacy", Legacy, balance, "api", []Field{{"X-RateLimit-Limit", "100"}, {"X-RateLimit-Remaining", "42"}}},
		{"the window is over", Structured, over, "api", []Field{
			{"RateLimit", `"api";a=42;w=0;r=42;t=0`}, {"RateLimit-Policy", `"api";q=100;w=60`},
		}},
		{"no window of one length", Structured, calendar, "api", []Field{
			{"RateLimit", `"api";a=42;w=13;r=42;t=13`}, {"RateLimit-Policy", `"api";q=100`},
		}},
		{"half seconds round up", Structured, half, "api", []Field{
			{"RateLimit", `"api";a=42;w=13;r=42;t=13`}, {"RateLimit-Policy", `"api";q=100;w=2`},
		}},
		{"a window of 0 s and 16 digits are malformed", Structured, extreme, "api", []Field{
			{"RateLimit", `"api";a=42;w=13;r=42;t=13`}, {"RateLimit-Policy", `"api";q=999999999999999`},
		}},
		{"a hostile name", Structured, allowed, "a\"b\\c\r\nX: y\x7fé", []Field{
			{"RateLimit", `"a\"b\\cX: y";a=42;w=13;r=42;t=13`}, {"RateLimit-Policy", `"a\"b\\cX: y";q=100;w=60`},
		}},
		{"legacy", Legacy, allowed, "api", []Field{
			{"X-RateLimit-Limit", "100"}, {"X-RateLimit-Remaining", "42"}, {"X-RateLimit-Reset", "1700000041"},
		}},
		{"legacy, denied", Legacy, denied, "api", []Field{
			{"X-RateLimit-Limit", "100"}, {"X-RateLimit-Remaining", "0"}, {"X-RateLimit-Reset", "1700000041"}, {"Retry-After", "2"},
		}},
		{"nobody was asked", Draft, edge.Decision{Allowed: true, Source: edge.FromFail}, "api", nil},
	} {
		t.Run(tt.name, func(t *testing.T) {
			if got := tt.style.Of(tt.d, tt.policy); !slices.Equal(got, tt.want) {
				t.Errorf("got  %q\nwant %q", got, tt.want)
			}
		})
	}
	if Draft.Validate() != nil || Legacy.Validate() != nil || Style(3).Validate() == nil {
		t.Error("Validate accepts the wrong styles")
	}
}
