//go:build !(linux || darwin || freebsd || windows)

package store

import "errors"

// measureFileSystem is not implemented on this system, for which there are no releases.
func measureFileSystem(string) (Usage, error) { return Usage{}, errors.ErrUnsupported }
