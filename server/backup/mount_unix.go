//go:build unix

package backup

import (
	"os"
	"path/filepath"
	"syscall"
)

// findMountPoint returns the highest directory above dir, or dir itself, that is on the same device. It returns "" after an error.
func findMountPoint(dir string) string {
	deviceOf := func(path string) any {
		if info, err := os.Stat(path); err == nil {
			return info.Sys().(*syscall.Stat_t).Dev
		}
		return nil
	}
	point, err := filepath.EvalSymlinks(absolutePath(dir))
	if err != nil {
		return ""
	}
	for device := deviceOf(point); point != filepath.Dir(point) && deviceOf(filepath.Dir(point)) == device; {
		point = filepath.Dir(point)
	}
	return point
}
