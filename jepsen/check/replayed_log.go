package check

import (
	"fmt"
	"slices"
	"strings"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/jepsen/history"
	"github.com/tkcoord/tkcoord/jepsen/raftlog"
	"github.com/tkcoord/tkcoord/policy"
)

// A Step describes one log entry after the state machine has applied it.
type Step struct {
	Index uint64
	Term  uint64
	// At is when the leader appended the entry, on the clock of the records. Its
	// stamp was made no later.
	At history.Time
	// Wall is the same instant on the machine's wall clock, which no fault touches.
	Wall clock.Millis
	// Now is the cluster clock after the stamp, and Jump by how much a step of
	// the clock in the same entry then moved it.
	Now         clock.Millis
	Jump        clock.Millis
	Outstanding escrow.Credits // over all budgets, after the entry
}

// A RequestID identifies an exchange request. Retries of a request have the same RequestID.
type RequestID struct {
	Edge        string
	Incarnation uint64
	Seq         uint64
}

// A ReplayedLog is the result of replaying the committed log: its entries, their effects and the
// windows of all budgets.
type ReplayedLog struct {
	Settings fsm.Settings
	Steps    []Step
	// Effects are the exchanges that were settled, by request, in the order of
	// the log. One that was refused as a whole has no effect.
	Effects map[RequestID][]*effect
	Windows map[WindowID]*Window
	// Public are the calls of the public contract that the log carried out, and
	// Policies all policies that there were, as they were in the end.
	Public   []*publicEffect
	Policies map[string]policy.Policy
	// EdgeOf names the edge of each holder.
	EdgeOf  map[escrow.HolderID]string
	Digests map[uint64]string // after each digest command
	Alarms  []fsm.RaisedAlarm // every alarm that was raised
	Changes int               // changes of policies that took effect
	Final   string            // digest of the last state
	Last    uint64            // index of the last entry

	Log     *raftlog.Log
	Bridged []raftlog.Gap // replaced by a snapshot
	Missing []raftlog.Gap // not replaced by anything
	// Recoveries lists, in order, the recoveries whose initial state is known. SkippedIndexes
	// counts the log indexes that recoveries skipped and that were never written.
	Recoveries     []Recovery
	SkippedIndexes uint64

	starts                 map[windowEnd]clock.Millis // see named
	reserved               map[string]bool            // the policies that have had reservations
	peeks                  map[*history.Op]*peekResult
	oracle                 *oracle
	replay, replica, skews problems
}

// Coverage returns the share of the committed log that was replayed.
func (s *ReplayedLog) Coverage() float64 {
	missing := uint64(0)
	for _, g := range append(s.Bridged, s.Missing...) {
		missing += g.To - g.From + 1
	}
	written := s.Log.Committed - s.SkippedIndexes
	if written == 0 {
		return 0
	}
	return 1 - float64(missing)/float64(written)
}

// isInterrupted reports whether a gap or a recovery lies between the replayed entries with the
// indexes from and to. A from of 0 stands for the start of the log.
func (s *ReplayedLog) isInterrupted(from, to uint64) bool {
	return s.recoveriesBefore(from) != s.recoveriesBefore(to) ||
		slices.ContainsFunc(s.Bridged, func(g raftlog.Gap) bool { return from < g.From && g.To < to })
}

func (id RequestID) String() string {
	return fmt.Sprintf("%s/%x/%d", id.Edge, id.Incarnation, id.Seq)
}

// Describe says what entry index holds, for people.
func (s *ReplayedLog) Describe(index uint64) string {
	var b strings.Builder
	for i := range s.Log.Entries {
		e := &s.Log.Entries[i]
		if e.Index != index {
			continue
		}
		fmt.Fprintf(&b, "entry %d of term %d, %v\n", e.Index, e.Term, e.Type)
		parts, err := fsm.Decode(e.Data)
		if err != nil {
			break
		}
		fmt.Fprintf(&b, "stamp %d\n", parts.Stamp)
		for _, c := range parts.Commands {
			if wrapper, ok := c.(*fsm.OnBehalf); ok {
				c = wrapper.Command
			}
			text := fmt.Sprintf("%T %+v", c, c)
			if x, ok := c.(*fsm.Exchange); ok {
				text = fmt.Sprintf("exchange of %s, incarnation %x, session %d, seq %d: %+v",
					x.EdgeID, x.Incarnation, x.Session, x.Seq, x.Leases)
			}
			fmt.Fprintln(&b, strings.ToValidUTF8(text[:min(len(text), 500)], ""))
		}
	}
	return b.String()
}
