package policy

import (
	"cmp"
	"crypto/sha256"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/tkcoord/tkcoord/escrow"
)

// envoyproxy/ratelimit keeps one counter for each domain, descriptor and window, whichever rule
// limits the descriptor. So a descriptor keeps its count when a rule for its value is added or
// removed. To do the same, all rules of a domain that have the same entry keys and the same period
// share one generated policy. Its keys are made of all values of a descriptor, and the limits of the
// rules become its patterns.

// A counterID identifies a generated policy within a cluster, independently of its name.
type counterID struct {
	base     string // see generatedName
	period   escrow.Millis
	strategy Strategy
}

// counterOf returns the ID of p as the generated policy of the rule r. domain is the name of the
// Domain policy.
func counterOf(domain string, r *Rule, p *Policy) counterID {
	return counterID{generatedName(domain, r.Descriptor), escrow.Millis(p.Params().Period), p.Strategy}
}

// qualifiedName returns the name that the policy has if another policy has its base name, for example
// "edge/user~1d".
func (id counterID) qualifiedName() string {
	name := id.base + "~" + formatDuration(id.period)
	if id.strategy != FixedWindow {
		name += "~" + string(id.strategy)
	}
	return name
}

// generatedName returns the base name of the policies that are generated for descriptors with the
// keys of d, for example "edge/path,user". domain is the name of the Domain policy. A name that would
// leave no room for the suffix of qualifiedName is truncated and ends with a hash.
func generatedName(domain string, d Descriptor) string {
	const hashBytes = 12
	name := domain + d.WithoutValues().String()
	if len(name) <= maxDomainBytes+len("%~")+2*hashBytes {
		return name
	}
	sum := sha256.Sum256([]byte(name))
	return fmt.Sprintf("%s%%~%x", strings.ToValidUTF8(name[:maxDomainBytes], ""), sum[:hashBytes])
}

// HasGeneratedPolicy reports whether the rule's policy has a name that is generated from an
// envoyproxy/ratelimit configuration. domain is the name of the Domain policy that has the rule.
func (r *Rule) HasGeneratedPolicy(domain string) bool {
	if !strings.HasPrefix(r.Policy, domain) {
		return false
	}
	suffix, ok := strings.CutPrefix(r.Policy, generatedName(domain, r.Descriptor))
	return ok && (suffix == "" || suffix[0] == '~')
}

// A ruleLimit is the limit of one rule of a ratelimitDomain, as a policy without a name.
type ruleLimit struct {
	rule   int // an index in ratelimitDomain.rules
	line   int
	policy Policy
}

func (l *ruleLimit) size() Size {
	params := l.policy.Params()
	return Size{Limit: int64(params.Limit), Burst: int64(params.Burst)}
}

// generatePolicies returns the policies that count the requests of the domain's rules, and makes the
// rules refer to them.
func (d *ratelimitDomain) generatePolicies(t *fileParser) []Policy {
	// The most general rule of a policy comes first, and gives the policy its own limit. Among the
	// policies with the same entry keys, that of the most general rule gets the base name.
	slices.SortStableFunc(d.limits, func(a, b ruleLimit) int {
		return cmp.Compare(d.rules[a.rule].Descriptor.specificity(), d.rules[b.rule].Descriptor.specificity())
	})
	var ids []counterID
	groups := map[counterID][]ruleLimit{}
	for _, l := range d.limits {
		id := counterOf(DomainName(d.domain), &d.rules[l.rule], &l.policy)
		if groups[id] == nil {
			ids = append(ids, id)
		}
		groups[id] = append(groups[id], l)
	}
	var policies []Policy
	taken := map[string]bool{}
	for _, id := range ids {
		name, line := id.base, groups[id][0].line
		if taken[name] {
			name = id.qualifiedName()
		}
		taken[name], t.lines[name] = true, line
		p := d.sharePolicy(name, groups[id])
		if err := p.Validate(); err != nil && len(t.problems.List) == 0 {
			t.reject(line, config.to("descriptors"), "%v", err)
		}
		policies = append(policies, p)
	}
	return policies
}

// sharePolicy returns the policy with the given name for a group of rules, and makes the rules refer
// to it.
func (d *ratelimitDomain) sharePolicy(name string, group []ruleLimit) Policy {
	p := group[0].policy
	p.Name = name
	differ := slices.ContainsFunc(group, func(l ruleLimit) bool { return l.size() != group[0].size() })
	for _, l := range group {
		r := &d.rules[l.rule]
		r.Policy = name
		if !differ {
			continue
		}
		// The longest pattern wins in a policy, but the first one wins among rules. A node finds the
		// keys for which that matters by comparing the result of the patterns with Rule.Limit.
		r.Limit = l.size().Limit
		if pattern := r.Descriptor.keyPattern(); r.Descriptor.specificity() > 0 && checkPattern(pattern) == nil {
			p.Patterns.Set(pattern, l.size())
		}
	}
	return p
}

// specificity returns 0 for a descriptor that matches all values, and a higher number the more it
// restricts them.
func (d Descriptor) specificity() (n int) {
	for _, e := range d {
		switch {
		case e.IsPattern():
			n++
		case e.Value != "":
			n += 2
		}
	}
	return n
}

// keyPattern returns the pattern for the keys that a rule with the descriptor d has under its
// generated policy.
func (d Descriptor) keyPattern() string {
	values := make([]string, len(d))
	for i, e := range d {
		values[i] = cmp.Or(Escape(e.Value, ","), "*")
	}
	pattern := strings.Join(values, ",")
	if strings.IndexByte(pattern, '*') > escrow.KeyPrefixLen { // A longer prefix would keep long keys from being leased.
		return strings.ToValidUTF8(pattern[:escrow.KeyPrefixLen], "") + "*"
	}
	return pattern
}

// generatedPolicies returns the IDs of the generated policies of one domain, by name.
func generatedPolicies(domain string, all map[string]Policy) map[string]counterID {
	ids := map[string]counterID{}
	for _, r := range all[domain].Rules {
		if _, seen := ids[r.Policy]; seen {
			continue
		}
		if p, ok := all[r.Policy]; ok && r.HasGeneratedPolicy(domain) {
			ids[r.Policy] = counterOf(domain, &r, &p)
		}
	}
	return ids
}

// keepGeneratedNames renames the generated policies in wanted that current has under another name.
// The rules with the same entry keys may have several periods, and which of them gets the base name
// depends on the whole file. Without this step, a new rule could take that name from another period,
// whose keys would lose their counts.
func keepGeneratedNames(current, wanted map[string]Policy) {
	for _, domain := range slices.Sorted(maps.Keys(wanted)) {
		if wanted[domain].Kind != Domain || current[domain].Kind != Domain {
			continue
		}
		had, ids := generatedPolicies(domain, current), generatedPolicies(domain, wanted)
		currentName := map[counterID]string{}
		for _, name := range slices.Sorted(maps.Keys(had)) {
			currentName[had[name]] = name
		}
		kept := map[string]bool{}
		for _, id := range ids {
			kept[currentName[id]] = true
		}
		newNames := map[string]string{}
		for name, id := range ids {
			switch {
			case currentName[id] != "":
				newNames[name] = currentName[id]
			case kept[name]:
				newNames[name] = id.qualifiedName()
			default:
				newNames[name] = name
			}
		}
		renamePolicies(domain, wanted, newNames)
	}
}

// renamePolicies gives policies in all the names that newNames has for them, also in the rules of the
// domain. It does nothing if two policies would have the same name, which only names that were written
// by hand can cause.
func renamePolicies(domain string, all map[string]Policy, newNames map[string]string) {
	renamed := map[string]Policy{}
	for name, newName := range newNames {
		_, exists := all[newName]
		if _, twice := renamed[newName]; twice || exists && newNames[newName] == "" {
			return
		}
		p := all[name]
		p.Name = newName
		renamed[newName] = p
	}
	maps.DeleteFunc(all, func(name string, _ Policy) bool { return newNames[name] != "" })
	maps.Copy(all, renamed)
	p := all[domain]
	rules := slices.Clone(p.Rules)
	for i := range rules {
		rules[i].Policy = cmp.Or(newNames[rules[i].Policy], rules[i].Policy)
	}
	p.Rules = rules
	all[domain] = p
}
