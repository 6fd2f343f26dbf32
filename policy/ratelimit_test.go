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
  - key: user
    value: ann
    rate_limit: { unit: minute, requests_per_unit: 90 }
    quota_mode: true
    metadata: { tier: gold, limiters: [ 1.5, "yes", yes, ~ ], key: { <<: *usual } }
  - { key: user, value: bob, rate_limit: { unit: day, requests_per_unit: 7 } }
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
policies:
  "ns%2Fgateway/path,user":
    strategy: gcra
    limit: 60
    period: 5m
    burst: 9
  "ns%2Fgateway/user":
    limit: 60
    period: 1m
    patterns:
      ann: {limit: 90}
  "ns%2Fgateway/user~1d":
    limit: 7
    period: 1d
domains:
  "ns/gateway":
    user: {policy: "ns%2Fgateway/user", limit: 60, shadow: true, refunds: true, name: "usual"}
    "user=007": {unlimited: true, replaces: "usual"}
    "user=a%2Cb": {deny: 1h}
    "user=ann": {policy: "ns%2Fgateway/user", limit: 90, refunds: true, quotaMode: true, metadata: "{\"key\":{\"name\":\"usual\",` +
		`\"requests_per_unit\":60,\"unit\":\"MINUTE\"},\"limiters\":[1.5,\"yes\",true,null],\"tier\":\"gold\"}"}
    "user=bob": {policy: "ns%2Fgateway/user~1d", refunds: true}
    "%63onstru%63tor": {}
    "path=/files/*": {shared: true}
    "path=/files/*,user": {policy: "ns%2Fgateway/path,user", refunds: true, name: "usual"}
`
	own := slices.DeleteFunc(slices.Clone(f.Policies), func(p Policy) bool { return p.IsOverride() })
	if got := string(Format(own)); got != want || len(f.Policies) != 4+6 {
		t.Errorf("%d policies:\n%s", len(f.Policies), got)
	}
	if w := f.Warnings.List; len(w) != 2 || w[0].Line != 15 || w[1].Line != 24 {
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
		`{key: a, quota_mode: maybe}`:                                 "true or false",
		`{key: a, metadata: [b]}`:                                     "expected a map",
		`{key: a, metadata: {b: .inf}}`:                               "unsupported value",
		`{key: a, metadata: &m {b: *m}}`:                              "levels",
		`{key: a, value: b}, {key: a_b}`:                              "the same descriptor",
		`{key: a, share_threshold: true}`:                             "with a *",
		`&a {key: abcdefghijklmnopqrstuvwxyz, descriptors: [*a]}`:     "at most 4096",
		`&a {<<: [*a, *a]}`:                                           "levels",
		bomb:                                                          "written out",
	} {
		if _, err := Parse("f", []byte("domain: d\ndescriptors: ["+entries+"]")); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%.80s: %.300v, want %q", entries, err, want)
		}
	}
}

// envoyproxy/ratelimit reads every file with a YAML parser, so all of these are the same to it.
func TestRatelimitSpellings(t *testing.T) {
	want := mustParse(t, "domain: d\ndescriptors:\n- key: limiters\n  rate_limit: {unit: day, requests_per_unit: 1}")
	for name, text := range map[string]string{
		"JSON":     `{"domain":"d","descriptors":[{"key":"limiters","rate_limit":{"unit":"day","requests_per_unit":1}}]}`,
		"indented": "    domain: d\n    descriptors:\n    - key: limiters\n      rate_limit: {unit: day, requests_per_unit: 1}",
		"JSON with tabs": "{\n\t\"descriptors\": [{\"key\": \"limiters\",\n\t\t\"rate_limit\": " +
			"{\"unit\": \"day\", \"requests_per_unit\": 1}}],\n\t\"domain\" : \"d\"\n}\n",
		"flow": "# limiters: none\n--- {domain: d, descriptors: [{key: limiters, rate_limit: {unit: day, requests_per_unit: 1}}]}",
	} {
		if got := mustParse(t, text); !equalPolicies(got, want) {
			t.Errorf("%s: got\n%s", name, Format(got))
		}
	}
}

// Whatever else changes in a file, the counts of a period stay in the policy that has them.
func TestGeneratedPoliciesKeepTheirNames(t *testing.T) {
	var current []Policy
	for _, step := range []struct{ rules, want string }{
		{"a=day", "d/user=1d"},
		{"b=hour a=day", "d/user=1d d/user~1h=1h"},
		{"=minute b=hour a=day", "d/user=1d d/user~1h=1h d/user~1m=1m"},
		{"=minute b=hour a=day", "d/user=1d d/user~1h=1h d/user~1m=1m"},
		{"=hour", "d/user~1h=1h"},
		{"=second b=hour", "d/user=1s d/user~1h=1h"},
		{"=minute", "d/user=1m"},
	} {
		text := "domain: d\ndescriptors:\n"
		for rule := range strings.FieldsSeq(step.rules) {
			value, unit, _ := strings.Cut(rule, "=")
			text += fmt.Sprintf("- {key: user, value: %q, rate_limit: {unit: %s, requests_per_unit: 1}}\n", value, unit)
		}
		changes := Preview(current, mustParse(t, text), false)
		current = nil
		var got []string
		for _, c := range changes {
			if c.Kind != Delete {
				current = append(current, c.New)
			}
			if c.New.HasFixedWindows() && !c.New.IsOverride() {
				got = append(got, c.Name+"="+formatDuration(c.New.Cadence.Period))
			}
		}
		if strings.Join(got, " ") != step.want {
			t.Errorf("%s: got %v, want %s", step.rules, got, step.want)
		}
		all := byName(current)
		for i, r := range all["d/"].Rules {
			_, name, _ := strings.Cut(strings.Fields(step.rules)[i], "=")
			if unit, _ := UnitNamed(name); all[r.Policy].Cadence.Period != unit.Period {
				t.Errorf("%s: the rule %v names the policy %s", step.rules, r.Descriptor, r.Policy)
			}
		}
	}
}

// Removing a rule deletes its generated policy, even without --prune, and deletes nothing else.
func TestRemovedRule(t *testing.T) {
	parse := func(text string) []Policy { return mustParse(t, text) }
	const limit = "rate_limit: {unit: day, requests_per_unit: 1}"
	current := append(parse("domain: d\ndescriptors: [{key: a, "+limit+"}, {key: b, "+limit+"}]"),
		parse("domains: {e: {x: {policy: d/b}}}\npolicies: {d/c: {strategy: gcra, limit: 1, period: 1s}}")...)
	for _, c := range Preview(current, parse("domain: d"), false) {
		if (c.Kind == Delete) != (c.Name == "d/a") {
			t.Errorf("%s %s", c.Kind, c.Name)
		}
	}
}

// Parsed policies are valid, and survive a round trip through Format.
func FuzzRatelimit(f *testing.F) {
	f.Add(ratelimitFile)
	f.Add("domain: d")
	f.Add("domain: d\ndescriptors: [{key: " + strings.Repeat("k", 700) + ", value: " + strings.Repeat("v", 700) +
		", rate_limit: {unit: day, requests_per_unit: 1}}]")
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
		if again, err := Parse("again", Format(file.Policies)); err != nil || !equalPolicies(again.Policies, file.Policies) {
			t.Errorf("%v\n%s", err, Format(file.Policies))
		}
	})
}
