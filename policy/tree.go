package policy

import (
	"regexp"
	"strconv"
	"unicode/utf8"
)

// maxDepth bounds how deep mappings and lists may be nested.
const maxDepth = 64

type kind uint8

const (
	refused kind = iota // a problem was reported; who reads it reports no other
	null
	boolean
	number
	text
	list
	mapping
)

// A node is one value of a policy file, in YAML or JSON.
type node struct {
	kind   kind
	line   int
	value  string  // of a scalar: strings without quotes and escapes, the others as written
	fields []field // of a mapping, in the order of the file, each key once
	// Items of a list are not kept: no key takes a list.
}

type field struct {
	key  string
	line int
	node node
}

// find returns the field of a mapping with that key, or nil.
func (n *node) find(key string) *field {
	for i := range n.fields {
		if n.fields[i].key == key {
			return &n.fields[i]
		}
	}
	return nil
}

// String shows the value as a problem quotes it.
func (n *node) String() string {
	switch n.kind {
	case mapping:
		return "a map"
	case list:
		return "a list"
	case text:
		return strconv.Quote(clip(n.value))
	case null:
		return "null"
	}
	return clip(n.value)
}

// A path is the way from the top of a file to a value. It is spelled out only
// when a problem needs it. nil is the file as a whole.
type path struct {
	up  *path
	key string
}

// config is the top of every file.
var config = &path{key: "config"}

func (p *path) to(key string) *path { return &path{p, key} }

// String spells the path as the ThrottleKit contract does in its errors:
// config.limiters[NAME].twoTier.batch.
func (p *path) String() string {
	if p == nil {
		return ""
	}
	key := p.key
	if !plainKey.MatchString(key) {
		key = strconv.Quote(clip(key))
	}
	switch {
	case p.up == nil:
		return key
	case p.up.up == config && p.up.key == "limiters":
		return p.up.String() + "[" + key + "]"
	}
	return p.up.String() + "." + key
}

// plainKey matches the keys that are written without quotes.
var plainKey = regexp.MustCompile(`^[A-Za-z0-9_][A-Za-z0-9_-]{0,63}$`)

// clip keeps what a problem quotes short.
func clip(s string) string {
	const longest = 64 // bytes
	if len(s) <= longest {
		return s
	}
	end := longest
	for end > 0 && !utf8.RuneStart(s[end]) {
		end--
	}
	return s[:end] + "..."
}

// A tree reads one file, whatever its notation, and collects its problems.
type tree struct {
	file     string
	strict   bool     // the file is of version 2
	problems Problems // what the file is refused for
	remarks  Problems // these are problems if the file is read strictly, else warnings
	warnings Problems

	lines    map[string]int    // the line at which each policy is defined
	domainOf map[string]string // for each policy that is derived from a ratelimit domain, the name of the Domain policy

	pools map[[2]string]string // policies of federatedFairEscrow by prefix and key, in all files that are read together
}

func (t *tree) refuse(line int, at *path, format string, args ...any) {
	t.problems.add(t.file, line, at, format, args...)
}

// remark reports what the contract accepts, though it is probably a mistake.
func (t *tree) remark(line int, at *path, format string, args ...any) {
	t.remarks.add(t.file, line, at, format, args...)
}

// put adds a field to a mapping that has the keys in seen, each with its place
// among the fields. The later one of a key takes the place of the earlier one.
func (t *tree) put(n *node, seen map[string]int, key string, line int, value node, at *path) {
	if forbidden(key) {
		t.refuse(line, at.to(key), "got a reserved key: the ThrottleKit contract refuses it at every level")
		return
	}
	i, again := seen[key]
	if !again {
		seen[key] = len(n.fields)
		n.fields = append(n.fields, field{key, line, value})
		return
	}
	t.remark(line, at.to(key), "got it a second time: it is on line %d too, and the last one counts", n.fields[i].line)
	n.fields[i] = field{key, line, value}
}

// tooDeep reports a mapping that is nested deeper than maxDepth.
func (t *tree) tooDeep(depth, line int, at *path) bool {
	if depth <= maxDepth {
		return false
	}
	t.refuse(line, at, "got a value on level %d: at most %d levels are allowed", depth, maxDepth)
	return true
}
