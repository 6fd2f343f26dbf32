package policy

import (
	"fmt"
	"slices"
	"strconv"
	"strings"
	"unicode"
	"unicode/utf8"

	"github.com/tkcoord/tkcoord/escrow"
)

// An Entry is one key-value pair of a descriptor, which is how Envoy describes a request. In a
// Rule, an empty Value matches every value, and * matches any text.
type Entry struct{ Key, Value string }

// Joined returns the string by which envoyproxy/ratelimit compares entries.
func (e Entry) Joined() string {
	if e.Value == "" {
		return e.Key
	}
	return e.Key + "_" + e.Value
}

// IsPattern reports whether the entry's key or value contains a *.
func (e Entry) IsPattern() bool {
	return strings.Contains(e.Key, "*") || strings.Contains(e.Value, "*")
}

// A Descriptor is a list of entries.
type Descriptor []Entry

// String formats the descriptor like "plan=free,user". Ambiguous characters are percent-encoded as
// in a URL, for example a comma as %2C.
func (d Descriptor) String() string {
	all := make([]string, len(d))
	for i, e := range d {
		all[i] = Escape(e.Key, ",=~")
		if e.Value != "" {
			all[i] += "=" + Escape(e.Value, ",")
		}
	}
	s := strings.Join(all, ",")
	if isReservedKey(s) {
		return Escape(s, s[:1])
	}
	return s
}

// WithoutValues returns the keys of d as a descriptor, which matches all values.
func (d Descriptor) WithoutValues() Descriptor {
	keys := make(Descriptor, len(d))
	for i, e := range d {
		keys[i].Key = e.Key
	}
	return keys
}

// ParseDescriptor reads what Descriptor.String wrote.
func ParseDescriptor(s string) (d Descriptor) {
	for entry := range strings.SplitSeq(s, ",") {
		key, value, _ := strings.Cut(entry, "=")
		d = append(d, Entry{unescape(key), unescape(value)})
	}
	return d
}

// Escape percent-encodes the following in s: %, control characters, invalid UTF-8, and the
// characters in also. Distinct inputs give distinct results.
func Escape(s, also string) string {
	needsEscape := func(r rune) bool {
		return r == '%' || r == utf8.RuneError || unicode.IsControl(r) || strings.ContainsRune(also, r)
	}
	if !strings.ContainsFunc(s, needsEscape) {
		return s
	}
	var b []byte
	for s != "" {
		r, n := utf8.DecodeRuneInString(s)
		for _, c := range []byte(s[:n]) {
			if needsEscape(r) {
				b = fmt.Appendf(b, "%%%02X", c)
			} else {
				b = append(b, c)
			}
		}
		s = s[n:]
	}
	return string(b)
}

// unescape reverses Escape. A % that is not followed by two hexadecimal digits is left as it is.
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

// DomainName returns the name of the Domain policy that holds the rules for an Envoy rate limit
// domain, for example "edge/" for "edge".
func DomainName(domain string) string { return Escape(domain, "/") + "/" }

// OverrideName returns the name of the policy that counts a domain's requests that carry their own
// limit with the given period, if no rule counts such descriptors in that period. An example is
// "edge/~1m".
func OverrideName(domain string, period escrow.Millis) string {
	return DomainName(domain) + "~" + formatDuration(period)
}

// EnvoyDomain is the inverse of DomainName, for a Domain policy.
func (p *Policy) EnvoyDomain() string { return unescape(strings.TrimSuffix(p.Name, "/")) }

// IsOverride reports whether p is a policy for limit overrides; see OverrideName.
func (p *Policy) IsOverride() bool {
	_, rest, _ := strings.Cut(p.Name, "/")
	return p.Kind == Limit && p.Cadence.Period > 0 && rest == "~"+formatDuration(p.Cadence.Period)
}

// A Unit is one of Envoy's named rate limit periods.
type Unit struct {
	Name   string
	Period escrow.Millis
}

const oneDay escrow.Millis = 86_400_000

// Units lists all units in the order of their enum values in Envoy's protocol, which start at 1.
var Units = [...]Unit{
	{"second", 1000}, {"minute", 60_000}, {"hour", 3_600_000}, {"day", oneDay}, {"month", 30 * oneDay}, {"year", 365 * oneDay},
	{"week", 7 * oneDay},
}

// UnitNamed returns the unit with the given name, in lower case, and whether there is one.
func UnitNamed(name string) (Unit, bool) {
	i := slices.IndexFunc(Units[:], func(u Unit) bool { return u.Name == name })
	if i < 0 {
		return Unit{}, false
	}
	return Units[i], true
}
