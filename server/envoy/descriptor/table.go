// Package descriptor matches an Envoy descriptor to its rule and key, in the same way as
// envoyproxy/ratelimit. The fuzz test in interop/envoy compares the two implementations.
//
// This package is not a stable API.
package descriptor

import (
	"strconv"
	"strings"

	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/policy"
)

// A Table holds the rules of one domain. It is immutable and safe for concurrent use.
type Table struct{ root node }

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

// NewTable returns a Table for rules, which must be valid.
func NewTable(rules []policy.Rule) *Table {
	t := &Table{root: node{rule: -1}}
	for i, r := range rules {
		s := &t.root
		for _, e := range r.Descriptor {
			s = s.add(e)
		}
		s.rule, s.shared = i, r.Shared
	}
	return t
}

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

// NoKey is the key of a descriptor if its rule fixes all of the descriptor's values, or all but one
// and that value is empty.
const NoKey = "%"

// Find returns the index of the rule that matches d, or -1 if there is none, and the key under
// which d is counted. The key is the comma-separated list of the values that the rule does not fix.
//
// Each entry of d is matched by its exact value if possible, otherwise by a pattern, and otherwise
// by its key alone. There is no backtracking.
func (t *Table) Find(d policy.Descriptor) (rule int, key string) {
	s, open := &t.root, make([]string, 0, 4)
	for i, e := range d {
		s = s.match(e)
		if s == nil {
			return -1, ""
		}
		if s.shared {
			e.Value = ""
		}
		switch {
		case e.Key != s.Key:
			// The keys differ if a wildcard covers part of the key, or if the joined "key_value"
			// strings match but split at different underscores.
			open = append(open, "%="+strconv.Itoa(i)+":"+policy.Descriptor{e}.String())
		case !s.shared && (s.Value == "" || s.pieces != nil):
			open = append(open, policy.Escape(e.Value, ","))
		}
	}
	return s.rule, keyOf(strings.Join(open, ","))
}

// Key returns a key that is made of all entries of d.
func Key(d policy.Descriptor) string { return keyOf(d.String()) }

func keyOf(s string) string {
	if s == "" {
		return NoKey
	}
	return escrow.KeyOf(s)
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
