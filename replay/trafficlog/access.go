package trafficlog

import (
	"errors"
	"fmt"
	"strconv"
	"strings"
	"time"

	"github.com/tkcoord/tkcoord/clock"
)

// An accessLine holds the fields of one line of an access log in a text format. A field that the line
// lacks is empty or "-".
type accessLine struct {
	address, forwardedFor, user, request, status, bytes, referer, agent, host string
	// isEscaped is true if the fields have backslash escapes. Envoy's text format has none.
	isEscaped bool

	// lastTime is the latest time of the combined format that was parsed, and lastAt is its value. Most
	// lines have the same time as their predecessor.
	lastTime string
	lastAt   clock.Millis
}

// TextFields lists the names of the fields that an access log in a text format can have.
const TextFields = "client, address, forwarded, user, method, path, uri, host, status, bytes, referer, agent"

// field implements fields.
func (a *accessLine) field(name string) (string, error) {
	var value string
	switch name {
	case "address":
		value = a.address
	case "forwarded":
		value = a.forwardedFor
	case "user":
		value = a.user
	case "method":
		value, _ = splitRequestLine(a.request)
	case "uri":
		_, value = splitRequestLine(a.request)
	case "host":
		value = a.host
	case "status":
		value = a.status
	case "bytes":
		value = a.bytes
	case "referer":
		value = a.referer
	case "agent":
		value = a.agent
	default:
		return "", fmt.Errorf("an access log has no field %.40q, only %s", name, TextFields)
	}
	if a.isEscaped {
		return unescape(value), nil
	}
	return value, nil
}

// splitRequestLine returns the method and the target of a request line such as "GET /a HTTP/1.1". Both
// are empty if a client has sent something else.
func splitRequestLine(line string) (method, target string) {
	method, target, ok := strings.Cut(line, " ")
	if !ok {
		return "", ""
	}
	if i := strings.LastIndex(target, " HTTP/"); i >= 0 {
		target = target[:i]
	}
	return method, target
}

const combinedTime = "02/Jan/2006:15:04:05 -0700"

var errUnknownFormat = errors.New("the line is neither JSON nor in nginx's combined or Envoy's default format")

// parseCombined reads a line in the combined format, and sets the time of req. The referer and the
// agent may be missing, and X-Forwarded-For may follow them, as in nginx's sample configuration:
//
//	ADDRESS - USER [TIME] "REQUEST" STATUS BYTES "REFERER" "AGENT" "FORWARDED"
func (a *accessLine) parseCombined(line string, req *Request) error {
	// A client chooses its user name, which may have spaces and brackets, but no unescaped quote.
	head, rest, _ := strings.Cut(line, `] "`)
	bracket := strings.LastIndex(head, " [")
	address, names, _ := strings.Cut(head[:max(bracket, 0)], " ")
	_, user, hasUser := strings.Cut(names, " ")
	if !hasUser {
		return errUnknownFormat
	}
	if text := head[bracket+2:]; text != a.lastTime || text == "" {
		t, err := time.Parse(combinedTime, text)
		if err != nil || !isInRange(t.UnixMilli()) {
			return fmt.Errorf("time: got %.40q, want the form %s", text, combinedTime)
		}
		a.lastTime, a.lastAt = text, clock.Millis(t.UnixMilli())
	}
	*a = accessLine{address: address, user: user, isEscaped: true, lastTime: a.lastTime, lastAt: a.lastAt}
	req.At, req.WholeSecond = a.lastAt, len(a.lastTime) == len(combinedTime)

	a.request, rest, _ = cutQuoted(rest)
	a.status, rest, _ = strings.Cut(strings.TrimPrefix(rest, " "), " ")
	a.bytes, rest, _ = strings.Cut(rest, " ")
	if !isNumber(a.status) || a.bytes != "-" && !isNumber(a.bytes) {
		return errors.New("the request is not followed by a status and a size")
	}
	for _, field := range []*string{&a.referer, &a.agent, &a.forwardedFor} {
		quoted, ok := strings.CutPrefix(strings.TrimPrefix(rest, " "), `"`)
		if !ok {
			break
		}
		*field, rest, ok = cutQuoted(quoted)
		if !ok {
			return errors.New("the line ends within a quoted field")
		}
	}
	return nil
}

// parseEnvoy reads a line in Envoy's default format, and sets the time of req:
//
//	[TIME] "REQUEST" STATUS FLAGS RECEIVED SENT DURATION UPSTREAM_TIME "FORWARDED" "AGENT" "ID" "HOST" "UPSTREAM"
//
// The format lacks the address of the peer, which Envoy appends to FORWARDED if use_remote_address is set.
func (a *accessLine) parseEnvoy(line string, req *Request) error {
	const separator = `" "`
	timeText, rest, _ := strings.Cut(line[1:], `] "`)
	protocol := max(0, strings.Index(rest, " HTTP/")) // The target may end with a quote.
	if strings.HasPrefix(rest, `- - -" `) {
		protocol = 0 // The line records a TCP connection, so the match is in a later field.
	}
	end := protocol + max(0, strings.Index(rest[protocol:], `" `))
	request, rest := rest[:end], strings.TrimPrefix(rest[end:], `" `)
	numbers, quoted, _ := strings.Cut(rest, ` "`)
	words := strings.Fields(numbers)
	if len(words) != 6 || !isNumber(words[0]) || !strings.HasSuffix(quoted, `"`) || strings.Count(quoted, separator) < 4 {
		return errUnknownFormat
	}
	// Envoy does not escape quotes, so the agent is what lies between the first field and the last three.
	forwardedFor, quoted, _ := strings.Cut(quoted, separator)
	var last [3]string
	for i := range last {
		at := strings.LastIndex(quoted, separator)
		if at < 0 {
			return errUnknownFormat
		}
		quoted, last[i] = quoted[:at], quoted[at+len(separator):]
	}
	*a = accessLine{forwardedFor: forwardedFor, request: request, status: words[0], bytes: words[3], agent: quoted, host: last[1]}
	return setTime(req, timeText)
}

// cutQuoted cuts s at its first quote that is not escaped with a backslash.
func cutQuoted(s string) (before, after string, found bool) {
	for i := 0; i < len(s); i++ {
		switch s[i] {
		case '\\':
			i++
		case '"':
			return s[:i], s[i+1:], true
		}
	}
	return s, "", false
}

// unescape decodes the escapes of nginx, such as \x22, and those of Apache, such as \".
func unescape(s string) string {
	if !strings.Contains(s, `\`) {
		return s
	}
	var b strings.Builder
	for s != "" {
		c, isRune, rest, err := strconv.UnquoteChar(s, '"')
		switch {
		case s[0] != '\\' || err != nil:
			b.WriteByte(s[0])
			rest = s[1:]
		case isRune:
			b.WriteRune(c)
		default:
			b.WriteByte(byte(c))
		}
		s = rest
	}
	return b.String()
}

// isNumber reports whether s consists of one or more digits.
func isNumber(s string) bool {
	return s != "" && !strings.ContainsFunc(s, func(r rune) bool { return r < '0' || r > '9' })
}
