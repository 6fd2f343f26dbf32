// Package spelling finds the word that a user probably meant, for "did you mean" in error messages.
package spelling

import "strings"

const (
	// maxTypos is the greatest distance at which Nearest suggests a word.
	maxTypos = 2
	// maxLength is the length in bytes of the longest input for which Nearest suggests a word. It
	// bounds the work that a hostile input can cause.
	maxLength = 80
)

// Nearest returns the word with the least [Distance] from got, ignoring case. Of several such words
// it returns the first. It returns "" if every word is more than two edits away.
func Nearest(got string, words []string) string {
	if len(got) > maxLength {
		return ""
	}
	best, least := "", maxTypos+1
	for _, word := range words {
		if d := Distance(strings.ToLower(got), strings.ToLower(word)); d < least {
			best, least = word, d
		}
	}
	return best
}

// Distance returns the number of edits that turn a into b. An edit inserts, deletes or replaces one
// byte, or swaps two adjacent bytes. This is the optimal string alignment distance.
func Distance(a, b string) int {
	before := make([]int, len(b)+1) // rows for the prefixes of a of length i-2, i-1, i
	last := make([]int, len(b)+1)
	row := make([]int, len(b)+1)
	for j := range last {
		last[j] = j
	}
	for i := 1; i <= len(a); i++ {
		row[0] = i
		for j := 1; j <= len(b); j++ {
			change := 1
			if a[i-1] == b[j-1] {
				change = 0
			}
			row[j] = min(last[j]+1, row[j-1]+1, last[j-1]+change)
			if i > 1 && j > 1 && a[i-1] == b[j-2] && a[i-2] == b[j-1] {
				row[j] = min(row[j], before[j-2]+1)
			}
		}
		before, last, row = last, row, before
	}
	return last[len(b)]
}
