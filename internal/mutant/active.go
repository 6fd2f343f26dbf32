//go:build mutants

package mutant

// active is set by the linker.
var active string

// Active reports whether the build has a mistake.
func Active(n Name) bool { return string(n) == active }
