// Package headers builds rate limit response headers from an edge.Decision.
package headers

import (
	"fmt"
	"strconv"
	"strings"
	"time"

	"github.com/tkcoord/tkcoord/edge"
)

// A Style selects one of the common sets of rate limit headers.
type Style uint8

const (
	// Draft sends the headers of Structured, and those of the early drafts, which many clients still
	// read: RateLimit-Limit, RateLimit-Remaining and RateLimit-Reset, which is a number of seconds.
	// It adds "RateLimit-Remaining-Is-Estimate: true" if edge.Decision.RemainingIsEstimate is true.
	Draft Style = iota
	// Structured sends only RateLimit and RateLimit-Policy, as draft-ietf-httpapi-ratelimit-headers-12
	// defines them. RateLimit repeats its parameters a and w under their earlier names, r and t.
	Structured
	// Legacy sends X-RateLimit-Limit, X-RateLimit-Remaining and X-RateLimit-Reset, which is the
	// Unix time in seconds at which the window ends.
	Legacy
)

// Validate returns an error if s is not one of the defined styles.
func (s Style) Validate() error {
	if s > Legacy {
		return fmt.Errorf("header style %d is unknown", s)
	}
	return nil
}

// A Field is one header. Its name has the capitalization that is customary in HTTP/1.1.
type Field struct{ Name, Value string }

// Of returns the headers for a decision under the named policy. A refusal has Retry-After unless
// waiting does not help. The other headers are left out if the decision has no limit, which happens when
// the cluster has not responded, for an unlimited key, and for a policy in shadow mode. A prepaid balance never
// resets, so its headers have no reset time. If a further window has denied the request, the headers have
// the name POLICY@WINDOW, and if the fallback has decided it, POLICY@fallback.
func (s Style) Of(d edge.Decision, policy string) (fields []Field) {
	retry := !d.Allowed && d.RetryAfter > 0
	if d.Limit > 0 && d.Limit != edge.Unlimited && !d.Unenforced {
		reset := ""
		if retry { // The draft requires both headers to name the same time.
			reset = integer(ceil(d.RetryAfter, time.Second))
		} else if d.ResetAfter > 0 || !d.ResetAt.IsZero() {
			reset = integer(ceil(d.ResetAfter, time.Second))
		}
		fields = s.limitFields(d, policy, reset)
	}
	if retry {
		fields = append(fields, Field{"Retry-After", integer(ceil(d.RetryAfter, time.Second))})
	}
	return fields
}

// maxFields is the largest number of headers for one decision.
const maxFields = 7

// limitFields returns the headers that describe the limit. reset is a number of seconds, or "" if there is none.
func (s Style) limitFields(d edge.Decision, policy, reset string) []Field {
	limit, remaining := integer(d.Limit), integer(d.Remaining)
	if s == Legacy {
		fields := []Field{{"X-RateLimit-Limit", limit}, {"X-RateLimit-Remaining", remaining}}
		if d.ResetAt.IsZero() {
			return fields
		}
		return append(fields, Field{"X-RateLimit-Reset", integer(ceil(time.Duration(d.ResetAt.UnixMilli())*time.Millisecond, time.Second))})
	}
	if d.Fallback {
		policy += "@fallback"
	} else if !d.Allowed && d.WindowName != "" {
		policy += "@" + d.WindowName
	}
	name := quoted(policy)
	fields := make([]Field, 2, maxFields)
	fields[0].Name, fields[1].Name = "RateLimit", "RateLimit-Policy"
	if reset == "" {
		fields[0].Value = name + ";a=" + remaining + ";r=" + remaining
	} else {
		fields[0].Value = name + ";a=" + remaining + ";w=" + reset + ";r=" + remaining + ";t=" + reset
	}
	if seconds := int64(d.Window.Round(time.Second) / time.Second); seconds > 0 {
		fields[1].Value = name + ";q=" + limit + ";w=" + integer(seconds)
	} else {
		fields[1].Value = name + ";q=" + limit
	}
	if s == Structured {
		return fields
	}
	fields = append(fields, Field{"RateLimit-Limit", limit}, Field{"RateLimit-Remaining", remaining})
	if reset != "" {
		fields = append(fields, Field{"RateLimit-Reset", reset})
	}
	if d.RemainingIsEstimate {
		fields = append(fields, Field{"RateLimit-Remaining-Is-Estimate", "true"})
	}
	return fields
}

// integer formats n as a structured field integer that is not negative. Those have at most 15 digits.
func integer(n int64) string { return strconv.FormatInt(min(max(n, 0), 1e15-1), 10) }

// RetryAfterMillis returns how long a denied client should wait, in ms, rounded up. It is 0 if
// waiting does not help.
func RetryAfterMillis(d edge.Decision) int64 { return max(0, ceil(d.RetryAfter, time.Millisecond)) }

// ceil is ⌈d/unit⌉.
func ceil(d, unit time.Duration) int64 {
	n := int64(d / unit)
	if d%unit > 0 {
		n++
	}
	return n
}

// quoted encodes s as a structured field string. It drops all but printable ASCII characters and
// escapes quotes and backslashes, so that a policy name cannot inject a header.
func quoted(s string) string {
	var b strings.Builder
	b.Grow(len(s) + 2)
	b.WriteByte('"')
	for _, r := range s {
		switch {
		case r < 0x20 || r >= 0x7f:
			continue
		case r == '"' || r == '\\':
			b.WriteByte('\\')
		}
		b.WriteRune(r)
	}
	b.WriteByte('"')
	return b.String()
}
