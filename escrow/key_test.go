package escrow

import (
	"strings"
	"testing"
	"unicode/utf8"

	"pgregory.net/rapid"

	"github.com/tkcoord/tkcoord/internal/testing/property"
)

// Nodes and edges of all versions must agree on these.
func TestKeyOf(t *testing.T) {
	longest := strings.Repeat("k", MaxKeyLen)
	for _, tt := range []struct{ name, want string }{
		{"", ""}, {"k", "k"}, {longest, longest},
		{longest + "k", longest[:KeyPrefixLen] + "#Fj9qN0CrEbREMt6L0Qn_6BZ6MY0"},
	} {
		if got := KeyOf(tt.name); got != tt.want {
			t.Errorf("KeyOf(%q) = %q, want %q", tt.name, got, tt.want)
		}
	}
}

func TestKeyOfShortensEveryKey(t *testing.T) {
	property.Check(t, func(t *rapid.T) {
		name := rapid.StringN(MaxKeyLen/2, 2*MaxKeyLen, -1).Draw(t, "name")
		key := KeyOf(name)
		switch {
		case len(key) > MaxKeyLen || !utf8.ValidString(key):
			t.Fatalf("KeyOf = %q, want at most %d bytes of UTF-8", key, MaxKeyLen)
		case !strings.HasPrefix(key, name[:min(len(name), KeyPrefixLen)]):
			t.Fatalf("KeyOf = %q, which lacks the prefix", key)
		case KeyOf(key) != key:
			t.Fatalf("KeyOf(%q) = %q, want it unchanged", key, KeyOf(key))
		case KeyOf(name+"x") == key:
			t.Fatalf("a longer name also becomes %q", key)
		}
	})
}
