package trafficlog

import (
	"errors"
	"regexp"
	"strings"
)

// In a container, a proxy writes its diagnostic messages to the same log as its requests. A line is
// ignored only if it is recognized as such a message. Any other line may be a request in an unknown
// format, and is malformed.

// errIgnored is the result of parsing a line that is understood, and has no request to replay.
var errIgnored = errors.New("the line has no request to replay")

// textMessage matches the first line of a message, from which unwrap may have removed the time.
var textMessage = regexp.MustCompile(`^(?:` + strings.Join([]string{
	`(?:[\d/]{10} [\d:]{8}|nginx:) \[[a-z]+\] `,   // nginx
	`\S+\.(?:env)?sh: `,                           // the entrypoint of nginx's image
	`[IWEF]\d{4} [\d:.]{15} `,                     // ingress-nginx
	`-{70,}$`,                                     // the banner of ingress-nginx
	`\[\S+\] \[[^\]]+\] (?:TCP|UDP) `,             // a connection through ingress-nginx
	`[\d/]{10} [\d:.]{12}\t[A-Z]+\t`,              // Caddy on a terminal
	`time="[^"]+" level=[a-z]+ msg=`,              // Traefik 2
	`(?:\S+ )?(?:TRC|DBG|INF|WRN|ERR|FTL)(?: |$)`, // Traefik 3
	`\[[\d-]{10} [\d:.]+\]\[\d+\]\[[a-z]+\]`,      // Envoy
	`(?:\S+Z\s+)?(?:trace|debug|info|warn|warning|error|critical)(?:\t|  )`, // Istio
}, "|") + `)`)

var (
	httpMethod = regexp.MustCompile(`\b(?:GET|HEAD|POST|PUT|PATCH|DELETE|OPTIONS)\b`)
	// timeOrAddress matches a time of day, a Unix time or an IPv4 address.
	timeOrAddress = regexp.MustCompile(`\d\d:\d\d:\d\d|\b\d{10,}\b|\b\d+\.\d+\.\d+\.\d+\b`)
)

// maxMessageLines bounds the lines of one message. Istio prints its configuration on dozens of lines.
const maxMessageLines = 100

// isTextMessage reports whether a line in no known format of requests begins or continues a message.
// The further lines of a message have no format, so they are accepted unless they resemble a request.
func (r *Reader) isTextMessage(line string) bool {
	switch {
	case requestStart.MatchString(line):
		return false
	case textMessage.MatchString(line):
		r.messageLinesLeft = maxMessageLines
	case r.messageLinesLeft == 0 || httpMethod.MatchString(line) || timeOrAddress.MatchString(line):
		return false
	}
	r.messageLinesLeft--
	return true
}

// caddyLogger matches those of Caddy's loggers whose messages can have the fields of a request. For
// example, http.log.error repeats each request that fails.
var caddyLogger = regexp.MustCompile(`^(?:admin$|(?:admin|http|tls|pki)\.)`)

// isJSONMessage reports whether a line that names no policy is a message. A level and a text do not
// suffice, because many access logs have them too.
func (r *Reader) isJSONMessage(o *object) bool {
	if !o.get("level").Exists() || !o.get("msg", "message").Exists() {
		return false
	}
	if logger := o.get("logger").Str; o.get("ts").Exists() && caddyLogger.MatchString(logger) {
		return !strings.HasPrefix(logger, "http.log.access")
	}
	return !r.hasRequestField(o) && !httpMethod.MatchString(o.text)
}
