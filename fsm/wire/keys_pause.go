package wire

import (
	"fmt"
	"math"
	"net/http"
	"regexp"
	"strconv"
	"strings"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm"
)

// defaultPause is the pause for a response without a Retry-After header, in ms.
const defaultPause clock.Millis = 1000

// decimalSeconds allows an exponent, because Python and JavaScript format very small and very large numbers with one.
var decimalSeconds = regexp.MustCompile(`^\d+(\.\d+)?(e[+-]?\d+)?$`)

// PauseDuration returns fsm.PauseKey.Duration for a request. A date is compared with now, which is on the wall clock.
func PauseDuration(req *tkcoordv1.PauseKeyRequest, now time.Time) (clock.Millis, error) {
	switch ms := clock.Millis(req.GetDurationMs()); {
	case req.DurationMs == nil:
		return parseRetryAfter(strings.TrimSpace(req.RetryAfter), now), nil
	case req.RetryAfter != "":
		return 0, fieldError("duration_ms", ms, "either that or retry_after")
	case ms < 1 || ms > fsm.MaxPause:
		return 0, fieldError("duration_ms", ms, fmt.Sprintf("1 to %d, which is an hour", fsm.MaxPause))
	default:
		return ms, nil
	}
}

// parseRetryAfter converts the value of a Retry-After header (RFC 9110, section 10.2.3) to at most fsm.MaxPause ms, rounding up.
// The partner chooses the value, and has asked for a pause in any case, so a malformed value counts as a missing one.
func parseRetryAfter(value string, now time.Time) clock.Millis {
	var seconds float64
	first, _, _ := strings.Cut(value, ",") // HTTP libraries join the values of a repeated header.
	switch date, err := http.ParseTime(value); {
	case err == nil:
		seconds = max(0, date.Sub(now).Seconds())
	case decimalSeconds.MatchString(first):
		seconds, _ = strconv.ParseFloat(first, 64) // A number that is out of range becomes +Inf.
	default:
		return defaultPause
	}
	return clock.Millis(min(math.Ceil(seconds*1000), float64(fsm.MaxPause)))
}
