package store

import (
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"os"
	"sync"
	"time"

	"github.com/hashicorp/raft"
)

// A watermark records how far a node's writes have reached. Checksums cannot do that: both backends
// take a damaged last write for one that a crash interrupted, and silently drop it. A node that
// forgets entries which it has acknowledged can elect a leader that lacks committed entries.
//
// Invariant: no stored watermark is ahead of what is durable. So a crash alone never leaves a log
// that ends below its watermark.
type watermark struct {
	index       uint64 // the entries up to this one are in the log or in a snapshot
	truncations uint64 // how often index was lowered; indexes are comparable only if this is equal
	writes      uint64 // how often the record of the values was written
}

const watermarkSize = 3*8 + crc32.Size

func (m watermark) encode() []byte {
	b := make([]byte, 0, watermarkSize)
	for _, n := range [...]uint64{m.index, m.truncations, m.writes} {
		b = binary.LittleEndian.AppendUint64(b, n)
	}
	return binary.LittleEndian.AppendUint32(b, crc32.Checksum(b, castagnoli))
}

// decodeWatermark returns the zero watermark if b is not the result of encode.
func decodeWatermark(b []byte) watermark {
	body, sum, _ := cutChecksum(b)
	if len(b) != watermarkSize || sum != crc32.Checksum(body, castagnoli) {
		return watermark{}
	}
	return watermark{binary.LittleEndian.Uint64(body), binary.LittleEndian.Uint64(body[8:]), binary.LittleEndian.Uint64(body[16:])}
}

const watermarkKey = "tkcoord/watermark"

// The watermark is saved in the background, saveSoon after it has risen by saveAfterEntries, and
// otherwise saveLate after it has risen at all. Saving costs two syncs and about 12 KiB, which would
// be most of the writes of an idle node if it followed every entry.
const (
	saveAfterEntries = 64
	saveSoon         = time.Second
	saveLate         = time.Minute
)

// watermarkedValues is a raft.StableStore that also keeps the watermark, in two places.
//
// The record of the values has the durable watermark. Every write of a value saves it too, as do
// a truncation, close and a timer. An append does not, because that would cost it more syncs.
//
// A small file has a copy, which every append overwrites without a sync. The copy is exact unless
// the machine itself has crashed, and is then merely old or unreadable. Because the copy lies outside
// the bbolt file, it also reveals that bbolt has fallen back to its previous transaction, which
// may have undone a vote.
type watermarkedValues struct {
	values *checksummedValues
	file   *os.File

	saving sync.Mutex // serializes writes of the record; an append never waits for it

	mu      sync.Mutex // guards the fields below, and writes to file
	current watermark
	saved   uint64      // the index in the record
	timer   *time.Timer // nil unless a save is scheduled
	soon    bool        // timer was set to saveSoon
	err     error       // of a failed save, which may have happened in the background
	closed  bool
}

// openWatermarkedValues reads the values in store and the copy of the watermark at path. It fails
// with ErrDamaged if store has lost writes.
func openWatermarkedValues(store raft.StableStore, path string) (*watermarkedValues, error) {
	values, err := openValues(store)
	if err != nil {
		return nil, err
	}
	file, err := os.OpenFile(path, os.O_RDWR|os.O_CREATE, 0o600)
	if err != nil {
		return nil, err
	}
	text, err := io.ReadAll(io.LimitReader(file, watermarkSize))
	if err != nil {
		return nil, errors.Join(err, file.Close())
	}
	mark, copied := decodeWatermark(values.all()[watermarkKey]), decodeWatermark(text)
	if copied.writes > mark.writes {
		return nil, errors.Join(errLostValues(values), file.Close())
	}
	v := &watermarkedValues{values: values, file: file, current: mark, saved: mark.index}
	if copied.truncations == mark.truncations {
		v.current.index = max(mark.index, copied.index)
	}
	return v, nil
}

// errLostValues returns the error for a bbolt file that is older than the files beside it.
func errLostValues(values *checksummedValues) error {
	if len(values.all()) == 0 {
		return fmt.Errorf("%w: it was in use, and %s with the vote is gone", ErrIncomplete, BoltFileName)
	}
	return fmt.Errorf("%w: %s has lost its newest writes, which may include a vote", ErrDamaged, BoltFileName)
}

// isEmpty reports whether nothing was ever stored.
func (v *watermarkedValues) isEmpty() bool { return len(v.values.all()) == 0 }

// watermarkIndex returns the index up to which the log has been durable.
func (v *watermarkedValues) watermarkIndex() uint64 {
	v.mu.Lock()
	defer v.mu.Unlock()
	return v.current.index
}

// raiseWatermark records that the log is durable up to index. It syncs nothing. It also returns the
// error of an earlier save, so that a failure in the background stops the node.
func (v *watermarkedValues) raiseWatermark(index uint64) error {
	v.mu.Lock()
	defer v.mu.Unlock()
	if v.err != nil {
		return v.err
	}
	if index > v.current.index {
		v.current.index = index
		if err := v.writeCopy(); err != nil {
			return err
		}
	}
	v.scheduleSave()
	return nil
}

// lowerWatermark durably lowers the watermark to index. It must not run concurrently with
// raiseWatermark.
func (v *watermarkedValues) lowerWatermark(index uint64) error {
	v.saving.Lock()
	defer v.saving.Unlock()
	v.mu.Lock()
	v.current.index = index
	v.current.truncations++
	v.mu.Unlock()
	return v.save(map[string][]byte{})
}

func (v *watermarkedValues) writeCopy() error {
	_, err := v.file.WriteAt(v.current.encode(), 0)
	return err
}

// scheduleSave sets the timer, if the watermark is above the saved one. The caller holds v.mu.
func (v *watermarkedValues) scheduleSave() {
	if v.current.index <= v.saved || v.closed {
		return
	}
	if v.timer == nil {
		v.timer = time.AfterFunc(saveLate, func() { _ = v.saveIfRisen() }) // raiseWatermark reports the error
	}
	if !v.soon && v.current.index-v.saved >= saveAfterEntries {
		v.soon = true
		v.timer.Reset(saveSoon)
	}
}

// cancelSave stops the timer. The caller holds v.mu.
func (v *watermarkedValues) cancelSave() {
	if v.timer != nil {
		v.timer.Stop()
	}
	v.timer, v.soon = nil, false
}

func (v *watermarkedValues) saveIfRisen() error {
	v.saving.Lock()
	defer v.saving.Unlock()
	v.mu.Lock()
	risen := v.current.index > v.saved && v.err == nil && !v.closed
	v.mu.Unlock()
	if !risen {
		return nil
	}
	return v.save(map[string][]byte{})
}

// save writes the changes and the watermark in one transaction. The caller holds v.saving.
func (v *watermarkedValues) save(changes map[string][]byte) error {
	v.mu.Lock()
	mark := v.current
	v.mu.Unlock()
	mark.writes++
	changes[watermarkKey] = mark.encode()
	err := v.values.set(changes)

	v.mu.Lock()
	defer v.mu.Unlock()
	if err != nil {
		v.err = fmt.Errorf("write %s: %w", BoltFileName, err)
		return v.err
	}
	v.current.writes, v.saved = mark.writes, mark.index
	v.cancelSave()
	v.scheduleSave()
	return v.writeCopy()
}

// Set implements raft.StableStore, as do the methods below.
func (v *watermarkedValues) Set(key, value []byte) error {
	v.saving.Lock()
	defer v.saving.Unlock()
	return v.save(map[string][]byte{string(key): value})
}

func (v *watermarkedValues) Get(key []byte) ([]byte, error) { return v.values.get(string(key)) }

// currentTermKey is the key under which hashicorp/raft saves its term.
const currentTermKey = "CurrentTerm"

// SetUint64 refuses to lower the term. Raft handles a heartbeat on another goroutine, which saves the heartbeat's term if an election
// has begun meanwhile. The node must stop rather than follow a leader whose successor it has voted for.
func (v *watermarkedValues) SetUint64(key []byte, value uint64) error {
	v.saving.Lock()
	defer v.saving.Unlock()
	if string(key) == currentTermKey {
		if saved, err := v.GetUint64(key); err == nil && value < saved {
			return fmt.Errorf("a late heartbeat would lower the term from %d to %d; the data is intact, so restart the node", saved, value)
		}
	}
	return v.save(map[string][]byte{string(key): binary.BigEndian.AppendUint64(nil, value)})
}

func (v *watermarkedValues) GetUint64(key []byte) (uint64, error) {
	value, err := v.Get(key)
	if err != nil {
		return 0, err
	}
	if len(value) != 8 {
		return 0, fmt.Errorf("the value of %q is not a number", key)
	}
	return binary.BigEndian.Uint64(value), nil
}

// close makes both copies of the watermark durable. It may be called twice.
func (v *watermarkedValues) close() error {
	err := v.saveIfRisen()
	v.mu.Lock()
	defer v.mu.Unlock()
	if v.closed {
		return nil
	}
	v.closed = true
	v.cancelSave()
	return errors.Join(err, v.file.Sync(), v.file.Close())
}
