package trafficlog

import (
	"errors"
	"fmt"
	"regexp"
	"strconv"
	"strings"
	"time"

	"github.com/tkcoord/tkcoord/clock"
)

// An accessLine holds the fields of one line of an access log in a text format. A field that the line
// lacks is empty or "-".
type accessLine struct {
	address, forwardedFor, user, request, status, bytes, referer, agent, host string
	// isEscaped is true if the fields have backslash escapes. Envoy and Traefik write none.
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

var errUnknownFormat = errors.New("the line is neither JSON nor in a default format of nginx, Caddy, Traefik, Envoy or Istio")

var errSeveralRequests = errors.New("the line has several requests; end the log format with a line break")

// requestStart matches the end of the time and the start of the method, in every text format.
var requestStart = regexp.MustCompile(`:\d\d:\d\d[\d.Z +-]*\] "[A-Z]`)

// parse replaces the fields with those of a line that is not empty, and sets the time of req.
func (a *accessLine) parse(line string, req *Request) error {
	*a = accessLine{lastTime: a.lastTime, lastAt: a.lastAt}
	if strings.Count(line, `] "`) > 1 && len(requestStart.FindAllString(line, 2)) > 1 {
		return errSeveralRequests
	}
	if line[0] == '[' {
		return a.parseEnvoy(line, req)
	}
	if strings.HasSuffix(line, "ms") { // This spares most other lines the cost of the expression.
		if m := traefikFormat.FindStringSubmatch(line); m != nil {
			a.address, a.user, a.request, a.status, a.bytes, a.referer, a.agent = m[1], m[2], m[4], m[5], m[6], m[7], m[8]
			return a.parseCombinedTime(m[3], req)
		}
	}
	return a.parseCombined(line, req)
}

// traefikFormat extends the combined format, but does not escape quotes and backslashes.
var traefikFormat = regexp.MustCompile(`^((?:\S+, )*\S+) - (.*?) \[(\S+ \S+)\] ` + // ADDRESS - USER [TIME]
	`"(.*?)" (\d+|-) (\d+|-) "(.*?)" "(.*)" ` + // "REQUEST" STATUS BYTES "REFERER" "AGENT"
	`\d+ \S+ \S+ \d+ms$`) // COUNT "ROUTER" "SERVER" DURATION

// parseCombined reads a line in the combined format, and sets the time of req. HOST and the fields
// after BYTES are optional. nginx's image logs FORWARDED, and ingress-nginx logs other fields in its
// place, which are ignored.
//
//	HOST ADDRESS - USER [TIME] "REQUEST" STATUS BYTES "REFERER" "AGENT" "FORWARDED"
func (a *accessLine) parseCombined(line string, req *Request) error {
	// A client chooses its user name, which may have spaces and brackets, but no unescaped quote.
	head, rest, hasRequest := strings.Cut(line, `] "`)
	bracket := strings.LastIndex(head, " [")
	peer, user, hasUser := strings.Cut(head[:max(bracket, 0)], " - ")
	a.address, a.user, a.isEscaped = peer, user, true
	if host, address, ok := strings.Cut(peer, " "); ok && !isIPAddress(host) { // Of two addresses, either may be the client.
		a.host, a.address = host, address
	}
	if hasPeer := isIPAddress(withoutPort(a.address)) || a.address == "unix:"; !hasPeer || !hasUser || !hasRequest {
		return errUnknownFormat
	}
	if err := a.parseCombinedTime(head[bracket+2:], req); err != nil {
		return err
	}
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

// parseCombinedTime sets the time of req from text, which has the layout combinedTime.
func (a *accessLine) parseCombinedTime(text string, req *Request) error {
	if text != a.lastTime || text == "" {
		t, err := time.Parse(combinedTime, text)
		if err != nil || !isInRange(t.UnixMilli()) {
			return fmt.Errorf("time: got %.40q, want the form %s", text, combinedTime)
		}
		a.lastTime, a.lastAt = text, clock.Millis(t.UnixMilli())
	}
	req.At, req.WholeSecond = a.lastAt, len(text) == len(combinedTime)
	return nil
}

// envoyHead matches the default formats of Envoy and Istio up to the quote before FORWARDED.
var envoyHead = regexp.MustCompile(`^\[(\S+)\] "(.*?)" (\d+) \S+ ` + // [TIME] "REQUEST" STATUS FLAGS
	`([^"]*".*?" )??` + // only Istio: DETAILS TERMINATION "FAILURE"
	`\d+ (\d+) \S+ \S+ "`) // RECEIVED SENT DURATION UPSTREAM_TIME

// forwardedEnd matches the end of the field FORWARDED if Envoy has appended an address to the client's text.
var forwardedEnd = regexp.MustCompile(`,[\da-f.:]+" "`)

// parseEnvoy reads a line in the default format of Envoy or Istio, and sets the time of req. These
// fields follow envoyHead, of which only Istio logs those without quotes:
//
//	"FORWARDED" "AGENT" "ID" "HOST" "UPSTREAM" CLUSTER UPSTREAM_LOCAL LOCAL ADDRESS SERVER_NAME ROUTE
//
// Envoy appends the address of the peer to FORWARDED if use_remote_address is set.
func (a *accessLine) parseEnvoy(line string, req *Request) error {
	const separator = `" "`
	m, lastQuote := envoyHead.FindStringSubmatch(line), strings.LastIndexByte(line, '"')
	if m == nil || lastQuote < len(m[0]) {
		return errUnknownFormat
	}
	quoted, unquoted := strings.Split(line[len(m[0]):lastQuote], separator), strings.Fields(line[lastQuote+1:])
	// A client can imitate either format's head in its path, but does not control the end of the line.
	isIstio := len(unquoted) > 4
	if len(quoted) < 5 || isIstio != (m[4] != "") {
		return errUnknownFormat
	}
	a.request, a.status, a.bytes = m[2], m[3], m[5]
	// Envoy does not escape quotes, so the agent is what lies between the first field and the last three.
	a.forwardedFor, a.agent, a.host = quoted[0], strings.Join(quoted[1:len(quoted)-3], separator), quoted[len(quoted)-2]
	if isIstio {
		a.address = unquoted[3]
	}
	if strings.HasPrefix(a.request, "- - ") {
		return errIgnored // The connection had no HTTP request.
	}
	if forwardedEnd.MatchString(a.agent) {
		a.forwardedFor = "" // The client has sent quotes, which make it impossible to tell where the field ends.
	}
	return setTime(req, m[1])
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
