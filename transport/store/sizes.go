package store

import (
	"sort"
	"sync"

	"github.com/hashicorp/raft"
)

// entryOverhead is about how many bytes a log store adds to the data of an entry.
const entryOverhead = 64

// entrySize returns about how many bytes l takes in the log.
func entrySize(l *raft.Log) int64 { return int64(len(l.Data) + len(l.Extensions) + entryOverhead) }

// Sizes knows the size in bytes of every range of a log, for which it keeps 8 bytes of memory for
// each entry. It is safe for concurrent use.
type Sizes struct {
	mu sync.Mutex // guards the fields below
	// base is the index before the first entry. The entries base+1 to base+i take
	// offsets[i]-offsets[0] bytes together. offsets is never empty.
	base    uint64
	offsets []int64
}

// measureLog reads the whole log and returns its sizes. It stops at a damaged entry without an
// error, because it is VerifyLog that reports damage.
func measureLog(log raft.LogStore) (*Sizes, error) {
	s := &Sizes{offsets: []int64{0}}
	first, err := log.FirstIndex()
	if err != nil || first == 0 {
		return s, err
	}
	last, err := log.LastIndex()
	for i := first; i <= last; i++ {
		var l raft.Log
		if log.GetLog(i, &l) != nil {
			break
		}
		s.add(i, entrySize(&l))
	}
	return s, err
}

// Between returns the size of the entries after the index after, up to and including the index
// last. Entries that the log does not hold count as empty.
func (s *Sizes) Between(after, last uint64) int64 {
	s.mu.Lock()
	defer s.mu.Unlock()
	return max(0, s.offsets[s.position(last)]-s.offsets[s.position(after)])
}

// Cut returns the last index that must be deleted from the start of the log so that the remaining
// entries up to the index last take at most size bytes. It returns an index before the first entry
// if no entry must be deleted.
func (s *Sizes) Cut(last uint64, size int64) uint64 {
	s.mu.Lock()
	defer s.mu.Unlock()
	end := s.position(last)
	return s.base + uint64(sort.Search(end, func(i int) bool { return s.offsets[end]-s.offsets[i] <= size }))
}

// position returns the position in s.offsets that is nearest to the end of the entry at index.
// s.mu must be held.
func (s *Sizes) position(index uint64) int {
	return int(min(max(index, s.base)-s.base, uint64(len(s.offsets)-1)))
}

// add records a new last entry. If it does not follow the previous one, as after a snapshot from
// the leader, it begins a new log.
func (s *Sizes) add(index uint64, size int64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if index != s.base+uint64(len(s.offsets)) {
		s.base, s.offsets = index-1, []int64{0}
	}
	s.offsets = append(s.offsets, s.offsets[len(s.offsets)-1]+size)
}

// remove forgets the entries low to high, which are at the start or at the end of the log.
func (s *Sizes) remove(low, high uint64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if low > s.base+1 {
		s.offsets = s.offsets[:s.position(low-1)+1]
		return
	}
	n := s.position(high)
	s.base, s.offsets = s.base+uint64(n), s.offsets[n:]
}

// A sizedLog is a log store that keeps its Sizes up to date.
type sizedLog struct {
	raft.LogStore
	sizes *Sizes
}

// StoreLog implements raft.LogStore, as do the methods below.
func (l sizedLog) StoreLog(entry *raft.Log) error { return l.StoreLogs([]*raft.Log{entry}) }

func (l sizedLog) StoreLogs(entries []*raft.Log) error {
	if err := l.LogStore.StoreLogs(entries); err != nil {
		return err
	}
	for _, e := range entries {
		l.sizes.add(e.Index, entrySize(e))
	}
	return nil
}

func (l sizedLog) DeleteRange(low, high uint64) error {
	if err := l.LogStore.DeleteRange(low, high); err != nil {
		return err
	}
	l.sizes.remove(low, high)
	return nil
}
