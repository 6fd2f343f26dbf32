//go:build !mutants

package mutant

// Active reports whether a mutant is enabled. Without the mutants build tag it is always false.
func Active(Name) bool { return false }
