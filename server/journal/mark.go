package journal

import (
	"hash/crc32"
	"os"
	"path/filepath"
	"slices"

	"github.com/tkcoord/tkcoord/fsm"
)

// markBytes is how much of the end of a file a fileMark covers. It exceeds the length of a usual line, and so includes an ID.
const markBytes = 1 << 10

// A fileMark lets a node recognize the file that it has last written, under any name.
type fileMark struct {
	// Path is absolute. Written is what the node has written to the file, and TailSum is the CRC-32 of up to markBytes before its end.
	Path    string      `json:"path"`
	Written summedRange `json:"written"`
	TailSum uint32      `json:"tail_sum"`
	// IsFinal is true if the node has stopped without writing any more.
	IsFinal bool `json:"final,omitempty"`
	// After is the entry before the node's first line in the file.
	After fsm.JournalPosition `json:"after"`
}

// matches reports whether the file at path has the length and the tail with which the node has left the marked file.
func (m *fileMark) matches(path string) bool {
	info, err := os.Stat(path)
	if err != nil || !info.Mode().IsRegular() {
		return false
	}
	mayHaveGrown := !m.IsFinal // A node that has crashed may have written more lines after it had saved the mark.
	if info.Size() < m.Written.End || (info.Size() > m.Written.End && !mayHaveGrown) {
		return false
	}
	tail, err := readTail(path, m.Written.End, markBytes)
	return err == nil && crc32.ChecksumIEEE(tail) == m.TailSum
}

// isFound reports whether the marked file is in its directory, where a rotation may have renamed it.
func (m *fileMark) isFound() bool {
	dir := filepath.Dir(m.Path)
	files, _ := os.ReadDir(dir) // A directory that cannot be read has no such file.
	return slices.ContainsFunc(files, func(f os.DirEntry) bool { return m.matches(filepath.Join(dir, f.Name())) })
}

// readTail returns up to n bytes of a file that precede the offset end.
func readTail(path string, end, n int64) ([]byte, error) {
	f, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	defer f.Close()
	tail := make([]byte, min(end, n))
	_, err = f.ReadAt(tail, end-int64(len(tail)))
	return tail, err
}
