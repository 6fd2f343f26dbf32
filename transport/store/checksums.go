package store

import (
	"bytes"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"maps"
	"slices"
	"sync/atomic"

	"github.com/hashicorp/raft"
)

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// appendChecksum returns a copy of b that ends with sum.
func appendChecksum(b []byte, sum uint32) []byte {
	return binary.LittleEndian.AppendUint32(slices.Clip(b), sum)
}

// cutChecksum undoes appendChecksum. ok is false if b is too short.
func cutChecksum(b []byte) (rest []byte, sum uint32, ok bool) {
	n := len(b) - crc32.Size
	if n < 0 {
		return nil, 0, false
	}
	return b[:n:n], binary.LittleEndian.Uint32(b[n:]), true
}

// ChecksummedLog returns a log store that adds a checksum to every entry that it writes to store,
// and verifies and removes the checksum when it reads the entry. The checksum covers every field
// of an entry of any type. GetLog fails with a *DamagedEntryError if the stored entry is not the
// one that was written at that index. The result is as safe for concurrent use as store is.
//
// The checksum is the last four bytes of the stored Extensions, so store may be of any kind.
func ChecksummedLog(store raft.LogStore) raft.LogStore { return checksummedLog{store} }

type checksummedLog struct{ raft.LogStore }

// A DamagedEntryError reports that an entry of the log cannot be read as it was written. It wraps
// ErrDamaged.
type DamagedEntryError struct {
	Index uint64
	Err   error
}

func (e *DamagedEntryError) Error() string {
	return fmt.Sprintf("%v at entry %d: %v", ErrDamaged, e.Index, e.Err)
}

func (e *DamagedEntryError) Unwrap() error { return ErrDamaged }

var errChecksum = errors.New("the checksum does not match")

func entryChecksum(l *raft.Log) uint32 {
	head := make([]byte, 0, 6*8)
	for _, n := range [...]uint64{
		l.Index, l.Term, uint64(l.Type), uint64(l.AppendedAt.Unix()), uint64(l.AppendedAt.Nanosecond()), uint64(len(l.Data)),
	} {
		head = binary.LittleEndian.AppendUint64(head, n)
	}
	sum := crc32.Update(crc32.Checksum(head, castagnoli), castagnoli, l.Data)
	return crc32.Update(sum, castagnoli, l.Extensions)
}

// StoreLog implements raft.LogStore.
func (s checksummedLog) StoreLog(l *raft.Log) error { return s.StoreLogs([]*raft.Log{l}) }

// StoreLogs implements raft.LogStore. It stores copies, because raft replicates and applies the
// entries that it passes in.
func (s checksummedLog) StoreLogs(logs []*raft.Log) error {
	copies, stored := make([]raft.Log, len(logs)), make([]*raft.Log, len(logs))
	for i, l := range logs {
		copies[i] = *l
		copies[i].Extensions = appendChecksum(l.Extensions, entryChecksum(l))
		stored[i] = &copies[i]
	}
	return s.LogStore.StoreLogs(stored)
}

// GetLog implements raft.LogStore.
func (s checksummedLog) GetLog(index uint64, out *raft.Log) error {
	var l raft.Log // Decoding into out would keep its old values in the fields that a damaged record lacks.
	err := s.LogStore.GetLog(index, &l)
	if errors.Is(err, raft.ErrLogNotFound) {
		return err
	}
	if err != nil {
		return &DamagedEntryError{index, err}
	}
	extensions, sum, ok := cutChecksum(l.Extensions)
	l.Extensions = nil
	if len(extensions) > 0 {
		l.Extensions = extensions
	}
	if !ok || l.Index != index || sum != entryChecksum(&l) {
		return &DamagedEntryError{index, errChecksum}
	}
	*out = l
	return nil
}

// stableKey is the only key that a checksummedValues uses in the store below it.
var stableKey = []byte("tkcoord/values")

// checksummedValues keeps all values of a node in one checksummed record: the term, the vote, the
// node's identity, the watermark, the list of segments and a few others.
//
// A checksum for each value would not be enough. A flipped bit in a key makes its value disappear,
// and raft takes a missing vote for one that was never cast. With one record the identity
// disappears too, and a node refuses to start without its identity.
type checksummedValues struct {
	store  raft.StableStore
	values atomic.Pointer[map[string][]byte] // as stored; the map is replaced, never changed
}

// openValues reads the record. It fails with ErrDamaged if the checksum does not match.
func openValues(store raft.StableStore) (*checksummedValues, error) {
	values := make(map[string][]byte)
	record, err := store.Get(stableKey)
	switch {
	case err == nil:
		body, sum, ok := cutChecksum(record)
		if !ok || sum != crc32.Checksum(body, castagnoli) {
			return nil, fmt.Errorf("%w at the record of the term and the vote: %w", ErrDamaged, errChecksum)
		}
		if err := json.Unmarshal(body, &values); err != nil {
			return nil, fmt.Errorf("decode the term and the vote: %w", err)
		}
	case !isKeyNotFound(err):
		return nil, fmt.Errorf("read the term and the vote: %w", err)
	}
	s := &checksummedValues{store: store}
	s.values.Store(&values)
	return s, nil
}

// errKeyNotFound has the text by which raft recognises a missing value.
var errKeyNotFound = errors.New("not found")

// all returns the values, which the caller must not change.
func (s *checksummedValues) all() map[string][]byte { return *s.values.Load() }

func (s *checksummedValues) get(key string) ([]byte, error) {
	value, ok := s.all()[key]
	if !ok {
		return nil, errKeyNotFound
	}
	return bytes.Clone(value), nil
}

// set changes several values in one write. Calls of set must not be concurrent with each other.
func (s *checksummedValues) set(changes map[string][]byte) error {
	values := maps.Clone(s.all())
	for key, value := range changes {
		values[key] = bytes.Clone(value)
	}
	body, err := json.Marshal(values)
	if err != nil {
		return err
	}
	if err := s.store.Set(stableKey, appendChecksum(body, crc32.Checksum(body, castagnoli))); err != nil {
		return err
	}
	s.values.Store(&values)
	return nil
}

// A checksummedFile is a LogFile whose log is a ChecksummedLog.
type checksummedFile struct {
	raft.LogStore
	raft.StableStore
	io.Closer
}
