package policy

import (
	"bytes"
	"regexp"
	"unicode/utf8"
)

// A File is what a policy file says, or several files together.
type File struct {
	Policies []Policy // by name, each name once
	// Warnings are about keys that have no effect, or not the expected one, in the
	// order of lines.
	Warnings Problems
}

// Parse reads a policy file: .throttlekit.yaml, or .throttlekit.json if its
// first character is { or [. name is only used as the file's name in problems.
// The error is a *Problems with everything that is wrong.
//
// Files of version 1, or without a version, are files of the ThrottleKit
// contract and mean the same as there. They are in the contract's subset of
// YAML, see subset. A key that is unknown or has no effect gives a warning. If
// a key appears twice, the last one counts.
//
// Files of version 2 have the same keys and are strict: what gives a warning in
// version 1 is a problem, since a key without effect is most often a limit that
// somebody relies on. They are full YAML of one document, without aliases,
// anchors and tags. JSON files may have either version.
//
// A file with the key domain and without limiters is one of envoyproxy/ratelimit, see docs/envoy.md.
//
// These are the differences to the contract:
//
//   - Each policy counts its keys alone, except that fleetBudgets of one prefix share
//     their budgets. In the contract all policies of one prefix share the counters of
//     equal keys. Those that do not share them here give a warning.
//   - Policies that count in windows of a ledger (see Policy.Ledger) and meters
//     count whole credits in whole ms. Their limit is rounded down, which gives
//     the same answers. A limit below 1 is refused, and so is a window with a
//     fraction of a ms.
//   - Batches and the bounds of concurrency are rounded down, too.
//   - A sliding window or rolling quota that is federated counts in fixed windows
//     aligned on the epoch, and an anchor has no effect, as in the contract; such a
//     quota is read as a fixed one.
//   - anchor is taken modulo the period, which gives the same windows.
//   - maxKeys bounds the keys of every policy, not only of meters, and refuses keys
//     beyond it instead of forgetting others. Its default is DefaultMaxKeys.
//   - capture and replay have no effect, and give a warning in both versions.
func Parse(name string, data []byte) (File, error) { return ParseAll([]Source{{name, data}}, false) }

// ParseStrict is Parse, but what gives a warning in version 1 is a problem
// there too. So it accepts fewer files than Parse, and gives the same policies.
func ParseStrict(name string, data []byte) (File, error) {
	return ParseAll([]Source{{name, data}}, true)
}

// parse returns the policies of one file, and records its problems and warnings in t.
func (t *tree) parse(data []byte, strict bool) []Policy {
	var f File
	if isRatelimit(data) {
		f = t.ratelimit(data)
	} else if top, ok := t.read(data); ok {
		f = t.top(&top)
	}
	if strict || t.strict {
		t.problems.merge(&t.remarks)
	} else {
		t.warnings.merge(&t.remarks)
	}
	return f.Policies
}

// versionTwo finds a line "version: 2" at the left margin. It is needed before
// the file is read, since the version says how to read it.
var versionTwo = regexp.MustCompile(`(?m)^["']?version["']?[ \t]*:[ \t]*["']?2(?:\.0*)?["']?[ \t\r]*(?:#.*)?$`)

// read turns the bytes of a file into values, if they can be read at all.
func (t *tree) read(data []byte) (node, bool) {
	if len(data) > MaxFileSize {
		t.refuse(0, nil, "got %d bytes: at most %d are allowed", len(data), MaxFileSize)
		return node{}, false
	}
	data = bytes.TrimPrefix(data, []byte("\ufeff"))
	if !utf8.Valid(data) {
		t.refuse(0, nil, "got bytes that are not UTF-8: write the file in UTF-8")
		return node{}, false
	}
	if s := bytes.TrimSpace(data); len(s) > 0 && (s[0] == '{' || s[0] == '[') {
		return t.json(data)
	}
	if versionTwo.Match(data) {
		return t.yaml(data)
	}
	return t.subset(data)
}

// top reads the top level of a file.
func (t *tree) top(n *node) File {
	m := newSection(t, n, config, n.line)
	if !m.isMap("expected an object at the top level") {
		return File{}
	}
	m.version()
	prefix := t.defaults(m.find("defaults"))
	for _, block := range []string{"capture", "replay"} {
		if e := m.find(block); e != nil {
			t.warnings.add(t.file, e.line, config.to(block), "has no effect here")
		}
	}
	limiters := m.find("limiters")
	if limiters == nil {
		t.refuse(n.line, config, "missing `limiters` map: a map from names to policies is required")
		return File{}
	}
	f := t.limiters(limiters, prefix)
	m.rest("", []string{"version", "defaults", "limiters", "capture", "replay"})
	return f
}

// version reads which version a file has. The contract does not check it.
func (m section) version() {
	e := m.find("version")
	if e == nil {
		return
	}
	v, ok := plainNumber(e.node.value)
	switch {
	case e.node.kind != number && e.node.kind != text || !ok || v != 1 && v != 2:
		m.refuse(e.node.line, m.at.to("version"), "got %v: must be 1 or 2", &e.node)
	case v == 2:
		m.tree.strict = true
	}
}

// defaults reads the prefix of policies that have none of their own.
func (t *tree) defaults(e *field) *field {
	if e == nil {
		return nil
	}
	m := newSection(t, &e.node, config.to("defaults"), e.line)
	if !m.isMap("expected an object") {
		return nil
	}
	prefix := m.prefix()
	m.rest("", []string{"prefix"})
	return prefix
}

// limiters reads the policies.
func (t *tree) limiters(e *field, prefix *field) File {
	m := newSection(t, &e.node, config.to("limiters"), e.line)
	if !m.isMap("expected an object: a map from names to policies") {
		return File{}
	}
	if n := len(e.node.fields); n > MaxPolicies {
		t.refuse(e.line, m.at, "got %d policies: at most %d are allowed", n, MaxPolicies)
		return File{}
	}
	var f File
	for i := range e.node.fields {
		p := t.policy(&e.node.fields[i], m.at)
		f.Policies = append(f.Policies, p)
		t.lines[p.Name] = e.node.fields[i].line
	}
	t.setPools(f.Policies, &e.node, prefix)
	return f
}
