package store

import (
	"errors"
	"fmt"

	"github.com/hashicorp/raft"
	"github.com/klauspost/compress/zstd"
	"github.com/tkcoord/tkcoord/fsm"
)

// formatCheckEntries is how many of the newest entries have their log format checked at startup.
// That is enough to notice a raised cluster version, because only the commands that were already
// queued can follow the raise in the older format. If the replica meets an unreadable entry later,
// it halts there with the same error.
const formatCheckEntries = 4096

// checkFormats returns fsm.ErrOldFormat or fsm.ErrNewFormat if this release cannot read the log or
// the newest snapshot. It writes nothing, so a compatible release can still start from the same
// files.
func checkFormats(d Disk) error {
	last, err := d.Log.LastIndex()
	if err != nil {
		return fmt.Errorf("read the log: %w", err)
	}
	first, err := d.Log.FirstIndex()
	if err != nil {
		return fmt.Errorf("read the log: %w", err)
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

// checkSnapshotFormat checks the format of the newest snapshot. It ignores a snapshot that is
// unreadable for any other reason, because Raft may be able to fall back to an older one.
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
