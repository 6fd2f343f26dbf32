//go:build !unix

package backup

// findMountPoint returns "", because a drive that is missing takes its directories with it.
func findMountPoint(string) string { return "" }
