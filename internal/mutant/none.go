//go:build !mutants

package mutant

// Active reports whether the build has a mistake. This one has none.
func Active(Name) bool { return false }
