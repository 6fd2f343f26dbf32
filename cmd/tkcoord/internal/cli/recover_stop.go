package cli

import (
	"errors"
	"fmt"

	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/transport"
	"github.com/tkcoord/tkcoord/transport/store"
)

// haltingEntry returns the index of the log entry that an error is about, if the entry is damaged
// or cannot be applied. An entry of another version's format does not count: the remedy for that
// is another version of the program.
func haltingEntry(err error) (index uint64, ok bool) {
	if damaged, ok := errors.AsType[*store.DamagedEntryError](err); ok {
		return damaged.Index, true
	}
	halt, ok := errors.AsType[*transport.HaltError](err)
	if !ok || errors.Is(err, fsm.ErrNewFormat) || errors.Is(err, fsm.ErrOldFormat) {
		return 0, false
	}
	return halt.Index, true
}

// haltHint returns the advice for a node that halts at the log entry with the given index.
func haltHint(index uint64) string {
	return fmt.Sprintf("if the other nodes serve, clear the data directory: the node then joins as a new server. "+
		"If no node gets past this entry, see \"An entry halts every node\" in docs/operators/recovery.md: "+
		"tkcoord operator recover --stop-before %d --dry-run", index)
}

// objectionToStopping returns why a recovery should not stop before the entry that --stop-before
// names, or "" if the entry really halts this node. A mistyped index would discard good entries.
func objectionToStopping(offline *transport.OfflineStore) string {
	if _, halts := haltingEntry(offline.ReplayThrough(offline.StopBefore)); halts {
		return ""
	}
	return fmt.Sprintf("entry %d does not halt this version of tkcoord: --dry-run without --stop-before names the entry that does, if any",
		offline.StopBefore)
}
