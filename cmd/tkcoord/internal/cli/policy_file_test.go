package cli

import (
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/tkcoord/tkcoord/policy"
)

// limiterFile returns a policy file that defines the named policies, the first in line 3.
func limiterFile(names ...string) string {
	var b strings.Builder
	b.WriteString("version: 2\npolicies:\n")
	for _, name := range names {
		fmt.Fprintf(&b, "  %s: {strategy: gcra, limit: 5, period: 1s}\n", name)
	}
	return b.String()
}

const shopDomain = "domain: shop\ndescriptors:\n  - key: user\n    rate_limit: {unit: hour, requests_per_unit: 5}\n"

// chdirToTree changes to a new directory with these files. A content that starts with "-> " makes a symbolic link.
func chdirToTree(t *testing.T, files map[string]string) {
	t.Helper()
	t.Chdir(t.TempDir())
	for name, content := range files {
		err := os.MkdirAll(filepath.Dir(name), 0o700)
		if target, isLink := strings.CutPrefix(content, "-> "); err == nil && isLink {
			err = os.Symlink(target, name)
		} else if err == nil {
			err = os.WriteFile(name, []byte(content), 0o600)
		}
		if err != nil {
			t.Fatal(err)
		}
	}
}

func TestReadPolicyFiles(t *testing.T) {
	many := make([]string, policy.MaxPolicies)
	for i := range many {
		many[i] = fmt.Sprint("p", i)
	}
	chdirToTree(t, map[string]string{
		"a.yaml": limiterFile("a"), "b,c.yaml": limiterFile("b"), "again.yaml": limiterFile("z", "a"), "many.yaml": limiterFile(many...),
		"shop.yaml": shopDomain, "shop2.yaml": "# A comment.\n" + shopDomain, "rule.yaml": limiterFile("shop/user"),
		"bad/1.yaml": limiterFile("x") + "  y: 1\n", "bad/2.yaml": shopDomain + "typo: 1\n",
		"dir/1.yml": limiterFile("one"), "dir/2.json": `{"policies": {"two": {"strategy": "gcra", "limit": 5, "period": "1s"}}}`,
		"dir/.throttlekit.yaml": limiterFile("dot"), "dir/.#1.yml": "-> nowhere",
		"mixed/1.yaml": limiterFile("one"), "mixed/2.yaml.bak": "", "mixed/sub/3.yaml": limiterFile("three"),
		"mount/..2026_01_01/a.yaml": limiterFile("old"), "mount/..2026_01_02/a.yaml": limiterFile("new"),
		"mount/..data": "-> ..2026_01_02", "mount/a.yaml": "-> ..data/a.yaml",
		"mount/..2026_01_02/team/b.yaml": limiterFile("nested"), "mount/team": "-> ..data/team",
		"mount/..2026_01_02/c.yaml": limiterFile("unlinked"), "mount/removed.yaml": "-> ..data/removed.yaml",
		"mixed/1.yaml~": limiterFile("one"), "mixed/sub/loop": "-> ..", "mixed/.git/4.yaml": limiterFile("hidden"),
		"empty/sub/.keep": "", "empty/.keep": "", "dangling/a.yaml": "-> nowhere",
	})
	for _, tt := range []struct {
		name, paths string
		policies    string // without those that are derived from a domain
		messages    string // a regular expression for stderr and the error
	}{
		{"files and stdin", "b,c.yaml - a.yaml", "a b piped", ""},
		{"both formats", "shop.yaml a.yaml", "a shop/", ""},
		{"directory", "dir", "dot one two", ""},
		{"named twice", "dir dir/1.yml ./dir - -", "dot one piped two", ""},
		{"skipped entries", "mixed", "one three", `warning: mixed/1.yaml~ is skipped: .*\nwarning: mixed/2.yaml.bak is skipped: .*\n`},
		{"ConfigMap", "mount", "nested new unlinked", ""},
		{"empty directory", "a.yaml empty", "", `read the policies: directory empty has no .yaml, .yml or .json file.*`},
		{"dangling link", "dangling", "", `read the policies: stat dangling/a.yaml: no such file or directory`},
		{"policy twice", "a.yaml again.yaml", "", `again.yaml:4: policy "a" is already defined at a.yaml:3: .*\nagain.yaml has 1 problem`},
		{"domain twice", "shop.yaml shop2.yaml", "", `shop2.yaml:2: domain "shop" is already defined at shop.yaml:1: .*\n.* 1 problem`},
		{"policy of a rule", "shop.yaml rule.yaml", "",
			`rule.yaml:3: policy "shop/user" is already defined at shop.yaml:3: .*\n.* 1 problem`},
		{"problems of all files", "bad", "", `bad/1.yaml:4: .*\nbad/2.yaml:5: .*\nthe policy files have 2 problems`},
		{"too many together", "many.yaml a.yaml", "", `a.yaml: got 10001 policies together .*\n.* 1 problem`},
	} {
		t.Run(tt.name, func(t *testing.T) {
			var messages strings.Builder
			a := &cli{stdin: strings.NewReader(limiterFile("piped")), stderr: &messages}
			policies, err := a.readPolicies(t.Context(), strings.Fields(tt.paths), false)
			if err != nil {
				messages.WriteString(err.Error())
			}
			var names []string
			for _, p := range policies {
				if p.Kind == policy.Domain || !strings.HasPrefix(p.Name, "shop/") {
					names = append(names, p.Name)
				}
			}
			want := regexp.MustCompile(`^` + tt.messages + `$`)
			if !slices.Equal(names, strings.Fields(tt.policies)) || !want.MatchString(messages.String()) {
				t.Errorf("got %v and %q, want %s and %q", names, messages.String(), tt.policies, tt.messages)
			}
		})
	}
}

func TestPolicyApplySeveralFiles(t *testing.T) {
	c := startCluster(t, 1).withPolicies(limiterFile("a", "old"))
	chdirToTree(t, map[string]string{"a.yaml": limiterFile("a", "b"), "dir/c.yaml": limiterFile("c"), "bad.yaml": limiterFile("c")})
	c.on("policy", "apply", "-f", "a.yaml", "-f", "dir", "-f", "bad.yaml").wants(t, exitFailed, `bad.yaml:3: .*\n.*\n`)
	c.on("policy", "apply", "-f", "a.yaml", "-f", "dir", "--prune", "--yes").wants(t, exitDone, "")
	c.on("policy", "preview", "-f", "a.yaml", "-f", "dir", "--prune", "--detailed-exitcode").wants(t, exitDone, "")
	got := parse(t, c.on("policy", "get").stdout)
	if version := c.fake.Machine().PolicyVersion(); version != 2 ||
		!slices.EqualFunc(got, parse(t, limiterFile("a", "b", "c")), policy.Policy.Equal) {
		t.Errorf("got version %d with %v, want a, b and c after one change", version, got)
	}
}
