package access

import (
	"crypto/sha256"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"strings"

	"github.com/tkcoord/tkcoord/internal/security/secretfile"
)

// A Token is the bearer token of one caller that the callers file does not have to list.
type Token struct {
	id Identity
	// current returns the token in force.
	current func() string
}

// FixedToken returns a token that never changes, for the caller id.
func FixedToken(id Identity, text string) (Token, error) {
	return Token{id, func() string { return text }}, checkToken(text)
}

// OpenToken returns the token in a file, for the caller id. The file is reloaded like the callers file, but Callers.Check does not
// report that it has become invalid.
func OpenToken(id Identity, path string, log *slog.Logger) (Token, error) {
	f, err := secretfile.Open(path, log, func(content []byte) (string, error) {
		text := strings.TrimSpace(string(content))
		return text, checkToken(text)
	})
	if err != nil {
		return Token{}, err
	}
	return Token{id, f.Current}, nil
}

// A mergedTable is a callerTable that was made from the table of a file and from the texts of tokens.
type mergedTable struct {
	file  *callerTable
	texts []string

	table *callerTable
	// conflict names the callers that share a token, or is nil.
	conflict error
}

// addTokens returns a table with the entries of file and c's tokens, and an error if two callers share a token.
func (c *Callers) addTokens(file *callerTable) (*callerTable, error) {
	texts := make([]string, 0, 2) // The constant capacity keeps the usual slice off the heap.
	for _, token := range c.tokens {
		texts = append(texts, token.current())
	}
	m := c.merged.Load()
	if m == nil || m.file != file || !slices.Equal(m.texts, texts) {
		m = &mergedTable{file: file, texts: slices.Clone(texts)}
		m.merge(c.tokens)
		c.merged.Store(m)
	}
	return m.table, m.conflict
}

// merge sets m.table and m.conflict. A token that two different callers have stays with the first of them.
func (m *mergedTable) merge(tokens []Token) {
	table := *m.file
	table.tokens, table.hasUserTokens = maps.Clone(table.tokens), true
	for i, token := range tokens {
		sum := sha256.Sum256([]byte(m.texts[i]))
		if other, isTaken := table.tokens[sum]; !isTaken {
			table.tokens[sum] = token.id
		} else if !other.Equal(&token.id) {
			m.conflict = fmt.Errorf("the callers %q and %q have the same token: give each its own",
				other.describe("token"), token.id.describe("token"))
		}
	}
	table.digest = table.computeDigest()
	m.table = &table
}
