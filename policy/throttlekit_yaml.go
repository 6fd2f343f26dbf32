package policy

import (
	"encoding/json"
	"strings"
)

// parseSubset parses the YAML subset of the ThrottleKit contract, which lacks some features of YAML
// and treats others differently:
//
//   - A map is either indented with spaces or tabs, with the top level in the first column, or
//     written on one line in braces. Within braces, every comma is a separator.
//   - The key is all text before the first colon of a line, including any quotes.
//   - # starts a comment at the start of a line, or after whitespace outside quotes.
//   - An absent value, ~ and null are null. true and false are booleans, and decimal numbers are
//     numbers. A string is in double quotes with JSON escapes, or in single quotes, where a doubled
//     quote stands for one. Any other text is also a string.
//
// The subset has no lists, anchors, tags, multi-line strings or multiple documents. Text that looks
// like one of these is an error or a string.
func (t *fileParser) parseSubset(data []byte) (node, bool) {
	s := subsetReader{fileParser: t}
	number := 0
	for line := range strings.SplitSeq(string(data), "\n") {
		number++
		line = strings.TrimRight(line[:commentStart(line)], " \t\r")
		if body := strings.TrimLeft(line, " \t"); body != "" {
			s.lines = append(s.lines, subsetLine{number: number, indent: len(line) - len(body), text: body})
		}
	}
	top := s.block(0, 1, 1, config)
	return top, !s.failed
}

// commentStart returns the offset at which the line's comment starts, or len(line) if it has none.
func commentStart(line string) int {
	var quote byte
	for i := 0; i < len(line); i++ {
		switch c := line[i]; {
		case quote == '"' && c == '\\':
			i++ // skip the escaped character, which cannot end the string
		case quote != 0:
			if c == quote {
				quote = 0
			}
		case c == '"' || c == '\'':
			quote = c
		case c == '#' && (i == 0 || line[i-1] == ' ' || line[i-1] == '\t'):
			return i
		}
	}
	return len(line)
}

type subsetLine struct {
	number, indent int
	text           string // without indentation, comment and trailing whitespace
}

// A subsetReader parses lines, and stops at the first syntax error.
type subsetReader struct {
	*fileParser
	lines  []subsetLine // the lines that are not parsed yet
	failed bool
}

// fail records a syntax error and stops the parser.
func (s *subsetReader) fail(line int, format string, args ...any) {
	if !s.failed {
		s.reject(line, nil, "YAML parse error at line %d: "+format, append([]any{line}, args...)...)
	}
	s.failed, s.lines = true, nil
}

// block parses the lines of one map, whose keys start at column indent.
func (s *subsetReader) block(indent, depth, line int, at *path) node {
	n := node{kind: mapping, line: line}
	if s.tooDeep(depth, line) {
		return n
	}
	seen := map[string]int{}
	for len(s.lines) > 0 && s.lines[0].indent >= indent {
		l := s.lines[0]
		if l.indent > indent {
			s.fail(l.number, "unexpected indentation at %q", clip(l.text))
			break
		}
		s.lines = s.lines[1:]
		key, text, ok := s.pair(l.number, l.text)
		if !ok {
			break
		}
		value := node{kind: null, line: l.number}
		switch {
		case at.up != nil && at.up.up == config && at.up.key == "limiters" && isNativeOnly("", key):
			// The value may need more than the subset. Skip it, so that the error is about the key.
			for len(s.lines) > 0 && s.lines[0].indent > indent {
				s.lines = s.lines[1:]
			}
		case text != "":
			value = s.value(text, depth+1, l.number, at.to(key))
		case len(s.lines) > 0 && s.lines[0].indent > indent:
			value = s.block(s.lines[0].indent, depth+1, s.lines[0].number, at.to(key))
		}
		s.put(&n, seen, key, l.number, value, at)
	}
	return n
}

// tooDeep reports whether depth exceeds maxDepth, and if so stops the parser with an error.
func (s *subsetReader) tooDeep(depth, line int) bool {
	if depth > maxDepth {
		s.fail(line, "more than %d levels of maps", maxDepth)
	}
	return depth > maxDepth
}

// pair splits "key: value" at the first colon.
func (s *subsetReader) pair(line int, text string) (key, value string, ok bool) {
	key, value, ok = strings.Cut(text, ":")
	key = strings.TrimSpace(key)
	if !ok || key == "" {
		s.fail(line, "expected a key and a colon, got %q", clip(text))
		return "", "", false
	}
	return key, strings.TrimSpace(value), true
}

// value parses the text after a key's colon.
func (s *subsetReader) value(text string, depth, line int, at *path) node {
	if text[0] == '{' {
		return s.flow(text, depth, line, at)
	}
	return s.scalar(text, line)
}

// flow reads a map in braces.
func (s *subsetReader) flow(text string, depth, line int, at *path) node {
	inner, ok := strings.CutSuffix(text[1:], "}")
	if !ok {
		s.fail(line, "a map in braces must end on its line, got %q", clip(text))
		return node{}
	}
	n := node{kind: mapping, line: line}
	if s.tooDeep(depth, line) {
		return n
	}
	seen := map[string]int{}
	for item := range strings.SplitSeq(inner, ",") {
		item = strings.TrimSpace(item)
		if item == "" {
			continue
		}
		key, text, ok := s.pair(line, item)
		if !ok {
			break
		}
		if strings.HasPrefix(text, "{") {
			s.fail(line, "nested flow maps are not supported: write the inner one on lines of its own")
			break
		}
		s.put(&n, seen, key, line, s.scalar(text, line), at)
	}
	return n
}

func (s *subsetReader) scalar(raw string, line int) node {
	if len(raw) > 1 && raw[0] == raw[len(raw)-1] {
		switch raw[0] {
		case '"':
			n := node{kind: text, line: line}
			if err := json.Unmarshal([]byte(raw), &n.value); err != nil {
				s.fail(line, "got %s, which is not a valid JSON string: %v", clip(raw), err)
			}
			return n
		case '\'':
			return node{kind: text, line: line, value: strings.ReplaceAll(raw[1:len(raw)-1], "''", "'")}
		}
	}
	return node{kind: plainKind(raw), line: line, value: raw}
}
