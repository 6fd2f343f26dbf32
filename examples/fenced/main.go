// Fenced records the most recently deployed version in a database. It runs under a lock, and uses
// the fencing token to reject a write from a process that held the lock before the last writer did:
//
//	tkcoord lock deploy -- go run ./examples/fenced state.db v2
package main

import (
	"encoding/binary"
	"errors"
	"fmt"
	"log"
	"os"
	"strconv"
	"time"

	"go.etcd.io/bbolt"
)

func main() {
	token, err := strconv.ParseUint(os.Getenv("TKCOORD_LOCK_TOKEN"), 10, 64)
	if err != nil || len(os.Args) != 3 {
		log.Fatal("usage: tkcoord lock POLICY -- fenced FILE VERSION")
	}
	db, err := bbolt.Open(os.Args[1], 0o600, &bbolt.Options{Timeout: 10 * time.Second})
	if err != nil {
		log.Fatal(err)
	}
	defer db.Close()
	if err := deploy(db, token, os.Args[2]); err != nil {
		log.Fatal(err)
	}
	fmt.Println("deployed", os.Args[2])
}

// deploy checks the fencing token and updates the record in one transaction, so that no other
// writer can come between the check and the update.
func deploy(db *bbolt.DB, token uint64, version string) error {
	return db.Update(func(tx *bbolt.Tx) error {
		b, err := tx.CreateBucketIfNotExists([]byte("deployed"))
		if err != nil {
			return err
		}
		if seen := b.Get([]byte("token")); seen != nil && token < binary.BigEndian.Uint64(seen) {
			return fmt.Errorf("%s is refused: its lock was lost, and %s was deployed since", version, b.Get([]byte("version")))
		}
		return errors.Join(
			b.Put([]byte("token"), binary.BigEndian.AppendUint64(nil, token)),
			b.Put([]byte("version"), []byte(version)),
		)
	})
}
