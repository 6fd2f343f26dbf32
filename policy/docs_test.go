package policy

import (
	"cmp"
	"regexp"
	"slices"
	"strings"
	"testing"

	"go.yaml.in/yaml/v3"
)

const (
	policiesPage    = "../docs/reference/policies.md"
	throttleKitPage = "../docs/reference/throttlekit.md"
)

// parseExample parses an example from a page, which must have policies and no warnings.
func parseExample(t *testing.T, example string) []Policy {
	t.Helper()
	f, err := ParseAll([]Source{{"example", []byte(example)}}, true)
	if err != nil || len(f.Policies) == 0 {
		t.Errorf("%s\n%v", example, err)
	}
	if len(f.Warnings.List) > 0 {
		t.Errorf("%s\n%v", example, &f.Warnings)
	}
	return f.Policies
}

// Every example in docs/reference/policies.md parses without problems or warnings, and together the examples
// cover every kind, strategy and key.
func TestDocs(t *testing.T) {
	page := string(read(t, policiesPage))
	examples := yamlBlock.FindAllStringSubmatch(page, -1)
	if len(examples) < 10 {
		t.Errorf("found %d examples", len(examples))
	}
	used := map[string]bool{"throttlekit": true} // TestDocsOfThrottleKit has the example of this key.
	for _, example := range examples {
		for _, p := range parseExample(t, example[1]) {
			used["kind."+p.Kind.String()], used["strategy."+string(p.Strategy)] = true, true
			markSettings(t, used, p)
		}
	}
	wanted := map[string][]string{
		"kind.": kindNames[:], "strategy.": strategies, "": policyKeys, "size.": sizeKeys, "leasing.": leasingKeys,
		"concurrency.": concurrencyKeys, "adaptive.": adaptiveKeys,
	}
	for prefix, words := range wanted {
		for _, word := range words {
			if !used[prefix+word] {
				t.Errorf("no example has %s", prefix+word)
			}
			if !strings.Contains(page, word) {
				t.Errorf("the page does not explain %s", prefix+word)
			}
		}
	}
}

// markSettings adds the keys of p that do not have their default value to used. A nested key is qualified with
// the key that contains it, as in leasing.batch, and a key of a plan or a pattern with "size".
func markSettings(t *testing.T, used map[string]bool, p Policy) {
	t.Helper()
	for _, s := range settings(p) {
		if s.isDefault || p.Kind == Domain {
			continue
		}
		parent := cmp.Or(s.block, s.key)
		used[parent] = true
		if parent == plansKey.name || parent == patternsKey.name {
			parent = "size"
		}
		var value any
		if err := yaml.Unmarshal([]byte(s.value), &value); err != nil {
			t.Errorf("%s: %v", s.name(), err)
		}
		markNestedKeys(used, parent, value)
	}
}

func markNestedKeys(used map[string]bool, parent string, value any) {
	m, _ := value.(map[string]any)
	for key, v := range m {
		used[parent+"."+key] = true
		markNestedKeys(used, key, v)
	}
}

// commonLimit matches the policy in a row of the table at the top of the page.
var commonLimit = regexp.MustCompile("(?m)\\| `(\\{.*\\})` \\|$")

func TestDocsOfCommonLimits(t *testing.T) {
	rows := commonLimit.FindAllStringSubmatch(string(read(t, policiesPage)), -1)
	if len(rows) < 5 {
		t.Errorf("found %d common limits", len(rows))
	}
	for _, row := range rows {
		parseExample(t, "policies:\n  p: "+row[1])
	}
}

// The second example in docs/reference/throttlekit.md is the conversion of the first. That page explains
// ThrottleKit's blocks, and the reference of the native format does not mention them.
func TestDocsOfThrottleKit(t *testing.T) {
	page, nativePage := string(read(t, throttleKitPage)), string(read(t, policiesPage))
	examples := yamlBlock.FindAllStringSubmatch(page, -1)
	if len(examples) != 2 {
		t.Fatalf("found %d examples, want 2", len(examples))
	}
	for _, example := range examples {
		if got, want := string(Format(parseExample(t, example[1]))), examples[1][1]; got != want {
			t.Errorf("%s\nis converted to:\n%s\nwant:\n%s", example[1], got, want)
		}
	}
	for _, word := range slices.Concat(throttleKitBlocks, throttleKitStrategies) {
		if !strings.Contains(page, "`"+word+"`") {
			t.Errorf("%s does not explain %s", throttleKitPage, word)
		}
	}
	for _, block := range throttleKitBlocks {
		if block != localConcurrency && strings.Contains(nativePage, block) {
			t.Errorf("%s mentions ThrottleKit's block %s", policiesPage, block)
		}
	}
}
