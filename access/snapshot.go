package access

import (
	"fmt"
	"slices"
	"strings"
)

// Given is what the file of callers gave to whom at one time.
type Given struct{ list *list }

// Given returns what the file gives now, at most a second old.
func (c *Callers) Given() Given { return Given{c.file.Now()} }

// Since says what the file took away and what it gives since before: a text for each line of
// the file, such as "shop: edge by token, for orders", sorted. A new token shows as a line that
// is gone and one that is new. The texts have no tokens.
func (g Given) Since(before Given) (gone, given []string) {
	if g.list == before.list {
		return nil, nil
	}
	return g.list.without(before.list), before.list.without(g.list)
}

// without returns the lines of other that l does not have.
func (l *list) without(other *list) (lines []string) {
	for token, id := range other.tokens {
		if now, ok := l.tokens[token]; !ok || !now.Equal(&id) {
			lines = append(lines, id.given("token"))
		}
	}
	for name, id := range other.certificates {
		if now, ok := l.certificates[name]; !ok || !now.Equal(&id) {
			lines = append(lines, id.given("certificate"))
		}
	}
	slices.Sort(lines)
	return lines
}

// Equal reports whether two identities have the same name, role and policies.
func (id *Identity) Equal(other *Identity) bool {
	return id.Name == other.Name && id.Role == other.Role && slices.Equal(id.Policies, other.Policies)
}

// given says what somebody may do who shows a token or a certificate.
func (id *Identity) given(by string) string {
	text := fmt.Sprintf("%s: %s by %s", id.Name, id.Role, by)
	if len(id.Policies) > 0 {
		text += ", for " + strings.Join(id.Policies, " ")
	}
	return text
}
