// Package descriptor finds the rule and the key for a descriptor of Envoy, as envoyproxy/ratelimit does.
// The fuzz test in interop/envoy compares the two.
package descriptor

import (
	"strconv"
	"strings"

	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/policy"
)

// A Table has the rules of one domain. It never changes, and is safe for concurrent use.
type Table struct{ root node }

// A node is one entry of the rules that begin alike.
type node struct {
	policy.Entry
	rule     int      // that ends here; -1 for none
	shared   bool     // see policy.Rule
	pieces   []string // of a pattern, between its stars
	next     map[string]*node
	patterns []*node // among next, in the order of the rules
}

// NewTable returns the table of valid rules.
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

// NoKey is the key of a rule that leaves no value open, or only an empty one.
const NoKey = "%"

// Find returns the index of the rule for a descriptor, -1 if there is none, and the key under which it counts: the
// values that the rule leaves open, with commas between them.
//
// Each entry goes by the first of these that there is, and that choice is final: its value, a pattern, its key alone.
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
		case e.Key != s.Key: // the key has a pattern, or an underscore lies elsewhere
			open = append(open, "%="+strconv.Itoa(i)+":"+policy.Descriptor{e}.String())
		case !s.shared && (s.Value == "" || s.pieces != nil):
			open = append(open, policy.Escape(e.Value, ","))
		}
	}
	return s.rule, keyOf(strings.Join(open, ","))
}

// Key returns a key for all entries of a descriptor.
func Key(d policy.Descriptor) string { return keyOf(d.String()) }

func keyOf(s string) string {
	if s == "" {
		return NoKey
	}
	return escrow.KeyOf(s)
}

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

// matchesPattern reports whether s consists of two or more pieces, with any text between them.
func matchesPattern(pieces []string, s string) bool {
	last := len(pieces) - 1
	s, ok := strings.CutPrefix(s, pieces[0])
	for i := 1; ok && i < last; i++ {
		_, s, ok = strings.Cut(s, pieces[i])
	}
	return ok && strings.HasSuffix(s, pieces[last])
}
