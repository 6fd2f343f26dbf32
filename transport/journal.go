package transport

import (
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm"
)

// A Journal receives the lines that a replica derives from the log; see fsm.JournalLine. Its methods must not block.
type Journal interface {
	// Append is called for each applied entry, in order, even if the entry has no lines. now is the cluster clock after the entry.
	Append(at fsm.JournalPosition, now clock.Millis, lines []fsm.JournalLine)
	// SkipTo is called when a snapshot replaces the state by m, which SkipTo must neither modify nor retain.
	SkipTo(m *fsm.Machine)
	// Checkpoint is called when the replica takes a snapshot. A restart no longer repeats the entries that the snapshot covers.
	Checkpoint()
}

// useJournal makes the replica pass its lines to j, unless j is nil. It must be called before the first Apply or Restore.
func (r *Replica) useJournal(j Journal) {
	if j != nil {
		r.journal = j
		r.machine.EnableJournal()
	}
}
