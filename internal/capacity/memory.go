package capacity

import "fmt"

// This file relates the memory of a node to the maximum state size of its cluster.
//
// A node needs several times the size of its state. A snapshot or a scan keeps the old version of each record that changes
// meanwhile, a follower that installs a snapshot holds the old and the new state, and the garbage collector needs room to work in.
// docs/decisions/max-state-size.md derives the factor, and TestFloodsStayWithinTheMemory in cmd/tkcoord checks it.

const (
	// LowestMaxStateSize is the lowest maximum state size that a cluster accepts, in bytes.
	LowestMaxStateSize = 1 << 20

	// stateFactor is the memory that a node needs for each byte of the maximum state size.
	stateFactor = 5
	// baseBytes is the memory that a node needs without any state.
	baseBytes = 128 << 20
)

// MemoryNeededFor returns how many bytes of memory a node needs under a maximum state size.
func MemoryNeededFor(maxStateSize int64) int64 { return baseBytes + stateFactor*maxStateSize }

// MaxStateSizeFor returns the highest maximum state size, in whole mebibytes, that suits a node with the given bytes of memory. The result
// is at least LowestMaxStateSize.
func MaxStateSizeFor(available int64) int64 {
	return max(LowestMaxStateSize, (available-baseBytes)/stateFactor&^(1<<20-1))
}

// FormatBytes returns a number of bytes for people, such as "384 MiB" or "1.5 GiB". It rounds to the nearest of at most three digits,
// or four from 1000 to 1023.
func FormatBytes(bytes int64) string {
	size, units := float64(bytes), []string{"B", "KiB", "MiB", "GiB", "TiB"}
	for size >= 1024 && len(units) > 1 {
		size, units = size/1024, units[1:]
	}
	if size >= 1000 {
		return fmt.Sprintf("%.0f %s", size, units[0])
	}
	return fmt.Sprintf("%.3g %s", min(size, 999), units[0])
}
