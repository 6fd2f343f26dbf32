//go:build !linux

package store

import "os"

// extendFile extends f, which is open for appending, from one size to another, and allocates the
// blocks for that.
func extendFile(f *os.File, from, to int64) error { return appendRandom(f, to-from) }
