package policy

import (
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strings"
	"unicode/utf8"

	"github.com/tkcoord/tkcoord/escrow"
)

// These constants bound the rules of one domain.
const (
	MaxRuleBytes       = 4 << 20 // the maximum length of a Rules value
	maxDescriptorBytes = 4 << 10
)

// A Rule says how requests that match a descriptor are limited. At most one of Policy, Deny and
// Unlimited is set. If none is, matching requests are not limited, even if a less specific rule
// also matches.
type Rule struct {
	Descriptor Descriptor
	// Policy names the policy that counts matching requests. The key is built from the request's
	// values; see package server/envoy/descriptor.
	Policy string
	// Plan names a plan of Policy, and Limit is a limit in [1, escrow.MaxCredits]. Either takes the
	// place of the policy's limit for matching requests, unless their key has a record. At most one
	// of the two is set, and only together with Policy.
	Plan  string
	Limit int64
	// Deny, if nonzero, denies all matching requests. Clients see a limit of 0 requests per this
	// period.
	Deny      escrow.Millis
	Unlimited bool
	// Shadow lets requests over the limit pass, as if its policy were in shadow mode.
	Shadow bool
	// Shared makes all values that match the pattern of the last entry share one counter. It also
	// applies to longer rules that extend this one.
	Shared bool
	// Prepaid means that costs are requested in advance, so a denied request is not charged.
	Prepaid bool
	// Refunds makes a descriptor with negative hits give units back to its key.
	Refunds bool
	// QuotaMode makes the rule one of several alternatives: the rules in this mode deny a request
	// only if all of them that apply to the request are over their limits.
	QuotaMode bool
	// Metadata is empty or a JSON object. Envoy receives it while the rule is within its limit.
	Metadata string
	// Name is the limit's name in responses to Envoy.
	Name string
	// Replaces lists the names of rules that do not apply to a request that matches this rule.
	Replaces []string
}

// Rules is a list of Rule encoded as one comparable string, with one line per rule and tabs between
// the fields. If two patterns match a request, the earlier one wins.
type Rules string

// ruleFields is the number of fields of an encoded rule, without the names in Replaces.
const ruleFields = 8

// flags returns the rule's boolean fields. Field i is encoded as the bit 1<<i.
func (r *Rule) flags() [6]*bool {
	return [...]*bool{&r.Unlimited, &r.Shadow, &r.Shared, &r.Prepaid, &r.QuotaMode, &r.Refunds}
}

// RulesOf encodes a list of rules.
func RulesOf(all []Rule) Rules {
	var b []byte
	for _, r := range all {
		flags := 0
		for i, set := range r.flags() {
			if *set {
				flags |= 1 << i
			}
		}
		b = fmt.Appendf(b, "%v\t%d\t%d\t%d", r.Descriptor, r.Limit, r.Deny, flags)
		for _, text := range append([]string{r.Policy, r.Plan, r.Metadata, r.Name}, r.Replaces...) {
			b = append(append(b, '\t'), Escape(text, "")...)
		}
		b = append(b, '\n')
	}
	return Rules(b)
}

// All decodes the list of rules. If s was not produced by RulesOf, malformed parts may be skipped.
func (s Rules) All() (all []Rule) {
	for line := range strings.SplitSeq(string(s), "\n") {
		f := strings.Split(line, "\t")
		if len(f) < ruleFields {
			continue
		}
		r := Rule{
			Descriptor: ParseDescriptor(f[0]), Limit: integerOrZero(f[1]), Deny: escrow.Millis(integerOrZero(f[2])),
			Policy: unescape(f[4]), Plan: unescape(f[5]), Metadata: unescape(f[6]), Name: unescape(f[7]),
		}
		flags := integerOrZero(f[3])
		for i, set := range r.flags() {
			*set = flags&(1<<i) != 0
		}
		for _, name := range f[ruleFields:] {
			r.Replaces = append(r.Replaces, unescape(name))
		}
		all = append(all, r)
	}
	return all
}

// check returns an error if s is too long or malformed, or for its first invalid rule.
func (s Rules) check() error {
	if len(s) > MaxRuleBytes {
		return fmt.Errorf("the rules take %d bytes: at most %d are allowed in one domain", len(s), MaxRuleBytes)
	}
	all, seen := s.All(), map[string]bool{}
	if RulesOf(all) != s {
		return errors.New("the rules cannot be read")
	}
	for _, r := range all {
		if err := r.check(seen); err != nil {
			return fmt.Errorf("rule %q: %w", clip(r.Descriptor.String()), err)
		}
	}
	return nil
}

// check returns an error if the rule is invalid. seen holds the descriptors of the earlier rules,
// and check adds this rule's descriptor to it.
func (r *Rule) check(seen map[string]bool) error {
	if n := len(r.Descriptor.String()); n > maxDescriptorBytes {
		return fmt.Errorf("the descriptor has %d bytes: at most %d are allowed", n, maxDescriptorBytes)
	}
	id := ""
	for _, e := range r.Descriptor {
		if e.Key == "" {
			return errors.New("an entry has no key")
		}
		id += Escape(e.Joined(), ",") + ","
	}
	again := seen[id]
	seen[id] = true
	switch {
	case again:
		return errors.New("an earlier rule has the same descriptor")
	case r.Policy != "" && r.Deny != 0, r.Unlimited && (r.Policy != "" || r.Deny != 0):
		return errors.New("a rule has at most one of policy, deny and unlimited")
	case r.Deny < 0 || r.Deny > escrow.MaxPeriod:
		return fmt.Errorf("the period of %d ms is outside [1, %d]", r.Deny, escrow.MaxPeriod)
	case r.Plan != "" && r.Limit != 0, r.Policy == "" && (r.Plan != "" || r.Limit != 0):
		return errors.New("a rule has at most one of plan and limit, and only if it has a policy")
	case r.Limit < 0 || r.Limit > int64(escrow.MaxCredits):
		return fmt.Errorf("the limit %d is outside [1, %d]", r.Limit, escrow.MaxCredits)
	case r.Metadata != "" && !isJSONObject(r.Metadata):
		return errors.New("the metadata is not a JSON object")
	case r.Shared && !r.Descriptor[len(r.Descriptor)-1].IsPattern():
		return errors.New("only values with a * can share a limit")
	case !utf8.ValidString(r.Name + " " + r.Plan + " " + strings.Join(r.Replaces, " ")):
		return errors.New("a name is not valid UTF-8")
	case slices.Contains(r.Replaces, ""):
		return errors.New("replaces has an empty name")
	case slices.Contains(r.Replaces, r.Name):
		return errors.New("the rule replaces itself")
	case r.Policy != "":
		return checkName(r.Policy)
	}
	return nil
}

func isJSONObject(text string) bool {
	var fields map[string]any
	return utf8.ValidString(text) && json.Unmarshal([]byte(text), &fields) == nil && fields != nil
}

// orphans returns the names of the policies that were generated for rules that the wanted domains
// no longer have, and that no other rule uses.
func orphans(current, wanted map[string]Policy) map[string]bool {
	gone := map[string]bool{}
	for name := range wanted {
		for _, r := range current[name].Rules.All() {
			if r.HasGeneratedPolicy(name) {
				gone[r.Policy] = true
			}
		}
	}
	keep := func(s Rules) {
		for _, r := range s.All() {
			delete(gone, r.Policy)
		}
	}
	for _, p := range wanted {
		keep(p.Rules)
	}
	for name, p := range current {
		if _, replaced := wanted[name]; !replaced {
			keep(p.Rules)
		}
	}
	return gone
}
