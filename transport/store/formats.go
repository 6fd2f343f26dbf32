package store

import (
	"errors"
	"fmt"

	"github.com/hashicorp/raft"
	"github.com/klauspost/compress/zstd"
	"github.com/tkcoord/tkcoord/fsm"
)

// formatCheckEntries is how many of the newest entries are checked at a start. That is enough to
// see that the level was raised: after the entry that raises it, at most the commands
// of one queue are still in the older format. If a replica finds such an entry later,
// it halts there with the same error.
const formatCheckEntries = 4096

// checkFormats returns fsm.ErrOldFormat or fsm.ErrNewFormat if this version of the
// program cannot read the log or the newest snapshot. It writes nothing, so the right
// version can still start from them.
func checkFormats(d Disk) error {
	last, err := d.Log.LastIndex()
	if err != nil {
		return fmt.Errorf("look at the log: %w", err)
	}
	first, err := d.Log.FirstIndex()
	if err != nil {
		return fmt.Errorf("look at the log: %w", err)
	}
	for i, n := last, 0; i >= max(first, 1) && n < formatCheckEntries; i, n = i-1, n+1 {
		var l raft.Log
		if err := d.Log.GetLog(i, &l); err != nil {
			break // the entry is missing or damaged, which VerifyLog reports
		}
		if l.Type != raft.LogCommand {
			continue
		}
		if err := fsm.CheckEntryFormat(l.Data); err != nil {
			return fmt.Errorf("entry %d has %w", i, err)
		}
	}
	return checkSnapshotFormat(d.Snapshots)
}

// checkSnapshotFormat looks at the newest snapshot. One that cannot be read for another
// reason is raft's to judge, which has older ones.
func checkSnapshotFormat(store raft.SnapshotStore) error {
	all, err := store.List()
	if err != nil || len(all) == 0 {
		return err
	}
	_, in, err := store.Open(all[0].ID)
	if err != nil {
		return nil
	}
	defer in.Close()
	z, err := zstd.NewReader(in)
	if err != nil {
		return nil
	}
	defer z.Close()
	_, err = fsm.SnapshotFormat(z)
	if errors.Is(err, fsm.ErrOldFormat) || errors.Is(err, fsm.ErrNewFormat) {
		return fmt.Errorf("snapshot %s: %w", all[0].ID, err)
	}
	return nil
}
