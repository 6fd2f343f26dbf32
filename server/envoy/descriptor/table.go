// Package descriptor matches an Envoy descriptor to its rule and key, in the same way as
// envoyproxy/ratelimit. The fuzz test in interop/envoy compares the two implementations. The
// package also turns the matches of a request into one charge, for Envoy's rate limit service and
// for package replay.
//
// This package is not a stable API.
package descriptor

import (
	"cmp"
	"strconv"
	"strings"

	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/policy"
)

// A Table holds the rules of one domain. It is immutable and safe for concurrent use.
type Table struct {
	domain   string
	root     node
	rules    []policy.Rule
	policies map[string]*policy.Policy
	// inKey says, for each rule and each entry of its descriptor, whether the entry's value is part of
	// the key.
	inKey [][]bool
	// generated holds the names of the policies that were generated from an envoyproxy/ratelimit
	// configuration.
	generated map[window]string
}

// A window identifies the counts that descriptors with the same entry keys have in one period.
type window struct {
	keys   string
	period escrow.Millis
}

// A node is a node in the trie of rules. The path from the root to a node is a sequence of
// descriptor entries.
type node struct {
	policy.Entry
	// rule is the index of the rule whose descriptor ends at this node, or -1.
	rule int
	// shared is the Shared field of that rule.
	shared bool
	// pieces holds the literal text around the wildcards if the entry is a pattern.
	pieces []string
	// next holds the node's children, keyed by Entry.Joined.
	next map[string]*node
	// patterns lists the children in next that are patterns, in the order of their rules.
	patterns []*node
}

// NewTable returns the Table of an Envoy domain. policies holds the cluster's valid policies by name,
// and must have the Domain policy of the domain. The caller must not modify them afterwards.
func NewTable(domain string, policies map[string]*policy.Policy) *Table {
	name := policy.DomainName(domain)
	t := &Table{domain: domain, root: node{rule: -1}, rules: policies[name].Rules, policies: policies, generated: map[window]string{}}
	for i, r := range t.rules {
		s := &t.root
		for _, e := range r.Descriptor {
			s = s.add(e)
		}
		s.rule, s.shared = i, r.Shared
	}
	// Rules with the same policy and the same entry keys build their keys in the same way, so that a
	// rule for one value shares its count with the general rule.
	masks := map[[2]string][]bool{}
	for _, r := range t.rules {
		keys, generated := r.Descriptor.WithoutValues().String(), r.HasGeneratedPolicy(name)
		group := [2]string{r.Policy, keys}
		if masks[group] == nil {
			masks[group] = make([]bool, len(r.Descriptor))
		}
		s := &t.root
		for i, e := range r.Descriptor {
			s = s.next[e.Joined()]
			// A value is part of the key if it can vary. A shared rule counts all its values together.
			matchesMany := e.Value == "" || s.pieces != nil
			countsEachValue := matchesMany && !s.shared
			if generated || countsEachValue {
				masks[group][i] = true
			}
		}
		t.inKey = append(t.inKey, masks[group])
		if p := policies[r.Policy]; p != nil && generated {
			w := window{keys, Period(p)}
			t.generated[w] = cmp.Or(t.generated[w], p.Name)
		}
	}
	return t
}

// Rules returns the rules of the domain. The caller must not modify them.
func (t *Table) Rules() []policy.Rule { return t.rules }

// add returns the child of s for the entry e, which it creates if necessary.
func (s *node) add(e policy.Entry) *node {
	if known := s.next[e.Joined()]; known != nil {
		return known
	}
	if s.next == nil {
		s.next = map[string]*node{}
	}
	n := &node{Entry: e, rule: -1}
	s.next[e.Joined()] = n
	if e.IsPattern() {
		n.pieces = strings.Split(e.Joined(), "*")
		s.patterns = append(s.patterns, n)
	}
	return n
}

// NoKey is the key of a descriptor if none of its values is part of the key, or only one that is
// empty.
const NoKey = "%"

// Find returns the index of the rule that matches d, or -1 if there is none, and the key under
// which d is counted.
//
// Each entry of d is matched by its exact value if possible, otherwise by a pattern, and otherwise
// by its key alone. There is no backtracking.
//
// The key is a comma-separated list of values. Under a generated policy it has all values of d. Under
// another policy it lacks the values that are fixed by all rules with that policy and these entry keys.
// The pattern of a shared rule takes the place of the value that it matches, and counts as fixed.
func (t *Table) Find(d policy.Descriptor) (rule int, key string) { return t.find(d, true) }

// find implements Find. If share is false, no pattern takes the place of a value.
func (t *Table) find(d policy.Descriptor, share bool) (rule int, key string) {
	s, path := &t.root, make([]*node, 0, 4)
	for _, e := range d {
		s = s.match(e)
		if s == nil {
			return -1, ""
		}
		path = append(path, s)
	}
	if s.rule < 0 {
		return -1, ""
	}
	values := make([]string, 0, 4)
	for i, e := range d {
		n := path[i]
		if n.shared && share {
			e.Value = strings.TrimPrefix(n.Joined(), e.Key+"_")
		}
		// Without sharing, the value of a shared rule varies, although inKey counts it as fixed.
		isUnshared := n.shared && !share
		switch {
		case e.Key != n.Key:
			// The keys differ if a wildcard covers part of the key, or if the joined "key_value"
			// strings match but split at different underscores.
			values = append(values, "%="+strconv.Itoa(i)+":"+policy.Descriptor{e}.String())
		case t.inKey[s.rule][i] || isUnshared:
			values = append(values, policy.Escape(e.Value, ","))
		}
	}
	return s.rule, keyOf(strings.Join(values, ","))
}

// FindOverride returns the name of the policy and the key under which d is counted if the request
// brings its own limit for the given period. That is the count which d has under the rules, if they
// have one for that period. Otherwise the policy is that of policy.OverrideName, which may not exist.
func (t *Table) FindOverride(d policy.Descriptor, period escrow.Millis) (name, key string) {
	if i, key := t.find(d, false); i >= 0 {
		p := t.policies[t.rules[i].Policy]
		// The limit of a fair share belongs to all tenants, so a request cannot replace it for one key.
		acceptsLimit := p != nil && p.Kind != policy.FairShare
		if acceptsLimit && Period(p) == period {
			return p.Name, key
		}
	}
	name = t.generated[window{d.WithoutValues().String(), period}]
	if name == "" {
		return policy.OverrideName(t.domain, period), Key(d)
	}
	values := make([]string, len(d))
	for i, e := range d {
		values[i] = policy.Escape(e.Value, ",")
	}
	return name, keyOf(strings.Join(values, ","))
}

// Period returns the period of p's limit as Envoy sees it, or 0 if the limit has none. A calendar
// month is Envoy's month.
func Period(p *policy.Policy) escrow.Millis {
	if p.Rate.Period > 0 {
		return escrow.Millis(p.Rate.Period)
	}
	if p.Cadence.Kind == escrow.CalendarQuarter {
		month, _ := policy.UnitNamed(escrow.CalendarMonth.String())
		return 3 * month.Period
	}
	if u, ok := policy.UnitNamed(p.Cadence.Kind.String()); ok {
		return u.Period
	}
	return p.Cadence.Period
}

// Key returns a key that is made of all entries of d.
func Key(d policy.Descriptor) string { return keyOf(d.String()) }

func keyOf(s string) string {
	if s == "" {
		return NoKey
	}
	return s
}

// match returns the child of s that matches the entry e, or nil if there is none.
func (s *node) match(e policy.Entry) *node {
	joined := e.Key + "_" + e.Value
	if n := s.next[joined]; n != nil {
		return n
	}
	for _, n := range s.patterns {
		if matchesPattern(n.pieces, joined) {
			return n
		}
	}
	return s.next[e.Key]
}

// matchesPattern reports whether s consists of pieces, in order, with arbitrary text between them.
// There must be at least two pieces.
func matchesPattern(pieces []string, s string) bool {
	last := len(pieces) - 1
	s, ok := strings.CutPrefix(s, pieces[0])
	for i := 1; ok && i < last; i++ {
		_, s, ok = strings.Cut(s, pieces[i])
	}
	return ok && strings.HasSuffix(s, pieces[last])
}
