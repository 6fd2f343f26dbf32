package capacity

import "fmt"

// This file relates the memory of a node to the maximum state size of its cluster. docs/decisions/max-state-size.md derives the
// formula, and TestFloodsStayWithinTheMemory in cmd/tkcoord checks it.

const (
	// LowestMaxStateSize is the lowest maximum state size that a cluster accepts, in bytes.
	LowestMaxStateSize = 1 << 20

	// baseBytes is the memory that a node needs without any state and without clients.
	baseBytes = 128 << 20
	// clientsDivisor says which part of a node's memory is for the connections and calls of clients.
	clientsDivisor = 4
)

// A Layout says whether a cluster has one node or several. Its value is how many copies of the state a node may need at once.
type Layout int64

const (
	// SingleNode needs the state, and the old version of each record that changes while a snapshot or a scan reads the state.
	SingleNode Layout = 2
	// Replicated also needs the new state while a follower installs a snapshot.
	Replicated Layout = 3
)

// LayoutOf returns the layout of a cluster with the given number of members.
func LayoutOf(members int) Layout {
	if members == 1 {
		return SingleNode
	}
	return Replicated
}

// MemoryForClients returns how many of a node's bytes of memory the connections and calls of its clients may take.
func MemoryForClients(available int64) int64 { return available / clientsDivisor }

// MemoryForStrangers returns how many of a node's bytes of memory its unauthenticated connections may take. The node does not
// reserve these bytes, because no flood fills all bounds of clients and all parts of the state at once.
func MemoryForStrangers(available int64) int64 { return MemoryForClients(available) / 4 }

// MemoryNeededFor returns how many bytes of memory a node needs under a maximum state size.
func (l Layout) MemoryNeededFor(maxStateSize int64) int64 {
	return (baseBytes + int64(l)*maxStateSize) * clientsDivisor / (clientsDivisor - 1)
}

// MaxStateSizeFor returns the highest maximum state size, in whole mebibytes, that suits a node with the given bytes of memory. The result
// is at least LowestMaxStateSize.
func (l Layout) MaxStateSizeFor(available int64) int64 {
	return max(LowestMaxStateSize, (available-MemoryForClients(available)-baseBytes)/int64(l)&^(1<<20-1))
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
