//go:build !(linux || darwin || freebsd || windows)

package store

import "errors"

// MeasureFileSystem is not implemented on this system, for which there are no releases.
func MeasureFileSystem(string) (Usage, error) { return Usage{}, errors.ErrUnsupported }
