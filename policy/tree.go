package policy

import (
	"regexp"
	"strconv"
	"unicode/utf8"
)

// maxDepth bounds how deep maps may be nested.
const maxDepth = 64

// kind is the type of a node's value.
type kind uint8

const (
	// invalid marks a value for which a problem was already recorded. Code that reads the value
	// must not record another one.
	invalid kind = iota
	null
	boolean
	number
	text
	list
	mapping
)

// A node is one value of a policy file, in YAML or JSON.
type node struct {
	kind kind
	line int
	// value is the text of a scalar. Strings are unquoted and unescaped; other scalars are as
	// written.
	value string
	// fields holds the entries of a mapping, in file order and without duplicate keys.
	fields []field
	// The items of a list are not stored, because no key accepts a list.
}

// A field is one entry of a map. line is the line of its key.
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

// String formats the value for an error message.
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

// A path is the sequence of keys from the top of a file to a value. It is formatted only when a
// problem is recorded. A nil path refers to the whole file.
type path struct {
	up  *path
	key string
}

// config is the root path of the files of ThrottleKit and of envoyproxy/ratelimit.
var config = &path{key: "config"}

// root returns the path of the file's top-level map.
func (t *fileParser) root() *path {
	if t.isNative {
		return nil
	}
	return config
}

// to returns the path of the value of key in the map at p.
func (p *path) to(key string) *path { return &path{p, key} }

// String formats the path, for example policies.NAME.limit. A path in a file of ThrottleKit is formatted
// as that contract does in its errors, for example config.limiters[NAME].limit.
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

// clip truncates s to a length that is suitable for quoting in an error message.
func clip(s string) string {
	const maxLen = 64 // bytes
	if len(s) <= maxLen {
		return s
	}
	end := maxLen
	for end > 0 && !utf8.RuneStart(s[end]) {
		end--
	}
	return s[:end] + "..."
}

// A fileParser reads one file, in any supported format, and collects its problems.
type fileParser struct {
	file string
	// isNative is true if the file has the native format, which has no strictProblems.
	isNative bool
	// problems are errors, which cause the file to be rejected.
	problems Problems
	// strictProblems are errors if the file is parsed strictly, and warnings otherwise.
	strictProblems Problems
	warnings       Problems
	// respellings lists ThrottleKit's keys in a native file, which become problems once the whole file is read.
	respellings []respelling

	lines    map[string]int    // the line at which each policy is defined
	domainOf map[string]string // for each policy that is derived from a ratelimit domain, the name of the Domain policy

	// pools maps the prefix and key of each federatedFairEscrow policy to the policy's name. It is
	// shared by all files that are parsed together.
	pools map[[2]string]string
}

// reject records an error, which causes the file to be rejected.
func (t *fileParser) reject(line int, at *path, format string, args ...any) {
	t.problems.add(t.file, line, at, format, args...)
}

// warnOrReject records something that the ThrottleKit contract accepts but that is probably a
// mistake. It becomes an error if the file is native or is parsed strictly, and a warning otherwise.
func (t *fileParser) warnOrReject(line int, at *path, format string, args ...any) {
	if t.isNative {
		t.reject(line, at, format, args...)
		return
	}
	t.strictProblems.add(t.file, line, at, format, args...)
}

// put adds a field to the mapping n. seen maps each key of n to its index in n.fields. A duplicate
// key replaces the earlier field, and is reported with warnOrReject. In a file of ThrottleKit, a reserved key is rejected.
func (t *fileParser) put(n *node, seen map[string]int, key string, line int, value node, at *path) {
	if isReservedKey(key) && !t.isNative {
		t.reject(line, at.to(key), "got a reserved key: the ThrottleKit contract refuses it at every level")
		return
	}
	i, again := seen[key]
	if !again {
		seen[key] = len(n.fields)
		n.fields = append(n.fields, field{key, line, value})
		return
	}
	ending := "and the last one counts"
	if t.isNative {
		ending = "remove one of the two"
	}
	t.warnOrReject(line, at.to(key), "got a duplicate key: it is on line %d too, %s", n.fields[i].line, ending)
	n.fields[i] = field{key, line, value}
}

// tooDeep reports whether depth exceeds maxDepth, and if so records a problem.
func (t *fileParser) tooDeep(depth, line int, at *path) bool {
	if depth <= maxDepth {
		return false
	}
	t.reject(line, at, "got a value on level %d: at most %d levels are allowed", depth, maxDepth)
	return true
}
