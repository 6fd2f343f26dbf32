package policy

import (
	"bytes"
	"encoding/json"
	"regexp"
	"strings"
	"unicode/utf8"
)

// A File is the parsed content of one policy file, or of several files together.
type File struct {
	Policies []Policy // sorted by name, without duplicates
	// Warnings report keys that have no effect or an unexpected one, ordered by file and line.
	Warnings Problems
}

// Parse parses a policy file. The file is JSON if its first non-blank character is { or [, and
// otherwise YAML. name is used only in error messages. The error is a *Problems that lists everything
// that is wrong. The keys at the top level select one of three formats:
//
//   - A file with policies or domains is native; see docs/reference/policies.md. It is a single YAML
//     document without aliases, anchors or tags. A key that is unknown or has no effect is an error,
//     because it is usually a limit that somebody relies on.
//   - A file with limiters is ThrottleKit's, and has the meaning that its contract defines; see
//     docs/reference/throttlekit.md. A key that is unknown or has no effect produces a warning.
//   - A file with domain or descriptors is a configuration of envoyproxy/ratelimit; see
//     docs/operators/envoy.md.
func Parse(name string, data []byte) (File, error) { return ParseAll([]Source{{name, data}}, false) }

// parse returns the policies of one file, and records its problems and warnings in t.
func (t *fileParser) parse(data []byte, strict bool) []Policy {
	var f File
	if isRatelimit(data) {
		f = t.parseRatelimit(data)
	} else if top, ok := t.read(data); ok && t.isNative {
		f = t.readNativeFile(&top)
	} else if ok {
		f = t.readThrottleKitFile(&top)
	}
	if strict {
		t.problems.merge(&t.strictProblems)
	} else {
		t.warnings.merge(&t.strictProblems)
	}
	return f.Policies
}

// The format of a YAML file must be known before the file is parsed, because it selects the parser.
var (
	versionTwoLine = regexp.MustCompile(`(?m)^["']?version["']?[ \t]*:[ \t]*["']?2(?:\.0*)?["']?[ \t\r]*(?:#.*)?$`)
	nativeLine     = regexp.MustCompile(`(?m)^[ \t]*["']?(?:policies|domains)["']?[ \t]*:`)
	limitersLine   = regexp.MustCompile(`(?m)^limiters[ \t]*:`)
)

// isNativeYAML reports whether a YAML file says version: 2, or has the keys of a native file and not ThrottleKit's.
func isNativeYAML(data []byte) bool {
	return versionTwoLine.Match(data) || nativeLine.Match(data) && !limitersLine.Match(data)
}

// isNativeJSON is like isNativeYAML, for a JSON file.
func isNativeJSON(data []byte) bool {
	var top map[string]json.RawMessage
	if json.Unmarshal(data, &top) != nil {
		return false
	}
	version := node{value: strings.Trim(string(top["version"]), `"`)}
	return isVersion(&version, 2) || top["limiters"] == nil && (top["policies"] != nil || top["domains"] != nil)
}

// read sets t.isNative, and parses data as JSON, YAML or ThrottleKit's subset of YAML. It returns false if
// data cannot be parsed at all.
func (t *fileParser) read(data []byte) (node, bool) {
	if len(data) > MaxFileSize {
		t.reject(0, nil, "got %d bytes: at most %d are allowed", len(data), MaxFileSize)
		return node{}, false
	}
	data = bytes.TrimPrefix(data, []byte("\ufeff"))
	if !utf8.Valid(data) {
		t.reject(0, nil, "got bytes that are not UTF-8: write the file in UTF-8")
		return node{}, false
	}
	if s := bytes.TrimSpace(data); len(s) > 0 && (s[0] == '{' || s[0] == '[') {
		t.isNative = isNativeJSON(data)
		return t.parseJSON(data)
	}
	t.isNative = isNativeYAML(data)
	if t.isNative {
		return t.parseYAML(data)
	}
	return t.parseSubset(data)
}
