package httpapi

import (
	"net/http"
	"net/http/httptest"
	"testing"
)

// Go's client would escape these paths, but other clients send them as they are.
func TestRuleWithBytesThatAreNotEscaped(t *testing.T) {
	for _, name := range []string{"böb", `b"b`, "b|b"} {
		r := httptest.NewRequest(http.MethodGet, "/v1/auth/api/key="+name+"%2Cplan%3Dpro", nil)
		rule, err := parseAuthRule(escapedRuleOf(r))
		if want := name + ",plan=pro"; err != nil || rule.key != want || rule.plan != "" {
			t.Errorf("got the key %q, the plan %q and %v, want only the key %q", rule.key, rule.plan, err, want)
		}
	}
}
