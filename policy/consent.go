package policy

import (
	"slices"
	"strings"
	"unicode"
	"unicode/utf8"
)

// maxConsentNames is the largest number of elements in a result of ConsentFor.
const maxConsentNames = 8

// A Consent names the policies whose usage and key records a change may forget. An element covers the
// policy of that name with its further windows. An element that ends in * covers every policy whose name
// begins with the text before the *.
type Consent []string

// Uncovered returns the names of the policies that c does not cover, sorted and without duplicates.
func (c Consent) Uncovered(names []string) []string {
	exact, prefixes := make(map[string]bool, len(c)), make(map[string]bool)
	for _, element := range c {
		if prefix, isPrefix := strings.CutSuffix(element, "*"); isPrefix {
			prefixes[prefix] = true
		} else {
			exact[element] = true
		}
	}
	isCovered := func(name string) bool {
		for n := range len(name) + 1 {
			if prefixes[name[:n]] {
				return true
			}
		}
		return exact[name]
	}
	return slices.DeleteFunc(sortedSet(names), isCovered)
}

// ConsentFor returns a short Consent that covers the named policies. It lists up to eight names in full.
// Beyond that, it replaces the names that begin with the same word by their common prefix, so that the
// result may cover other policies too.
func ConsentFor(names []string) Consent {
	names = sortedSet(names)
	if len(names) <= maxConsentNames {
		return names
	}
	byFirstWord := make(map[string][]string)
	var words []string
	for _, name := range names {
		word := name
		if end := strings.IndexFunc(name, func(r rune) bool { return !unicode.IsLetter(r) }); end >= 0 {
			word = name[:end]
		}
		if byFirstWord[word] == nil {
			words = append(words, word)
		}
		byFirstWord[word] = append(byFirstWord[word], name)
	}
	if len(words) > maxConsentNames {
		return Consent{coveringElement(names)}
	}
	var c Consent
	for _, word := range words {
		c = append(c, coveringElement(byFirstWord[word]))
	}
	return c
}

// coveringElement returns the narrowest element of a Consent that covers all of the sorted names.
func coveringElement(names []string) string {
	if len(names) == 1 {
		return names[0]
	}
	prefix, last := names[0], names[len(names)-1]
	for !strings.HasPrefix(last, prefix) {
		_, size := utf8.DecodeLastRuneInString(prefix)
		prefix = prefix[:len(prefix)-size]
	}
	return prefix + "*"
}

// sortedSet returns a sorted copy of names without duplicates.
func sortedSet(names []string) []string { return slices.Compact(slices.Sorted(slices.Values(names))) }
