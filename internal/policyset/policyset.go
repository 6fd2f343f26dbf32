// Package policyset defines the lists of policies to which callers and regions are confined.
package policyset

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"unicode"
	"unicode/utf8"
)

// A Set lists names of policies. A name that ends in * stands for every policy with that prefix. An empty Set has all policies, so
// code that reads a Set from a user must refuse an empty list.
type Set []string

// MaxNameLen is the greatest length of the name of a policy, in bytes.
const MaxNameLen = 256

// ParseName returns an element of a Set that a user has written, without the spaces around it. It fails if the result is neither a
// possible name of a policy nor a prefix followed by *. The error does not quote the text.
func ParseName(text string) (string, error) {
	name := strings.TrimSpace(text)
	prefix := strings.TrimSuffix(name, "*")
	switch {
	case name == "":
		return "", errors.New("got an empty name, want names of policies, or '*' for all")
	case strings.Contains(prefix, "*"):
		return "", errors.New("got a * before the end of a name, want it only at the end")
	case len(prefix) > MaxNameLen || !utf8.ValidString(prefix) || strings.ContainsFunc(prefix, unicode.IsControl):
		return "", fmt.Errorf("want names of at most %d bytes of UTF-8 without control characters", MaxNameLen)
	}
	return name, nil
}

// Contains reports whether s has the named policy.
func (s Set) Contains(policy string) bool {
	return len(s) == 0 || slices.ContainsFunc(s, func(name string) bool {
		prefix, isWildcard := strings.CutSuffix(name, "*")
		return name == policy || isWildcard && strings.HasPrefix(policy, prefix)
	})
}

// Intersect returns the policies that are in both s and other. The result may share memory with either.
func (s Set) Intersect(other Set) Set {
	if len(s) == 0 {
		return other
	}
	if len(other) == 0 {
		return s
	}
	// Two names that have a policy in common are nested, so the narrower one is their intersection.
	both := slices.Concat(s.keepWithin(other), other.keepWithin(s))
	if len(both) == 0 {
		return Set{""} // No policy has an empty name.
	}
	slices.Sort(both)
	return slices.Compact(both)
}

// keepWithin returns those names of s all of whose policies are in other.
func (s Set) keepWithin(other Set) Set {
	return slices.DeleteFunc(slices.Clone(s), func(name string) bool {
		prefix, isWildcard := strings.CutSuffix(name, "*")
		if !isWildcard {
			return !other.Contains(name)
		}
		return !slices.ContainsFunc(other, func(wider string) bool {
			widerPrefix, isWildcard := strings.CutSuffix(wider, "*")
			return isWildcard && strings.HasPrefix(prefix, widerPrefix)
		})
	})
}
