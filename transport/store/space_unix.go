//go:build linux || darwin || freebsd

package store

import "golang.org/x/sys/unix"

// MeasureFileSystem returns the usage of the file system that holds dir.
//
//nolint:unconvert // The types of the fields differ between systems.
func MeasureFileSystem(dir string) (Usage, error) {
	var s unix.Statfs_t
	if err := unix.Statfs(dir, &s); err != nil {
		return Usage{}, err
	}
	return Usage{Free: max(0, int64(s.Bavail)) * int64(s.Bsize), Size: int64(s.Blocks) * int64(s.Bsize)}, nil
}
