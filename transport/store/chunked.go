package store

import "github.com/hashicorp/raft"

// deleteChunk is the maximum number of entries that one write deletes. bbolt deletes about 500
// entries per millisecond and blocks appends meanwhile, so one chunk delays an append by 10 to 20
// ms.
const deleteChunk = 8192

// A chunkedLog deletes long ranges in several writes. A compaction after a busy hour deletes
// hundreds of thousands of entries. As a single write, it would block all appends and commits (400
// ms for 190,000 entries), and the write deadline would have to be too long to detect a hung disk.
//
// A crash may occur between two writes, so their order keeps the log free of gaps. A range at the
// start of the log is deleted from its low end. Any other range reaches to the end of the log, and
// is deleted from its high end.
type chunkedLog struct {
	raft.LogStore
	chunk uint64 // entries per write, at least 1
}

// DeleteRange implements raft.LogStore; the range is inclusive.
func (l chunkedLog) DeleteRange(low, high uint64) error {
	first, err := l.FirstIndex()
	if err != nil {
		return err
	}
	last, err := l.LastIndex()
	if err != nil || first == 0 {
		return err // nil if the log is empty
	}
	low, high = max(low, first), min(high, last)
	if low == first {
		return l.deleteUpwards(low, high)
	}
	return l.deleteDownwards(low, high)
}

func (l chunkedLog) deleteUpwards(low, high uint64) error {
	for low <= high {
		end := min(high, low+l.chunk-1)
		if err := l.LogStore.DeleteRange(low, end); err != nil {
			return err
		}
		low = end + 1
	}
	return nil
}

func (l chunkedLog) deleteDownwards(low, high uint64) error {
	for low <= high { // high cannot underflow, because low is above the first index
		begin := low
		if high-low >= l.chunk {
			begin = high - l.chunk + 1
		}
		if err := l.LogStore.DeleteRange(begin, high); err != nil {
			return err
		}
		high = begin - 1
	}
	return nil
}
