package policy

import (
	"fmt"
	"slices"

	"go.yaml.in/yaml/v3"
)

// maxExpanded bounds the bytes of a file of envoyproxy/ratelimit when its aliases are written out, about.
const maxExpanded = 2 * MaxFileSize

// A yamlMap is a map in a file of envoyproxy/ratelimit. Unlike our own files these have lists, aliases and merges. As
// with a section, its methods report what is wrong and go on.
type yamlMap struct {
	*tree
	room   *int // what is left of maxExpanded
	at     *path
	line   int
	fields map[string]*yaml.Node // nil for a key without a value
}

// resolved returns what an alias stands for, and nil for null.
func resolved(y *yaml.Node) *yaml.Node {
	if y.Kind == yaml.AliasNode {
		y = y.Alias
	}
	if y.Kind == yaml.ScalarNode && y.Tag == "!!null" {
		return nil
	}
	return y
}

// spend counts bytes that were read, and reports whether reading may go on.
func (m yamlMap) spend(bytes int) bool {
	const overhead = 16
	if *m.room < 0 {
		return false
	}
	if *m.room -= overhead + bytes; *m.room < 0 {
		m.refuse(m.line, nil, "got more than %d bytes when the rules and aliases are written out", maxExpanded)
	}
	return *m.room >= 0
}

// enter reads another map of the same file, which may have these keys.
func (m yamlMap) enter(y *yaml.Node, at *path, keys []string) yamlMap {
	m.at, m.line, m.fields = at, y.Line, map[string]*yaml.Node{}
	m.merge(y, keys, 1)
	return m
}

// merge adds the fields of y. Of equal keys the later one counts.
func (m yamlMap) merge(y *yaml.Node, keys []string, depth int) {
	if !m.spend(0) || m.tooDeep(depth, y.Line, m.at) {
		return
	}
	if y = resolved(y); y == nil || y.Kind != yaml.MappingNode {
		m.refuse(m.line, m.at, "expected a map")
		return
	}
	for i := 0; i+1 < len(y.Content) && m.spend(0); i += 2 {
		switch key, value := y.Content[i], y.Content[i+1]; {
		case key.Tag == "!!merge" && value.Kind == yaml.SequenceNode:
			for j := len(value.Content) - 1; j >= 0 && *m.room >= 0; j-- {
				m.merge(value.Content[j], keys, depth+1)
			}
		case key.Tag == "!!merge":
			m.merge(value, keys, depth+1)
		case slices.Contains(keys, key.Value):
			m.fields[key.Value] = resolved(value)
		case slices.Contains(ratelimitKeys, key.Value):
			m.remark(key.Line, m.at.to(key.Value), "has no effect at this place, nor has it in envoyproxy/ratelimit")
		default:
			m.refuse(key.Line, m.at.to(key.Value), "got an unknown key: %v", suggestion{key.Value, keys})
		}
	}
}

// wrong reports the value of a key.
func (m yamlMap) wrong(key, format string, args ...any) {
	line, got := m.line, "nothing"
	if y := m.fields[key]; y != nil && y.Kind == yaml.ScalarNode {
		line, got = y.Line, fmt.Sprintf("%q", clip(y.Value))
	} else if y != nil {
		line, got = y.Line, "a map or a list"
	}
	m.refuse(line, m.at.to(key), "got %s: "+format, append([]any{got}, args...)...)
}

// list returns the maps in the list of a key.
func (m yamlMap) list(key string, keys []string) (all []yamlMap) {
	y := m.fields[key]
	if y == nil {
		return nil
	}
	if y.Kind != yaml.SequenceNode {
		m.wrong(key, "must be a list")
		return nil
	}
	for i := 0; i < len(y.Content) && *m.room >= 0; i++ {
		all = append(all, m.enter(y.Content[i], m.at.to(key), keys))
	}
	return all
}

// scalar stores the value of a key, unless it has none.
func (m yamlMap) scalar(key string, to any, want string) {
	if y := m.fields[key]; y != nil && m.spend(len(y.Value)) && (y.Kind != yaml.ScalarNode || y.Decode(to) != nil) {
		m.wrong(key, "must be %s", want)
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

func (m yamlMap) count(key string, otherwise uint32) uint32 {
	const want = "a whole number from 0 to 4294967295"
	if y := m.fields[key]; y != nil && y.Tag != "!!int" {
		m.wrong(key, "must be %s", want)
	} else {
		m.scalar(key, &otherwise, want)
	}
	return otherwise
}
