package store

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"runtime/debug"
	"time"

	"github.com/hashicorp/raft"
	raftboltdb "github.com/hashicorp/raft-boltdb/v2"
	"go.etcd.io/bbolt"
	bolterrors "go.etcd.io/bbolt/errors"
)

// A boltFile is a raft-boltdb store that counts its syncs.
type boltFile struct {
	*raftboltdb.BoltStore
	syncs *syncCounter
}

// boltCommitSyncs is how often bbolt syncs in a transaction: once for its pages, and once for the meta
// page.
const boltCommitSyncs = 2

func (f boltFile) StoreLogs(logs []*raft.Log) error {
	f.syncs.add(boltCommitSyncs)
	return f.BoltStore.StoreLogs(logs)
}

func (f boltFile) DeleteRange(low, high uint64) error {
	f.syncs.add(boltCommitSyncs)
	return f.BoltStore.DeleteRange(low, high)
}

func (f boltFile) Set(key, value []byte) error {
	f.syncs.add(boltCommitSyncs)
	return f.BoltStore.Set(key, value)
}

// openTimeout is how long Open waits for another process to unlock the bbolt file. By default bbolt
// would wait forever, and the node would appear to hang.
const openTimeout = 2 * time.Second

// openBolt opens the bbolt file. It fails with ErrLocked if another process has the file open, and
// with ErrDamaged if the file's pages are inconsistent. bbolt panics in the latter case, and the file
// stays open and locked until the process exits.
//
// The freelist is kept only in memory. Writing it with each commit would make appends an order of
// magnitude slower once a compaction has freed half of the file. Rebuilding it at startup costs a
// scan of the file, and is just as safe. The file never shrinks.
func openBolt(path string) (_ *raftboltdb.BoltStore, err error) {
	// Reading a truncated file through its memory mapping causes a fault, which this turns into a panic.
	defer debug.SetPanicOnFault(debug.SetPanicOnFault(true))
	defer func() {
		if p := recover(); p != nil {
			err = fmt.Errorf("%w: %v", ErrDamaged, p)
		}
		if errors.Is(err, bolterrors.ErrInvalid) || errors.Is(err, bolterrors.ErrChecksum) ||
			errors.Is(err, bolterrors.ErrVersionMismatch) {
			err = fmt.Errorf("%w: %w", ErrDamaged, err)
		}
		if errors.Is(err, bolterrors.ErrTimeout) {
			err = ErrLocked
		}
	}()
	if err := verifyBoltKeys(path); err != nil {
		return nil, err
	}
	return raftboltdb.New(raftboltdb.Options{
		Path: path,
		BoltOptions: &bbolt.Options{
			NoFreelistSync: true,
			FreelistType:   bbolt.FreelistMapType,
			Timeout:        openTimeout,
		},
		MsgpackUseNewTimeFormat: true, // both formats are read, this one is smaller
	})
}

// The buckets of raft-boltdb.
const (
	boltLogBucket    = "logs"
	boltValuesBucket = "conf"
)

// verifyBoltKeys fails with ErrDamaged if a key in a bbolt file is damaged. A record's checksum
// cannot detect that, because the record is no longer found. A damaged bucket name would look like
// an empty log, and keys that are out of order make bbolt panic in its own goroutine, where the
// panic cannot be recovered. So the file is scanned once before it is opened for writing.
func verifyBoltKeys(path string) (err error) {
	if info, err := os.Stat(path); err != nil || info.Size() == 0 {
		return nil // the caller creates the file, or reports why it cannot
	}
	db, err := bbolt.Open(path, 0o600, &bbolt.Options{ReadOnly: true, Timeout: openTimeout})
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, db.Close()) }()
	return db.View(func(tx *bbolt.Tx) error {
		return tx.ForEach(func(name []byte, b *bbolt.Bucket) error {
			if b == nil || string(name) != boltLogBucket && string(name) != boltValuesBucket {
				return fmt.Errorf("%w: it has an unknown bucket %.20q", ErrDamaged, name)
			}
			var previous []byte
			return b.ForEach(func(key, _ []byte) error {
				expected := len(key) == 8
				if string(name) == boltValuesBucket {
					expected = bytes.Equal(key, stableKey)
				}
				if !expected || bytes.Compare(previous, key) >= 0 || b.Get(key) == nil {
					return fmt.Errorf("%w: the key %.20x in bucket %s is out of place", ErrDamaged, key, name)
				}
				previous = key
				return nil
			})
		})
	})
}
