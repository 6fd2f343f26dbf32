//go:build !unix

package journal

import "os"

// isDeleted returns false, because Windows does not delete a file that the node has open.
func isDeleted(os.FileInfo) bool { return false }
