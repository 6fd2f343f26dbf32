package policy

import (
	"fmt"
	"slices"
	"testing"
	"unicode/utf8"

	"pgregory.net/rapid"

	"github.com/tkcoord/tkcoord/internal/testing/property"
)

func TestConsentUncovered(t *testing.T) {
	names := []string{"shop/b", "api", "api2", "shop/a", "api"}
	for _, tt := range []struct {
		consent Consent
		want    []string
	}{
		{nil, []string{"api", "api2", "shop/a", "shop/b"}},
		{Consent{"", "true", "shop/", "s*a", "API"}, []string{"api", "api2", "shop/a", "shop/b"}},
		{Consent{"api"}, []string{"api2", "shop/a", "shop/b"}},
		{Consent{"api*"}, []string{"shop/a", "shop/b"}},
		{Consent{"shop/*", "api2"}, []string{"api"}},
		{Consent{"*"}, nil},
	} {
		if got := tt.consent.Uncovered(names); !slices.Equal(got, tt.want) {
			t.Errorf("%q leaves %q uncovered, want %q", tt.consent, got, tt.want)
		}
	}
}

func TestConsentFor(t *testing.T) {
	many := []string{"search"}
	for i := range 300 {
		many = append(many, fmt.Sprint("tenant-", i), fmt.Sprint("shop/user_", i))
	}
	for _, tt := range []struct {
		names []string
		want  Consent
	}{
		{[]string{"uploads", "api", "api"}, Consent{"api", "uploads"}},
		{many, Consent{"search", "shop/user_*", "tenant-*"}},
		{[]string{"xa", "xb", "xc", "xd", "xe", "xf", "xg", "xh", "xi"}, Consent{"x*"}},
	} {
		if got := ConsentFor(tt.names); !slices.Equal(got, tt.want) {
			t.Errorf("got %q, want %q", got, tt.want)
		}
	}
}

func TestConsentForCoversItsNames(t *testing.T) {
	property.Check(t, func(t *rapid.T) {
		names := rapid.SliceOfN(rapid.StringMatching(`[abéè/*]{1,4}`), 0, 40).Draw(t, "names")
		c := ConsentFor(names)
		isInvalid := func(element string) bool { return !utf8.ValidString(element) }
		if left := c.Uncovered(names); len(left) > 0 || len(c) > maxConsentNames || slices.ContainsFunc(c, isInvalid) {
			t.Fatalf("got %q, which leaves %q uncovered", c, left)
		}
	})
}
