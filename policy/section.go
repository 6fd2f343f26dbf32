package policy

import (
	"math"
	"slices"
	"strings"

	"github.com/tkcoord/tkcoord/escrow"
)

// A section is a map that is being read, together with its position in the file. Its methods record
// a problem for an invalid value and continue, so that one run finds all of a file's problems.
// After a problem, the values that they return are placeholders and are never applied.
type section struct {
	*fileParser
	node *node
	at   *path
	line int // the line of the key whose value is this map
	// readKeys lists the keys that the parser has looked up. All other keys have no effect.
	readKeys *[]string
}

func newSection(t *fileParser, n *node, at *path, line int) section {
	return section{fileParser: t, node: n, at: at, line: line, readKeys: new([]string)}
}

// isMap reports whether the section is a map. If it is not, isMap records problem, unless the value
// was already reported as invalid.
func (m section) isMap(problem string) bool {
	if m.node.kind != mapping && m.node.kind != invalid {
		m.reject(m.node.line, m.at, "%s, got %v", problem, m.node)
	}
	return m.node.kind == mapping
}

// find marks key as read and returns its field. It returns nil if the key is absent, or its value
// is null or was already reported as invalid.
func (m section) find(key string) *field {
	*m.readKeys = append(*m.readKeys, key)
	e := m.node.find(key)
	if e == nil || e.node.kind == null || e.node.kind == invalid {
		return nil
	}
	return e
}

// child returns the section for the value of e, which is one of the section's fields.
func (m section) child(e *field) section {
	return newSection(m.fileParser, &e.node, m.at.to(e.key), e.line)
}

// optionalMap returns the section for the value of key, and whether that value is a map. If the
// value is something else, optionalMap records a problem, in which want describes the expected map.
func (m section) optionalMap(key, want string) (section, bool) {
	e := m.find(key)
	if e == nil {
		return newSection(m.fileParser, &node{}, m.at.to(key), m.line), false
	}
	s := m.child(e)
	return s, s.isMap("expected " + want)
}

// reportUnread calls warnOrReject for every key of the section that was not read or has a null
// value. known lists the keys that are valid in some sections of this type. For an unread key in
// known, the message says that what, a description such as "strategy gcra", does not use the key.
// If what is empty, such keys are not reported.
func (m section) reportUnread(what string, known []string) {
	for i := range m.node.fields {
		e := &m.node.fields[i]
		switch {
		case slices.Contains(*m.readKeys, e.key):
			if e.node.kind == null && m.isNative {
				m.reject(e.line, m.at.to(e.key), "got nothing: give the key a value, or remove it")
			} else if e.node.kind == null && !slices.Contains(throttleKitBlocks, e.key) {
				m.warnOrReject(e.line, m.at.to(e.key), "got nothing: read as if the key were absent")
			}
		case slices.Contains(known, e.key):
			if what != "" {
				m.warnOrReject(e.line, m.at.to(e.key), "got %v: %s does not use it, remove it", &e.node, what)
			}
		case !m.isNative && isNativeOnly(m.at.key, e.key):
			m.reject(e.line, m.at.to(e.key), nativeKeyProblem, e.key)
		default:
			m.warnOrReject(e.line, m.at.to(e.key), "got an unknown key: %v", suggestion{e.key, known})
		}
	}
}

// reportMissing records that a required key is absent. want describes the expected value.
func (m section) reportMissing(key, want string) {
	if e := m.node.find(key); e == nil || e.node.kind != invalid {
		m.reject(m.line, m.at.to(key), "required: %s", want)
	}
}

// A numberRule restricts the values of a numeric key. text describes the restriction in error
// messages.
type numberRule struct {
	text string
	ok   func(float64) bool // called only with finite numbers
}

var (
	aboveZero  = numberRule{"a number above 0", func(x float64) bool { return x > 0 }}
	oneOrMore  = numberRule{"a number of at least 1", func(x float64) bool { return x >= 1 }}
	countRange = numberRule{"a number from 0 to 9007199254740991", func(x float64) bool {
		return x >= 0 && x <= float64(escrow.MaxCredits)
	}}
	idleTimeRange = numberRule{"a number of ms from 0 to 316224000000", func(x float64) bool {
		return x >= 0 && x <= float64(escrow.MaxPeriod)
	}}
	priceRange     = numberRule{"a number above 0, at most 1000000000", func(x float64) bool { return x > 0 && x <= 1e9 }}
	aboveZeroToOne = numberRule{"a number above 0, at most 1", func(x float64) bool { return x > 0 && x <= 1 }}
	halfToBelowOne = numberRule{"a number from 0.5 to below 1", func(x float64) bool { return x >= 0.5 && x < 1 }}
)

// number returns the value of key, which must be a finite number that satisfies r. It returns def
// if the key is absent.
func (m section) number(key string, r numberRule, def float64) float64 {
	e := m.find(key)
	if e == nil {
		return def
	}
	x, ok := m.numberOf(e)
	if !ok || !r.ok(x) {
		m.reject(e.node.line, m.at.to(key), "got %v: must be %s", &e.node, r.text)
		return def
	}
	return x
}

// required is like number, for a key that must be present. It returns 0 if the key is absent.
func (m section) required(key string, r numberRule) float64 {
	if m.find(key) == nil {
		m.reportMissing(key, r.text)
		return 0
	}
	return m.number(key, r, 0)
}

// numberOf returns the value of a field if it is a finite number.
func (m section) numberOf(e *field) (float64, bool) {
	if e.node.kind != number {
		return 0, false
	}
	if leadingZero.MatchString(e.node.value) {
		m.warnOrReject(e.node.line, m.at.to(e.key), "got %v: read as a decimal number, write it without the zero", &e.node)
	}
	return plainNumber(e.node.value)
}

// whole returns the value of key, which must be an integer in [lo, hi]. It returns def if the key
// is absent.
func (m section) whole(key string, lo, hi, def int64) int64 {
	return m.integer(key, lo, hi, def, false)
}

// floor is like whole, for a key that the ThrottleKit contract allows to be fractional. In a file of
// ThrottleKit, it rounds the value down.
func (m section) floor(key string, lo, hi, def int64) int64 {
	return m.integer(key, lo, hi, def, !m.isNative)
}

// integer implements whole and, if allowFraction is true, floor.
func (m section) integer(key string, lo, hi, def int64, allowFraction bool) int64 {
	e := m.find(key)
	if e == nil {
		return def
	}
	x, ok := m.numberOf(e)
	v := math.Floor(x)
	if !ok || v < float64(lo) || v > float64(hi) || v != x && !allowFraction {
		whole := "whole "
		if allowFraction {
			whole = ""
		}
		m.reject(e.node.line, m.at.to(key), "got %v: must be a %snumber from %d to %d", &e.node, whole, lo, hi)
		return def
	}
	if v != x {
		m.warnOrReject(e.node.line, m.at.to(key), "got %v: counts as %.0f", &e.node, v)
	}
	return int64(v)
}

// credits returns the value of a required key as a limit in whole credits, or 0 if it is absent or
// invalid.
func (m section) credits(key string) escrow.Credits {
	if m.find(key) == nil {
		m.reportMissing(key, "a number from 1 to 9007199254740991")
		return 0
	}
	return escrow.Credits(m.floor(key, 1, int64(escrow.MaxCredits), 0))
}

func (m section) boolean(key string) bool {
	e := m.find(key)
	if e == nil {
		return false
	}
	if e.node.kind != boolean {
		m.reject(e.node.line, m.at.to(key), "got %v: must be true or false", &e.node)
	}
	return e.node.value == "true"
}

// isFalse reports whether a boolean key whose default is true is present and false.
func (m section) isFalse(key string) bool { return m.find(key) != nil && !m.boolean(key) }

// text returns the string value of key, or "" if the key is absent.
func (m section) text(key string) string {
	e := m.find(key)
	if e == nil {
		return ""
	}
	if e.node.kind != text {
		m.reject(e.node.line, m.at.to(key), "got %v: must be a string", &e.node)
	}
	return e.node.value
}

// choice returns the value of key and reports whether it is one of allowed. If the key is absent,
// choice returns def; an empty def makes the key required. problem begins the error message for any
// other value, for example "unknown strategy".
func (m section) choice(key, def, problem string, allowed []string) (string, bool) {
	e := m.find(key)
	switch {
	case e == nil && def == "":
		m.reportMissing(key, "one of "+strings.Join(allowed, ", "))
		return "", false
	case e == nil:
		return def, true
	case e.node.kind == text && slices.Contains(allowed, e.node.value):
		return e.node.value, true
	}
	m.reject(e.node.line, m.at.to(key), "%s %v: %v", problem, &e.node, suggestion{e.node.value, allowed})
	return "", false
}
