package raftlog

import (
	"bytes"
	"encoding/binary"
	"math/rand/v2"
	"os"
	"path/filepath"
)

// LoseTail destroys the newest writes that a stopped node has certainly completed, as a disk does that
// ignores a sync. The node must notice that. crashed says that the node did not shut down, so that
// its very last write may have been under way. LoseTail returns ErrNoRecord, and changes nothing, if
// the node's snapshot would cover the loss.
func LoseTail(data string, crashed bool, rng *rand.Rand) error {
	if len(segmentPaths(data)) > 0 {
		return loseLastFrames(data, crashed, rng)
	}
	path := filepath.Join(data, storeFile)
	newest, _, ok := metaPages(path)
	if crashed || !ok {
		return os.Truncate(path, int64(2*os.Getpagesize())) // only the meta pages remain
	}
	return damageMetaPage(path, newest) // bbolt silently falls back to the previous transaction
}

// TearWrite adds a part of one more write to the log of a stopped node, as if the power had failed
// during that write. The node has acknowledged nothing of it, and must start.
func TearWrite(data string, rng *rand.Rand) error {
	if paths := segmentPaths(data); len(paths) > 0 {
		return tearFrames(paths[len(paths)-1], rng)
	}
	path := filepath.Join(data, storeFile)
	_, older, ok := metaPages(path)
	if !ok {
		return nil
	}
	return damageMetaPage(path, older) // the next transaction overwrites the older one
}

// txidOffset is where a meta page of bbolt has the number of its transaction.
const txidOffset = 64

// metaPages returns the offsets of the two meta pages of a bbolt file. ok is false if it has none.
func metaPages(path string) (newest, older int, ok bool) {
	file, err := os.ReadFile(path)
	page := os.Getpagesize()
	if err != nil || len(file) < 2*page {
		return 0, 0, false
	}
	if binary.LittleEndian.Uint64(file[txidOffset:]) > binary.LittleEndian.Uint64(file[page+txidOffset:]) {
		return 0, page, true
	}
	return page, 0, true
}

// damageMetaPage overwrites the checksum that follows the number of the transaction.
func damageMetaPage(path string, page int) error {
	return writeAt(path, bytes.Repeat([]byte{0xa5}, 8), page+txidOffset+8)
}
