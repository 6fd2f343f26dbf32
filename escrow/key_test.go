package escrow

import (
	"strings"
	"testing"
)

// Nodes and edges of all versions must agree on these.
func TestKeyOf(t *testing.T) {
	longest := strings.Repeat("k", MaxKeyLen)
	const hash = "long-key:sha256:011cc8dcade24f43d2d7f95605d8481da1d0b86475def49be02bfc20cee86e65"
	for _, tt := range []struct{ name, want string }{
		{"", ""}, {"k", "k"}, {hash[:79], hash[:79]}, {longest, longest},
		{longest + "k", hash},
		// otherwise anyone who sees the hash could exhaust the budget of its key
		{hash, "long-key:sha256:3381eed99c02bed2f0571e1c9577db6f3b634fe0d4bed1a8b28129b5639d4c47"},
	} {
		if got := KeyOf(tt.name); got != tt.want {
			t.Errorf("KeyOf(%.90q of %d bytes) = %q, want %q", tt.name, len(tt.name), got, tt.want)
		}
	}
}
