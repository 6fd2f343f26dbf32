package trafficlog

import (
	"cmp"
	"errors"
	"fmt"
	"math"
	"net/netip"
	"slices"
	"strconv"
	"strings"
	"unicode/utf8"

	"github.com/tkcoord/tkcoord/edge/clientip"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// A Mapping turns a line that names no policy, such as one of an access log, into a request. It has
// either Charges or a Domain. With neither, such lines are malformed.
type Mapping struct {
	// Charges become the parts of one stack. A line that lacks a field of a key is not charged under
	// that policy.
	Charges []Charge
	// Domain is the Envoy domain of Descriptors. As in Envoy, a descriptor is left out if the line lacks
	// one of its fields.
	Domain      string
	Descriptors [][]EntryTemplate
	// Cost and Plan give the cost and the plan of each part. If they are nil, the members "cost" and
	// "plan" of a JSON line do. The default cost is 1.
	Cost, Plan Template
}

// fieldNames returns the names of the fields in the mapping's templates, sorted and without duplicates.
func (m *Mapping) fieldNames() (names []string) {
	templates := []Template{m.Cost, m.Plan}
	for _, c := range m.Charges {
		templates = append(templates, c.Key)
	}
	for _, e := range slices.Concat(m.Descriptors...) {
		templates = append(templates, e.Value)
	}
	for _, t := range templates {
		for i := 1; i < len(t); i += 2 {
			names = append(names, t[i])
		}
	}
	slices.Sort(names)
	return slices.Compact(names)
}

// A Charge says under which policy and key a line is counted. If Key is nil, the key is the member
// "key" of a JSON line, or else the field client.
type Charge struct {
	Policy string
	Key    Template
}

// An EntryTemplate produces one entry of a descriptor.
type EntryTemplate struct {
	Key   string
	Value Template
}

// A Template builds a text from the fields of a line. The elements with an even index are literal
// text, and the others are the names of fields.
type Template []string

// ParseTemplate parses a text in which the names of fields are in braces, such as "{user}:{path}".
func ParseTemplate(text string) (Template, error) {
	var t Template
	for rest := text; ; {
		literal, tail, opens := strings.Cut(rest, "{")
		name, tail, closes := strings.Cut(tail, "}")
		if strings.Contains(literal, "}") || opens && (!closes || name == "" || strings.Contains(name, "{")) {
			return nil, fmt.Errorf("got %q, want the name of a field between each pair of braces", text)
		}
		if !opens {
			return append(t, literal), nil
		}
		t, rest = append(t, literal, name), tail
	}
}

// fields gives access to the fields of one line.
type fields interface {
	// field returns a field as it was logged, or "" if the line lacks it. It fails if the format of
	// the line cannot have the field.
	field(name string) (string, error)
}

// expand returns the template's text for a line. ok is false if the line lacks one of the fields.
func (t Template) expand(line fields) (text string, ok bool, _ error) {
	for i, element := range t {
		if i%2 == 1 {
			value, err := lookUp(line, element)
			if value == "" || err != nil {
				return "", false, err
			}
			element = value
		}
		text += element
	}
	return text, true, nil
}

// errNoAddress is the problem of a line whose key needs the client's address, if the line has none.
// Every request comes from some address, so a replay without such lines would miss denials.
var errNoAddress = errors.New("the line has no client address; log it, or choose another field as the key")

// lookUp returns a field of a line, including those that are derived from others. The result is empty
// if the line lacks the field, except that a missing or invalid client address is an error.
func lookUp(line fields, name string) (string, error) {
	switch name {
	case "client": // This is the key that the middleware and forward authentication derive from an address.
		address, err := lookUp(line, "address")
		if o, isJSON := line.(*object); isJSON && errors.Is(err, errNoAddress) && o.get(name).Exists() {
			address, err = o.field(name)
			if !isIPAddress(withoutPort(address)) {
				return address, err // The member has a client's name.
			}
		}
		return clientip.Rule{IPv6Prefix: 64}.Key(address, nil), err
	case "path":
		uri, err := lookUp(line, "uri")
		path, _, _ := strings.Cut(uri, "?")
		return path, err
	}
	value, err := line.field(name)
	if value == "-" {
		value = ""
	}
	switch {
	case err != nil:
		return "", err
	case name == "forwarded":
		return lastAddress(value), nil
	case name == "address":
		return clientAddress(line, value)
	}
	return value, nil
}

func hasAnyField(line fields, names ...string) bool {
	return slices.ContainsFunc(names, func(name string) bool {
		value, err := lookUp(line, name)
		return value != "" && err == nil
	})
}

// clientAddress returns the IP address in logged, which is the address field of a line, or else that in
// the line's X-Forwarded-For.
func clientAddress(line fields, logged string) (address string, err error) {
	address = lastAddress(logged) // Behind a proxy that it trusts, Traefik logs all of X-Forwarded-For here.
	if address == "" {
		address, err = lookUp(line, "forwarded")
	}
	switch {
	case address == "":
		return "", cmp.Or(err, errNoAddress)
	case !isIPAddress(address):
		return "", fmt.Errorf("address: got %.40q, want an IP address", address)
	}
	return address, nil
}

// lastAddress returns the last entry of X-Forwarded-For without a port. The client controls the others.
func lastAddress(list string) string {
	return withoutPort(strings.TrimSpace(list[strings.LastIndexByte(list, ',')+1:]))
}

func isIPAddress(s string) bool {
	_, err := netip.ParseAddr(s)
	return err == nil
}

// withoutPort removes the port from an address that has one.
func withoutPort(address string) string {
	if !strings.Contains(address, ":") {
		return address
	}
	if a, err := netip.ParseAddrPort(address); err == nil {
		return a.Addr().String()
	}
	return address
}

// The templates for the fields of a Mapping that are nil.
var (
	keyMember   = Template{"", "key"}
	costMember  = Template{"", "cost"}
	planMember  = Template{"", "plan"}
	clientField = Template{"", "client"}
)

// errNoPolicy is the problem of a line that needs a Mapping, if there is none.
var errNoPolicy = errors.New("the line names no policy, and neither does --replay-policy")

// apply sets the parts or the descriptors of req from the fields of a line.
func (m *Mapping) apply(line fields, req *Request) error {
	if len(m.Charges) == 0 && m.Domain == "" {
		return errNoPolicy
	}
	costText, _, costErr := orMember(m.Cost, costMember, line).expand(line)
	plan, _, planErr := orMember(m.Plan, planMember, line).expand(line)
	cost, err := parseCost(costText)
	if err := cmp.Or(costErr, planErr, err); err != nil {
		return err
	}
	if m.Domain != "" {
		req.Count = max(cost, 1)
		return m.addDescriptors(line, req)
	}
	for _, c := range m.Charges {
		key, ok, err := c.keyOf(line)
		if err != nil {
			return err
		}
		if ok {
			req.Parts = append(req.Parts, Part{Policy: c.Policy, Key: clusterKey(key), Plan: strings.Clone(plan), Cost: max(cost, 1)})
		}
	}
	return nil
}

// orMember returns t, or member if t is nil and the line is JSON.
func orMember(t, member Template, line fields) Template {
	if _, isJSON := line.(*object); isJSON && t == nil {
		return member
	}
	return t
}

func (c *Charge) keyOf(line fields) (key string, ok bool, _ error) {
	if c.Key != nil {
		return c.Key.expand(line)
	}
	if o, isJSON := line.(*object); isJSON && o.get("key").Exists() {
		return keyMember.expand(line)
	}
	return clientField.expand(line)
}

func (m *Mapping) addDescriptors(line fields, req *Request) error {
	for _, entries := range m.Descriptors {
		d := make(policy.Descriptor, 0, len(entries))
		for _, e := range entries {
			value, ok, err := e.Value.expand(line)
			if err != nil {
				return err
			}
			if ok {
				d = append(d, policy.Entry{Key: e.Key, Value: strings.Clone(value)})
			}
		}
		if len(d) == len(entries) {
			req.Domain, req.Descriptors = m.Domain, append(req.Descriptors, d)
		}
	}
	return nil
}

// parseCost parses a whole number from 0 to strategy.MaxCost. The empty text is 0.
func parseCost(text string) (int64, error) {
	n, err := strconv.ParseFloat(cmp.Or(text, "0"), 64) // Every cost is exact as a float64.
	if err != nil || n < 0 || n > strategy.MaxCost || n != math.Trunc(n) {
		return 0, fmt.Errorf("cost: got %.40q, want a whole number from 0 to %d", text, int64(strategy.MaxCost))
	}
	return int64(n), nil
}

// clusterKey returns a copy of the name under which the cluster would know a key from the SDK. The SDK's own
// logs have such names already.
func clusterKey(key string) string {
	if !utf8.ValidString(key) {
		return escrow.KeyOf(strconv.Quote(key))
	}
	return strings.Clone(escrow.StoredKey(key, escrow.LooksShortened(key)))
}
