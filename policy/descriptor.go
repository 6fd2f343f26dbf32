package policy

import (
	"fmt"
	"strconv"
	"strings"
	"unicode"
	"unicode/utf8"

	"github.com/tkcoord/tkcoord/escrow"
)

// An Entry is one part of a descriptor, by which Envoy describes a request. In a Rule an
// empty Value stands for every value, and * for any text.
type Entry struct{ Key, Value string }

// Joined returns the text by which envoyproxy/ratelimit compares entries.
func (e Entry) Joined() string {
	if e.Value == "" {
		return e.Key
	}
	return e.Key + "_" + e.Value
}

// Pattern reports whether the entry of a rule has a *.
func (e Entry) Pattern() bool { return strings.Contains(e.Key, "*") || strings.Contains(e.Value, "*") }

// A Descriptor is a list of entries.
type Descriptor []Entry

// String writes it as "plan=free,user". Characters that would be misread are written as in a URL: %2C.
func (d Descriptor) String() string {
	all := make([]string, len(d))
	for i, e := range d {
		if all[i] = Escape(e.Key, ",=~"); e.Value != "" {
			all[i] += "=" + Escape(e.Value, ",")
		}
	}
	s := strings.Join(all, ",")
	if forbidden(s) {
		return Escape(s, s[:1])
	}
	return s
}

// ParseDescriptor reads what Descriptor.String wrote.
func ParseDescriptor(s string) (d Descriptor) {
	for entry := range strings.SplitSeq(s, ",") {
		key, value, _ := strings.Cut(entry, "=")
		d = append(d, Entry{unescape(key), unescape(value)})
	}
	return d
}

// Escape writes some bytes of s as %XX: %, control characters, what is not UTF-8, and the characters in also.
// Different texts stay different.
func Escape(s, also string) string {
	odd := func(r rune) bool {
		return r == '%' || r == utf8.RuneError || unicode.IsControl(r) || strings.ContainsRune(also, r)
	}
	if !strings.ContainsFunc(s, odd) {
		return s
	}
	var b []byte
	for s != "" {
		r, n := utf8.DecodeRuneInString(s)
		for _, c := range []byte(s[:n]) {
			if odd(r) {
				b = fmt.Appendf(b, "%%%02X", c)
			} else {
				b = append(b, c)
			}
		}
		s = s[n:]
	}
	return string(b)
}

// unescape undoes Escape. A % without two hexadecimal digits stays.
func unescape(s string) string {
	b := make([]byte, 0, len(s))
	for i := 0; i < len(s); i++ {
		c := s[i]
		if c == '%' && i+2 < len(s) {
			if x, err := strconv.ParseUint(s[i+1:i+3], 16, 8); err == nil {
				c, i = byte(x), i+2
			}
		}
		b = append(b, c)
	}
	return string(b)
}

// DomainName returns the name of the Domain policy that has the rules for a domain of Envoy: "edge/" for "edge".
func DomainName(domain string) string { return Escape(domain, "/") + "/" }

// OverrideName returns the name of the policy that counts those requests of a domain that bring
// their own limit for a period: "edge/~1m".
func OverrideName(domain string, period escrow.Millis) string {
	return DomainName(domain) + "~" + formatSpan(period)
}

// Overrides reports whether the policy has an OverrideName.
func (p *Policy) Overrides() bool {
	_, rest, _ := strings.Cut(p.Name, "/")
	return p.Kind == Plain && p.Cadence.Period > 0 && rest == "~"+formatSpan(p.Cadence.Period)
}

// A Unit is a period that Envoy has a name for.
type Unit struct {
	Name   string
	Period escrow.Millis
}

const oneDay escrow.Millis = 86_400_000

// Units are all of them, in the order of their numbers in Envoy's protocol, which begin with 1.
var Units = [...]Unit{
	{"second", 1000}, {"minute", 60_000}, {"hour", 3_600_000}, {"day", oneDay}, {"month", 30 * oneDay}, {"year", 365 * oneDay}, {"week", 7 * oneDay},
}
