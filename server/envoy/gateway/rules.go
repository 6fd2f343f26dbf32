package gateway

import (
	"cmp"
	"crypto/sha256"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/tkcoord/tkcoord/api/envoyv1"
	"github.com/tkcoord/tkcoord/policy"
)

// maxDomainBytes bounds the name of a domain in the cluster, which leaves room for the rest of the
// names of its policies.
const maxDomainBytes = 160

var errNoRoom = errors.New("there is no room for another policy")

// translateDomain returns the name that a domain of the gateway, such as default/eg/http, has in
// the cluster. No name in Kubernetes has a colon, so different domains stay different.
func (r *Relay) translateDomain(domain string) string {
	return shorten(r.prefix+policy.Escape(strings.ReplaceAll(domain, "/", ":"), ""), maxDomainBytes)
}

// translateEntry returns the form that an entry of a rule or a request has in the cluster. The
// gateway names a route in an entry whose key and value are equal. That name contains the route's
// host, which may have a *. The cluster would take it for a wildcard, and apply the rule to other
// hosts too, so it becomes a +.
func translateEntry(key, value string) policy.Entry {
	if key == value {
		key = strings.ReplaceAll(key, "*", "+")
		value = key
	}
	return policy.Entry{Key: key, Value: value}
}

// shorten returns name, or if it has more than n bytes, its beginning followed by a hash of the
// whole name.
func shorten(name string, n int) string {
	if len(name) <= n {
		return name
	}
	sum := sha256.Sum256([]byte(name))
	suffix := fmt.Sprintf("#%x", sum[:12])
	return strings.ToValidUTF8(name[:n-len(suffix)], "") + suffix
}

// A translation turns the rules of one domain into policies.
//
// Each rule gets its own policy, whose name depends only on the domain, the rule's descriptor and
// its unit. A rule that returns, or that gets another limit, therefore finds its counts again, and
// no change of a policy ever restarts its windows.
type translation struct {
	// domain is the result of translateDomain.
	domain string
	// current has the relay's policies in the cluster, and room is the number of policies that may
	// still be added.
	current map[string]policy.Policy
	room    int

	policies map[string]policy.Policy
	rules    map[string]policy.Rule // by descriptor
	// problems has one error for each rule that was rejected.
	problems []error
}

// translateConfig returns all policies that a domain should have, and an error for each rule that
// it has rejected. The result has no policies if the whole domain is rejected.
func translateConfig(
	domain string, config *envoyv1.DomainConfig, current map[string]policy.Policy, room int,
) (map[string]policy.Policy, []error) {
	t := translation{domain: domain, current: current, room: room, policies: map[string]policy.Policy{}, rules: map[string]policy.Rule{}}
	err := checkFields(config)
	for _, p := range append(policy.OverridePolicies(domain), policy.NewDomain(domain, nil)) {
		err = cmp.Or(err, t.addPolicy(p))
	}
	if err != nil {
		return nil, []error{err}
	}
	t.addRules(nil, config.Descriptors, nil)
	// No rule has a wildcard, so their order has no meaning. It is fixed so that all replicas want
	// the same policy.
	var rules []policy.Rule
	for _, descriptor := range slices.Sorted(maps.Keys(t.rules)) {
		rules = append(rules, t.rules[descriptor])
	}
	t.policies[policy.DomainName(domain)] = policy.NewDomain(domain, rules)
	return t.policies, t.problems
}

// addRules adds the rules in a tree of descriptors, which extend prefix. If inherited is not nil,
// it is why they are all rejected.
func (t *translation) addRules(prefix policy.Descriptor, configs []*envoyv1.DescriptorConfig, inherited error) {
	for _, c := range configs {
		descriptor := append(slices.Clip(prefix), translateEntry(c.Key, c.Value))
		unsupported := cmp.Or(inherited, checkFields(c))
		if c.RateLimit != nil {
			err := cmp.Or(unsupported, checkFields(c.RateLimit))
			if err == nil {
				err = t.addRule(policy.Rule{Descriptor: descriptor, Shadow: c.ShadowMode}, c.RateLimit)
			}
			if err != nil {
				t.rejectRule(descriptor, err)
			}
		}
		t.addRules(descriptor, c.Descriptors, unsupported)
	}
}

// addRule completes r with a limit, and adds it together with its policy. After an error it has
// added nothing.
func (t *translation) addRule(r policy.Rule, limit *envoyv1.LimitConfig) error {
	if limit.Unit < 1 || int(limit.Unit) > len(policy.Units) {
		return fmt.Errorf("the unit %d is unknown", limit.Unit)
	}
	if slices.ContainsFunc(r.Descriptor, policy.Entry.IsPattern) {
		return errors.New("a * is supported only in the name of a route")
	}
	if _, isDuplicate := t.rules[r.Descriptor.String()]; isDuplicate {
		return errors.New("an earlier rule has the same descriptor")
	}
	unit := policy.Units[limit.Unit-1]
	if limit.RequestsPerUnit == 0 {
		r.Deny = unit.Period
	} else {
		r.Policy, r.Refunds = t.namePolicy(r.Descriptor, unit), true
	}
	alone := policy.NewDomain(t.domain, []policy.Rule{r})
	if err := alone.Validate(); err != nil {
		return err
	}
	if r.Policy != "" {
		if err := t.addPolicy(policy.NewFixedWindow(r.Policy, limit.RequestsPerUnit, unit.Period)); err != nil {
			return err
		}
	}
	t.rules[r.Descriptor.String()] = r
	return nil
}

// namePolicy returns the name of the policy for a rule, such as
// DOMAIN/httproute/shop/api/rule/0/match/0/+/rule-0-match-0/day. It differs from the names that a
// file of envoyproxy/ratelimit generates, so the policy's keys consist only of the values that
// vary.
func (t *translation) namePolicy(descriptor policy.Descriptor, unit policy.Unit) string {
	name := policy.DomainName(t.domain)
	for _, e := range descriptor {
		if e.Value != e.Key && e.Value != "" {
			e.Key += "=" + e.Value
		}
		name += policy.Escape(e.Key, "") + "/"
	}
	return shorten(name+unit.Name, policy.MaxNameLen)
}

func (t *translation) addPolicy(p policy.Policy) error {
	if _, isTaken := t.policies[p.Name]; isTaken {
		return fmt.Errorf("an earlier rule has the policy %q", p.Name)
	}
	if _, exists := t.current[p.Name]; !exists {
		if t.room <= 0 {
			return errNoRoom
		}
		t.room--
	}
	t.policies[p.Name] = p
	return nil
}

// rejectRule records why a rule is not applied. If the cluster has an earlier version of the rule,
// that version stays in force.
func (t *translation) rejectRule(descriptor policy.Descriptor, why error) {
	t.problems = append(t.problems, fmt.Errorf("rule %.300q: %w", descriptor, why))
	if _, isDuplicate := t.rules[descriptor.String()]; isDuplicate {
		return
	}
	for _, r := range t.current[policy.DomainName(t.domain)].Rules {
		if !slices.Equal(r.Descriptor, descriptor) {
			continue
		}
		t.rules[descriptor.String()] = r
		if p, exists := t.current[r.Policy]; exists {
			t.policies[p.Name] = p
		}
	}
}

// checkFields returns an error if m itself has a field that the relay does not know, which may
// change the meaning of a rule.
func checkFields(m proto.Message) error {
	unknown := m.ProtoReflect().GetUnknown()
	if len(unknown) == 0 {
		return nil
	}
	number, _, _ := protowire.ConsumeTag(unknown)
	return fmt.Errorf("field %d of its %s is not supported by this version of tkcoord", number, xdsNames[proto.MessageName(m).Name()])
}

// xdsNames maps the names of our messages to those in ratelimit.config.ratelimit.v3, where a user
// can look up a field.
var xdsNames = map[protoreflect.Name]string{
	"DomainConfig": "RateLimitConfig", "DescriptorConfig": "RateLimitDescriptor", "LimitConfig": "RateLimitPolicy",
}
