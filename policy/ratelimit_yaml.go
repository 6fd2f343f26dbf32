package policy

import (
	"encoding/json"
	"fmt"
	"maps"
	"slices"

	"go.yaml.in/yaml/v3"
)

// maxExpanded bounds the approximate size, in bytes, of an envoyproxy/ratelimit configuration after
// its aliases are expanded.
const maxExpanded = MaxFileSize

// A yamlMap is a map in an envoyproxy/ratelimit configuration. Unlike policy files, those
// configurations can contain lists, aliases and merge keys. Like the methods of a section, the
// methods of a yamlMap record problems and continue.
type yamlMap struct {
	*fileParser
	budget *int // the bytes that remain of maxExpanded
	at     *path
	line   int
	fields map[string]*yaml.Node // nil for a key without a value
}

// resolved follows y if it is an alias. It returns nil if the value is null.
func resolved(y *yaml.Node) *yaml.Node {
	if y.Kind == yaml.AliasNode {
		y = y.Alias
	}
	if y.Kind == yaml.ScalarNode && y.Tag == "!!null" {
		return nil
	}
	return y
}

// spend deducts bytes, plus a fixed overhead, from the budget, and reports whether parsing may
// continue.
func (m yamlMap) spend(bytes int) bool {
	const overhead = 16
	if *m.budget < 0 {
		return false
	}
	*m.budget -= overhead + bytes
	if *m.budget < 0 {
		m.reject(m.line, nil, "got more than %d bytes when the rules and aliases are written out", maxExpanded)
	}
	return *m.budget >= 0
}

// enter returns the yamlMap for y, a node of the same file. keys lists the keys that the map may
// have. If it is nil, the map may have any key.
func (m yamlMap) enter(y *yaml.Node, at *path, keys []string) yamlMap {
	m.at, m.line, m.fields = at, y.Line, map[string]*yaml.Node{}
	m.merge(y, keys, 1)
	return m
}

// merge adds the fields of y to m. If a key occurs twice, the later value wins.
func (m yamlMap) merge(y *yaml.Node, keys []string, depth int) {
	if !m.spend(0) || m.tooDeep(depth, y.Line, m.at) {
		return
	}
	y = resolved(y)
	if y == nil || y.Kind != yaml.MappingNode {
		m.reject(m.line, m.at, "expected a map")
		return
	}
	for i := 0; i+1 < len(y.Content) && m.spend(0); i += 2 {
		switch key, value := y.Content[i], y.Content[i+1]; {
		case key.Tag == "!!merge" && value.Kind == yaml.SequenceNode:
			for j := len(value.Content) - 1; j >= 0 && *m.budget >= 0; j-- {
				m.merge(value.Content[j], keys, depth+1)
			}
		case key.Tag == "!!merge":
			m.merge(value, keys, depth+1)
		case keys == nil && key.Kind == yaml.ScalarNode || slices.Contains(keys, key.Value):
			m.fields[key.Value] = resolved(value)
		case slices.Contains(ratelimitKeys, key.Value):
			m.warnOrReject(key.Line, m.at.to(key.Value), "has no effect at this position, in tkcoord or in envoyproxy/ratelimit")
		default:
			m.reject(key.Line, m.at.to(key.Value), "got an unknown key: %v", suggestion{key.Value, keys})
		}
	}
}

// rejectValue records a problem with the value of key.
func (m yamlMap) rejectValue(key, format string, args ...any) {
	line, got := m.line, "nothing"
	if y := m.fields[key]; y != nil && y.Kind == yaml.ScalarNode {
		line, got = y.Line, fmt.Sprintf("%q", clip(y.Value))
	} else if y != nil {
		line, got = y.Line, "a map or a list"
	}
	m.reject(line, m.at.to(key), "got %s: "+format, append([]any{got}, args...)...)
}

// list returns the maps in the list that is the value of key. keys lists the keys that those maps
// may have.
func (m yamlMap) list(key string, keys []string) (all []yamlMap) {
	y := m.fields[key]
	if y == nil {
		return nil
	}
	if y.Kind != yaml.SequenceNode {
		m.rejectValue(key, "must be a list")
		return nil
	}
	for i := 0; i < len(y.Content) && *m.budget >= 0; i++ {
		all = append(all, m.enter(y.Content[i], m.at.to(key), keys))
	}
	return all
}

// scalar decodes the value of key into to. It does nothing if the key has no value. want describes
// the expected type in error messages.
func (m yamlMap) scalar(key string, to any, want string) {
	if y := m.fields[key]; y != nil && m.spend(len(y.Value)) && (y.Kind != yaml.ScalarNode || y.Decode(to) != nil) {
		m.rejectValue(key, "must be %s", want)
	}
}

func (m yamlMap) text(key string) (s string) {
	m.scalar(key, &s, "a string")
	return s
}

func (m yamlMap) boolean(key string) (b bool) {
	m.scalar(key, &b, "true or false")
	return b
}

// count returns the value of key as an unsigned 32-bit integer, or def if the key has no value or
// an invalid one.
func (m yamlMap) count(key string, def uint32) uint32 {
	const want = "a whole number from 0 to 4294967295"
	if y := m.fields[key]; y != nil && y.Tag != "!!int" {
		m.rejectValue(key, "must be %s", want)
	} else {
		m.scalar(key, &def, want)
	}
	return def
}

// object returns the map that is the value of key as JSON, or "" if the key has no value or an empty
// map.
func (m yamlMap) object(key string) string {
	y := m.fields[key]
	if y == nil {
		return ""
	}
	fields := m.enter(y, m.at.to(key), nil).plainMap(1)
	if len(fields) == 0 {
		return ""
	}
	text, err := json.Marshal(fields)
	if err != nil {
		m.rejectValue(key, "%v", err)
	}
	return string(text)
}

// plainMap converts m, which is nested depth levels deep, to a value for package json.
func (m yamlMap) plainMap(depth int) map[string]any {
	fields := make(map[string]any, len(m.fields))
	for _, key := range slices.Sorted(maps.Keys(m.fields)) {
		if m.spend(len(key)) {
			fields[key] = m.plainValue(m.fields[key], depth)
		}
	}
	return fields
}

// plainValue converts y, which may be nil, to a value for package json.
func (m yamlMap) plainValue(y *yaml.Node, depth int) any {
	if y == nil || !m.spend(len(y.Value)) || m.tooDeep(depth, y.Line, m.at) {
		return nil
	}
	var (
		truth  bool
		number float64
	)
	switch {
	case y.Kind == yaml.MappingNode:
		return m.enter(y, m.at, nil).plainMap(depth + 1)
	case y.Kind == yaml.SequenceNode:
		list := []any{}
		for i := 0; i < len(y.Content) && m.spend(0); i++ {
			list = append(list, m.plainValue(resolved(y.Content[i]), depth+1))
		}
		return list
	case (y.Style == 0 || y.Tag == "!!bool") && y.Decode(&truth) == nil: // As in YAML 1.1, yes and off are booleans.
		return truth
	case y.Decode(&number) == nil:
		return number
	}
	return y.Value
}
