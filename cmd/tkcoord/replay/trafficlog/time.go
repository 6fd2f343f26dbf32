package trafficlog

import (
	"fmt"
	"math"
	"strconv"
	"strings"
	"time"

	"github.com/tkcoord/tkcoord/clock"
)

// timeLayouts are the accepted forms of a time. Each also accepts a fraction of a second. A time
// without a zone is in UTC.
var timeLayouts = []string{
	time.RFC3339, combinedTime, "2006-01-02T15:04:05Z0700", "2006-01-02 15:04:05Z07:00", "2006-01-02T15:04:05", time.DateTime,
	"2006/01/02 15:04:05",
}

// setTime sets the time of req from text, which has one of the timeLayouts or is a Unix time.
func setTime(req *Request, text string) error {
	ms, isWholeSecond, ok := parseUnixTime(text)
	for i := 0; !ok && i < len(timeLayouts); i++ {
		t, err := time.Parse(timeLayouts[i], text)
		ms, isWholeSecond, ok = t.UnixMilli(), !strings.ContainsAny(text, ".,"), err == nil
	}
	if !ok || !isInRange(ms) {
		return fmt.Errorf("time: got %.40q, want RFC 3339 or a Unix time, from the year 1970 to 9998", text)
	}
	req.At, req.WholeSecond = clock.Millis(ms), isWholeSecond
	return nil
}

// parseUnixTime converts a number of seconds, milliseconds, microseconds or nanoseconds to ms. The
// size of the number tells its unit, which is unambiguous from 1974 to 5138.
func parseUnixTime(text string) (ms int64, isWholeSecond, ok bool) {
	whole, fraction, hasFraction := strings.Cut(text, ".")
	if !isNumber(whole) {
		return 0, false, false
	}
	n, err := strconv.ParseInt(whole, 10, 64)
	switch {
	case err != nil:
		return 0, false, false
	case hasFraction && !isNumber(fraction): // Some encoders write an exponent.
		f, err := strconv.ParseFloat(text, 64)
		if err != nil || f >= math.MaxInt64 {
			return 0, false, false
		}
		return parseUnixTime(strconv.FormatFloat(f, 'f', 4, 64))
	case n < 1e11:
		thousandths, _ := strconv.ParseInt((fraction + "000")[:3], 10, 64) // These are digits.
		return n*1000 + thousandths, !hasFraction, true
	}
	for n >= 1e14 {
		n /= 1000
	}
	return n, false, true
}

// isInRange reports whether the state machine accepts an instant in Unix ms, and the end of any
// calendar window that contains it.
func isInRange(ms int64) bool {
	const year = 365 * 24 * 3_600_000
	return ms >= 0 && ms < int64(clock.MaxInstant)-year
}
