//go:build !unix

package cli

// maxOpenFiles returns 0, because this system has no limit on open files that a node could reach.
func maxOpenFiles() int { return 0 }
