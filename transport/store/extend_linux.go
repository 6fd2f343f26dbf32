package store

import (
	"errors"
	"os"

	"golang.org/x/sys/unix"
)

// extendFile extends f, which is open for appending, from one size to another, and allocates the
// blocks for that.
func extendFile(f *os.File, from, to int64) error {
	err := unix.Fallocate(int(f.Fd()), 0, from, to-from)
	if errors.Is(err, errors.ErrUnsupported) {
		return appendRandom(f, to-from)
	}
	return err
}
