//go:build mutants

package mutant

// active is the name of the enabled mutant. The linker sets it.
var active string

// Active reports whether the mutant n is enabled in this build.
func Active(n Name) bool { return string(n) == active }
