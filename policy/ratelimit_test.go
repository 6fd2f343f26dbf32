package policy

import (
	"fmt"
	"slices"
	"strings"
	"testing"
)

const ratelimitFile = `---
domain: ns/gateway
descriptors:
  - key: user
    rate_limit: &usual { unit: MINUTE, requests_per_unit: 60, name: usual }
    shadow_mode: yes
  - { key: user, value: 007, rate_limit: { unlimited: true, replaces: [ { name: usual } ] } }
  - { key: user, value: "a,b", rate_limit: { unit: hour, requests_per_unit: 0 } }
  - { key: constructor, detailed_metric: true }
---
domain: ns/gateway
descriptors:
  - key: path
    value: /files/*
    share_threshold: true
    descriptors:
      - key: user
        rate_limit: { <<: *usual, unit_multiplier: 5, strategy: gcra, burst: 9, shadow_mode: true }
`

func TestRatelimitFile(t *testing.T) {
	f, err := Parse("f", []byte(ratelimitFile))
	if err != nil {
		t.Fatal(err)
	}
	const want = `version: 2
limiters:
  "ns%2Fgateway/":
    descriptors:
      user: {policy: "ns%2Fgateway/user", shadow: true, name: "usual"}
      "user=007": {unlimited: true, replaces: "usual"}
      "user=a%2Cb": {deny: 1h}
      "%63onstru%63tor": {}
      "path=/files/*": {shared: true}
      "path=/files/*,user": {policy: "ns%2Fgateway/path=/files/*,user", name: "usual"}
  "ns%2Fgateway/path=/files/*,user":
    strategy: gcra
    limit: 60
    period: 5m
    burst: 9
  "ns%2Fgateway/user":
    strategy: fixedWindow
    limit: 60
    period: 1m
`
	own := slices.DeleteFunc(slices.Clone(f.Policies), func(p Policy) bool { return p.IsOverride() })
	if got := string(Format(own)); got != want || len(f.Policies) != 3+6 {
		t.Errorf("%d policies:\n%s", len(f.Policies), got)
	}
	if w := f.Warnings.List; len(w) != 2 || w[0].Line != 9 || w[1].Line != 18 {
		t.Errorf("warnings: %v", w)
	}
}

func TestRatelimitProblems(t *testing.T) {
	bomb := "&a0 {key: a}"
	for i := range 40 {
		bomb += fmt.Sprintf(", &a%d {key: a%[1]d, descriptors: [{<<: *a%d, value: x}, {<<: *a%[2]d, value: y}]}", i+1, i)
	}
	for entries, want := range map[string]string{
		`{key: a, rate_limt: {}}`: `f:2: config.descriptors.rate_limt: got an ` +
			`unknown key: did you mean`,
		`{key: a, rate_limit: {unit: minutes}}`:                       `unit: got "minutes": did you mean`,
		`{key: a, rate_limit: {unit: day, requests_per_unit: -1}}`:    "a whole number",
		`{key: a, rate_limit: {unit: day, requests_per_unit: 0.5}}`:   "a whole number",
		`{key: a, rate_limit: {unit: year, unit_multiplier: 999999}}`: "from 1 to 10",
		`{key: a, quota_mode: true}`:                                  "quota_mode",
		`{key: a, metadata: {b: c}}`:                                  "metadata",
		`{key: a, value: b}, {key: a_b}`:                              "the same descriptor",
		`{key: a, share_threshold: true}`:                             "with a *",
		`&a {key: a, descriptors: [*a]}`:                              "at most 1000",
		`&a {<<: [*a, *a]}`:                                           "levels",
		bomb:                                                          "written out",
	} {
		if _, err := Parse("f", []byte("domain: d\ndescriptors: ["+entries+"]")); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%.80s: %.300v, want %q", entries, err, want)
		}
	}
}

// Removing a rule deletes its generated policy, even without --prune, and deletes nothing else.
func TestRemovedRule(t *testing.T) {
	parse := func(text string) []Policy {
		f, err := Parse("f", []byte(text))
		if err != nil {
			t.Fatal(err)
		}
		return f.Policies
	}
	const limit = "rate_limit: {unit: day, requests_per_unit: 1}"
	current := append(parse("domain: d\ndescriptors: [{key: a, "+limit+"}, {key: b, "+limit+"}]"),
		parse("version: 2\nlimiters: {e/: {descriptors: {x: {policy: d/b}}}, d/c: {strategy: gcra, limit: 1, period: 1s}}")...)
	for _, c := range Plan(current, parse("domain: d"), false) {
		if (c.Kind == Delete) != (c.Name == "d/a") {
			t.Errorf("%s %s", c.Kind, c.Name)
		}
	}
}

// Parsed policies are valid, and survive a round trip through Format.
func FuzzRatelimit(f *testing.F) {
	f.Add(ratelimitFile)
	f.Add("domain: d")
	f.Add("domain: d\ndescriptors: [{key: \"~1s\\t%41\", value: " + strings.Repeat("é", 200) + ", rate_limit: {unit: day, " +
		"requests_per_unit: 1}}]")
	f.Fuzz(func(t *testing.T, text string) {
		file, err := Parse("f", []byte(text))
		if err != nil || !isRatelimit([]byte(text)) {
			return
		}
		for _, p := range file.Policies {
			if err := p.Validate(); err != nil {
				t.Error(err)
			}
		}
		if again, err := Parse("again", Format(file.Policies)); err != nil || !slices.Equal(again.Policies, file.Policies) {
			t.Errorf("%v\n%s", err, Format(file.Policies))
		}
	})
}
