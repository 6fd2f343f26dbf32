package policy

import (
	"encoding/json"
	"fmt"
	"io/fs"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/santhosh-tekuri/jsonschema/v6"
	"go.yaml.in/yaml/v3"
)

const schemaPath = "../docs/reference/policy.schema.json"

// newValidator returns a function that checks a file against the schema, as an editor does.
func newValidator(t *testing.T) func(text string) error {
	t.Helper()
	schema, err := jsonschema.NewCompiler().Compile(schemaPath)
	if err != nil {
		t.Fatal(err)
	}
	return func(text string) error {
		var value any
		if err := yaml.Unmarshal([]byte(text), &value); err != nil {
			return err
		}
		return schema.Validate(withStringKeys(value))
	}
}

// withStringKeys converts the keys that YAML reads as numbers or booleans to strings.
func withStringKeys(value any) any {
	converted := map[string]any{}
	switch m := value.(type) {
	case map[string]any:
		for key, v := range m {
			converted[key] = withStringKeys(v)
		}
	case map[any]any:
		for key, v := range m {
			converted[fmt.Sprint(key)] = withStringKeys(v)
		}
	default:
		return value
	}
	return converted
}

var yamlBlock = regexp.MustCompile("(?s)```yaml\n(.*?)```")

// topLevelKey matches the texts that may be policy files, in any format.
var topLevelKey = regexp.MustCompile(`(?:policies|domains|limiters|descriptors)"?\s*:`)

// The schema accepts every policy file of the repository and of its pages that the parser accepts, and the
// native file that it is converted to.
func TestSchemaAcceptsValidFiles(t *testing.T) {
	validate, checked := newValidator(t), 0
	err := filepath.WalkDir("..", func(path string, entry fs.DirEntry, err error) error {
		if err != nil || entry.IsDir() {
			if err == nil && path != ".." && (strings.HasPrefix(entry.Name(), ".") || entry.Name() == "node_modules") {
				return fs.SkipDir
			}
			return err
		}
		var texts []string
		switch filepath.Ext(path) {
		case ".yaml", ".yml", ".json":
			texts = append(texts, string(read(t, path)))
		case ".md":
			for _, m := range yamlBlock.FindAllSubmatch(read(t, path), -1) {
				texts = append(texts, string(m[1]))
			}
		}
		for _, text := range texts {
			if !topLevelKey.MatchString(text) {
				continue
			}
			// ThrottleKit's notation allows some files that are not YAML, which no editor can check.
			f, err := Parse(path, []byte(text))
			if err != nil || yaml.Unmarshal([]byte(text), new(any)) != nil {
				continue
			}
			checked++
			if err := validate(text); err != nil {
				t.Errorf("%s: %v", path, err)
			}
			if err := validate(string(Format(f.Policies))); err != nil {
				t.Errorf("%s, converted: %v", path, err)
			}
		}
		return nil
	})
	if err != nil || checked < 40 {
		t.Errorf("checked %d files: %v", checked, err)
	}
}

func TestSchemaRejectsMistakes(t *testing.T) {
	validate := newValidator(t)
	files := []string{
		"version: 2",
		"version: 2\npolicy: {}",
		"version: 1\npolicies: {}",
		"version: 3\npolicies: {}",
		"version: 2\nlimiters: {}",
		"policies: {}\ndefaults: {prefix: a}",
		"limiters:\n  p: { strategy: gcr, limit: 5, period: 1m }",
		"domains: {shop: {user: {polcy: p}}}",
		"domains: {shop: {user: {deny: 60}}}",
	}
	for _, p := range []string{
		"",
		"limit: 5",
		"period: 1m",
		"limit: 2.5, period: 1m",
		"limit: -1, period: 1m",
		"limit: 5, period: 60",
		`limit: 5, period: "60"`,
		"limit: 5, period: 1 minute",
		"limit: 5, period: monthly",
		"limit: 5, windowMs: 1000",
		"limit: 5, period: 1m, burst: 2",
		"limit: 5, period: 1m, buckets: 2",
		"limit: 5, period: 1d, timezone: Europe/Paris",
		"limit: 5, period: day, anchor: 1000",
		"limit: 5, period: day, billingPeriods: true",
		"limit: 5, period: month, weekStartsOn: sunday",
		"limit: 5, period: week, weekStartsOn: sun",
		"limit: 5, period: day, fairShare: true",
		"limit: 5, period: 1m, blockFor: 900",
		"limit: 5, period: 1m, plans: {pro: 100}",
		"limit: 5, period: 1m, plans: {pro: {period: 1h}}",
		"limit: 5, period: 1m, windows: {day: {limit: 100}}",
		"limit: 5, period: 1m, windows: {day: {limit: 100, period: 1d, blockFor: 1m}}",
		"limit: 5, period: 1m, leasing: always",
		"limit: 5, period: 1m, leasing: {lowWater: 2}",
		"limit: 5, period: 1m, leasing: {batch: 2, orderCost: 5}",
		"limit: 5, period: 1m, throttlekit: {block: budget}",
		"strategy: fixedwindow, limit: 5, period: 1m",
		"strategy: quota, limit: 5, period: month",
		"strategy: gcra, limit: 0, period: 1m",
		"strategy: gcra, limit: 5, period: month",
		"strategy: gcra, limit: 5, period: 1m, brust: 2",
		"strategy: gcra, limit: 5, period: 1m, burst: 0.5",
		"strategy: gcra, limit: 5, period: 1m, maxDelay: 1s",
		"strategy: gcra, limit: 5, period: 1m, fairShare: true",
		"strategy: leakyBucket, limit: 5, period: 1s",
		"strategy: leakyBucket, limit: 5, period: 1s, maxDelay: 1s, burst: 2",
		"tokenBudget: {budget: 5, windowMs: 1000}",
		"concurrency: 5",
		"concurrency: {}",
		"concurrency: {maxLimit: 5}",
		"concurrency: {limit: 5}, limit: 5",
		"concurrency: {limit: 5}, perKey: true",
		"concurrency: {limit: 5, adaptive: true}",
		"concurrency: {limit: 5, adaptive: {rttWindow: 2}}",
		"concurrency: {limit: 5, adaptive: {tolerance: 1.2}}",
	} {
		files = append(files, "policies: {p: {"+p+"}}")
	}
	for _, text := range files {
		if _, err := Parse("mistake", []byte(text)); err == nil {
			t.Errorf("the parser accepts:\n%s", text)
		}
		if validate(text) == nil {
			t.Errorf("the schema accepts:\n%s", text)
		}
	}
}

// keyLookup matches the calls with which the parser reads a key.
var keyLookup = regexp.MustCompile(
	`\b[a-z]\.(?:find|whole|floor|number|required|boolean|isFalse|choice|credits|text|duration|millis|optionalMap)\("(\w+)"`)

// The schema has every key that the parser of native files reads, and no other.
func TestSchemaHasEveryKey(t *testing.T) {
	schema, described := readSchema(t), map[string]bool{}
	keysOf := map[string][]string{
		"file": fileKeys, "strategy": limitKeys, "policy": policyKeys, "window": slices.Concat(limitKeys, []string{"shadow"}),
		"size": sizeKeys, "leasing": leasingKeys, "concurrency": concurrencyKeys, "adaptive": adaptiveKeys, "rule": ruleKeys,
		"throttlekit": {"strategy", "block"},
	}
	for name, want := range keysOf {
		var got []string
		for _, p := range schema.properties(name) {
			got, described[p.key] = append(got, p.key), true
			if p.Description == "" {
				t.Errorf("%s.%s has no description", name, p.key)
			}
		}
		slices.Sort(got)
		if want := slices.Sorted(slices.Values(want)); !slices.Equal(got, want) {
			t.Errorf("%s: the schema has the keys %v, and the parser has %v", name, got, want)
		}
	}
	// The parser uses those lists only for its messages, so it could read a key that they lack.
	names, err := filepath.Glob("*.go")
	if err != nil {
		t.Fatal(err)
	}
	for _, name := range names {
		if strings.HasPrefix(name, "ratelimit") || strings.HasPrefix(name, "throttlekit") || strings.HasSuffix(name, "_test.go") {
			continue
		}
		for _, m := range keyLookup.FindAllStringSubmatch(string(read(t, name)), -1) {
			if !described[m[1]] {
				t.Errorf("the schema lacks the key %s, which %s reads", m[1], name)
			}
		}
	}
}

// probedFiles has, for definitions of the schema, files with a place for one more key.
var probedFiles = map[string][]string{
	"file": {"policies: {}\n%s"},
	"policy": policyFiles(
		"limit: 5, period: 1m, %s", "limit: 5, period: week, %s", "limit: 5, period: month, %s", "limit: 5, %s", "period: 1m, %s",
		"strategy: gcra, period: 1m, %s", "strategy: gcra, limit: 5, period: 1m, %s", "strategy: tokenBucket, limit: 5, period: 1m, %s",
		"strategy: slidingWindow, limit: 5, period: 1m, %s", "limit: 5, period: 1s, maxDelay: 1s, %s", "concurrency: {limit: 5}, %s",
	),
	"window": policyFiles(
		"limit: 5, period: 1m, windows: {w: {limit: 5, period: 1m, %s}}",
		"limit: 5, period: 1m, windows: {w: {limit: 5, period: week, %s}}",
		"limit: 5, period: 1m, windows: {w: {limit: 5, period: month, %s}}",
		"limit: 5, period: 1m, windows: {w: {strategy: slidingWindow, limit: 5, period: 1m, %s}}",
	),
	"size": policyFiles(
		"strategy: gcra, limit: 5, period: 1m, plans: {a: {%s}}", "limit: 5, period: 1m, fairShare: true, plans: {a: {%s}}",
		"concurrency: {limit: 1, perKey: true}, plans: {a: {%s}}",
	),
	"leasing": policyFiles(
		"limit: 5, period: 1m, leasing: {%s}", "limit: 5, period: 1m, leasing: {batch: 2, %s}",
		"limit: 5, period: 1m, leasing: {sizing: eoq, %s}",
	),
	"concurrency": policyFiles("concurrency: {%s}", "concurrency: {limit: 5, %s}"),
	"adaptive": policyFiles(
		"concurrency: {limit: 1000000, adaptive: {%s}}", "concurrency: {limit: 1000000, adaptive: {algorithm: gradient2, %s}}",
	),
	"rule": {"domains: {d: {user: {policy: p, %s}}}", "domains: {d: {user: {%s}}}"},
}

// policyFiles returns a file for each of the given contents of a policy.
func policyFiles(contents ...string) (files []string) {
	for _, content := range contents {
		files = append(files, "policies: {p: {"+content+"}}")
	}
	return files
}

// The defaults in the schema are those of the parser, and the schema accepts the values at and around
// its bounds that the parser accepts.
func TestSchemaDefaultsAndBounds(t *testing.T) {
	validate, schema := newValidator(t), readSchema(t)
	file := func(template, setting string) string { return strings.Replace(template, "%s", setting, 1) }
	for name, templates := range probedFiles {
		for _, p := range schema.properties(name) {
			isDefault := p.Default == nil
			for _, template := range templates {
				without, _ := Parse("", []byte(file(template, "")))
				with, err := Parse("", []byte(file(template, p.key+": "+string(p.Default))))
				isDefault = isDefault || err == nil && slices.EqualFunc(with.Policies, without.Policies, Policy.Equal)
				for _, value := range p.probes() {
					text := file(template, p.key+": "+value)
					if _, err := Parse("", []byte(text)); err == nil && validate(text) != nil {
						t.Errorf("the parser accepts what the schema rejects:\n%s", text)
					}
				}
			}
			if !isDefault {
				t.Errorf("%s.%s: the parser does not have the default %s", name, p.key, p.Default)
			}
		}
	}
}

// probes returns the values that the property enumerates, and the numbers at and next to its bounds.
func (p *schemaNode) probes() (values []string) {
	for i := range p.AnyOf {
		values = append(values, p.AnyOf[i].probes()...)
	}
	for _, v := range p.Enum {
		values = append(values, fmt.Sprint(v))
	}
	for _, bound := range []*float64{p.Minimum, p.ExclusiveMinimum, p.Maximum, p.ExclusiveMaximum} {
		if bound != nil {
			values = append(values, formatNumber(*bound-1), formatNumber(*bound), formatNumber(*bound+1))
		}
	}
	return values
}

// A schemaNode is a definition or a property of the schema.
type schemaNode struct {
	key                                                  string
	Ref                                                  string `json:"$ref"`
	Description, Type, Pattern                           string
	Enum                                                 []any
	Minimum, ExclusiveMinimum, Maximum, ExclusiveMaximum *float64
	Default                                              json.RawMessage
	AnyOf                                                []schemaNode
	Properties                                           schemaProperties
}

// schemaProperties keeps the order of the file, which is the order of the tables in the reference.
type schemaProperties []schemaNode

func (all *schemaProperties) UnmarshalJSON(data []byte) error {
	d := json.NewDecoder(strings.NewReader(string(data)))
	_, err := d.Token() // the opening brace
	for err == nil && d.More() {
		var key json.Token
		key, err = d.Token()
		p := schemaNode{key: fmt.Sprint(key)}
		if err == nil {
			err = d.Decode(&p)
		}
		*all = append(*all, p)
	}
	return err
}

// schemaDefinitions holds the definitions of the schema by name.
type schemaDefinitions map[string]schemaNode

func readSchema(t *testing.T) schemaDefinitions {
	t.Helper()
	var schema struct{ Definitions schemaDefinitions }
	if err := json.Unmarshal(read(t, schemaPath), &schema); err != nil {
		t.Fatal(err)
	}
	return schema.Definitions
}

// properties returns the properties of a definition. A reference keeps its Ref, and gets all other
// fields from the node to which it refers.
func (s schemaDefinitions) properties(name string) (all []schemaNode) {
	for _, p := range s[name].Properties {
		resolved := p
		if target, isRef := strings.CutPrefix(p.Ref, "#/definitions/"); isRef {
			definition, key, isProperty := strings.Cut(target, "/properties/")
			resolved = s[definition]
			if isProperty {
				others := s.properties(definition)
				resolved = others[slices.IndexFunc(others, func(o schemaNode) bool { return o.key == key })]
			}
			resolved.key, resolved.Ref = p.key, p.Ref
		}
		all = append(all, resolved)
	}
	return all
}
