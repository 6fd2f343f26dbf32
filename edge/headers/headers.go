// Package headers builds rate limit response headers from an edge.Decision.
package headers

import (
	"fmt"
	"strconv"
	"strings"
	"time"

	"github.com/tkcoord/tkcoord/edge"
)

// A Style selects one of the three common sets of rate limit headers.
type Style uint8

const (
	// Draft sends RateLimit-Limit, RateLimit-Remaining and RateLimit-Reset, which is the number of
	// seconds until the window ends.
	Draft Style = iota
	// Structured sends RateLimit and RateLimit-Policy as HTTP structured fields.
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

// Of returns the headers for a decision under the named policy, including Retry-After for a denial.
// It returns nil if the decision has no limit, which happens when the cluster has not responded.
func (s Style) Of(d edge.Decision, policy string) []Field {
	if d.Limit == 0 {
		return nil
	}
	var fields []Field
	limit, remaining := strconv.FormatInt(d.Limit, 10), strconv.FormatInt(d.Remaining, 10)
	delta := strconv.FormatInt(max(0, ceil(d.ResetAfter, time.Second)), 10)
	switch s {
	case Structured:
		name := quoted(policy)
		window := ""
		if d.Window > 0 {
			window = ";w=" + strconv.FormatInt(int64((d.Window+time.Second/2)/time.Second), 10)
		}
		fields = append(fields, Field{"RateLimit", name + ";r=" + remaining + ";t=" + delta},
			Field{"RateLimit-Policy", name + ";q=" + limit + window})
	case Legacy:
		reset := strconv.FormatInt(ceil(time.Duration(d.ResetAt.UnixMilli())*time.Millisecond, time.Second), 10)
		fields = append(fields, Field{"X-RateLimit-Limit", limit}, Field{"X-RateLimit-Remaining", remaining},
			Field{"X-RateLimit-Reset", reset})
	default:
		fields = append(fields, Field{"RateLimit-Limit", limit}, Field{"RateLimit-Remaining", remaining}, Field{"RateLimit-Reset", delta})
	}
	if !d.Allowed {
		fields = append(fields, Field{"Retry-After", strconv.FormatInt(max(1, ceil(d.RetryAfter, time.Second)), 10)})
	}
	return fields
}

// RetryAfterMillis returns how long a denied client should wait, in ms, rounded
// up.
func RetryAfterMillis(d edge.Decision) int64 { return max(0, ceil(d.RetryAfter, time.Millisecond)) }

// ceil is ⌈d/unit⌉.
func ceil(d, unit time.Duration) int64 {
	n := int64(d / unit)
	if d%unit > 0 {
		n++
	}
	return n
}

// quoted encodes s as a structured field string. It drops control characters and escapes quotes and
// backslashes, so that a policy name cannot inject a header.
func quoted(s string) string {
	var b strings.Builder
	b.WriteByte('"')
	for _, r := range s {
		switch {
		case r < 0x20 || r == 0x7f:
			continue
		case r == '"' || r == '\\':
			b.WriteByte('\\')
		}
		b.WriteRune(r)
	}
	b.WriteByte('"')
	return b.String()
}
