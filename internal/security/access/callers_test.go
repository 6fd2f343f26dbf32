package access

import (
	"log/slog"
	"os"
	"path/filepath"
	"reflect"
	"strings"
	"testing"
)

const secret = "0123456789abcdef0123"

func callersOf(t *testing.T, text string) (*Callers, error) {
	t.Helper()
	path := filepath.Join(t.TempDir(), "callers.yaml")
	if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
	return OpenCallers(path, slog.New(slog.DiscardHandler))
}

func TestCallers(t *testing.T) {
	c, err := callersOf(t, `# who may call
- {name: shop, role: edge, token: `+secret+`1, policies: [orders]}
- {certificate: "spiffe://example.org/shop", role: client}
- {name: nodes, role: node, token: `+secret+`2}
- {name: new nodes, role: node, token: `+secret+`3}
`)
	if err != nil {
		t.Fatal(err)
	}
	for token, want := range map[string]Identity{
		secret + "1": {Name: "shop", Role: Edge, Policies: []string{"orders"}}, secret + "2": {Name: "nodes", Role: Node},
		secret + "3": {Name: "new nodes", Role: Node},
	} {
		if id, ok := c.LookupToken(token); !ok || !reflect.DeepEqual(id, want) {
			t.Errorf("a token is of %+v, %v; want %+v", id, ok, want)
		}
	}
	if id, ok := c.LookupToken(secret); ok {
		t.Errorf("the beginning of a token is of %+v", id)
	}
	if id, ok := c.LookupToken(""); ok {
		t.Errorf("no token is of %+v", id)
	}
	if id, ok := c.LookupCertificate("spiffe://example.org/shop"); !ok || id.Role != Client {
		t.Errorf("the certificate is of %+v, %v", id, ok)
	}
	if c.NodeToken() != secret+"2" {
		t.Error("a node shows another token than the first")
	}
}

// An invalid file is rejected as a whole, and the error contains no token.
func TestCallersRefused(t *testing.T) {
	for text, want := range map[string]string{
		"- {name: a, role: king, token: " + secret +
			"}": `caller 1 (a): role "king": want reader`,
		"- {name: a, role: edge}": "want a token or a certificate",
		"- {name: a, role: edge, token: " + secret + ", certificate: b}": "and not both",
		"- {role: edge, token: " + secret + "}":                          "a token needs a name",
		"- {name: a, role: edge, token: 0123456789abcde}":                "want a token of 16 to",
		"- {name: a, role: edge, token: 0123 56789 abcdef01}":            "without spaces",
		"- {certificate: a, role: node}":                                 `role "node": want reader`,
		"- {name: a, role: operator, token: " + secret +
			", policies: [x]}": "policies are for the roles",
		"- {name: a, role: edge, token: " + secret + "}\n- {name: b, role: edge, token: " + secret +
			"}": "caller 2 (b): the token is listed twice",
		"- {name: a, role: edge, tokn: " + secret + "}": "want a list of callers",
		"a: " + secret: "want a list of callers",

		"- {certificate: a, role: gateway}":                   "needs a list of the policies",
		"- {certificate: a, role: edge, policies: []}":        "at least one name",
		"- {certificate: a, role: edge, policies: }":          "at least one name",
		"- {certificate: a, role: edge, policies: ''}":        "at least one name",
		"- {certificate: a, role: edge, policies: {}}":        "at least one name",
		"- certificate: a\n  role: edge\n  policies:\n#  - x": "at least one name",
		"- {certificate: a, role: edge, policies: [' ']}":     "an empty name",
		"- {certificate: a, role: edge, policies: ['*s']}":    "only at the end",
		"- {certificate: a, role: edge, policies: [~]}":       "a policy without a name",
		"- {certificate: a, role: edge, policies: ['']}":      "a policy without a name",
		"[]\n---\n- {certificate: a, role: edge}":             "no further YAML document",
	} {
		if _, err := callersOf(t, text); err == nil || !strings.Contains(err.Error(), want) || strings.Contains(err.Error(), "0123") {
			t.Errorf("%s: %v, want %q and no token", text, err, want)
		}
	}
}

func TestSnapshotDiff(t *testing.T) {
	given := func(text string) Snapshot {
		t.Helper()
		c, err := callersOf(t, text)
		if err != nil {
			t.Fatal(err)
		}
		return c.Snapshot()
	}
	const ann, board = "- {name: ann, role: reader, token: " + secret + "1}\n", "- {certificate: board, role: reader}\n"
	before := given(ann + board)
	for _, tt := range []struct{ now, gone, given string }{
		{ann + board, "", ""},
		{board + ann, "", ""},
		{board, "ann: reader by token", ""},
		{strings.Replace(ann, "reader", "operator", 1) + board, "ann: reader by token", "ann: operator by token"},
		{strings.Replace(ann, "1}", "2}", 1) + board, "ann: reader by token", "ann: reader by token"},
		{ann + "- {certificate: board, role: edge, policies: [a, b-*]}", "board: reader by certificate",
			"board: edge by certificate, for a b-*"},
	} {
		gone, added := given(tt.now).Diff(before)
		if g, n := strings.Join(gone, "; "), strings.Join(added, "; "); g != tt.gone || n != tt.given {
			t.Errorf("with\n%sit says that %q is gone and %q is new, want %q and %q", tt.now, g, n, tt.gone, tt.given)
		}
	}
}
