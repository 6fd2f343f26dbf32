package store

import "golang.org/x/sys/windows"

// MeasureFileSystem returns the usage of the file system that holds dir.
func MeasureFileSystem(dir string) (Usage, error) {
	name, err := windows.UTF16PtrFromString(dir)
	if err != nil {
		return Usage{}, err
	}
	var free, size uint64
	err = windows.GetDiskFreeSpaceEx(name, &free, &size, nil)
	return Usage{Free: int64(free), Size: int64(size)}, err
}
