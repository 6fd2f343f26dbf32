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
	longest := strings.Repeat("k", MaxWholeKeyLen)
	for _, tt := range []struct{ name, want string }{
		{"", ""}, {"k", "k"}, {longest, longest},
		{longest + "k", longest[:KeyPrefixLen] + "#Fj9qN0CrEbREMt6L0Qn_6BZ6MY0#" + longest[:KeySuffixLen]},
	} {
		if got := KeyOf(tt.name); got != tt.want {
			t.Errorf("KeyOf(%q) = %q, want %q", tt.name, got, tt.want)
		}
	}
}

func TestKeyOfShortensEveryKey(t *testing.T) {
	property.Check(t, func(t *rapid.T) {
		name := rapid.StringN(MaxWholeKeyLen/2, 2*MaxKeyLen, -1).Draw(t, "name")
		key := KeyOf(name)
		switch {
		case len(key) > MaxKeyLen || !utf8.ValidString(key):
			t.Fatalf("KeyOf = %q, want at most %d bytes of UTF-8", key, MaxKeyLen)
		case !strings.HasPrefix(key, name[:min(len(name), KeyPrefixLen)]):
			t.Fatalf("KeyOf = %q, which lacks the prefix", key)
		case !strings.HasSuffix(key, name[max(0, len(name)-KeySuffixLen):]):
			t.Fatalf("KeyOf = %q, which lacks the suffix", key)
		case IsShortened(key) != (key != name) || LooksShortened(key) != (key != name):
			t.Fatalf("KeyOf = %q, for which IsShortened is %t and LooksShortened is %t", key, IsShortened(key), LooksShortened(key))
		case key != name && KeyOf(key) == key:
			t.Fatalf("a client can name the key by its shortened form %q", key)
		case KeyOf(name+"x") == key:
			t.Fatalf("a longer name also becomes %q", key)
		}
	})
}
