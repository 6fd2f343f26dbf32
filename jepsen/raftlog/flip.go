package raftlog

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"

	"github.com/hashicorp/raft"
	raftboltdb "github.com/hashicorp/raft-boltdb/v2"
	"go.etcd.io/bbolt"
)

// ErrNoRecord means that a node's store has no record that FlipBit or LoseTail could damage.
var ErrNoRecord = errors.New("the store has no record")

// A record is a key with its value, which lie side by side in a bbolt file.
type record struct {
	index      uint64 // of the entry; 0 for the record of the term and the vote
	key, value []byte
}

// FlipBit flips one bit in the store of a stopped node, in place. The bit is anywhere in a record
// that the node needs, including its key or its frame: an entry after its newest snapshot, or the
// record of its term and vote. Bits that leave the decoded entry as it was are not drawn. crashed is
// as for LoseTail.
//
// flipped describes the bit, and undo writes the file back as it was.
func FlipBit(data string, crashed bool, rng *rand.Rand) (flipped string, undo func() error, err error) {
	frames, err := neededFrames(data, crashed)
	if err != nil {
		return "", nil, err
	}
	if len(frames) == 0 || rng.IntN(5) == 0 {
		return flipInBolt(data, rng)
	}
	if rng.IntN(3) == 0 {
		frames = frames[len(frames)-1:] // raft-wal treats its last append differently
	}
	return flipInFrame(frames[rng.IntN(len(frames))], rng)
}

// flipInBolt implements FlipBit for the bbolt file.
func flipInBolt(data string, rng *rand.Rand) (flipped string, undo func() error, err error) {
	path := filepath.Join(data, storeFile)
	original, err := os.ReadFile(path)
	if err != nil {
		return "", nil, err
	}
	if len(original) == 0 {
		return "", nil, ErrNoRecord
	}
	undo = func() error { return os.WriteFile(path, original, 0o600) }
	r, err := drawRecord(data, rng)
	if err != nil {
		return "", nil, err
	}
	name := "the term and the vote"
	if r.index > 0 {
		name = fmt.Sprintf("entry %d", r.index)
	}
	before, whole := decodeEntry(path, r.index), slices.Concat(r.key, r.value)
	if !bytes.Contains(original, whole) {
		return "", nil, fmt.Errorf("the record of %s is not in %s", name, path)
	}
	for {
		// Most bytes of a large entry are commands, so half of the draws go to its end, where the
		// index, the term and the type are.
		at, bit := rng.IntN(len(whole)), rng.IntN(8)
		if rng.IntN(2) == 0 {
			at = len(whole) - 1 - rng.IntN(min(len(whole), 48))
		}
		damaged := bytes.Clone(whole)
		damaged[at] ^= 1 << bit
		// Free pages may hold older copies of the record, which nobody reads.
		if err := os.WriteFile(path, bytes.ReplaceAll(original, whole, damaged), 0o600); err != nil {
			return "", nil, err
		}
		switch {
		case at < len(r.key):
			return fmt.Sprintf("bit %d of byte %d in the key of %s", bit, at, name), undo, nil
		case r.index == 0 || decodeEntry(path, r.index) != before:
			return fmt.Sprintf("bit %d of byte %d in the value of %s", bit, at-len(r.key), name), undo, nil
		}
	}
}

// newestSnapshotIndex returns the last entry that a node's snapshots cover, or 0.
func newestSnapshotIndex(data string) (covered uint64) {
	snapshots, _ := os.ReadDir(filepath.Join(data, snapshotsDir)) // without the directory there are none
	for _, s := range snapshots {
		var term, index uint64
		if _, err := fmt.Sscanf(s.Name(), "%d-%d-", &term, &index); err == nil {
			covered = max(covered, index)
		}
	}
	return covered
}

// drawRecord returns an entry after the newest snapshot four times out of five, if the bbolt file has
// one, and otherwise the record of the term and the vote.
func drawRecord(data string, rng *rand.Rand) (r record, err error) {
	covered := newestSnapshotIndex(data)
	db, err := bbolt.Open(filepath.Join(data, storeFile), 0o600, &bbolt.Options{ReadOnly: true, Timeout: openTimeout})
	if err != nil {
		return r, err
	}
	defer func() { err = errors.Join(err, db.Close()) }()
	err = db.View(func(tx *bbolt.Tx) error {
		key, value := tx.Bucket([]byte("conf")).Cursor().First()
		entries := tx.Bucket([]byte("logs")).Cursor()
		if first, _ := entries.Seek(binary.BigEndian.AppendUint64(nil, covered+1)); first != nil && (key == nil || rng.IntN(5) > 0) {
			last, _ := entries.Last()
			from, to := binary.BigEndian.Uint64(first), binary.BigEndian.Uint64(last)
			r.index = from + rng.Uint64N(to-from+1)
			key, value = entries.Seek(binary.BigEndian.AppendUint64(nil, r.index))
		}
		if key == nil {
			return ErrNoRecord
		}
		r.key, r.value = bytes.Clone(key), bytes.Clone(value)
		return nil
	})
	return r, err
}

// decodeEntry returns all fields of a stored entry as text, without verifying its checksum, or why
// the entry cannot be decoded.
func decodeEntry(path string, index uint64) string {
	s, err := raftboltdb.New(raftboltdb.Options{Path: path, BoltOptions: &bbolt.Options{ReadOnly: true, Timeout: openTimeout}})
	if err != nil {
		return err.Error()
	}
	defer func() { _ = s.Close() }() // nothing was written
	var l raft.Log
	if err := s.GetLog(index, &l); err != nil {
		return err.Error()
	}
	return formatEntry(&l)
}

func formatEntry(l *raft.Log) string {
	return fmt.Sprintf("%d %d %d %x %x %v", l.Index, l.Term, l.Type, l.Data, l.Extensions, l.AppendedAt.UTC())
}
