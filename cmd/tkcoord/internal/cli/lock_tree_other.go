//go:build !linux && !darwin && !windows

package cli

// childrenByParent lists no processes on this system, so only the command itself is signaled.
func childrenByParent() (map[int][]processID, error) { return nil, nil }
