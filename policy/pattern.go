package policy

import (
	"fmt"
	"strings"

	"github.com/tkcoord/tkcoord/escrow"
)

// A pattern without a * is exactly one key. In any other pattern, * stands for any text, \* for an asterisk,
// and \\ for a backslash. Any other backslash stands for itself.

// maxPatternLen bounds the length of a pattern, in bytes.
const maxPatternLen = 1024

// splitPattern returns the literal texts before, between and after the wildcards of a pattern.
func splitPattern(pattern string) [][]byte {
	if !strings.Contains(pattern, "*") {
		return [][]byte{[]byte(pattern)}
	}
	var pieces [][]byte
	var piece []byte
	for i := 0; i < len(pattern); i++ {
		switch rest := pattern[i:]; {
		case rest[0] == '*':
			pieces, piece = append(pieces, piece), nil
		case strings.HasPrefix(rest, `\*`), strings.HasPrefix(rest, `\\`):
			piece = append(piece, rest[1])
			i++
		default:
			piece = append(piece, rest[0])
		}
	}
	return append(pieces, piece)
}

// ExactKey returns the only key that a pattern matches. ok is false if the pattern has a wildcard.
func ExactKey(pattern string) (key string, ok bool) {
	if pieces := splitPattern(pattern); len(pieces) == 1 {
		return string(pieces[0]), true
	}
	return "", false
}

// exactPattern returns the pattern that matches only key.
func exactPattern(key string) string {
	if !strings.Contains(key, "*") {
		return key
	}
	return strings.NewReplacer(`\`, `\\`, `*`, `\*`).Replace(key)
}

// checkPattern returns an error if name is neither a key nor a valid pattern.
func checkPattern(name string) error {
	if !isPrintable(name, maxPatternLen) || isReservedKey(name) {
		return fmt.Errorf("a pattern has 1 to %d bytes of UTF-8 without control characters", maxPatternLen)
	}
	if pieces := splitPattern(name); len(pieces) > 1 && len(pieces[0]) > escrow.KeyPrefixLen {
		return fmt.Errorf("a pattern has at most %d bytes before its *, because the rest of a long key is hashed", escrow.KeyPrefixLen)
	}
	return nil
}
