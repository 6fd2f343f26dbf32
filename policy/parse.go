package policy

import (
	"bytes"
	"regexp"
	"unicode/utf8"
)

// A File is the parsed content of one policy file, or of several files together.
type File struct {
	Policies []Policy // sorted by name, without duplicates
	// Warnings report keys that have no effect or an unexpected one, ordered by file and line.
	Warnings Problems
}

// Parse parses a policy file. The file is JSON (.throttlekit.json) if its first non-blank character
// is { or [, and otherwise YAML (.throttlekit.yaml). name is used only in error messages. The error
// is a *Problems that lists everything that is wrong.
//
// A file of version 1, or without a version, follows the ThrottleKit contract and has the meaning
// defined there. It uses the contract's subset of YAML; see parseSubset. A key that is unknown or
// has no effect produces a warning. If a key appears twice, the last occurrence wins.
//
// A file of version 2 has the same keys but is strict: the warnings of version 1 are errors,
// because a key without effect is usually a limit that somebody relies on. It is a single full YAML
// document, without aliases, anchors or tags. A JSON file may have either version.
//
// A file with a top-level domain or descriptors key and no limiters key is an envoyproxy/ratelimit
// configuration; see docs/guides/envoy.md.
//
// tkcoord differs from the ThrottleKit contract as follows:
//
//   - Each policy counts its keys separately, except that fleetBudget policies with the same prefix
//     share their budgets. In the contract, all policies with the same prefix share the counters of
//     equal keys. Parse warns about policies that would share counters there but do not here.
//   - Meters and policies that use a ledger (see Policy.UsesLedger) count whole credits and whole
//     milliseconds. Their limit is rounded down, which does not change any decision. A limit below
//     1 is rejected, and so is a window with a fractional number of ms.
//   - Batch sizes and concurrency bounds are also rounded down.
//   - As in the contract, a federated sliding window or rolling quota counts in fixed,
//     epoch-aligned windows, and an anchor has no effect. Such a quota is parsed as a fixed quota.
//   - anchor is reduced modulo the period, which gives the same windows.
//   - maxKeys bounds the keys of every policy, not only of meters. No key is evicted, and
//     onMaxKeys says how keys beyond the bound are decided. The default is DefaultMaxKeys.
//   - capture and replay have no effect, and a heartbeatMs outside the supported range is clamped.
//     These produce a warning in both versions.
func Parse(name string, data []byte) (File, error) { return ParseAll([]Source{{name, data}}, false) }

// ParseStrict is like Parse, but applies the strictness of version 2 to version 1 files too. It
// accepts fewer files than Parse, and returns the same policies for those that it accepts.
func ParseStrict(name string, data []byte) (File, error) {
	return ParseAll([]Source{{name, data}}, true)
}

// parse returns the policies of one file, and records its problems and warnings in t.
func (t *fileParser) parse(data []byte, strict bool) []Policy {
	var f File
	if isRatelimit(data) {
		f = t.parseRatelimit(data)
	} else if top, ok := t.read(data); ok {
		f = t.readTopLevel(&top)
	}
	if strict || t.strict {
		t.problems.merge(&t.strictProblems)
	} else {
		t.warnings.merge(&t.strictProblems)
	}
	return f.Policies
}

// versionTwo matches an unindented "version: 2" line. The version must be known before the file is
// parsed, because it selects the YAML parser.
var versionTwo = regexp.MustCompile(`(?m)^["']?version["']?[ \t]*:[ \t]*["']?2(?:\.0*)?["']?[ \t\r]*(?:#.*)?$`)

// read parses data as JSON, YAML or the contract's YAML subset. It returns false if data cannot be
// parsed at all.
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
		return t.parseJSON(data)
	}
	if versionTwo.Match(data) {
		return t.parseYAML(data)
	}
	return t.parseSubset(data)
}

// readTopLevel reads the top-level map of a file.
func (t *fileParser) readTopLevel(n *node) File {
	m := newSection(t, n, config, n.line)
	if !m.isMap("expected an object at the top level") {
		return File{}
	}
	m.readVersion()
	prefix := t.readDefaults(m.find("defaults"))
	for _, block := range []string{"capture", "replay"} {
		if e := m.find(block); e != nil {
			t.warnings.add(t.file, e.line, config.to(block), "has no effect here: see tkcoord policy plan --replay")
		}
	}
	limiters := m.find("limiters")
	if limiters == nil {
		t.reject(n.line, config, "missing `limiters` map: a map from names to policies is required")
		return File{}
	}
	f := t.readLimiters(limiters, prefix)
	m.reportUnread("", []string{"version", "defaults", "limiters", "capture", "replay"})
	return f
}

// readVersion reads and validates the file's version. The ThrottleKit contract does not validate
// it.
func (m section) readVersion() {
	e := m.find("version")
	if e == nil {
		return
	}
	v, ok := plainNumber(e.node.value)
	switch {
	case e.node.kind != number && e.node.kind != text || !ok || v != 1 && v != 2:
		m.reject(e.node.line, m.at.to("version"), "got %v: must be 1 or 2", &e.node)
	case v == 2:
		m.fileParser.strict = true
	}
}

// readDefaults reads the defaults map, and returns the prefix for policies that do not set their
// own, or nil.
func (t *fileParser) readDefaults(e *field) *field {
	if e == nil {
		return nil
	}
	m := newSection(t, &e.node, config.to("defaults"), e.line)
	if !m.isMap("expected an object") {
		return nil
	}
	prefix := m.prefix()
	m.reportUnread("", []string{"prefix"})
	return prefix
}

// readLimiters reads the limiters map, which holds the policies.
func (t *fileParser) readLimiters(e *field, prefix *field) File {
	m := newSection(t, &e.node, config.to("limiters"), e.line)
	if !m.isMap("expected an object: a map from names to policies") {
		return File{}
	}
	if n := len(e.node.fields); n > MaxPolicies {
		t.reject(e.line, m.at, "got %d policies: at most %d are allowed", n, MaxPolicies)
		return File{}
	}
	var f File
	for i := range e.node.fields {
		p := t.readPolicy(&e.node.fields[i], m.at)
		f.Policies = append(f.Policies, p)
		t.lines[p.Name] = e.node.fields[i].line
	}
	t.setPools(f.Policies, &e.node, prefix)
	return f
}
