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

// The schema accepts every policy file of the repository and of its pages that the parser accepts.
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
			if !strings.Contains(text, "limiters") && !strings.Contains(text, "descriptors:") {
				continue
			}
			// The notation of version 1 allows some files that are not YAML, which no editor can check.
			if _, err := Parse(path, []byte(text)); err != nil || yaml.Unmarshal([]byte(text), new(any)) != nil {
				continue
			}
			checked++
			if err := validate(text); err != nil {
				t.Errorf("%s: %v", path, err)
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
	files := []string{"version: 2\nlimiter: {}", "version: 3\nlimiters: {}", "limiters:\n  p: { strategy: gcr, limit: 5, period: 1m }"}
	for _, p := range []string{
		"strategy: gcra, limit: 5, period: 1m, brust: 2",
		"strategy: fixedwindow, limit: 5, period: 1m",
		"strategy: gcra, limit: 5, period: 60",
		`strategy: gcra, limit: 5, period: "60"`,
		"strategy: gcra, limit: 5, period: 1 minute",
		"strategy: gcra, limit: 5, period: 1m, blockFor: 900",
		"strategy: gcra, limit: 5",
		"strategy: gcra, limit: 0, period: 1m",
		"limit: 5, period: 1m",
		"strategy: fixedWindow, limit: 5, period: 1m, burst: 2",
		"strategy: tokenBucket, limit: 5, period: 1m",
		"strategy: quota, limit: 5",
		"strategy: quota, limit: 5, resetCadence: monthly",
		"strategy: quota, limit: 5, resetCadence: calendar-day, billingDays: true",
		"strategy: gcra, limit: 5, period: 1m, plans: {pro: 100}",
		"strategy: gcra, limit: 5, period: 1m, plans: {pro: {period: 1h}}",
		"strategy: gcra, limit: 5, period: 1m, windows: {day: {limit: 100, period: 1d}}",
		"tokenBudget: {budget: 5}",
		"tokenBudget: {budget: 5, windowMs: 1m}",
		"concurrency: {limit: 5}",
	} {
		files = append(files, "version: 2\nlimiters: {p: {"+p+"}}")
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
	`\b[a-z]\.(?:find|whole|floor|number|required|boolean|choice|credits|text|optionalMap)\("(\w+)"|\.oneOf\(\w+, "(\w+)"`)

// The schema has every key that the parser reads, and no other.
func TestSchemaHasEveryKey(t *testing.T) {
	known := slices.Concat(policyKeys, blocks, tierKeys, guardKeys, ruleKeys, sizeKeys)
	var source string
	names, err := filepath.Glob("*.go")
	if err != nil {
		t.Fatal(err)
	}
	for _, name := range names {
		if !strings.HasPrefix(name, "ratelimit") && !strings.HasSuffix(name, "_test.go") {
			source += string(read(t, name))
		}
	}
	for _, m := range keyLookup.FindAllStringSubmatch(source, -1) {
		known = append(known, m[1]+m[2])
	}
	described := map[string]bool{}
	schema := readSchema(t)
	for name := range schema {
		for _, p := range schema.properties(name) {
			described[p.key] = true
			if p.Description == "" || !strings.Contains(source, `"`+p.key+`"`) {
				t.Errorf("%s.%s has no description, or the parser does not know it", name, p.key)
			}
		}
	}
	for _, key := range known {
		if !described[key] {
			t.Errorf("the schema lacks the key %s", key)
		}
	}
}

// probedPolicies has, for definitions of the schema, valid policies with a place for one more key.
var probedPolicies = map[string][]string{
	"policy": {
		"strategy: gcra, limit: 5, period: 1m, %s", "strategy: slidingWindow, limit: 5, period: 1m, %s",
		"strategy: quota, limit: 5, resetCadence: fixed, period: 1h, %s", "strategy: quota, limit: 5, resetCadence: calendar-week, %s",
		"strategy: quota, limit: 5, resetCadence: calendar-month, %s",
		"strategy: leakyBucket, ratePerSec: 1, %s", "strategy: leakyBucket, maxQueueMs: 0, %s",
	},
	"size": {
		"strategy: gcra, limit: 5, period: 1m, plans: {a: {%s}}", "fairEscrow: {limit: 5, windowMs: 10}, plans: {a: {%s}}",
		"concurrency: {minLimit: 1, maxLimit: 1, perKey: true}, plans: {a: {%s}}",
	},
	"tokenBudget": {
		"tokenBudget: {budget: 5, %s}", "tokenBudget: {windowMs: 10, %s}",
		"tokenBudget: {budget: 5, resetCadence: calendar-week, %s}", "tokenBudget: {budget: 5, resetCadence: calendar-month, %s}",
	},
	"distributedConcurrency": {"distributedConcurrency: {%s}", "distributedConcurrency: {probeEveryMs: 60000, %s}"},
	"fairEscrow":             {"fairEscrow: {limit: 5, windowMs: 10, %s}", "fairEscrow: {limit: 5, %s}"},
	"federated":              {"strategy: fixedWindow, limit: 5, period: 1m, federated: {%s}"},
	"twoTier": {
		"strategy: fixedWindow, limit: 5, period: 1m, twoTier: {batch: 2, %s}",
		"strategy: fixedWindow, limit: 5, period: 1m, twoTier: {sizing: eoq, %s}",
	},
}

// The defaults in the schema are those of the parser, and the schema accepts the values at and around
// its bounds that the parser accepts.
func TestSchemaDefaultsAndBounds(t *testing.T) {
	validate, schema := newValidator(t), readSchema(t)
	file := func(template, setting string) string {
		return "version: 2\nlimiters: {p: {" + fmt.Sprintf(template, setting) + "}}"
	}
	for name, templates := range probedPolicies {
		for _, p := range schema.properties(name) {
			isDefault := p.Default == nil
			for _, template := range templates {
				without, _ := Parse("", []byte(file(template, "")))
				with, err := Parse("", []byte(file(template, p.key+": "+string(p.Default))))
				isDefault = isDefault || err == nil && slices.Equal(with.Policies, without.Policies)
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
