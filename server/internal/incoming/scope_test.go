package incoming

import (
	"slices"
	"strings"
	"testing"

	"github.com/tkcoord/tkcoord/internal/security/access"
)

func TestEdgeID(t *testing.T) {
	id := func(via, name, id string) string {
		return EdgeID(&Caller{Identity: access.Identity{Name: name}, Via: via}, id)
	}
	if got := id("", "", "node:n1"); got != "node:n1" {
		t.Errorf("a node's own edge is %q", got)
	}
	long := strings.Repeat("x", 128)
	seen := map[string]bool{"node:n1": true}
	for _, all := range [][2]string{
		{"a", "b/c"}, {"a/b", "c"}, {"a%2Fb", "c"}, {"a", "node:n1"}, {"a", long}, {"b", long}, {"a", long[1:]},
	} {
		got := id(ByCertificate, all[0], all[1])
		if seen[got] || len(got) > 128 {
			t.Errorf("%q is %q, which is another's or too long", all, got)
		}
		seen[got] = true
	}
	for _, wrong := range []string{"", long + "x"} { // Invalid IDs are left for the state machine to reject.
		if got := id(ByCertificate, "a", wrong); got != wrong {
			t.Errorf("%q is %q", wrong, got)
		}
	}
}

// A certificate without a name keeps its scope when it is renewed, although its serial number changes.
func TestScopeOfUnnamedCertificate(t *testing.T) {
	scope := func(name string, policies ...string) []byte {
		return CallerScope(&Caller{Identity: access.Identity{Name: name, Role: access.Edge, Policies: policies}, Via: ByCertificate})
	}
	if !slices.Equal(scope("serial 7", "a"), scope("serial 8", "a")) {
		t.Error("a renewal changes the scope")
	}
	if slices.Equal(scope("serial 7", "a"), scope("serial 8", "b")) {
		t.Error("certificates for different policies share a scope")
	}
}
