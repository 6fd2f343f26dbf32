package console

import (
	"cmp"
	"fmt"
	"html/template"
	"math"
	"net/url"
	"strconv"
	"strings"
	"time"
	"unicode"
	"unicode/utf8"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/internal/capacity"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// maxTextRunes bounds a text that a caller may have chosen.
const maxTextRunes = 1000

var functions = template.FuncMap{
	"text": visible, "number": formatNumber, "duration": formatDuration, "time": formatTime, "percent": formatPercent,
	"link": link, "policyLink": policyLink, "keyLink": keyLink, "recordTexts": wire.RecordTexts, "capitalize": capitalize,
	"reason":  func(r throttlekitv1.Reason) string { return describeReason(strategy.Reason(r)) },
	"summary": summarizeChange,
	"meter":   newMeter,
	"bytes":   capacity.FormatBytes,
	"input":   formatTimeInput,
	"instant": func(t clock.Millis) string { return formatTime(int64(t)) },
	"add":     func(a, b int64) int64 { return a + b },
	"sub":     func(a, b int64) int64 { return a - b },
	"weight":  func(thousandths uint32) float64 { return float64(thousandths) / 1000 },
}

// visible replaces the characters of s that are invisible or that reorder text, and its invalid bytes, by
// escapes such as \u202e. One key can then not pose as another one. It also truncates a long text.
func visible(s string) string {
	var b strings.Builder
	for runes := 0; s != ""; runes++ {
		r, size := utf8.DecodeRuneInString(s)
		switch {
		case runes == maxTextRunes:
			return b.String() + "…"
		case r == utf8.RuneError && size == 1, !unicode.IsPrint(r):
			b.WriteString(strings.Trim(strconv.QuoteToASCII(s[:size]), `"`))
		default:
			b.WriteRune(r)
		}
		s = s[size:]
	}
	return b.String()
}

// link returns the URL of a page. pairs has the names and values of its parameters. Empty values are omitted.
// The parameter "key" must be a stored key; see visit.storedKey.
func link(page string, pairs ...any) string {
	query := url.Values{}
	for i := 0; i < len(pairs); i += 2 {
		if value := fmt.Sprint(pairs[i+1]); value != "" {
			query.Set(fmt.Sprint(pairs[i]), value)
		}
	}
	if escrow.IsShortened(query.Get("key")) {
		query.Set("shortened", "true")
	}
	return (&url.URL{Path: "/console/" + page, RawQuery: query.Encode()}).String()
}

func policyLink(policy string) string { return link("policy", "name", policy) }

func keyLink(policy, key string) string { return link("key", "policy", policy, "key", key) }

// formatNumber formats an integer with separators: "12,345".
func formatNumber(n any) string {
	s := fmt.Sprint(n)
	for i := len(s) - 3; i > 0 && s[i-1] != '-'; i -= 3 {
		s = s[:i] + "," + s[i:]
	}
	return s
}

// formatRate formats a rate with about three significant digits: "0.25", "12.5k".
func formatRate(x float64) string {
	prefixes := []string{"", "k", "M", "G", "T", "P"}
	for x >= 999.5 && len(prefixes) > 1 {
		x, prefixes = x/1000, prefixes[1:]
	}
	rounded, _ := strconv.ParseFloat(strconv.FormatFloat(x, 'g', 3, 64), 64) // Every formatted number can be parsed.
	return strconv.FormatFloat(rounded, 'f', -1, 64) + prefixes[0]
}

// formatPercent formats part as a percentage of whole. A part that is not 0 never appears as 0%.
func formatPercent(part, whole int64) string {
	if part <= 0 || whole <= 0 {
		return "0%"
	}
	percent := 100 * float64(part) / float64(whole)
	if percent < 0.1 {
		return "<0.1%"
	}
	return strconv.FormatFloat(math.Round(percent*10)/10, 'f', -1, 64) + "%"
}

// formatDuration formats a duration in its two largest units: "5 d 8 h", "2 min", "40 ms".
func formatDuration(ms int64) string {
	if ms < 1000 {
		return fmt.Sprintf("%d\u00a0ms", max(ms, 0))
	}
	units := []struct {
		name    string
		seconds int64
	}{{"d", 86400}, {"h", 3600}, {"min", 60}, {"s", 1}}
	seconds := ms / 1000
	for seconds < units[0].seconds {
		units = units[1:]
	}
	text := fmt.Sprintf("%d\u00a0%s", seconds/units[0].seconds, units[0].name)
	if rest := seconds % units[0].seconds; len(units) > 1 && rest >= units[1].seconds {
		text += fmt.Sprintf(" %d\u00a0%s", rest/units[1].seconds, units[1].name)
	}
	return text
}

func formatTime(unixMs int64) string {
	return time.UnixMilli(unixMs).UTC().Format("2 Jan 2006, 15:04:05 UTC")
}

// sentence turns an error message into a sentence.
func sentence(s string) string {
	if s == "" {
		return ""
	}
	return capitalize(strings.TrimSuffix(s, ".") + ".")
}

// capitalize converts the first letter of s, which must not be empty, to upper case.
func capitalize(s string) string {
	first, size := utf8.DecodeRuneInString(s)
	return string(unicode.ToUpper(first)) + s[size:]
}

// joinWithOr formats a list that is not empty: "a, b or c".
func joinWithOr(words []string) string {
	last := len(words) - 1
	if last == 0 {
		return words[0]
	}
	return strings.Join(words[:last], ", ") + " or " + words[last]
}

func describeReason(r strategy.Reason) string {
	return cmp.Or(strategy.PropertiesOf(r).Title, r.String())
}

// A meter is a horizontal bar with a solid part and a lighter part after it. The widths are percentages.
type meter struct {
	Class        string
	Solid, Total string
}

func newMeter(class string, solid, light, whole int64) meter {
	width := func(part float64) string {
		return fmt.Sprintf("%.1f%%", 100*min(1, max(0, part)/max(1, float64(whole))))
	}
	return meter{class, width(float64(solid)), width(float64(solid) + float64(light))}
}
