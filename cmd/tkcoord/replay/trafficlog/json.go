package trafficlog

import (
	"cmp"
	"errors"
	"fmt"
	"regexp"
	"strings"

	"github.com/tidwall/gjson"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// An object holds the members of a JSON object, so that one scan of its text serves many lookups.
type object struct {
	text    string
	members []member
}

type member struct {
	name  string
	value gjson.Result
}

// load replaces the contents of o with those of v.
func (o *object) load(v gjson.Result) {
	o.text, o.members = v.Raw, o.members[:0]
	v.ForEach(func(name, value gjson.Result) bool {
		o.members = append(o.members, member{name.Str, value})
		return true
	})
}

// get returns the first of the named members that is present and not null.
func (o *object) get(names ...string) gjson.Result {
	for _, name := range names {
		for i := range o.members {
			if m := &o.members[i]; m.name == name && m.value.Type != gjson.Null {
				return m.value
			}
		}
	}
	return gjson.Result{}
}

// timeMembers lists the usual names of a line's time, the most precise first.
var timeMembers = []string{"StartUTC", "time", "start_time", "timestamp", "@timestamp", "ts", "msec", "time_iso8601", "time_local"}

// aliases maps the name of a field to the members that hold it in the usual JSON formats of nginx,
// Envoy, Istio and Traefik.
var aliases = map[string][]string{
	"address": {
		"address", "remote_addr", "downstream_remote_address", "downstream_remote_address_without_port", "client_ip", "ip",
		"ClientHost", "ClientAddr",
	},
	"forwarded": {"forwarded", "x_forwarded_for", "x-forwarded-for", "http_x_forwarded_for", "request_X-Forwarded-For"},
	"user":      {"user", "remote_user", "ClientUsername"},
	"method":    {"method", "request_method", "RequestMethod"},
	"uri":       {"request_uri", "uri", "path", "x-envoy-origin-path", "RequestPath"},
	"host":      {"host", "authority", ":authority", "http_host", "RequestHost"},
	"status":    {"status", "response_code", "DownstreamStatus"},
	"bytes":     {"bytes", "body_bytes_sent", "bytes_sent", "DownstreamContentSize"},
	"referer":   {"referer", "http_referer", "request_Referer"},
	"agent":     {"agent", "user_agent", "user-agent", "http_user_agent", "request_User-Agent"},
}

// caddyPaths is like aliases for Caddy's format, whose member "request" is an object.
var caddyPaths = map[string][]string{
	"address":   {"request.client_ip", "request.remote_ip", "request.remote_addr"},
	"forwarded": {"request.headers.X-Forwarded-For"},
	"user":      {"user_id"},
	"method":    {"request.method"},
	"uri":       {"request.uri"},
	"host":      {"request.host"},
	"bytes":     {"size"},
	"referer":   {"request.headers.Referer"},
	"agent":     {"request.headers.User-Agent"},
}

// getNested returns the value at the first of the paths that is present. Of a list, such as the values
// of a header, it returns the last element.
func (o *object) getNested(paths ...string) gjson.Result {
	for _, path := range paths {
		if values := gjson.Get(o.text, path).Array(); len(values) > 0 {
			return values[len(values)-1]
		}
	}
	return gjson.Result{}
}

// field implements fields. A name with dots may be the path of a nested member.
func (o *object) field(name string) (string, error) {
	v := o.get(aliases[name]...)
	if !v.Exists() {
		v = o.get(name)
	}
	switch {
	case v.Exists():
	case caddyPaths[name] != nil && o.get("request").IsObject():
		v = o.getNested(caddyPaths[name]...)
	case name == "method":
		method, _ := splitRequestLine(o.get("request").Str)
		return method, nil
	case name == "uri":
		_, target := splitRequestLine(o.get("request").Str)
		return target, nil
	case strings.Contains(name, "."):
		v = o.getNested(name)
	}
	return scalar(name, v)
}

// scalar returns the text of a string, a number or a boolean, or "" for an absent member.
func scalar(name string, v gjson.Result) (string, error) {
	switch v.Type {
	case gjson.JSON:
		return "", fmt.Errorf("%s: got %.40q, want a string or a number", name, v.Raw)
	case gjson.String, gjson.Null:
		return v.Str, nil
	}
	return v.Raw, nil
}

// caddyConsoleFormat matches a request that Caddy has logged to a terminal, up to its JSON members.
var caddyConsoleFormat = regexp.MustCompile(`^([\d/]{10} [\d:.]+)\t\w+\thttp\.log\.access[^{]*\{`)

// convertCaddyConsole converts a line in caddyConsoleFormat to JSON, and returns any other unchanged.
func convertCaddyConsole(line string) string {
	if m := caddyConsoleFormat.FindStringSubmatch(line); m != nil {
		return `{"ts":"` + m[1] + `",` + line[len(m[0]):]
	}
	return line
}

// isEnvoyConnection reports whether Envoy has logged a connection that had no HTTP request. The format
// then has a method, but the line has no value for it.
func (o *object) isEnvoyConnection() bool {
	return o.get("response_flags").Exists() && !hasAnyField(o, "method") && gjson.Get(o.text, "method").Exists()
}

var ops = map[string]Op{"": Unspecified, "check": Check, "meter": Meter, "reserve": Reserve, "acquire": Acquire}

// parseJSON converts a line that begins with a brace.
func (r *Reader) parseJSON(line string, req *Request) error {
	if !gjson.Valid(line) {
		return errors.New("the line is not valid JSON")
	}
	o := &r.object
	o.load(gjson.Parse(line))
	opName := o.get("op").String()
	if opName == "dropped" {
		req.Op, req.Count = Dropped, min(max(0, o.get("count").Int()), strategy.MaxCost)
		return nil
	}
	needsMapping := opName != "settle" && !o.get("policy", "parts", "descriptors").Exists()
	if needsMapping && (r.isJSONMessage(o) || o.isEnvoyConnection()) {
		return errIgnored
	}
	if strategy.PropertiesOfName(o.get("reason").Str).PrecedesPolicy {
		return errIgnored
	}
	at := o.get(timeMembers...)
	if !at.Exists() {
		return errors.New(`the line has no "time"`)
	}
	text, err := scalar("time", at)
	if err := cmp.Or(err, setTime(req, text)); err != nil {
		return err
	}
	req.Recorded, req.Pseudonyms = o.verdict(), o.get("pseudonyms").Bool()
	switch {
	case needsMapping:
		return r.applyMapping(o, req)
	case opName == "settle":
		return o.readSettlement(req)
	case o.get("descriptors").Exists():
		return o.readDescriptors(req)
	}
	op, ok := ops[opName]
	if !ok {
		return fmt.Errorf("op: got %.40q, want check, meter, reserve, settle or acquire", opName)
	}
	req.Op, req.AnyOf = op, o.get("any_of").Bool()
	if op == Reserve {
		req.Reservation, req.TTL = clusterKey(o.get("reservation").String()), clock.Millis(o.get("ttl_ms").Int())
	}
	return o.readParts(req)
}

func (o *object) verdict() Verdict {
	switch allowed := o.get("allowed"); {
	case !allowed.IsBool():
		return NoVerdict
	case allowed.Bool() && !o.get("shadow").Bool():
		return Allowed
	}
	return Denied
}

// list returns the elements of the named member, which must be an array of 1 to
// strategy.MaxDimensions elements.
func (o *object) list(name string) ([]gjson.Result, error) {
	v := o.get(name)
	if all := v.Array(); v.IsArray() && len(all) >= 1 && len(all) <= strategy.MaxDimensions {
		return all, nil
	}
	return nil, fmt.Errorf("%s: got %.40q, want a list of 1 to %d elements", name, v.Raw, strategy.MaxDimensions)
}

// readParts reads the parts of a request, which are either listed or, if there is only one, inlined.
func (o *object) readParts(req *Request) error {
	if !o.get("parts").Exists() {
		return o.appendPart(req)
	}
	parts, err := o.list("parts")
	var part object
	for i := 0; err == nil && i < len(parts); i++ {
		part.load(parts[i])
		err = part.appendPart(req)
	}
	return err
}

func (o *object) appendPart(req *Request) error {
	name, key := o.get("policy"), o.get("key")
	if name.Str == "" || len(name.Str) > policy.MaxNameLen {
		return fmt.Errorf("policy: got %.40q, want the name of a policy", name.Raw)
	}
	if !key.Exists() {
		return errors.New(`the request has a "policy" but no "key"`)
	}
	keyText, keyErr := scalar("key", key)
	plan, planErr := scalar("plan", o.get("plan"))
	cost, costErr := o.cost("cost", "tokens")
	req.Parts = append(req.Parts, Part{
		Policy: strings.Clone(name.Str), Key: clusterKey(keyText), Plan: strings.Clone(plan), Cost: cost, Final: o.get("final").Bool(),
	})
	return cmp.Or(keyErr, planErr, costErr)
}

// cost returns the first of the named members as a cost of at least 1.
func (o *object) cost(names ...string) (int64, error) {
	text, err := scalar(names[0], o.get(names...))
	if err != nil {
		return 0, err
	}
	n, err := parseCost(text)
	return max(n, 1), err
}

func (o *object) readSettlement(req *Request) error {
	req.Op, req.Reservation = Settle, clusterKey(o.get("reservation").String())
	if req.Reservation == "" {
		return errors.New(`the settlement has no "reservation"`)
	}
	costs, err := o.list("costs")
	req.Costs = make([]int64, len(costs))
	for i := 0; err == nil && i < len(costs); i++ {
		req.Costs[i], err = parseCost(costs[i].Raw)
	}
	return err
}

// readDescriptors reads the JSON form of a request to Envoy's rate limit service.
func (o *object) readDescriptors(req *Request) error {
	req.Domain = strings.Clone(o.get("domain").Str)
	if req.Domain == "" {
		return errors.New(`the request has "descriptors" but no "domain"`)
	}
	descriptors, err := o.list("descriptors")
	if err != nil {
		return err
	}
	var w object
	for _, v := range descriptors {
		w.load(v)
		entries, err := w.list("entries")
		if err != nil {
			return err
		}
		if len(w.members) > 1 {
			return errors.New(`a descriptor with more than "entries", such as its own limit, cannot be replayed`)
		}
		d := make(policy.Descriptor, len(entries))
		for i, e := range entries {
			d[i] = policy.Entry{Key: strings.Clone(e.Get("key").Str), Value: strings.Clone(e.Get("value").String())}
		}
		req.Descriptors = append(req.Descriptors, d)
	}
	req.Count, err = o.cost("cost", "hits_addend", "hitsAddend")
	return err
}
