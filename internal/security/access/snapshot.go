package access

import (
	"fmt"
	"slices"
	"strings"
)

// A Snapshot is the content of the callers file at one point in time.
type Snapshot struct{ list *callerTable }

// Snapshot returns the current content of the callers file, which is at most a second old.
func (c *Callers) Snapshot() Snapshot { return Snapshot{c.current()} }

// Diff returns the entries that were removed from and added to the callers file since before, as
// sorted descriptions such as "shop: edge by token, for orders". A replaced token appears as one
// removed and one added entry. The descriptions never contain tokens.
func (g Snapshot) Diff(before Snapshot) (removed, added []string) {
	if g.list == before.list {
		return nil, nil
	}
	return g.list.missingFrom(before.list), before.list.missingFrom(g.list)
}

// missingFrom returns descriptions of the entries of other that are missing from l or differ in l.
func (l *callerTable) missingFrom(other *callerTable) (lines []string) {
	for token, id := range other.tokens {
		if now, ok := l.tokens[token]; !ok || !now.Equal(&id) {
			lines = append(lines, id.describe("token"))
		}
	}
	for name, id := range other.certificates {
		if now, ok := l.certificates[name]; !ok || !now.Equal(&id) {
			lines = append(lines, id.describe("certificate"))
		}
	}
	slices.Sort(lines)
	return lines
}

// Equal reports whether two identities have the same name, role and policies.
func (id *Identity) Equal(other *Identity) bool {
	return id.Name == other.Name && id.Role == other.Role && slices.Equal(id.Policies, other.Policies)
}

// describe returns the identity's name, role and policies for Diff. by is the kind of credential:
// "token" or "certificate".
func (id *Identity) describe(by string) string {
	text := fmt.Sprintf("%s: %s by %s", id.Name, id.Role, by)
	if len(id.Policies) > 0 {
		text += ", for " + strings.Join(id.Policies, " ")
	}
	return text
}
